//! Keeps a transaction or a move alive while its coordinator waits for a slow link or disk.
//!
//! Others end a transaction or a move that seems idle, because it blocks keys. They can't tell a
//! coordinator that waits from one that has died. So the coordinator sends
//! [renewals](TxnOperation::renewal) to the leaders, like CockroachDB's transaction heartbeats.
//! Most transactions end before their first renewal.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use sagedb_base::runtime;
use sagedb_protocol::cross_shard::{TxnId, TxnOperation};
use sagedb_protocol::peer::Request;
use sagedb_rpc::RpcTarget;
use sagedb_types::deadline::{Deadline, whole_ms};
use sagedb_types::{progress, slow_disks};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;

/// The time between two renewals.
const INTERVAL: Duration = Duration::from_millis(200);
/// How long a renewal lasts on a network that is not congested.
const TIMEOUT: Duration = Duration::from_millis(500);
/// A coordinator learns within this time that it waits for a slow transfer.
const DETECTION_TIME: Duration = Duration::from_secs(1);

/// Sends renewals until it is dropped.
pub(super) struct Renewer {
    awaited: Arc<Mutex<Awaited>>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Clone)]
struct Awaited {
    groups: Vec<Arc<GroupView>>,
    /// The end of the last step.
    since: Instant,
}

impl Renewer {
    /// Starts without groups. Each step may wait for slow transfers for up to `delay_max`.
    pub(super) fn start(dispatcher: &Arc<Dispatcher>, txn: TxnId, delay_max: Duration) -> Self {
        let awaited = Arc::new(Mutex::new(Awaited { groups: Vec::new(), since: Instant::now() }));
        let renewing = renew(Arc::clone(dispatcher), txn, Arc::clone(&awaited), delay_max);
        Self { awaited, _task: AbortOnDropHandle::new(runtime::spawn(renewing)) }
    }

    /// Adds a participant.
    pub(super) fn include(&self, group: &Arc<GroupView>) {
        self.awaited.lock().groups.push(Arc::clone(group));
    }

    /// Records that a step has ended.
    pub(super) fn record_step(&self) {
        self.awaited.lock().since = Instant::now();
    }
}

impl Awaited {
    /// How long the next renewal lasts. There is none unless a slow link or disk explains the wait:
    /// a participant that hangs must not block the keys of the others.
    fn timeout(&self, delay_max: Duration) -> Option<Duration> {
        if self.groups.iter().any(|group| group.outage().is_some()) {
            return None;
        }

        // A long transfer fills the queues of its link, which delays the renewals, too.
        let waited = self.since.elapsed();
        if progress::is_delayed() && waited < delay_max {
            return Some(TIMEOUT + waited);
        }

        let allowances = self.groups.iter().map(|group| slow_disks::allowance_of(group.id));
        if waited < DETECTION_TIME + allowances.max()? { Some(TIMEOUT) } else { None }
    }
}

async fn renew(
    dispatcher: Arc<Dispatcher>,
    txn: TxnId,
    awaited: Arc<Mutex<Awaited>>,
    delay_max: Duration,
) {
    sleep(INTERVAL).await;
    loop {
        let current = awaited.lock().clone();
        let mut calls = Vec::new();
        if let Some(timeout) = current.timeout(delay_max) {
            for group in &current.groups {
                calls.push(send(&dispatcher, group, TxnOperation::renewal(txn, whole_ms(timeout))));
            }
        }
        join(join_all(calls), sleep(INTERVAL)).await;
    }
}

/// Sends one renewal over the connection for polls, where it waits behind no large message.
async fn send(dispatcher: &Dispatcher, group: &GroupView, renewal: TxnOperation) {
    let Some(leader) = group.last_leader() else { return };
    let target = RpcTarget { url: leader.to_string(), node: None, group: None };
    let deadline = Deadline::after(INTERVAL);
    let request = Request::Step { step: Arc::new(renewal), timeout_ms: deadline.to_wire() };
    dispatcher.connections.call(&target, &request, deadline).await.ok();
}
