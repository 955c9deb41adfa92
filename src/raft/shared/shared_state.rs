//! The state of a replica: one task changes it, and all others read it.
//!
//! The state changes in place, under a lock that is held for a few entries at a time. Clones share
//! their content with the state, so a change copies a node of the map (copy-on-write) only if a
//! frozen clone, held by a scan or a snapshot, still uses that node.
//! `docs/decisions/storage.md` has the reasons.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, RwLock};
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use crate::raft::shared::snapshot_demand::SnapshotDemand;
use crate::store::footprint::Footprint;
use crate::store::map::indexing::Indexing;
use crate::store::state::State;

/// A change that panicked has left the state half changed. The process must end.
const HALF_CHANGED: &str = "no panic while the state was changed";
/// The indexer counts as awaited for this long after a search has waited for it.
const AWAITED_TIME: Duration = Duration::from_secs(10);

/// The state of one replica. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedState(Arc<LockedState>);

#[derive(Debug, Default)]
struct LockedState {
    state: RwLock<Arc<State>>,
    footprint: Footprint,
    /// The index of the entry to apply next.
    next_index: AtomicU64,
    /// Whether cross-shard transactions are open.
    has_open_txns: AtomicBool,
    /// Notified when a cross-shard transaction may have finished here.
    finished_txn: Notify,
    /// Counts the tasks that wait for that: each holds a clone.
    txn_waiters: Arc<()>,
    /// Notified when such a task begins to wait.
    new_txn_waiter: Notify,
    cluster_changed: Notify,
    /// Signals each new version of the settings.
    settings_changed: watch::Sender<()>,
    /// The group's name, which never changes.
    group_name: OnceLock<Arc<str>>,
    indexer: IndexerSignals,
    snapshot_demand: SnapshotDemand,
}

/// Connects a state with the task that updates its [search indexes](crate::store::map::indexing).
#[derive(Debug, Default)]
pub(crate) struct IndexerSignals {
    /// Wakes the indexer.
    pub(crate) work: Notify,
    /// Notified after each step of the indexer.
    pub(crate) progress: Notify,
    pub(crate) startup: Mutex<IndexStartup>,
    backlog_bytes: AtomicUsize,
    awaited_at: Mutex<Option<Instant>>,
}

/// Whether a replica that has started is still unready because of its search indexes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum IndexStartup {
    /// The replica doesn't know yet which indexes exist.
    CatchingUp,
    Rebuilding {
        keys_left: usize,
    },
    /// This is final.
    #[default]
    Done,
}

impl IndexerSignals {
    /// See [`Indexing::backlog_bytes`].
    pub(crate) fn backlog_bytes(&self) -> usize {
        self.backlog_bytes.load(Ordering::Relaxed)
    }

    /// Records that a search waits for the indexer, and wakes the indexer.
    pub(crate) fn record_waiting_search(&self) {
        *self.awaited_at.lock() = Some(Instant::now());
        self.work.notify_one();
    }

    /// Whether a search has recently waited.
    pub(crate) fn is_awaited(&self) -> bool {
        self.awaited_at.lock().is_some_and(|at| at.elapsed() < AWAITED_TIME)
    }

    /// Follows a change of the state.
    fn update(&self, indexing: Option<&Indexing>) {
        let bytes = indexing.map_or(0, |indexing| indexing.backlog_bytes);
        self.backlog_bytes.store(bytes, Ordering::Relaxed);
        if bytes > 0 {
            self.work.notify_one();
        }
    }
}

impl SharedState {
    /// Calls `look` with the state. Changes wait until `look` returns, so it must be short.
    ///
    /// # Panics
    /// If a change panicked.
    pub(crate) fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        look(&self.0.state.read().expect(HALF_CHANGED))
    }

    /// A clone of the state, which never changes. Takes O(1).
    ///
    /// # Panics
    /// If a change panicked.
    pub(crate) fn frozen(&self) -> State {
        self.read(State::clone)
    }

    /// As [`Self::frozen`], but the state is cloned only if it changes while this is held.
    ///
    /// # Panics
    /// If a change panicked.
    pub(crate) fn shared(&self) -> Arc<State> {
        Arc::clone(&self.0.state.read().expect(HALF_CHANGED))
    }

    /// As [`Self::frozen`], for a reader of keys.
    ///
    /// # Errors
    /// While the replica loads a snapshot.
    pub(crate) fn loaded(&self) -> Result<State, Error> {
        self.read(|state| state.check_loaded().map(|()| state.clone()))
    }

    /// The index of the entry to apply next. Later reads see this state or a newer one.
    pub(crate) fn next_index(&self) -> Index {
        self.0.next_index.load(Ordering::Acquire)
    }

    /// The index of the last entry applied.
    pub(crate) fn applied_index(&self) -> Option<Index> {
        self.next_index().checked_sub(1)
    }

    /// The group's name, once the group is founded.
    pub(crate) fn group_name(&self) -> Option<&Arc<str>> {
        self.0.group_name.get()
    }

    /// Whether cross-shard transactions are open, in this state or a newer one.
    pub(crate) fn has_open_txns(&self) -> bool {
        self.0.has_open_txns.load(Ordering::Acquire)
    }

    /// Waits until `look` returns something. It is called again when a cross-shard transaction may
    /// have finished.
    pub(crate) async fn after_txns<T>(&self, look: impl Fn(&State) -> Option<T>) -> T {
        let _waiter = Arc::clone(&self.0.txn_waiters);
        self.0.new_txn_waiter.notify_one();

        loop {
            let mut finished = std::pin::pin!(self.0.finished_txn.notified());
            // Enabled before the check, so that no change is missed.
            finished.as_mut().enable();
            if let Some(found) = self.read(&look) {
                return found;
            }
            finished.await;
        }
    }

    /// Whether a task waits in [`Self::after_txns`].
    pub(crate) fn has_txn_waiters(&self) -> bool {
        Arc::strong_count(&self.0.txn_waiters) > 1
    }

    /// Waits until that may have become true. Only one task may call this.
    pub(crate) async fn new_txn_waiter(&self) {
        self.0.new_txn_waiter.notified().await;
    }

    /// Subscribes to new versions of the settings.
    pub(crate) fn settings_changes(&self) -> watch::Receiver<()> {
        self.0.settings_changed.subscribe()
    }

    /// Waits until the membership or the ring has changed. Only one task may call this.
    pub(crate) async fn cluster_changed(&self) {
        self.0.cluster_changed.notified().await;
    }

    pub(crate) fn snapshot_demand(&self) -> &SnapshotDemand {
        &self.0.snapshot_demand
    }

    pub(crate) fn indexer(&self) -> &IndexerSignals {
        &self.0.indexer
    }

    /// Waits until the indexer has made a condition true, but at most for `timeout`.
    pub(crate) async fn wait_for_indexer(
        &self,
        condition: &(dyn Fn(&State) -> bool + Sync),
        timeout: Duration,
    ) {
        let until = Instant::now() + timeout;
        while Instant::now() < until {
            // Created before the check, so that no step is missed.
            let progress = self.0.indexer.progress.notified();
            if self.read(condition) {
                return;
            }
            timeout_at(until, progress).await.ok();
        }
    }

    /// Changes the state atomically.
    ///
    /// # Panics
    /// If an earlier change panicked.
    pub(crate) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.0.state.write().expect(HALF_CHANGED);
        let had_open_txns = !state.open_txns.is_empty();
        let settings_version = state.settings.version;
        let catalog_version = state.catalog.version;
        let was_loaded = state.unloaded.is_none();
        let cluster_version = |state: &State| {
            let ring = state.claim.as_ref().map(|claim| &claim.topology);
            (state.membership.id, ring.map(|ring| (ring.cluster, ring.epoch)))
        };
        let cluster_before = cluster_version(&state);
        let changed = change(Arc::make_mut(&mut state));

        if cluster_version(&state) != cluster_before {
            self.0.cluster_changed.notify_one();
        }
        if state.settings.version != settings_version {
            self.0.settings_changed.send_replace(());
        }

        self.0.indexer.update(state.map.indexing());
        if state.catalog.version != catalog_version || state.unloaded.is_none() != was_loaded {
            self.0.indexer.work.notify_one();
        }

        // While a snapshot loads, the old footprint stays. Other groups must not fill the memory
        // that the snapshot is about to need.
        if state.unloaded.is_none() {
            self.0.footprint.update(&state.map);
        }

        // Publish the values that other tasks read without the lock.
        self.0.has_open_txns.store(!state.open_txns.is_empty(), Ordering::Release);
        if had_open_txns {
            self.0.finished_txn.notify_waiters();
        }
        if self.0.group_name.get().is_none()
            && let Some((_, name)) = &state.group
        {
            self.0.group_name.get_or_init(|| Arc::clone(name));
        }
        self.0.next_index.store(state.next_index(), Ordering::Release);

        changed
    }
}
