//! Remembers why a leader was replaced, for the log and for the requests that still wait for it.

use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_types::ids::NodeId;
use sagedb_types::ring::topology::Member;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How a leadership has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LeaderEnd {
    /// The process refuses or closes connections.
    Exited,
    /// It answers, but no longer leads.
    HandedOver,
    /// No message has arrived for an election timeout.
    Silent,
    /// Its entries reached no majority (`raft::replication::stalls`).
    Stalled,
}

impl fmt::Display for LeaderEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Exited => "the previous leader refuses connections",
            Self::HandedOver => "the previous leader has handed over",
            Self::Silent => "the previous leader was silent for an election timeout",
            Self::Stalled => "the entries of the previous leader reached no majority",
        })
    }
}

/// The changes of leader that one replica sees.
pub(crate) struct LeaderChanges {
    /// How long a piece of evidence counts.
    validity: Duration,
    state: Mutex<ChangeState>,
    changed: Notify,
}

#[derive(Default)]
struct ChangeState {
    leader: Option<Member>,
    /// The first evidence that its leadership ends.
    suspected: Option<(Instant, LeaderEnd)>,
    /// When it has replaced a leader that won't reply to requests, and the URL of that one.
    lost: Option<(Instant, String)>,
}

impl LeaderChanges {
    pub(crate) fn new(election_timeout: Duration) -> Self {
        Self { validity: election_timeout * 4, state: Mutex::default(), changed: Notify::new() }
    }

    /// The last known leader.
    pub(crate) fn leader(&self) -> Option<Member> {
        self.state.lock().leader.clone()
    }

    /// Records evidence that the leadership of `node` ends. Each end leads to silence, so the first
    /// evidence counts.
    pub(crate) fn suspect(&self, node: NodeId, end: LeaderEnd) {
        let mut state = self.state.lock();
        if state.leader.as_ref().is_some_and(|leader| leader.node == node)
            && state.suspected.is_none_or(|(at, _)| at.elapsed() >= self.validity)
        {
            state.suspected = Some((Instant::now(), end));
        }
    }

    /// Records that `new` leads, and returns how the leadership before has ended.
    pub(crate) fn elected(&self, new: &Member) -> LeaderEnd {
        let mut state = self.state.lock();
        let end = state.suspected.take().map_or(LeaderEnd::Silent, |(_, end)| end);
        let old = state.leader.replace(new.clone());
        let old = old.filter(|old| end != LeaderEnd::HandedOver && old.url != new.url);
        state.lost = old.map(|old| (Instant::now(), old.url));
        self.changed.notify_waiters();
        end
    }

    /// Waits until the leader at `url` has been replaced without a handover, and returns its
    /// successor.
    pub(crate) async fn replaced(&self, url: &str) -> Member {
        loop {
            // Created before the check, so that no change is missed.
            let changed = self.changed.notified();
            if let ChangeState { lost: Some((at, old)), leader: Some(new), .. } =
                &*self.state.lock()
                && old == url
                && at.elapsed() < self.validity
            {
                return new.clone();
            }
            changed.await;
        }
    }
}
