//! openraft's log storage on top of `store::wal`.
//!
//! While one of these calls waits for the disk, openraft neither sends nor answers heartbeats. So
//! only a new vote and a truncation wait. The log keeps all requests in order, and its failure ends
//! the process.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures::Stream;
use futures::stream;
use openraft::alias::{WatchReceiverOf, WatchSenderOf};
use openraft::async_runtime::watch::WatchSender;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::type_config::TypeConfigExt;
use openraft::{OptionalSend, RaftLogReader};
use sagedb_base::knobs;
use sagedb_types::ids::{Index, Vote};

use crate::raft::adapter::convert;
use crate::raft::adapter::type_config::{EntryOf, LogIdOf, TypeConfig, VoteOf};
use crate::raft::shared::lease::LeaderLease;
use crate::store::threads::on_thread;
use crate::store::wal::Wal;

/// A message is read, decoded and encoded, so it takes several times its size while it is made.
const MESSAGES_PER_WINDOW: usize = 4;

/// Watches the index of the entry that was appended last. The entry may have been truncated since.
pub(crate) type LastAppended = WatchReceiverOf<TypeConfig, Option<Index>>;

/// The log of one replica.
#[derive(Clone)]
pub(crate) struct LogStore {
    wal: Wal,
    lease: Arc<LeaderLease>,
    appended: WatchSenderOf<TypeConfig, Option<Index>>,
    /// A message to a follower takes no further entries once it has this many bytes.
    message_bytes: usize,
}

impl LogStore {
    /// Wraps `wal`. The store reports each vote to `lease`. Several messages fit into a follower's
    /// window of `window_bytes`.
    pub(crate) fn new(wal: Wal, lease: Arc<LeaderLease>, window_bytes: usize) -> Self {
        let (appended, _) = TypeConfig::watch_channel(wal.last().map(|last| last.index));
        let message_bytes = knobs::APPEND_BYTES_MAX.get().min(window_bytes / MESSAGES_PER_WINDOW);
        Self { wal, lease, appended, message_bytes }
    }

    /// Watches what is appended.
    pub(crate) fn last_appended(&self) -> LastAppended {
        self.appended.subscribe()
    }

    async fn read(&self, range: Range<Index>, bytes_max: usize) -> io::Result<Vec<EntryOf>> {
        let entries = self.wal.entries(range, bytes_max).await?;
        entries.into_iter().map(convert::raft_entry).collect()
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<EntryOf>> {
        self.read(indexes(&range), usize::MAX).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<EntryOf>> {
        let error = match self.read(start..end, self.message_bytes).await {
            Ok(entries) => return Ok(entries),
            Err(error) => error,
        };

        // An error would end the replica, whose memory may have the last copy of these entries.
        // Without entries, the follower's stream ends, and a snapshot soon replaces them.
        let wal = self.wal.clone();
        if !on_thread(move || wal.files().has_overwritten_entries()).await?? {
            return Err(error);
        }
        self.wal.files().mark_unreadable(start);
        Ok(Vec::new())
    }

    /// Reads the entries to apply in chunks, so that memory never holds a whole log.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<EntryOf>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let wal = &self.wal;
        let start = (indexes(&range), Vec::new().into_iter());
        Box::pin(stream::try_unfold(start, move |(mut unread, mut chunk)| async move {
            if chunk.as_slice().is_empty() && !unread.is_empty() {
                let entries = wal.entries(unread.clone(), knobs::APPEND_BYTES_MAX.get()).await?;
                unread.start += entries.len() as u64;
                chunk = entries.into_iter();
            }

            // The log may end before the range. `apply` checks that no entry is missing.
            let Some(entry) = chunk.next() else { return Ok(None) };
            Ok(Some((convert::raft_entry(entry)?, (unread, chunk))))
        }))
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf>> {
        Ok(self.wal.vote().as_ref().map(convert::raft_vote))
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: self.wal.purged().as_ref().map(convert::raft_log_id),
            last_log_id: self.wal.last().as_ref().map(convert::raft_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf) -> io::Result<()> {
        let vote = convert::vote(vote);
        self.lease.voting(vote, self.wal.last());

        // openraft saves a vote a second time when the candidate has won. That promises nothing
        // new, so the second save need not wait for the disk.
        let is_durable = self.wal.vote() == Some(Vote { committed: false, ..vote });
        let saved = self.wal.save_vote(vote);
        if is_durable { Ok(()) } else { saved.await }
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf>) -> io::Result<()> {
        self.wal.save_committed(committed.as_ref().map(convert::log_id))
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf>> {
        Ok(self.wal.committed().as_ref().map(convert::raft_log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().map(convert::entry).collect();
        let last = entries.last().map(|last| last.id.index);
        self.wal.append(entries, Box::new(|result| callback.io_completed(result)))?;

        // Publish the newest index, not the highest: after a truncation the log grows again from a
        // lower index.
        self.appended.send_if_modified(|appended| {
            if last.is_none() {
                return false;
            }
            *appended = last;
            true
        });
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf>) -> io::Result<()> {
        self.wal.truncate_after(last.as_ref().map(convert::log_id)).await
    }

    async fn purge(&mut self, upto: LogIdOf) -> io::Result<()> {
        // Don't wait for the disk. If a crash undoes the purge, the snapshot supersedes these
        // entries again.
        drop(self.wal.purge(convert::log_id(&upto)));
        Ok(())
    }
}

/// Converts any bounds to a half-open range: `3..=5` becomes `3..6`.
fn indexes(range: &impl RangeBounds<u64>) -> Range<Index> {
    let start = match range.start_bound() {
        Bound::Included(&start) => start,
        Bound::Excluded(&before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(&last) => last.saturating_add(1),
        Bound::Excluded(&end) => end,
        Bound::Unbounded => Index::MAX,
    };
    start..end.max(start)
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use openraft::StorageError;
    use openraft::async_runtime::watch::WatchReceiver;
    use openraft::entry::RaftEntry;
    use openraft::testing::log::{StoreBuilder, Suite};
    use sagedb_types::clock::SystemClock;
    use sagedb_types::ids::{LogId, NodeId};
    use tempfile::TempDir;

    use super::*;
    use crate::raft::adapter::state_machine::StateMachine;
    use crate::store::disk::Real;
    use crate::store::snapshot::Snapshots;
    use crate::store::state::State;
    use crate::store::wal::WalOptions;

    /// Opens the log in `dir`.
    fn open(dir: &TempDir) -> LogStore {
        let dir = dir.path().join("wal");
        let options =
            WalOptions { disk: Arc::new(Real), dir, node: NodeId(1), segment_bytes: 64 * 1024 };
        let lease = LeaderLease::new(NodeId(1), None, Arc::new(SystemClock));
        LogStore::new(Wal::open(options).expect("a log"), Arc::new(lease), usize::MAX)
    }

    struct OnDisk;

    impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for OnDisk {
        async fn build(
            &self,
        ) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let snapshots = Snapshots::open(Arc::new(Real), &dir.path().join("snapshot"))
                .expect("a new directory");
            let mut machine = StateMachine::new(State::default(), &snapshots, 0);
            machine.allows_holes = true;
            let log = open(&dir);
            Ok((dir, log, machine))
        }
    }

    #[tokio::test]
    async fn appended_entries_are_announced_even_after_a_truncation_and_a_restart() {
        let id = |index| convert::raft_log_id(&LogId { term: 1, leader: NodeId(1), index });
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut log = open(&dir);
        let mut appended = log.last_appended();
        assert_eq!(*appended.borrow_watched(), None);
        for (from, to, cut) in [(0, 4, Some(2)), (3, 4, Some(0)), (1, 2, None)] {
            let entries = (from..to).map(|index| EntryOf::new_blank(id(index)));
            log.append(entries, IOFlushed::noop()).await.expect("an append");
            assert!(appended.changed().now_or_never().is_some_and(|changed| changed.is_ok()));
            assert_eq!(*appended.borrow_watched(), Some(to - 1));
            if let Some(last) = cut {
                log.truncate_after(Some(id(last))).await.expect("a cut");
            }
        }
        log.append([], IOFlushed::noop()).await.expect("nothing to append");
        assert!(appended.changed().now_or_never().is_none());
        log.wal.close().await.expect("the log closes");
        drop(log);
        assert_eq!(*open(&dir).last_appended().borrow_watched(), Some(1));
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "slow"]
    async fn the_storage_passes_the_test_suite_of_openraft() {
        Suite::test_all(OnDisk).await.expect("the suite passes");
    }
}
