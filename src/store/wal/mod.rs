//! The write-ahead log: Raft's entries, the vote and the commit position in numbered segment files.
//!
//! The writer writes all queued requests as one *batch*, syncs once, and then notifies the callers
//! (group commit). Acknowledged data survives a power loss. A batch torn by the power loss is
//! truncated during recovery. Any other defect in the files is [`WalError::Corrupt`], never
//! silently repaired or dropped.
//!
//! The first failed write or sync is fatal: every later call returns that error, and
//! [`Wal::wait_for_failure`] notifies the owner, which ends the process. After a failed sync,
//! what is durable is unknown until the log is reopened.
//!
//! The log knows none of Raft's rules except that it has no holes. `docs/formats.md` draws the
//! bytes, `docs/decisions/storage.md` has the reasons. Read on in `recovery`, `shared_state` and
//! `writer`.

mod batch_index;
mod dump;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod lost_files;
mod metrics;
mod open;
mod readable;
mod reader;
mod recovery;
mod segments;
mod shared_state;
mod sync_latency;
#[cfg(test)]
mod tests;
mod view;
mod writer;

use std::fmt;
use std::future;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use sagedb_base::limits::WAL_RECORD_BYTES_MAX;
use sagedb_base::planted::{self, Bug};
use sagedb_protocol::log::Entry;
use sagedb_types::ids::{Index, LogId, NodeId, Vote};
use tokio::sync::oneshot;

use crate::metrics::Measured;
use crate::store::disk::Disk;
use crate::store::load_meter::LoadMeter;
use crate::store::wal::segments::format::RECORD_HEADER_BYTES;
use crate::store::wal::shared_state::{IndexChange, LogState, SharedWal, WalRequest};
use crate::store::wal::view::index_after;

pub use crate::store::wal::dump::{SegmentPiece, SegmentPieces};
pub use crate::store::wal::lost_files::LogFiles;
pub use crate::store::wal::open::ReadLog;
pub use crate::store::wal::readable::Readable;
pub use crate::store::wal::reader::Scrubbed;
pub use crate::store::wal::recovery::{WalError, Why};
#[doc(hidden)] // For benches/micro/.
pub use crate::store::wal::segments::format::BatchBuilder;
pub use crate::store::wal::segments::format::WalRecord;
pub use crate::store::wal::view::LogView;

/// The bytes of written entries that stay in memory for replication. Followers that lag further
/// behind are served from disk.
pub const WAL_CACHE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// How a log is opened.
#[derive(Clone, Debug)]
pub struct WalOptions {
    /// The disk.
    pub disk: Arc<dyn Disk>,
    /// The directory of the log. It is created if it is missing.
    pub dir: PathBuf,
    /// The node that writes the log. A log of another node is refused.
    pub node: NodeId,
    /// The size of a segment, in bytes; usually
    /// [`sagedb_base::limits::WAL_SEGMENT_BYTES_DEFAULT`].
    pub segment_bytes: u64,
}

/// A callback that the writer calls when data is on disk, or the write has failed. The callback
/// must not block.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// An open log. Clones share it. When the last clone is dropped, the writer flushes its queue and
/// exits, but the drop does not wait for it: see [`Wal::close`].
#[derive(Clone)]
pub struct Wal {
    handle: Arc<Handle>,
}

/// Closes the log when it is dropped.
struct Handle {
    shared: Arc<SharedWal>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl fmt::Debug for Wal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Wal").field("last", &self.last()).finish_non_exhaustive()
    }
}

impl Wal {
    /// Opens and recovers a log: reads all of it, truncates a torn tail, and refuses corruption.
    /// Blocks. The caller must hold the lock on the data directory.
    ///
    /// # Panics
    /// If the segment size is out of its bounds.
    pub fn open(options: WalOptions) -> Result<Self, WalError> {
        let WalOptions { disk, dir, node, segment_bytes } = options;
        ReadLog::for_replay(disk, &dir, &LoadMeter::default())?.open(node, segment_bytes)
    }

    fn new(shared: Arc<SharedWal>) -> Self {
        Self { handle: Arc::new(Handle { shared }) }
    }

    /// Keeps about this many bytes of written entries in memory, instead of
    /// [`WAL_CACHE_BYTES_MAX`].
    pub fn set_cache_limit(&self, bytes: u64) {
        self.shared().lock().view.set_cache_limit(bytes.try_into().unwrap_or(usize::MAX));
    }

    /// Whether the log has neither failed nor been closed.
    pub fn is_open(&self) -> bool {
        self.shared().is_open()
    }

    /// The last vote saved.
    pub fn vote(&self) -> Option<Vote> {
        self.shared().lock().view.vote
    }

    /// The last commit position saved. It has no sync of its own, so a crash may bring back an
    /// older one.
    pub fn committed(&self) -> Option<LogId> {
        self.shared().lock().view.committed
    }

    /// The last entry that was purged.
    pub fn purged(&self) -> Option<LogId> {
        self.shared().lock().view.purged()
    }

    /// The last entry, purged or not.
    pub fn last(&self) -> Option<LogId> {
        self.shared().lock().view.last()
    }

    /// Waits while the writer's queue is full. Producers of entries call this before they pass the
    /// entries to Raft: Raft itself must not wait for the disk, or its heartbeats would stop.
    pub async fn until_capacity(&self) {
        self.shared().until_capacity().await;
    }

    /// Whether [`Wal::until_capacity`] would return at once.
    pub(crate) fn has_capacity(&self) -> bool {
        self.shared().has_capacity()
    }

    /// Appends entries. They can be read when this returns, and are on disk when `done` is called.
    /// An error means that nothing was appended, and `done` is dropped.
    ///
    /// # Panics
    /// If the entries leave a hole in the log. A log without history may start anywhere.
    pub fn append(&self, entries: Vec<Entry>, done: Done) -> io::Result<()> {
        let mut done = Some(done);
        let early_ack = if planted::bug(Bug::AckBeforeSync) { done.take() } else { None };

        // Encode and check all entries before the log is locked and changed.
        let mut records = Vec::with_capacity(entries.len());
        for entry in &entries {
            let mut record = Vec::new();
            let bytes = WalRecord::Entry(entry).encode(&mut record);
            if bytes > WAL_RECORD_BYTES_MAX {
                let what =
                    format!("an entry has {bytes} bytes, but at most {WAL_RECORD_BYTES_MAX} fit");
                return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
            }
            records.push(Bytes::from(record));
        }

        // Under the lock, make the entries readable and queue their records for the writer.
        let make = move |state: &mut LogState| {
            let start = entries.first().map_or(0, |first| first.id.index);
            if let (Some(first), Some(next)) = (entries.first(), state.view.next()) {
                let last = state.view.last();
                assert!(first.id.index == next, "hole in log: {last:?} then {}", first.id);
            }

            let request = state.next_request();
            let change = IndexChange::Append(start..start + entries.len() as u64);
            for (entry, record) in entries.into_iter().zip(&records) {
                state.view.append_encoded(entry, record.slice(RECORD_HEADER_BYTES..), request);
            }
            Some(WalRequest { step: None, records, change, done })
        };
        self.shared().submit(make)?;

        if let Some(done) = early_ack {
            done(Ok(()));
        }
        Ok(())
    }

    /// Queues a vote. It is on disk when the future completes.
    ///
    /// # Panics
    /// If the last vote has a later term.
    pub fn save_vote(&self, vote: Vote) -> impl Future<Output = io::Result<()>> {
        self.write(move |state| {
            let before = state.view.vote.map_or(0, |before| before.term);
            assert!(vote.term >= before, "vote goes back from term {before} to {vote:?}");

            state.view.vote = Some(vote);
            let mut records = Vec::new();
            WalRecord::Vote(vote).encode(&mut records);
            if planted::bug(Bug::ForgetVote) {
                return None;
            }
            Some((records, IndexChange::None))
        })
    }

    /// Saves the commit position. It is written with the next request, or when the log is closed.
    pub fn save_committed(&self, committed: Option<LogId>) -> io::Result<()> {
        let make = |state: &mut LogState| {
            state.view.commit(committed);
            None
        };
        self.shared().submit(make)
    }

    /// Removes every entry after `last`, or all entries for `None`. They are gone from the disk
    /// when this returns.
    pub async fn truncate_after(&self, last: Option<LogId>) -> io::Result<()> {
        self.write(|state| {
            if !state.view.has_after(last) {
                return None;
            }

            state.view.truncate_after(last);
            state.cuts += 1;

            let mut records = Vec::new();
            WalRecord::Truncate(last).encode(&mut records);
            Some((records, IndexChange::Truncate(index_after(last))))
        })
        .await
    }

    /// Removes every entry up to and including `upto`, and frees whole segments. That is durable
    /// when the future completes. After a snapshot from the leader, `upto` may be beyond the last
    /// entry; the log is empty then.
    ///
    /// # Panics
    /// If it leaves a hole between `upto` and the first entry.
    pub fn purge(&self, upto: LogId) -> impl Future<Output = io::Result<()>> {
        self.write(move |state| {
            if state.view.purged().is_some_and(|purged| upto.index <= purged.index) {
                return None;
            }

            let span = state.view.span();
            let start = upto.index + 1;
            let hole = !span.is_empty() && start < span.start;
            assert!(!hole, "hole in log: purged up to {upto}, the first entry is {}", span.start);

            state.view.purge(upto);
            state.cuts += 1;

            // Older segments, and the vote in them, may be removed once this is on disk.
            let mut records = state.repeat_vote();
            WalRecord::Purge(upto).encode(&mut records);
            Some((records, IndexChange::Purge(start)))
        })
    }

    /// Returns the entries of `range` that exist, in order. Stops early, but after at least one
    /// entry, when the next entry would bring their encoded size over `bytes_max`.
    pub async fn entries(&self, range: Range<Index>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        reader::read(self.shared(), range, bytes_max).await
    }

    /// The encoding of an entry, if the log still has it in memory: until the entry is committed.
    pub fn encoding_of(&self, id: &LogId) -> Option<Bytes> {
        self.shared().lock().view.encoding_of(id)
    }

    /// The size of the log on disk, in bytes, excluding unused preallocated space.
    pub fn bytes(&self) -> u64 {
        self.shared().lock().segments.values().map(|stored| stored.end).sum()
    }

    /// The part of [`Wal::bytes`] that begins with the batch of the entry at `index`.
    pub(crate) fn bytes_from(&self, index: Index) -> u64 {
        let state = self.shared().lock();
        let Some((batch, _)) = state.index.lookup(index, Index::MAX, 1).pop() else { return 0 };
        let segments = state.segments.range(batch.segment..);
        segments.map(|(_, stored)| stored.end).sum::<u64>().saturating_sub(batch.offset)
    }

    /// The size of all records appended since the process started, in bytes. Decides when a
    /// snapshot is due.
    pub fn bytes_appended(&self) -> u64 {
        self.shared().lock().bytes_appended
    }

    /// Frees cached entries that are on disk, down to the cache's limit divided by `divisor`.
    pub(crate) fn shrink_cache(&self, divisor: usize) {
        self.shared().lock().view.shrink_cache(divisor);
    }

    /// Metrics about the batches, for `GET /metrics`.
    pub fn metrics(&self) -> &dyn Measured {
        &self.shared().metrics
    }

    /// The time that the log has spent on its disk since it was opened.
    pub fn disk_time(&self) -> Duration {
        self.shared().metrics.total()
    }

    /// How long a sync takes at present. It grows while the disk hangs.
    pub fn sync_time(&self) -> Duration {
        self.shared().latency(|latency, now| latency.sync_time(now))
    }

    /// Measures another sync if the log is idle after a slow one, so that [`Wal::sync_time`]
    /// notices when the disk has recovered. Returns whether a sync was measured.
    pub async fn probe(&self) -> bool {
        if !self.shared().latency(|latency, _| latency.needs_probe()) {
            return false;
        }

        // Repeating the vote causes a sync, and changes nothing.
        self.write(|state| Some((state.repeat_vote(), IndexChange::None))).await.is_ok()
    }

    /// How long the writer's current step has taken so far, if that is long. A step can include
    /// several disk operations.
    pub fn hangs_for(&self) -> Option<Duration> {
        self.shared().hangs_for()
    }

    /// Reads the first complete segment after number `after` from the disk itself, and checks every
    /// batch. Returns `None` if there is no such segment. Blocks.
    pub fn scrub(&self, after: u64) -> io::Result<Option<Scrubbed>> {
        reader::scrub(self.shared(), after)
    }

    /// Waits until the log has failed, and returns the reason. The process must end then.
    pub async fn wait_for_failure(&self) -> io::Error {
        match self.shared().wait_for_end().await {
            Err(failure) => failure,
            Ok(()) => future::pending().await,
        }
    }

    /// Writes and syncs what is queued, then ends the writer. Later writes fail.
    pub async fn close(&self) -> io::Result<()> {
        self.shared().close();
        self.shared().wait_for_end().await
    }

    /// The log's files, to notice and repair their loss.
    pub fn files(&self) -> LogFiles<'_> {
        LogFiles::new(self.shared())
    }

    /// The number of truncations and purges.
    #[cfg(test)]
    pub(crate) fn cuts(&self) -> u64 {
        self.shared().lock().cuts
    }

    /// The entries from `index` on, read on this thread.
    #[cfg(test)]
    pub(crate) fn entries_from(&self, index: Index) -> io::Result<Vec<Entry>> {
        reader::read_at_once(self.shared(), &(index..Index::MAX))
    }

    fn shared(&self) -> &SharedWal {
        &self.handle.shared
    }

    /// Lets `make` change the state and queues the records that `make` returns, atomically and
    /// before this returns. The future only waits until the records are on disk.
    fn write(
        &self,
        make: impl FnOnce(&mut LogState) -> Option<(Vec<u8>, IndexChange)>,
    ) -> impl Future<Output = io::Result<()>> {
        let (sender, written) = oneshot::channel();
        let queue = |state: &mut LogState| {
            let Some((records, change)) = make(state) else {
                drop(sender.send(Ok(())));
                return None;
            };

            // The caller may have stopped waiting.
            let done: Done = Box::new(move |result| drop(sender.send(result)));
            Some(WalRequest { step: None, records: vec![records.into()], change, done: Some(done) })
        };
        let queued = self.shared().submit(queue);

        async move {
            queued?;
            match written.await {
                Ok(result) => result,
                // The writer has panicked, and the log has failed with it.
                Err(_) => Err(self.wait_for_failure().await),
            }
        }
    }
}
