//! The state of an open log, shared by its handles and its writer.
//!
//! A request changes the view and joins the queue atomically, so requests are on disk in the order
//! in which callers see their effects. The queue never blocks: producers of entries wait for
//! capacity beforehand (backpressure). The first failure ends the log, and every later call returns
//! it.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use sagedb_base::limits::WAL_QUEUE_BYTES_MAX;
use sagedb_base::planted::{self, Bug};
use sagedb_types::host;
use sagedb_types::ids::{Index, LogId};
use tokio::sync::{Notify, watch};

use crate::store::disk::Disk;
use crate::store::wal::Done;
use crate::store::wal::batch_index::{BatchIndex, BatchPosition};
use crate::store::wal::metrics::WalMetrics;
use crate::store::wal::segments::Segment;
use crate::store::wal::segments::format::WalRecord;
use crate::store::wal::sync_latency::SyncLatency;
use crate::store::wal::view::LogView;

/// The most requests that wait to be written.
const WAL_QUEUE_REQUESTS_MAX: usize = 4096;

/// The least queue capacity that a request takes, in bytes. It bounds the number of requests.
const REQUEST_BYTES_MIN: usize = WAL_QUEUE_BYTES_MAX / WAL_QUEUE_REQUESTS_MAX;

/// What a request changes in the index once it is on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum IndexChange {
    None,
    /// These entries were appended.
    Append(Range<Index>),
    /// The entries from here on were truncated.
    Truncate(Index),
    /// The entries before this one were purged. The same batch repeats the vote and the commit
    /// position, so that older segments are not needed.
    Purge(Index),
}

/// A change of the log's files, between two batches. Its failure does not end the log.
#[derive(Clone, Copy, Debug)]
pub(super) enum FileStep {
    /// Continues in a new segment, which needs no earlier one once a snapshot has this entry.
    Restart(LogId),
    /// Removes the files from before the restart.
    EndRestart,
    /// Gives all segments the extension `seg`.
    Rename,
}

/// Records that wait for the writer.
pub(super) struct WalRequest {
    /// Precedes the records. If it fails, they are not written.
    pub(super) step: Option<FileStep>,
    /// The encoded records. Each element goes into one batch. An append has one for each entry, and
    /// every other request only one.
    pub(super) records: Vec<Bytes>,
    pub(super) change: IndexChange,
    /// Called when the records are on disk.
    pub(super) done: Option<Done>,
}

/// A segment with batches of the log.
#[derive(Clone, Debug)]
pub(super) struct StoredSegment {
    pub(super) segment: Arc<Segment>,
    /// The end of its last batch.
    pub(super) end: u64,
    /// The least length of its file, in bytes.
    pub(super) len: u64,
    /// Where the next check for [lost batches](super::lost_files) begins.
    pub(super) checked: u64,
}

impl StoredSegment {
    pub(super) fn new(segment: Segment, end: u64) -> io::Result<Self> {
        Ok(Self { len: segment.file.size()?, segment: Arc::new(segment), end, checked: end })
    }
}

/// The state that the mutex protects.
pub(super) struct LogState {
    /// The log as callers see it.
    pub(super) view: LogView,
    /// The positions of the entries that are on disk.
    pub(super) index: BatchIndex,
    /// The segments with batches, by number.
    pub(super) segments: BTreeMap<u64, StoredSegment>,
    /// The first segment since the last [restart](super::lost_files), or 0. Earlier ones are only
    /// open files.
    pub(super) first_on_disk: u64,
    /// The entry that a snapshot must have to end that restart.
    pub(super) awaited_snapshot: Option<LogId>,
    /// The newest entry that could not be read, because another process had overwritten its file.
    pub(super) unreadable: Option<Index>,
    /// The number of truncations and purges. A reader that takes several steps notices them.
    pub(super) cuts: u64,
    /// The size of all records queued since the log was opened, in bytes.
    pub(super) bytes_appended: u64,
    queue: Vec<WalRequest>,
    /// The capacity that the requests in the queue take, in bytes.
    queue_bytes: usize,
    /// The number of requests queued since the log was opened.
    requests: u64,
    /// The last commit position that was written or queued.
    committed_queued: Option<LogId>,
    closing: bool,
}

impl LogState {
    /// The number of the next request.
    pub(super) fn next_request(&self) -> u64 {
        self.requests + 1
    }

    /// Encodes the vote and the commit position, which a purge repeats.
    pub(super) fn repeat_vote(&mut self) -> Vec<u8> {
        let mut records = Vec::new();
        if let Some(vote) = self.view.vote
            && !planted::bug(Bug::ForgetVote)
        {
            WalRecord::Vote(vote).encode(&mut records);
        }
        WalRecord::Committed(self.view.committed).encode(&mut records);
        self.committed_queued = self.view.committed;
        records
    }

    /// Queues the commit position if it has changed.
    fn push_committed(&mut self) {
        if self.committed_queued != self.view.committed {
            self.committed_queued = self.view.committed;
            let mut records = Vec::new();
            WalRecord::Committed(self.view.committed).encode(&mut records);
            let records = vec![records.into()];
            self.push(WalRequest { step: None, records, change: IndexChange::None, done: None });
        }
    }

    fn push(&mut self, request: WalRequest) {
        self.requests += 1;
        let bytes: usize = request.records.iter().map(Bytes::len).sum();
        self.bytes_appended += bytes as u64;
        self.queue_bytes += bytes.max(REQUEST_BYTES_MIN);
        self.queue.push(request);
    }

    /// Takes the segments before `segment` out of the log, oldest first, unless they contain
    /// entries.
    pub(super) fn free_before(&mut self, segment: u64) -> Vec<Arc<Segment>> {
        let oldest = self.index.oldest_segment().unwrap_or(segment).min(segment);
        let kept = self.segments.split_off(&oldest);
        let freed = std::mem::replace(&mut self.segments, kept);
        freed.into_values().map(|stored| stored.segment).collect()
    }
}

/// How a log has ended.
type WalExit = Result<(), Arc<io::Error>>;

/// The state of one open log.
pub(super) struct SharedWal {
    pub(super) disk: Arc<dyn Disk>,
    state: Mutex<LogState>,
    /// Wakes the writer.
    queued: Notify,
    /// Wakes the producers that wait for capacity.
    emptied: Notify,
    /// `None` while the log is open.
    ended: watch::Sender<Option<WalExit>>,
    latency: Mutex<SyncLatency>,
    pub(super) metrics: WalMetrics,
}

impl SharedWal {
    /// The state of a log that was just recovered.
    pub(super) fn new(
        disk: Arc<dyn Disk>,
        view: LogView,
        index: BatchIndex,
        segments: BTreeMap<u64, StoredSegment>,
    ) -> Self {
        let committed_queued = view.committed;
        let state = LogState {
            view,
            index,
            segments,
            first_on_disk: 0,
            awaited_snapshot: None,
            unreadable: None,
            cuts: 0,
            bytes_appended: 0,
            queue: Vec::new(),
            queue_bytes: 0,
            requests: 0,
            committed_queued,
            closing: false,
        };

        Self {
            disk,
            state: Mutex::new(state),
            queued: Notify::new(),
            emptied: Notify::new(),
            ended: watch::Sender::new(None),
            latency: Mutex::default(),
            metrics: WalMetrics::default(),
        }
    }

    /// Locks the state. Callers assert before they change it, so a panic leaves it valid.
    pub(super) fn lock(&self) -> MutexGuard<'_, LogState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Calls `measure` with the sync measurements and the current time.
    pub(super) fn latency<T>(&self, measure: impl FnOnce(&mut SyncLatency, Instant) -> T) -> T {
        measure(&mut self.latency.lock().unwrap_or_else(PoisonError::into_inner), host::now())
    }

    /// How long the writer's current step has taken so far, if that is long. A step can include
    /// several disk operations.
    pub(super) fn hangs_for(&self) -> Option<Duration> {
        self.latency(|latency, now| latency.in_progress(now))
    }

    /// Returns the failure of the log, if it has failed.
    pub(super) fn check(&self) -> io::Result<()> {
        match self.ended.borrow().as_ref() {
            Some(exit) => to_result(exit),
            None => Ok(()),
        }
    }

    pub(super) fn has_capacity(&self) -> bool {
        self.lock().queue_bytes < WAL_QUEUE_BYTES_MAX
    }

    /// Waits while the queue is full.
    pub(super) async fn until_capacity(&self) {
        loop {
            // Subscribe before the check, so that no wake-up in between is lost.
            let emptied = self.emptied.notified();
            if self.has_capacity() {
                return;
            }
            emptied.await;
        }
    }

    /// Empties the queue, and wakes the producers that wait for capacity.
    fn take_queue(&self, state: &mut LogState) -> Vec<WalRequest> {
        state.queue_bytes = 0;
        self.emptied.notify_waiters();
        std::mem::take(&mut state.queue)
    }

    /// Lets `make` change the state, and queues its request.
    pub(super) fn submit(
        &self,
        make: impl FnOnce(&mut LogState) -> Option<WalRequest>,
    ) -> io::Result<()> {
        let mut state = self.lock();
        self.check()?;
        if state.closing {
            return Err(io::Error::other("the log is closed"));
        }

        if let Some(request) = make(&mut state) {
            state.push(request);
            // Unlock first. The writer may preempt this thread, only to wait for the lock.
            drop(state);
            self.queued.notify_one();
        }
        Ok(())
    }

    /// Waits for requests and takes all of them. Returns `None` when the log has failed, or was
    /// closed and everything is written.
    pub(super) async fn next_requests(&self) -> Option<Vec<WalRequest>> {
        loop {
            let queued = self.queued.notified();
            {
                let mut state = self.lock();
                self.check().ok()?;

                // The commit position needs no sync of its own. It joins other requests, or is
                // written when the log closes.
                if state.closing || !state.queue.is_empty() {
                    state.push_committed();
                }

                if !state.queue.is_empty() {
                    return Some(self.take_queue(&mut state));
                }
                if state.closing {
                    return None;
                }
            }
            queued.await;
        }
    }

    /// Records that the batch at `position` is on disk, with all requests up to number `requests`.
    /// Returns the segments that it frees, oldest first.
    pub(super) fn note_written(
        &self,
        position: BatchPosition,
        stored: StoredSegment,
        changes: Vec<IndexChange>,
        requests: u64,
    ) -> Vec<Arc<Segment>> {
        let mut state = self.lock();
        let mut freed = Vec::new();
        for change in changes {
            match change {
                IndexChange::None => {}
                IndexChange::Append(range) => state.index.append(range.start, range.end, position),
                IndexChange::Truncate(end) => state.index.truncate(end),
                IndexChange::Purge(start) => {
                    state.index.purge(start);
                    freed.extend(state.free_before(position.segment));
                }
            }
        }

        let checked = state.segments.get(&position.segment).map(|earlier| earlier.checked);
        let checked = checked.unwrap_or(stored.checked);
        state.segments.insert(position.segment, StoredSegment { checked, ..stored });
        state.view.set_written(requests);
        freed
    }

    pub(super) fn is_open(&self) -> bool {
        self.ended.borrow().is_none()
    }

    /// Ends the log with an error, unless it has ended before.
    pub(super) fn fail(&self, error: &io::Error) {
        let what = format!("{error}; the log takes no more writes");
        let failure = Arc::new(io::Error::new(error.kind(), what));

        let mut state = self.lock();
        if !self.end(Err(Arc::clone(&failure))) {
            return;
        }
        tracing::error!(%error, "the log has failed");

        // The queued requests will never be written. Fail them after releasing the lock.
        let queue = self.take_queue(&mut state);
        drop(state);
        self.queued.notify_one();
        for done in queue.into_iter().filter_map(|request| request.done) {
            done(to_result(&Err(Arc::clone(&failure))));
        }
    }

    /// Lets the writer end after it has written everything.
    pub(super) fn close(&self) {
        self.lock().closing = true;
        self.queued.notify_one();
    }

    /// Records how the log has ended. Returns `false` if it had ended before.
    pub(super) fn end(&self, how: WalExit) -> bool {
        self.ended.send_if_modified(|ended| {
            let first = ended.is_none();
            if first {
                *ended = Some(how);
            }
            first
        })
    }

    /// Waits until the log has ended. Returns its failure, if it has failed.
    pub(super) async fn wait_for_end(&self) -> io::Result<()> {
        let mut ended = self.ended.subscribe();
        let Ok(exit) = ended.wait_for(Option::is_some).await else { return Ok(()) };
        match exit.as_ref() {
            Some(exit) => to_result(exit),
            None => Ok(()),
        }
    }
}

/// The result for one caller. `io::Error` can't be cloned, so each caller gets a new error that
/// wraps the first failure.
fn to_result(ended: &WalExit) -> io::Result<()> {
    ended.clone().map_err(|failure| io::Error::new(failure.kind(), failure))
}
