//! Connections that publish in all groups, and a subscriber at any coordinator. The subscriber gets
//! the acknowledged messages of a connection in order, and none twice.
//!
//! Gaps are checked after the faults. During them, a subscription may begin while a group is
//! unreachable, and then doesn't cover that group at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::sim::random::below;
use crate::sim::redis::client::{ClientContext, SimClient};
use crate::sim::redis::request::{Method, SimOutcome};

const PIPELINE_MAX: usize = 4;
const PAUSE: Duration = Duration::from_millis(100);
/// The keys and the sharded channels by which messages reach different groups.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// A subscriber checks this often whether the run ends.
const LISTEN_TIME: Duration = Duration::from_secs(2);

/// The workload and its history. A message is the id of its request.
#[derive(Default)]
pub(super) struct Messages {
    /// The connection of each acknowledged message.
    acknowledged: Mutex<BTreeMap<u32, u32>>,
    refused: Mutex<BTreeSet<u32>>,
    /// What each subscription has received.
    received: Mutex<Vec<Vec<u32>>>,
}

impl Messages {
    /// Publishes and subscribes until `is_ending`.
    pub(super) async fn run(&self, shared: &ClientContext, is_ending: &AtomicBool) {
        let publish = async {
            let mut client = SimClient::new(shared);
            while !is_ending.load(Ordering::SeqCst) {
                sleep(PAUSE).await;
                self.publish(&mut client).await;
            }
        };

        let listen = async {
            while !is_ending.load(Ordering::SeqCst) {
                sleep(PAUSE).await;
                let mut client = SimClient::new(shared);
                let mut received = Vec::new();
                let mut is_open = client.subscribe(&NAMES).await;
                while is_open && !is_ending.load(Ordering::SeqCst) {
                    is_open = client.listen(LISTEN_TIME, &mut received).await;
                }
                self.received.lock().push(received);
            }
        };

        tokio::join!(biased; publish, listen);
    }

    /// Checks that a subscriber that stays connected gets all messages.
    pub(super) async fn check_delivery(&self, shared: &ClientContext) {
        let mut subscriber = SimClient::patient(shared);
        let mut publisher = SimClient::patient(shared);
        while !subscriber.subscribe(&NAMES).await {
            sleep(PAUSE).await;
        }
        let sent = self.publish(&mut publisher).await;
        let mut received = Vec::new();
        // A missing message keeps the run from ending, which is a violation.
        while !sent.iter().all(|id| received.contains(id))
            && subscriber.listen(PAUSE, &mut received).await
        {}
        self.received.lock().push(received);
    }

    /// Sends a pipeline. Returns the acknowledged messages that subscribers listen to.
    async fn publish(&self, client: &mut SimClient<'_>) -> Vec<u32> {
        let name = || NAMES[below(NAMES.len())];
        let request = |_| {
            let mut request = client.request(Method::Alone, Vec::new());
            let keys = (0..below(3)).map(|_| format!("EXISTS {}", name()));
            request.commands.extend(keys);
            if !request.commands.is_empty() {
                request.method = [Method::Multi, Method::Script(request.commands.len())][below(2)];
            }

            // A message that no subscriber selects must not break the chain of predecessors.
            let channel = if below(5) == 0 { "unheard" } else { name() };
            let command = ["PUBLISH", "SPUBLISH"][below(2)];
            request.commands.push(format!("{command} {channel} {}", request.id));
            (request, channel != "unheard")
        };

        let (requests, are_heard): (Vec<_>, Vec<_>) =
            (0..=below(PIPELINE_MAX)).map(request).unzip();
        let outcomes = client.send(&requests).await;

        let mut heard = Vec::new();
        for ((request, outcome), is_heard) in requests.iter().zip(outcomes).zip(are_heard) {
            if let SimOutcome::Done(_) = outcome {
                self.acknowledged.lock().insert(request.id, client.connection);
                heard.extend(is_heard.then_some(request.id));
            } else if outcome == SimOutcome::Failed {
                self.refused.lock().insert(request.id);
            }
        }
        heard
    }

    pub(super) fn violations(&self) -> Vec<String> {
        let acknowledged = self.acknowledged.lock();
        let refused = self.refused.lock();
        let mut violations = Vec::new();

        for received in self.received.lock().iter() {
            let mut seen = BTreeSet::new();
            let mut last = BTreeMap::new();
            for id in received {
                if !seen.insert(id) || refused.contains(id) {
                    violations
                        .push(format!("message-unexpected: r{id} is repeated, or was refused"));
                }

                let before =
                    acknowledged.get(id).and_then(|connection| last.insert(connection, id));
                if let Some(before) = before.filter(|before| *before > id) {
                    violations.push(format!("message-reordered: r{id} after r{before}"));
                }
            }
        }
        violations
    }
}
