//! A whole database as one register, which must be linearizable. A write sets all its keys to one
//! number, a flush or a `DEL` deletes the register, and a read gets any one of the keys, or all of
//! them.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use checker::Workload;
use checker::event::{Action, Event, Stage};
use checker::value::Value;
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::sim::config::Limit;
use crate::sim::random::below;
use crate::sim::redis::client::{ClientContext, SimClient};
use crate::sim::redis::request::{Method, SimOutcome, numbers};

/// No other workload uses this database.
const SELECT: &str = "SELECT 2";
const KEYS: usize = 8;
const CLIENTS: usize = 4;
/// The clients send this many requests each without a pause, and then rest.
const BURST: usize = 6;
const REST: Duration = Duration::from_millis(400);

/// The workload and its history.
#[derive(Default)]
pub(super) struct Flushes(Mutex<Vec<Event>>);

impl Flushes {
    /// Runs until `is_ending`, unless keys may be evicted.
    pub(super) async fn run(&self, shared: &ClientContext, is_ending: &AtomicBool) {
        let mut clients = [(); CLIENTS].map(|()| SimClient::new(shared));
        while !shared.config.has(Limit::Eviction) && !is_ending.load(Ordering::SeqCst) {
            let burst = async |client: &mut SimClient<'_>| {
                for _ in 0..BURST {
                    self.act(client).await;
                }
            };
            join_all(clients.iter_mut().map(burst)).await;
            sleep(REST).await;
        }
    }

    async fn act(&self, client: &mut SimClient<'_>) {
        let select = client.request(Method::Alone, vec![SELECT.into()]);
        let number = u64::from(select.id);
        let keys = (0..KEYS).map(|key| format!("flushed-{key}"));
        let (action, value, commands): (_, _, Vec<String>) = match below(100) {
            0..20 => {
                let sets = keys.map(|key| format!("SET {key} {number}"));
                (Action::Write, Value::Number(number), sets.collect())
            }
            20..33 => (Action::Delete, Value::Number(0), vec!["FLUSHDB".into()]),
            33..40 => {
                let delete = format!("DEL {}", keys.collect::<Vec<_>>().join(" "));
                (Action::Delete, Value::Number(0), vec![delete])
            }
            40..55 => (Action::Read, Value::None, keys.map(|key| format!("GET {key}")).collect()),
            _ => (Action::Read, Value::None, vec![format!("GET flushed-{}", below(KEYS))]),
        };
        let method = if commands.len() == 1 { Method::Alone } else { Method::Multi };
        let request = client.request(method, commands);

        let process = request.id;
        let mut event = Event { process, action, value, key: SELECT.into(), ..Event::default() };
        self.0.lock().push(event.clone());

        event.stage = match client.send(&[select, request]).await.remove(1) {
            SimOutcome::Done(replies) if action == Action::Read => {
                let read: Vec<u64> =
                    replies.iter().map(|reply| numbers(reply).iter().sum()).collect();
                event.value = if read.iter().all(|number| *number == read[0]) {
                    Value::Number(read[0])
                } else {
                    Value::Foreign(format!("{read:?}"))
                };
                Stage::Ok
            }
            SimOutcome::Done(_) => Stage::Ok,
            SimOutcome::Failed => Stage::Fail,
            SimOutcome::Unknown => Stage::Info,
        };
        self.0.lock().push(event);
    }

    pub(super) fn violations(&self) -> Vec<String> {
        let events = self.0.lock();
        let checked = checker::check(Workload::Flush, true, &events);
        let anomalies = checked.anomalies.iter().map(|anomaly| {
            let requests: Vec<u32> = anomaly.events.iter().map(|at| events[*at].process).collect();
            format!("{anomaly}; see requests {requests:?}")
        });
        anomalies.chain(checked.unknown).collect()
    }
}
