//! The newest changes of a replica's keys, for watchers, and a signal when there are more.

use std::sync::Arc;

use keyspace::event::KeyEvent;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::metrics::Counter;
use crate::protocol::watch::{Change, ChangePosition, HistoryEvent, WatchBatch, WatchRequest};
use crate::store::history::{ChangeHistory, Compacted};
use crate::types::ids::Index;

/// The newest changes. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct ChangeFeed(Arc<FeedState>);

#[derive(Debug)]
struct FeedState {
    history: Mutex<ChangeHistory>,
    changed: Notify,
    expired: Counter,
    evicted: Counter,
}

impl ChangeFeed {
    /// Keeps `bytes_max` bytes of changes, from entry `next` on.
    pub(crate) fn new(bytes_max: u64, next: Index) -> Self {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let history = Mutex::new(ChangeHistory::new(bytes_max, next));
        let (expired, evicted) = Default::default();
        Self(Arc::new(FeedState { history, changed: Notify::new(), expired, evicted }))
    }

    /// Adds the changes of entries. Call this before readers can see the new state, so that no
    /// watcher gets an empty answer although there are changes.
    pub(crate) fn add(&self, changes: Vec<(Index, Vec<HistoryEvent>)>) {
        let mut history = self.0.history.lock();
        let mut any = false;
        // Trims old changes first, so that waiting watchers find all new ones.
        history.trim();
        for (index, events) in changes {
            any |= !events.is_empty();
            for event in &events {
                match event {
                    HistoryEvent::Change(it) if it.change == Change::Expire => self.0.expired.inc(),
                    HistoryEvent::Change(it) if it.notice == Some(KeyEvent::Evicted) => {
                        self.0.evicted.inc()
                    }
                    HistoryEvent::Change(_) | HistoryEvent::Moved(_) => continue,
                };
            }
            history.record(index, events);
        }
        drop(history);
        if any {
            self.0.changed.notify_waiters();
        }
    }

    /// The number of values that have expired.
    pub(crate) fn expired(&self) -> &Counter {
        &self.0.expired
    }

    /// The number of keys that were evicted.
    pub(crate) fn evicted(&self) -> &Counter {
        &self.0.evicted
    }

    /// Discards all changes: a snapshot has replaced the state. Entry `next` comes next.
    pub(crate) fn restart(&self, next: Index) {
        self.0.history.lock().begin_anew(next);
        self.0.changed.notify_waiters();
    }

    /// The position after the last change.
    pub(crate) fn end(&self) -> ChangePosition {
        ChangePosition { index: self.0.history.lock().next_index(), part: 0 }
    }

    /// The oldest entry whose changes are available.
    pub(crate) fn oldest(&self) -> Compacted {
        Compacted { oldest: self.0.history.lock().oldest() }
    }

    /// The changes that `request` asks for.
    pub(crate) fn get(&self, request: &WatchRequest) -> Result<WatchBatch, Compacted> {
        self.0.history.lock().read(&request.span, request.from, request.bytes as usize)
    }

    /// The changes that `request` asks for. Waits until `until` if there are none.
    pub(crate) async fn wait(
        &self,
        mut request: WatchRequest,
        until: Instant,
    ) -> Result<WatchBatch, Compacted> {
        loop {
            let mut changed = std::pin::pin!(self.0.changed.notified());
            // Enabled before the search, so that a change right after the search is not missed.
            changed.as_mut().enable();
            let batch = self.get(&request)?;
            if !batch.is_empty() {
                return Ok(batch);
            }
            if batch.next > request.from {
                // The search stopped halfway, to yield to other tasks.
                request.from = batch.next;
                tokio::task::yield_now().await;
            } else if tokio::time::timeout_at(until, changed).await.is_err() {
                return self.get(&request);
            }
        }
    }
}
