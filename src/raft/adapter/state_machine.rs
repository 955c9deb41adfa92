//! openraft's state machine on top of `store`: applies entries, builds and installs snapshots.
//!
//! The changes of an entry are visible to readers before its client gets the result, so that
//! clients can read their own writes.

use std::io;
use std::mem;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, TryStreamExt};
use openraft::storage::{
    ApplyResponder, EntryResponder, RaftStateMachine, Snapshot as RaftSnapshot,
};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use sagedb_base::runtime;
use sagedb_protocol::versions;
use sagedb_types::deadline::Deadline;
#[cfg(test)]
use sagedb_types::ids::LogId;
use tokio::time::sleep;

use crate::raft::adapter::convert;
use crate::raft::adapter::type_config::{LogIdOf, SnapshotMetaOf, StoredMembershipOf, TypeConfig};
use crate::raft::shared::change_feed::ChangeFeed;
use crate::raft::shared::checkpoints::RecentCheckpoints;
use crate::raft::shared::memory_budget::MemoryBudget;
use crate::raft::shared::shared_state::SharedState;
use crate::store::apply::work::{self, INLINE_WORK_MAX};
use crate::store::apply::{ApplyVerdict, apply};
use crate::store::disk::{self, OpenFile};
use crate::store::footprint::Retention;
use crate::store::history::EntryChanges;
use crate::store::snapshot::{ReceivedSnapshot, SnapshotError, SnapshotFile, Snapshots};
use crate::store::state::State;
use crate::store::threads::{in_background, on_thread};

/// openraft with the types of this crate.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// A snapshot with its metadata.
pub(crate) type SnapshotOf = openraft::alias::SnapshotOf<TypeConfig, SnapshotData>;

/// The state is unlocked after the entry with which this many keys have changed. This is also the
/// most entries that are read at a time.
const KEYS_PER_LOCK: usize = 128;

/// The retry interval for a snapshot that did not fit on the disk, if no space is freed.
const FULL_DISK_PAUSE_SECS: u64 = 60;

/// The retry interval for a snapshot whose file or directory was deleted.
const LOST_FILE_PAUSE: Duration = Duration::from_secs(1);

/// How long a snapshot waits until the readers of the old state have ended. After that, it is
/// loaded beside that state.
const OLD_READERS_TIMEOUT: Duration = Duration::from_secs(5);
const OLD_READERS_POLL: Duration = Duration::from_millis(10);

/// Held while a snapshot is written. All replicas of a process may be on one disk, which may have
/// space for one more snapshot but not for one of each.
static WRITING: Mutex<()> = Mutex::new(());

/// A snapshot as passed through openraft.
#[derive(Debug)]
pub(crate) enum SnapshotData {
    /// An open file of this replica. It can be read to the end even if a newer snapshot replaces
    /// it.
    Local(SnapshotFile, OpenFile),
    /// A file that this replica has just written.
    Built(SnapshotFile),
    /// A complete file from the leader that does not count as this replica's snapshot yet.
    Received(Box<ReceivedSnapshot>),
}

/// The state machine of one replica.
#[derive(Debug)]
pub(crate) struct StateMachine {
    state: SharedState,
    checkpoints: RecentCheckpoints,
    changes: ChangeFeed,
    snapshots: Snapshots,
    /// The space that a new snapshot leaves free, in bytes.
    pub(crate) snapshot_margin: u64,
    /// Paces the writes during a snapshot. By default, it has no limit.
    pub(crate) memory_budget: Arc<MemoryBudget>,
    /// For openraft's storage test suite, which leaves gaps in the log.
    #[cfg(test)]
    pub(crate) allows_holes: bool,
}

/// The results of entries, with the responders that pass them on.
type ApplyResults = Vec<(ApplyResponder<TypeConfig>, ApplyVerdict)>;
type EntriesToApply = std::vec::IntoIter<EntryResponder<TypeConfig>>;

impl StateMachine {
    /// Starts from `state`. Keeps `watch_history` bytes of changes for watchers.
    pub(crate) fn new(state: State, snapshots: &Snapshots, watch_history: u64) -> Self {
        let changes = ChangeFeed::new(watch_history, state.next_index());
        let shared = SharedState::default();
        shared.snapshot_demand().observe_loaded(state.snapshot_bytes_max());
        shared.change(|empty| *empty = State { changes: Some(EntryChanges::default()), ..state });

        Self {
            state: shared,
            checkpoints: RecentCheckpoints::default(),
            changes,
            snapshots: snapshots.clone(),
            snapshot_margin: 0,
            memory_budget: Arc::new(MemoryBudget::new(None)),
            #[cfg(test)]
            allows_holes: false,
        }
    }

    /// The state.
    pub(crate) fn state(&self) -> &SharedState {
        &self.state
    }

    /// The changes for watchers.
    pub(crate) fn changes(&self) -> &ChangeFeed {
        &self.changes
    }

    /// The checkpoints of the state.
    pub(crate) fn checkpoints(&self) -> &RecentCheckpoints {
        &self.checkpoints
    }

    /// Applies the first entries until [`KEYS_PER_LOCK`] keys have changed. Returns the results and
    /// the number of keys, which is 0 if the first entry is large. A panic becomes an error, for
    /// programs without the hook that ends the process.
    fn apply_some(&self, entries: &mut EntriesToApply) -> io::Result<(ApplyResults, usize)> {
        let apply = || self.state.change(|state| self.apply_to(state, entries));

        // The lock is poisoned after a panic, so no reader sees a half-changed state.
        let applied = panic::catch_unwind(AssertUnwindSafe(apply))
            .map_err(|_| io::Error::other("a panic while an entry was applied"))?;

        versions::check_level(self.state.read(|state| state.level)).map_err(io::Error::other)?;
        Ok(applied)
    }

    /// Applies one large entry to a clone of the state, on another thread.
    async fn apply_aside(&self, (entry, responder): EntryResponder<TypeConfig>) -> io::Result<()> {
        let entry = convert::entry(entry);

        // Readers keep using the current state meanwhile.
        let retention = Retention::begin();
        let mut next = self.state.frozen();
        let index = entry.id.index;
        let shared = self.state.clone();
        let (verdict, mut next) = on_thread(move || {
            let verdict = apply(&mut next, &entry);
            shared.snapshot_demand().observe(&entry, next.snapshot_bytes_max());
            (verdict, next)
        })
        .await?;
        let changes = next.take_changes();
        self.checkpoints.record(&next);

        // Publish the new state and its changes under one lock.
        let old = self.state.change(|state| {
            self.changes.add(vec![(index, changes)]);
            mem::replace(state, next)
        });

        // Freeing what only the old state holds may take long. After a flush, that is a whole
        // database, which a reader or the executor must not be the last to drop.
        let has_flushed = !self.state.read(|state| state.map.is_of_generation(&old.map));
        drop(runtime::spawn(async move {
            if has_flushed {
                until_unread(&old).await;
            }
            in_background(move || drop((old, retention))).await
        }));
        if let Some(responder) = responder {
            responder.send(verdict);
        }
        Ok(())
    }

    /// Replaces the state by that of the newest snapshot. The old keys are freed first, because the
    /// memory may not suffice for both. So an error must end the replica.
    async fn load(&self, snapshot: SnapshotFile) -> io::Result<()> {
        self.checkpoints.clear();
        let old = self.state.change(|state| mem::replace(state, state.unload()));
        self.changes.restart(snapshot.last.map_or(0, |last| last.index + 1));
        tracing::info!(last = ?snapshot.last, "loading a snapshot");

        // Readers would keep the old keys in memory beside the new ones.
        until_unread(&old).await;

        let snapshots = self.snapshots.clone();
        let new = on_disk(move || {
            drop(old);
            heap::purge();
            snapshots.read(&snapshot)
        })
        .await?;

        self.state.snapshot_demand().observe_loaded(new.snapshot_bytes_max());
        self.state.change(|state| *state = State { changes: Some(EntryChanges::default()), ..new });
        Ok(())
    }

    /// The work of [`Self::apply_some`], while the state is locked.
    fn apply_to(&self, state: &mut State, entries: &mut EntriesToApply) -> (ApplyResults, usize) {
        let mut results = Vec::new();
        let mut changes = Vec::new();
        let mut keys = 0;

        while keys < KEYS_PER_LOCK {
            // A large entry would keep the state locked for too long. Leave it to `apply_aside`.
            let Some(first) = entries.as_slice().first() else { break };
            let work = keys_of(state, first);
            if work > INLINE_WORK_MAX {
                break;
            }

            let Some((entry, responder)) = entries.next() else { break };
            let entry = convert::entry(entry);
            #[cfg(test)]
            if self.allows_holes {
                let before = entry.id.index.checked_sub(1);
                state.applied = before.map(|index| LogId { index, ..entry.id });
            }

            let verdict = apply(state, &entry);
            self.checkpoints.record(state);
            self.state.snapshot_demand().observe(&entry, state.snapshot_bytes_max());
            changes.push((entry.id.index, state.take_changes()));
            if let Some(responder) = responder {
                results.push((responder, verdict));
            }
            keys += work;
        }

        self.changes.add(changes);
        (results, keys)
    }
}

/// Waits for the readers that hold a frozen clone of a state, unless they take too long.
async fn until_unread(state: &State) {
    let deadline = Deadline::after(OLD_READERS_TIMEOUT);
    while state.map.has_clones() && !deadline.has_passed() {
        sleep(OLD_READERS_POLL).await;
    }
}

/// The cost of applying an entry, in keys; at least 1.
fn keys_of(state: &State, (entry, _): &EntryResponder<TypeConfig>) -> usize {
    if let EntryPayload::Normal(batch) = &entry.payload { work::of_batch(state, batch) } else { 1 }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf>, StoredMembershipOf)> {
        self.state.read(convert::applied_state)
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        // Each chunk is allocated at its full size, and there is often only one entry.
        let count = entries.size_hint().1.unwrap_or(KEYS_PER_LOCK);
        let mut chunks = entries.try_ready_chunks(count.clamp(1, KEYS_PER_LOCK));
        loop {
            // Entries that were read before an error are applied; then the error is returned.
            let (chunk, failure) = match chunks.try_next().await {
                Ok(None) => return Ok(()),
                Ok(Some(chunk)) => (chunk, None),
                Err(futures::stream::TryReadyChunksError(chunk, error)) => (chunk, Some(error)),
            };

            let mut chunk = chunk.into_iter();
            while !chunk.as_slice().is_empty() {
                let (results, keys) = self.apply_some(&mut chunk)?;
                for (responder, verdict) in results {
                    responder.send(verdict);
                }

                // If nothing was applied, the next entry is too large to apply under the lock.
                if keys == 0
                    && let Some(large) = chunk.next()
                {
                    self.apply_aside(large).await?;
                } else if keys >= KEYS_PER_LOCK {
                    // Readers may have no other thread to run on.
                    tokio::task::yield_now().await;
                }
            }

            if let Some(error) = failure {
                return Err(error);
            }
        }
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            state: self.state.clone(),
            snapshots: self.snapshots.clone(),
            memory_budget: Arc::clone(&self.memory_budget),
            margin: self.snapshot_margin,
        }
    }

    async fn install_snapshot(
        &mut self,
        _meta: &SnapshotMetaOf,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let snapshots = self.snapshots.clone();
        let newest = on_disk(move || match snapshot {
            SnapshotData::Received(received) => received.install(&snapshots),
            // Only openraft's test suite installs a file of another replica directly.
            SnapshotData::Local(snapshot, _) | SnapshotData::Built(snapshot) => {
                snapshots.write(&snapshots.read(&snapshot)?)
            }
        })
        .await?;

        self.load(newest).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf>> {
        let Some((snapshot, file)) = self.snapshots.open_newest() else { return Ok(None) };

        let meta = convert::snapshot_meta(snapshot.last.as_ref(), &snapshot.membership)?;
        Ok(Some(RaftSnapshot { meta, snapshot: SnapshotData::Local(snapshot, file) }))
    }
}

/// Writes a frozen state to a file while the state machine continues.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotBuilder {
    pub(crate) state: SharedState,
    pub(crate) snapshots: Snapshots,
    pub(crate) memory_budget: Arc<MemoryBudget>,
    /// The space that the snapshot leaves free, in bytes.
    pub(crate) margin: u64,
}

impl SnapshotBuilder {
    /// Writes the current state as the newest snapshot, and paces the writes meanwhile.
    pub(crate) async fn write(&self) -> Result<SnapshotFile, SnapshotError> {
        let Self { state, snapshots, memory_budget, margin } = self.clone();
        let may_pace = memory_budget.may_pace(state.read(|state| state.map.memory()));
        let write = move || {
            let _others_wait = WRITING.lock();

            // Freeze the state only after the wait for the lock, because a frozen state keeps
            // overwritten values alive.
            let pacer = memory_budget.begin_snapshot();
            let frozen = state.frozen();
            let total = frozen.map.bytes();
            snapshots.write_leaving(frozen, margin, &|written| pacer.record(written, total))
        };

        // Clients must not wait for a thread with a low priority (priority inversion).
        if may_pace { on_thread(write).await? } else { in_background(write).await? }
    }
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf> {
        let snapshot = loop {
            let state_bytes = self.state.read(State::snapshot_bytes_max);
            match self.write().await {
                // An error would stop the replica, but it can work without a new snapshot.
                Err(SnapshotError::Io(error)) if disk::is_full(&error) => {
                    tracing::warn!(%error, "the disk has no space for a snapshot");
                    wait_for_space(&self.snapshots, &self.state, state_bytes).await;
                }
                // `raft::tasks::lost_files` makes the directory usable again.
                Err(SnapshotError::Io(error)) if disk::is_lost(&error) => {
                    tracing::debug!(%error, "a snapshot has lost its file");
                    sleep(LOST_FILE_PAUSE).await;
                }
                written => break written.map_err(io::Error::other)?,
            }
        };

        let meta = convert::snapshot_meta(snapshot.last.as_ref(), &snapshot.membership)?;
        Ok(RaftSnapshot { meta, snapshot: SnapshotData::Built(snapshot) })
    }
}

/// Waits until the disk has a quarter more free space than now, or the state is an eighth smaller
/// than `state_bytes`, but at most for [`FULL_DISK_PAUSE_SECS`].
async fn wait_for_space(snapshots: &Snapshots, state: &SharedState, state_bytes: u64) {
    let free = || snapshots.free_bytes().unwrap_or(0);
    let before = free();

    for _ in 0..FULL_DISK_PAUSE_SECS {
        sleep(Duration::from_secs(1)).await;
        let has_shrunk = state.read(State::snapshot_bytes_max) < state_bytes - state_bytes / 8;
        if has_shrunk || free() > before.saturating_add(before / 4) {
            return;
        }
    }
}

/// Runs work on snapshots on a thread that may block.
pub(crate) async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, SnapshotError> + Send + 'static,
) -> io::Result<T> {
    on_thread(work).await?.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::command::Action;
    use sagedb_protocol::log::Entry;
    use sagedb_types::ids::NodeId;

    use super::*;
    use crate::store::disk::Real;
    use crate::store::testing;

    fn entry(index: u64, action: Action) -> Entry {
        testing::entry(LogId { term: 1, leader: NodeId(1), index }, 1, action)
    }

    #[tokio::test]
    async fn a_panic_while_an_entry_is_applied_is_an_error() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let snapshots = Snapshots::open(Arc::new(Real), dir.path()).expect("a new directory");
        let mut machine = StateMachine::new(State::default(), &snapshots, 0);
        let after_a_hole = convert::raft_entry(entry(7, Action::Expire)).expect("an entry");
        let applied = machine.apply(futures::stream::iter([Ok((after_a_hole, None))])).await;
        assert!(applied.is_err_and(|error| error.to_string().contains("panic")));
    }
}
