//! Notices that another process has deleted, replaced or truncated segments, and makes the log
//! durable again without them.
//!
//! Suppose that a job deletes segments 4 and 5. The writer could go on for hours in its open file,
//! but the next start would find no log. So the replica *restarts* the log:
//!
//! 1. [`LogFiles::restart`] continues in segment 7, and copies the vote and the entries that are
//!    not applied yet to it.
//! 2. The replica writes a snapshot, which has all earlier entries.
//! 3. [`LogFiles::end_restart`] records a purge of those, and removes what is left of the old
//!    files.
//!
//! Number 6 is skipped, and the purge comes last. So after a crash between the steps, the log is
//! corrupt, and never looks like a complete one that is shorter.
//!
//! Only the files change. The open log keeps the old segments until Raft purges them, so followers
//! and the archive can still read those that were merely deleted.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;
use sagedb_types::ids::{Index, LogId};
use tokio::sync::oneshot;

use crate::store::disk::FileLoss;
use crate::store::wal::segments::format::WalRecord;
use crate::store::wal::shared_state::{
    FileStep, IndexChange, LogState, SharedWal, StoredSegment, WalRequest,
};
use crate::store::wal::{Done, reader};

/// The files of an open log. Only one task at a time may check or change them.
pub struct LogFiles<'a> {
    shared: &'a SharedWal,
}

impl<'a> LogFiles<'a> {
    pub(super) fn new(shared: &'a SharedWal) -> Self {
        Self { shared }
    }

    /// A segment that the next start would need, but not find, and what has happened to it. Blocks.
    pub fn find_loss(&self) -> io::Result<Option<(PathBuf, FileLoss)>> {
        let first = self.shared.lock().first_on_disk;
        self.find_loss_from(first, |_| true)
    }

    /// Whether another process has overwritten entries that are not purged yet. Blocks.
    pub fn has_overwritten_entries(&self) -> io::Result<bool> {
        Ok(self.find_loss_from(0, |loss| loss == FileLoss::Overwritten)?.is_some())
    }

    fn find_loss_from(
        &self,
        first: u64,
        counts: fn(FileLoss) -> bool,
    ) -> io::Result<Option<(PathBuf, FileLoss)>> {
        let segments: Vec<StoredSegment> =
            self.shared.lock().segments.range(first..).map(|(_, stored)| stored.clone()).collect();

        for StoredSegment { segment, end, len, checked } in segments {
            // An older copy that is written over the file differs only in its missing batches.
            let last_batch = segment.follow_batches(checked, end)?;
            let loss = match last_batch {
                Some(_) => segment.find_loss(&*self.shared.disk, len)?,
                None => Some(FileLoss::Overwritten),
            };

            // A purge may have removed the segment meanwhile.
            let mut state = self.shared.lock();
            let Some(stored) = state.segments.get_mut(&segment.number) else { continue };
            stored.checked = last_batch.unwrap_or(checked);
            if let Some(loss) = loss.filter(|loss| counts(*loss)) {
                return Ok(Some((segment.path().to_owned(), loss)));
            }
        }
        Ok(None)
    }

    /// Records that the entry at `index` is in an overwritten segment.
    pub fn mark_unreadable(&self, index: Index) {
        let mut state = self.shared.lock();
        state.unreadable = state.unreadable.max(Some(index));
    }

    /// Whether a follower whose next entry is at `index` needs one that was marked as unreadable.
    pub fn is_unreadable(&self, index: Index) -> bool {
        self.shared.lock().unreadable >= Some(index)
    }

    /// Step 1. `applied` is the last entry in the replica's state.
    pub async fn restart(&self, applied: LogId) -> io::Result<()> {
        let purged = self.shared.lock().view.purged();
        let base = purged.map_or(applied, |purged| purged.max(applied));
        let tail = reader::read(self.shared, base.index + 1..Index::MAX, usize::MAX).await?;

        self.submit(Some(FileStep::Restart(base)), |state| {
            let copied = tail.last().map_or(base, |entry| entry.id);
            let is_complete = tail.first().is_none_or(|first| first.id.index == base.index + 1)
                && state.view.last().is_none_or(|last| last.max(base) == copied);
            if !is_complete {
                return Err(io::Error::other("the log has changed while it was copied"));
            }

            let mut records = vec![Bytes::from(state.repeat_vote())];
            for entry in &tail {
                let mut record = Vec::new();
                WalRecord::Entry(entry).encode(&mut record);
                records.push(record.into());
            }
            Ok(records)
        })
        .await
    }

    /// The entry that the snapshot of step 2 must have, until step 3 is complete.
    pub fn awaited_snapshot(&self) -> Option<LogId> {
        self.shared.lock().awaited_snapshot
    }

    /// Step 3, once a snapshot with the entry `base` is durable.
    pub async fn end_restart(&self, base: LogId) -> io::Result<()> {
        self.submit(None, |state| {
            let mut records = state.repeat_vote();
            WalRecord::Purge(base).encode(&mut records);
            Ok(vec![records.into()])
        })
        .await?;
        self.submit(Some(FileStep::EndRestart), |_| Ok(Vec::new())).await
    }

    /// Gives the present and all future segments [names](super::segments::names) that don't end in
    /// `.log`.
    pub async fn rename(&self) -> io::Result<()> {
        self.submit(Some(FileStep::Rename), |_| Ok(Vec::new())).await
    }

    /// Queues a step and the records that `make` returns, and waits until they are on disk.
    async fn submit(
        &self,
        step: Option<FileStep>,
        make: impl FnOnce(&mut LogState) -> io::Result<Vec<Bytes>>,
    ) -> io::Result<()> {
        let (sender, written) = oneshot::channel();
        let done: Done = Box::new(move |result| drop(sender.send(result)));
        self.shared.submit(|state| match make(state) {
            Ok(records) => {
                Some(WalRequest { step, records, change: IndexChange::None, done: Some(done) })
            }
            Err(error) => {
                done(Err(error));
                None
            }
        })?;
        written.await.map_err(io::Error::other)?
    }
}
