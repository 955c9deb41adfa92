//! Short and long pipelines on a few counters. One sequential server must explain their replies.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use checker::Workload;
use checker::event::{Action, Event, Stage};
use checker::value::{Command, Value};
use futures::future::join_all;
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::sim::config::Limit;
use crate::sim::random::{below, percent};
use crate::sim::redis::client::{ClientContext, SimClient};
use crate::sim::redis::request::{Method, SimOutcome, SimRequest, numbers};

const KEYS: u8 = 8;
const CLIENTS: usize = 3;
/// The clients send this many pipelines each without a pause, and then rest.
const BURST: usize = 3;
const REST: Duration = Duration::from_millis(600);

/// The workload and its history.
#[derive(Default)]
pub(super) struct Pipelines(Mutex<Vec<Event>>);

impl Pipelines {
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
        let length = if percent(30) { 6 + below(8) } else { 1 + below(4) };
        let write_percent = [0, 50, 100][below(3)];
        let commands: Vec<Command> = (0..length).map(|_| draw(percent(write_percent))).collect();
        let requests: Vec<_> = commands.iter().map(|command| encode(client, command)).collect();

        let event = Event { process: requests[0].id, action: Action::Write, ..Event::default() };
        self.0.lock().push(event.clone());

        let mut done = Vec::new();
        for (mut command, outcome) in commands.into_iter().zip(client.send(&requests).await) {
            let SimOutcome::Done(replies) = outcome else { continue };
            let replies = if let [Reply::Array(all)] = &replies[..] { all } else { &replies };
            for ((_, count), reply) in command.counts.iter_mut().zip(replies) {
                *count = numbers(reply).iter().sum();
            }
            done.push(command);
        }
        self.0.lock().push(Event { stage: Stage::Ok, value: Value::Pipeline(done), ..event });
    }

    pub(super) fn violations(&self) -> Vec<String> {
        let events = self.0.lock();
        let anomalies = checker::check(Workload::Pipelines, true, &events).anomalies;
        let describe = |anomaly: &checker::anomaly::Anomaly| {
            let requests: Vec<u32> = anomaly.events.iter().map(|at| events[*at].process).collect();
            format!("{anomaly}; see the pipelines from the requests {requests:?} on")
        };
        anomalies.iter().map(describe).collect()
    }
}

/// A command on one key, or sometimes on several.
fn draw(increments: bool) -> Command {
    let keys = (0..KEYS).cycle().skip(below(KEYS.into()));
    let count = if percent(75) { 1 } else { 2 + below(3) };
    Command { increments, counts: keys.take(count).map(|key| (key, 0)).collect() }
}

fn encode(client: &SimClient<'_>, Command { increments, counts }: &Command) -> SimRequest {
    let keys: Vec<String> = counts.iter().map(|(key, _)| format!("ordered-{key}")).collect();
    let increment = |key: &String| format!("INCR {key}");
    match &keys[..] {
        [key] if *increments => client.request(Method::Alone, vec![increment(key)]),
        _ if *increments => client.request(Method::Multi, keys.iter().map(increment).collect()),
        _ => client.request(Method::Alone, vec![format!("MGET {}", keys.join(" "))]),
    }
}
