//! Remembers why a leader was replaced, for the log and for the requests that still wait for it.

use std::fmt;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::types::ring::topology::Member;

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
pub(crate) struct Succession {
    /// How long a piece of evidence counts.
    validity: Duration,
    /// The first evidence that the current leadership ends.
    suspected: Mutex<Option<(Instant, LeaderEnd)>>,
    /// The URL of the last leader and its successor, if the last one won't reply to requests.
    lost: Mutex<Option<(Instant, String, Member)>>,
    changed: Notify,
}

impl Succession {
    pub(crate) fn new(election_timeout: Duration) -> Self {
        let (suspected, lost, changed) = Default::default();
        Self { validity: election_timeout * 4, suspected, lost, changed }
    }

    /// Records evidence that the current leadership ends. Each end leads to silence, so the first
    /// evidence counts.
    pub(crate) fn suspect(&self, end: LeaderEnd) {
        let mut suspected = self.suspected.lock();
        if suspected.is_none_or(|(at, _)| at.elapsed() >= self.validity) {
            *suspected = Some((Instant::now(), end));
        }
    }

    /// Records that `new` leads after the replica at `old`, and returns why.
    pub(crate) fn elected(&self, old: Option<&str>, new: &Member) -> LeaderEnd {
        let suspected = self.suspected.lock().take();
        let end = suspected.map_or(LeaderEnd::Silent, |(_, end)| end);
        let old = old.filter(|old| end != LeaderEnd::HandedOver && *old != new.url);
        *self.lost.lock() = old.map(|old| (Instant::now(), old.to_owned(), new.clone()));
        self.changed.notify_waiters();
        end
    }

    /// Waits until the leader at `url` has been replaced without a handover, and returns its
    /// successor.
    pub(crate) async fn replaced(&self, url: &str) -> Member {
        loop {
            // Created before the check, so that no change is missed.
            let changed = self.changed.notified();
            if let Some((at, old, new)) = &*self.lost.lock()
                && old == url
                && at.elapsed() < self.validity
            {
                return new.clone();
            }
            changed.await;
        }
    }
}
