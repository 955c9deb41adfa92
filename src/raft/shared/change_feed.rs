//! The newest changes of a replica's keys, for watchers, and a signal when there are more.

use std::pin::pin;
use std::sync::Arc;

use futures::future::OptionFuture;
use keyspace::event::KeyEvent;
use parking_lot::Mutex;
use sagedb_protocol::watch::{Change, ChangePosition, HistoryEvent, WatchBatch, WatchRequest};
use sagedb_types::ids::Index;
use sagedb_types::kv::scan::Span;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use crate::metrics::Counter;
use crate::store::history::{ChangeHistory, Compacted, SharedHistory};

/// The newest changes. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct ChangeFeed(Arc<FeedState>);

#[derive(Debug)]
struct FeedState {
    history: SharedHistory,
    changed: Notify,
    /// One signal for each [`WatchRequest::poller`], which ends that poller's waiting requests.
    superseded: Box<[Notify]>,
    awaited: watch::Sender<()>,
    changed_keys: Counter,
    expired: Counter,
    evicted: Counter,
}

impl ChangeFeed {
    /// Keeps `bytes_max` bytes of changes, from entry `next` on.
    pub(crate) fn new(bytes_max: u64, next: Index) -> Self {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        let history = Arc::new(Mutex::new(ChangeHistory::new(bytes_max, next)));
        let superseded = (0..=u8::MAX).map(|_| Notify::new()).collect();
        Self(Arc::new(FeedState {
            history,
            changed: Notify::new(),
            superseded,
            awaited: watch::Sender::default(),
            changed_keys: Counter::default(),
            expired: Counter::default(),
            evicted: Counter::default(),
        }))
    }

    pub(crate) fn history(&self) -> SharedHistory {
        Arc::clone(&self.0.history)
    }

    /// Adds the changes of entries. Call this before readers can see the new state, so that no
    /// watcher gets an empty answer although there are changes.
    pub(crate) fn add(&self, changes: Vec<(Index, Vec<HistoryEvent>)>) {
        let mut history = self.0.history.lock();
        let mut has_events = false;
        let mut changed_keys = 0;

        // Trims old changes first, so that waiting watchers find all new ones.
        history.trim();
        for (index, events) in changes {
            has_events |= !events.is_empty();
            for event in &events {
                let HistoryEvent::Change(event) = event else { continue };
                let is_signal = matches!(event.change, Change::Message(_) | Change::Notice);
                changed_keys += u64::from(!is_signal);
                if event.change == Change::Expire {
                    self.0.expired.inc();
                } else if event.notice == Some(KeyEvent::Evicted) {
                    self.0.evicted.inc();
                }
            }
            history.record(index, events);
        }

        drop(history);
        self.0.changed_keys.inc_by(changed_keys);
        if has_events {
            self.0.changed.notify_waiters();
        }
    }

    /// Drops the oldest changes, down to a fraction of the limit.
    pub(crate) fn shrink(&self, divisor: usize) {
        self.0.history.lock().shrink(divisor);
    }

    /// The number of changes of keys.
    pub(crate) fn changed(&self) -> &Counter {
        &self.0.changed_keys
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

    /// See [`ChangeHistory::last_flush`].
    pub(crate) fn last_flush(&self, spans: &[Span]) -> Index {
        self.0.history.lock().last_flush(spans)
    }

    /// The changes that `request` asks for.
    pub(crate) fn get(&self, request: &WatchRequest) -> Result<WatchBatch, Compacted> {
        self.0.history.lock().read(&request.selection, request.from, request.bytes as usize)
    }

    /// Signals that the watchers of a follower wait for changes that are committed.
    pub(crate) fn awaited(&self) -> &watch::Sender<()> {
        &self.0.awaited
    }

    /// The changes that `request` asks for. If there are none, waits until `until`, until the
    /// request is superseded, or until its sender needs a newer position to stay within the window.
    pub(crate) async fn wait(
        &self,
        mut request: WatchRequest,
        until: Instant,
    ) -> Result<WatchBatch, Compacted> {
        // A request that doesn't wait supersedes the earlier requests of its poller.
        let poller = request.poller.map(|poller| &self.0.superseded[usize::from(poller)]);
        if let Some(poller) = poller
            && request.wait_ms == 0
        {
            poller.notify_waiters();
        }
        let mut superseded = pin!(OptionFuture::from(poller.map(Notify::notified)));

        let from = request.from;
        loop {
            // Subscribe before the search, so that a change right after the search is not missed.
            let changed = self.0.changed.notified();
            let batch = self.search(&mut request).await?;
            if !batch.is_empty() || Instant::now() >= until || self.0.history.lock().is_aging(from)
            {
                return Ok(batch);
            }

            tokio::select! {
                biased;
                Some(()) = &mut superseded => return Ok(batch),
                () = changed => {}
                () = sleep_until(until) => {}
            }
        }
    }

    /// Waits for changes that `request` asks for, and advances it past all others. Cancel-safe.
    pub(crate) async fn next(&self, request: &mut WatchRequest) -> Result<WatchBatch, Compacted> {
        loop {
            let changed = self.0.changed.notified();
            let batch = self.search(request).await?;
            if !batch.is_empty() {
                return Ok(batch);
            }
            changed.await;
        }
    }

    /// Searches up to the current end, and advances `request` past the changes that it skips.
    async fn search(&self, request: &mut WatchRequest) -> Result<WatchBatch, Compacted> {
        let end = self.end();
        loop {
            let batch = self.get(request)?;
            if !batch.is_empty() {
                return Ok(batch);
            }

            request.from = request.from.max(batch.next);
            if batch.next >= end {
                return Ok(batch);
            }
            tokio::task::yield_now().await;
        }
    }
}
