//! Keeps a transaction or a move alive while its coordinator waits for a slow link or disk.
//!
//! Others end a transaction or a move that seems idle, because it blocks keys. They can't tell a
//! coordinator that waits from one that has died. So the coordinator sends
//! [renewals](Request::Renew) to the leaders, like CockroachDB's transaction heartbeats.
//! Most transactions end before their first renewal.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use sagedb_base::runtime;
use sagedb_protocol::cross_shard::Holder;
use sagedb_protocol::peer::{Request, Response};
use sagedb_rpc::{CallError, RpcTarget};
use sagedb_types::deadline::{Deadline, whole_ms};
use sagedb_types::error::Error;
use sagedb_types::timeouts::{progress, slow_disks};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::retry::Contact;

/// The least time between two renewals.
const INTERVAL: Duration = Duration::from_millis(200);
/// A long renewal is repeated this many times before it expires.
const RENEWALS_PER_TIMEOUT: u32 = 5;
/// How long a renewal lasts on a network that is not congested.
const TIMEOUT: Duration = Duration::from_millis(500);
/// A coordinator learns within this time that it waits for a slow transfer.
const DETECTION_TIME: Duration = Duration::from_secs(1);

/// Sends renewals until it is dropped.
pub(super) struct Renewer {
    holder: Holder,
    awaited: Arc<Mutex<Awaited>>,
    task: AbortOnDropHandle<()>,
}

#[derive(Clone)]
struct Awaited {
    groups: Vec<Arc<GroupView>>,
    /// The end of the last step.
    since: Instant,
    stage: Stage,
    /// For how long after that a wait needs no explanation.
    grace: Duration,
}

#[derive(Clone, Copy)]
enum Stage {
    /// No step has ended yet.
    Starting,
    Running,
    /// A participant has refused a renewal during this step.
    Stalled,
}

impl Renewer {
    /// Starts without groups. Each step may wait for slow transfers for up to `delay_max`.
    pub(super) fn start(dispatcher: &Arc<Dispatcher>, holder: Holder, delay_max: Duration) -> Self {
        let awaited = Awaited {
            groups: Vec::new(),
            since: Instant::now(),
            stage: Stage::Starting,
            grace: DETECTION_TIME,
        };
        let awaited = Arc::new(Mutex::new(awaited));
        let renewing = renew(Arc::clone(dispatcher), holder, Arc::clone(&awaited), delay_max);
        Self { holder, awaited, task: AbortOnDropHandle::new(runtime::spawn(renewing)) }
    }

    /// Adds a participant.
    pub(super) fn include(&self, group: &Arc<GroupView>) {
        self.awaited.lock().groups.push(Arc::clone(group));
    }

    /// Shortens the time for which a participant may be silent without an explanation.
    pub(super) fn set_grace(&self, grace: Duration) {
        self.awaited.lock().grace = grace;
    }

    /// Records that a step has ended.
    pub(super) fn record_step(&self) {
        let mut awaited = self.awaited.lock();
        awaited.since = Instant::now();
        awaited.stage = Stage::Running;
    }

    /// Stops, and ends the last renewal at this group before it expires.
    pub(super) async fn revoke(self, dispatcher: &Dispatcher, group: &GroupView) {
        self.task.abort();
        send(dispatcher, group, &Request::Revoke(self.holder), INTERVAL).await.ok();
    }
}

impl Awaited {
    /// How long the next renewal lasts. There is none unless a slow link or disk explains the wait:
    /// a participant that hangs must not block the keys of the others.
    fn timeout(&self, delay_max: Duration) -> Option<Duration> {
        let is_needed = match self.stage {
            // The first step holds no lock, unless its reply is already arriving.
            Stage::Starting => progress::is_transferring(),
            Stage::Running => true,
            Stage::Stalled => false,
        };
        if !is_needed || self.groups.iter().any(|group| group.outage().is_some()) {
            return None;
        }

        // A long transfer fills the queues of its link, which delays the renewals, too.
        let waited = self.since.elapsed();
        if progress::is_delayed() && waited < delay_max {
            return Some((TIMEOUT + waited).min(progress::CONGESTION_MAX));
        }

        let allowances = self.groups.iter().map(|group| slow_disks::allowance_of(group.id));
        if waited < self.grace + allowances.max()? { Some(TIMEOUT) } else { None }
    }
}

async fn renew(
    dispatcher: Arc<Dispatcher>,
    holder: Holder,
    awaited: Arc<Mutex<Awaited>>,
    delay_max: Duration,
) {
    sleep(INTERVAL).await;
    loop {
        let current = awaited.lock().clone();
        let Some(timeout) = current.timeout(delay_max) else {
            sleep(INTERVAL).await;
            continue;
        };

        let request = Request::Renew { holder, timeout_ms: whole_ms(timeout) };
        let calls = current.groups.iter().map(|group| async {
            let reply = send(&dispatcher, group, &request, timeout).await;
            let mut awaited = awaited.lock();
            if reply.is_err() && awaited.since == current.since {
                awaited.stage = Stage::Stalled;
            }
        });
        let sending = async {
            join_all(calls).await;
            pending::<()>().await;
        };

        // A step ends the pause early, because it may have locked keys in another group.
        let due = Instant::now() + timeout / RENEWALS_PER_TIMEOUT;
        let pause = async {
            sleep(INTERVAL).await;
            while Instant::now() < due && awaited.lock().since == current.since {
                sleep(INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = sending => {}
            () = pause => {}
        }
    }
}

/// Sends one request, and looks for the next leader if the last one is gone.
///
/// # Errors
/// Only if the group replies that it can't commit. A full link may delay any reply.
async fn send(
    dispatcher: &Dispatcher,
    group: &GroupView,
    request: &Request,
    timeout: Duration,
) -> Result<(), Error> {
    let Some(url) = group.last_leader() else { return Ok(()) };

    // A renewal must wait behind no large message. The chunks of moves are proposals, but while
    // keys move, discovery keeps its connections for polls open.
    let target = if dispatcher.ring.active().is_ok_and(|ring| ring.is_settled) {
        group.proposal_target(&Contact { url, node: None })
    } else {
        RpcTarget { url: url.to_string(), node: None, group: None }
    };

    match dispatcher.connections.call(&target, request, Deadline::after(timeout)).await {
        Ok(Response::Renewed(Err(error @ Error::Unavailable { .. }))) => return Err(error),
        Ok(Response::Renewed(Err(Error::NotLeader { leader: Some(leader) }))) => {
            group.set_leader(leader.into());
        }
        Ok(Response::Renewed(Err(_))) | Err(CallError::NotSent(_) | CallError::Lost(_)) => {
            group.doubt();
            dispatcher.ring.refresh.notify_one();
        }
        Ok(_) | Err(_) => {}
    }
    Ok(())
}
