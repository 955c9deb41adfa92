//! How the rest of a replica talks to its [leadership](crate::raft::leadership): it sends events,
//! and reads the stance that the last step has published.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_types::ids::{NodeId, Term, Vote};
use sagedb_types::ring::topology::Member;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;

use crate::raft::leadership::events::{Event, Reason, Stance};
use crate::raft::leadership::timing::{Time, Timing};

/// The most events that wait for the driver.
const EVENTS_MAX: usize = 64;

/// An event on its way to the driver.
pub(crate) struct QueuedEvent {
    pub(crate) event: Event,
    /// Dropped once the event is handled, and no handover is in progress.
    pub(crate) waiter: Option<oneshot::Sender<()>>,
}

/// The leadership of one replica.
pub(crate) struct LeadershipHandle {
    timing: Timing,
    started: Instant,
    events: mpsc::Sender<QueuedEvent>,
    stance: Mutex<Stance>,
    is_retiring: AtomicBool,
    /// The last term whose leader has begun a handover.
    handover_term: Mutex<Option<Term>>,
    /// The last change of leader, unless it was a handover.
    failover: Mutex<Option<Failover>>,
    failed_over: Notify,
}

/// The replacement of a leader that won't reply to requests.
pub(crate) struct Failover {
    pub(crate) at: Time,
    pub(crate) old_url: String,
    pub(crate) new: Member,
}

impl LeadershipHandle {
    /// A handle, and the queue of events for the driver.
    pub(crate) fn new(timing: Timing) -> (Arc<Self>, mpsc::Receiver<QueuedEvent>) {
        let (events, queue) = mpsc::channel(EVENTS_MAX);
        let handle = Self {
            timing,
            started: Instant::now(),
            events,
            stance: Mutex::default(),
            is_retiring: false.into(),
            handover_term: Mutex::default(),
            failover: Mutex::default(),
            failed_over: Notify::new(),
        };
        (Arc::new(handle), queue)
    }

    /// The clock of the state machine.
    pub(crate) fn now(&self) -> Time {
        self.started.elapsed()
    }

    /// Queues an event. If the queue is full, the event is dropped, and a timeout has to make up
    /// for the loss.
    pub(crate) fn notify(&self, event: Event) {
        if let Event::HandoverBegun { term, .. } = event {
            self.record_handover(term);
        }
        self.events.try_send(QueuedEvent { event, waiter: None }).ok();
    }

    /// If this replica leads, hands over to the voter `to`, or else to the best one. Returns when
    /// that has succeeded or failed.
    pub(crate) async fn hand_over(&self, to: Option<NodeId>, reason: Reason) {
        let (waiter, ended) = oneshot::channel();
        let queued = QueuedEvent { event: Event::HandOver { to, reason }, waiter: Some(waiter) };
        self.events.send(queued).await.ok();
        ended.await.ok();
    }

    /// Records that the leader of a term hands over.
    pub(crate) fn record_handover(&self, term: Term) {
        let mut last = self.handover_term.lock();
        *last = Some(term).max(*last);
    }

    /// Whether a handover explains why this replica knows no leader in a term: either the leader of
    /// that term is leaving, or its successor is being elected in it.
    pub(crate) fn is_in_handover(&self, term: Term) -> bool {
        let Some(begun) = *self.handover_term.lock() else { return false };
        let Stance { vote, is_leader_gone, .. } = self.stance();
        let has_successor_failed = is_leader_gone && vote.is_some_and(|vote| vote.term > begun);
        term <= begun.saturating_add(1) && !has_successor_failed
    }

    /// Records that the process is about to stop.
    pub(crate) fn retire(&self) {
        self.is_retiring.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_retiring(&self) -> bool {
        self.is_retiring.load(Ordering::Relaxed)
    }

    pub(crate) fn publish(&self, stance: Stance) {
        *self.stance.lock() = stance;
    }

    pub(crate) fn stance(&self) -> Stance {
        *self.stance.lock()
    }

    /// The stance if the last step has seen this vote, and otherwise the default stance. Decisions
    /// for another vote no longer hold.
    pub(crate) fn stance_for(&self, vote: Option<Vote>) -> Stance {
        let stance = self.stance();
        if stance.vote == vote { stance } else { Stance::default() }
    }

    /// Whether this replica is fit to lead. It is not if its process has just been paused.
    pub(crate) fn is_fit(&self) -> bool {
        let stance = self.stance();
        let is_current = self.now() <= stance.next_step + self.timing.election_timeout_max;
        stance.is_fit && is_current && !self.is_retiring()
    }

    /// If this replica leads, the age of the oldest entry that it has not applied.
    pub(crate) fn pending_for(&self) -> Duration {
        match self.stance().pending_since {
            Some(since) => self.now().saturating_sub(since),
            None => Duration::ZERO,
        }
    }

    /// Records a change of leader: a failover, or else `None`.
    pub(crate) fn leader_changed(&self, failover: Option<Failover>) {
        *self.failover.lock() = failover;
        self.failed_over.notify_waiters();
    }

    /// Waits until the leader at `url` has just been replaced without a handover, and returns its
    /// successor.
    pub(crate) async fn wait_for_failover(&self, url: &str) -> Member {
        loop {
            // Created before the check, so that no change is missed.
            let changed = self.failed_over.notified();
            if let Some(Failover { at, old_url, new }) = &*self.failover.lock()
                && old_url == url
                && self.now() < *at + 4 * self.timing.election_timeout_max
            {
                return new.clone();
            }
            changed.await;
        }
    }
}
