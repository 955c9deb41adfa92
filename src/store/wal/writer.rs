//! The writer of the log.
//!
//! It takes all queued requests, writes them as one batch, syncs once and then calls every `done`:
//! group commit without a timer. A batch ends early at the end of its segment or at
//! [`WAL_BATCH_BYTES`]. The next batch is written only when the previous one is on disk. The first
//! error ends the log; nothing is retried. The exception is the loss of files or of their
//! directory, which [`lost_files`](super::lost_files) repairs.
//!
//! `planted::bug` is always false in a release.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread;

use bytes::Bytes;
use sagedb_base::limits::WAL_BATCH_BYTES;
use sagedb_base::planted::{self, Bug};
use sagedb_base::runtime;
use sagedb_types::host;
use sagedb_types::ids::LogId;

use crate::store::disk;
use crate::store::threads::start;
use crate::store::wal::batch_index::BatchPosition;
use crate::store::wal::recovery::WalEnd;
use crate::store::wal::segments::format::{BatchBuilder, batch_len};
use crate::store::wal::segments::names::{self, Extension};
use crate::store::wal::segments::next::NextSegment;
use crate::store::wal::segments::sync_marker::SyncMarker;
use crate::store::wal::segments::{START, Segment};
use crate::store::wal::shared_state::{
    FileStep, IndexChange, SharedWal, StoredSegment, WalRequest,
};
use crate::store::wal::sync_latency::SyncLatency;
use crate::store::wal::{Done, WalOptions};

/// The next segment is prepared early, so that a busy log has time to fill it with zeros. A log
/// that is hardly used needs no second segment.
const PREPARE_AFTER_BYTES: u64 = 512 * 1024;

/// Writes batches.
pub(super) struct WalWriter {
    shared: Arc<SharedWal>,
    options: WalOptions,
    marker: SyncMarker,
    segment: Arc<Segment>,
    /// The extension of new segments.
    extension: Extension,
    /// The next segment, which is prepared in the background.
    next: Option<NextSegment>,
    /// The removal of purged segments in the background.
    removal: Option<Receiver<io::Result<()>>>,
    /// The length of the current segment.
    len: u64,
    /// The offset of the next batch.
    offset: u64,
    sequence: u64,
    batch: BatchBuilder,
    /// What the records in `batch` change.
    changes: Vec<IndexChange>,
    /// The callers whose last record is in `batch`.
    waiting: Vec<Done>,
    /// The number of requests whose last record is in `batch` or before it.
    requests: u64,
}

impl WalWriter {
    /// Starts the writer at the end of a recovered log.
    pub(super) fn start(
        shared: &Arc<SharedWal>,
        options: WalOptions,
        marker: SyncMarker,
        segment: Arc<Segment>,
        end: WalEnd,
    ) -> io::Result<()> {
        let writer = Self {
            shared: Arc::clone(shared),
            options,
            marker,
            len: segment.file.size()?,
            extension: segment.extension(),
            segment,
            next: None,
            removal: None,
            offset: end.position.offset,
            sequence: end.sequence,
            batch: BatchBuilder::default(),
            changes: Vec::new(),
            waiting: Vec::new(),
            requests: 0,
        };

        if host::is_simulated() {
            drop(runtime::spawn(writer.run()));
            return Ok(());
        }

        // The writer blocks on the disk, so it gets a thread and a runtime of its own.
        let runtime = tokio::runtime::Builder::new_current_thread().build()?;
        let run = move || runtime.block_on(writer.run());
        thread::Builder::new().name("wal-writer".into()).spawn(run).map(drop)
    }

    /// Writes requests until the log is closed or fails.
    async fn run(mut self) {
        let _guard = FailOnPanic(Arc::clone(&self.shared));
        self.prepare_next();

        while let Some(requests) = self.shared.next_requests().await {
            let is_awaited = requests.iter().any(|request| request.done.is_some());
            self.shared.latency(SyncLatency::begin);
            delay(is_awaited).await;
            if let Err(error) = self.write(requests) {
                self.shared.fail(&error);
            }
            self.shared.latency(SyncLatency::rest);
        }

        // Wait for the background work: another process may use the directory as soon as the log
        // has ended.
        drop(self.next.take().map(NextSegment::finish));
        if let Some(Err(error)) = wait_for(&mut self.removal) {
            self.shared.fail(&error);
        }

        // Callers are still waiting only if a write has failed. They get that failure.
        for done in self.waiting {
            done(self.shared.check());
        }
        self.shared.end(Ok(()));
    }

    /// Writes and syncs the requests, in one batch if they fit.
    fn write(&mut self, requests: Vec<WalRequest>) -> io::Result<()> {
        let mut result = Ok(());
        for WalRequest { step, mut records, change, mut done } in requests {
            if let Some(step) = step {
                result = result.and_then(|()| self.write_and_sync());
                if result.is_ok()
                    && let Err(error) = self.change_files(step)
                {
                    records.clear();
                    if let Some(done) = done.take() {
                        done(Err(error));
                    }
                }
            }

            // After an error, the remaining callers only wait for the failure of the log.
            if result.is_ok() {
                result = self.add(records, change);
            }
            self.waiting.extend(done);
            self.requests += 1;
        }

        result.and_then(|()| self.write_and_sync())
    }

    /// Adds the records of one request to the batch.
    fn add(&mut self, records: Vec<Bytes>, change: IndexChange) -> io::Result<()> {
        let IndexChange::Append(entries) = change else {
            for record in records {
                self.push(record)?;
            }
            self.changes.push(change);
            return Ok(());
        };

        // Any `push` may end the batch. So the index changes entry by entry, and `changes` has only
        // the entries of the current batch.
        for (index, record) in entries.zip(records) {
            self.push(record)?;
            match self.changes.last_mut() {
                Some(IndexChange::Append(range)) if range.end == index => range.end += 1,
                Some(_) | None => self.changes.push(IndexChange::Append(index..index + 1)),
            }
        }
        Ok(())
    }

    /// Adds records that belong together to the batch, or to the next one if they don't fit.
    fn push(&mut self, records: Bytes) -> io::Result<()> {
        let len = self.batch.records_len() + records.len();
        if self.batch.records_len() > 0 && (len > WAL_BATCH_BYTES || !self.fits(len)) {
            self.write_and_sync()?;
        }

        // A batch never spans two segments.
        if self.batch.records_len() == 0 && !self.fits(records.len()) {
            self.rotate(batch_len(records.len()) as u64)?;
        }

        self.batch.push(records);
        Ok(())
    }

    /// Whether a batch with this many bytes of records fits into the rest of the segment.
    fn fits(&self, records: usize) -> bool {
        self.offset + batch_len(records) as u64 <= self.len
    }

    /// Continues in the next segment, which gets space for a batch of this many bytes.
    fn rotate(&mut self, bytes: u64) -> io::Result<()> {
        let created = match self.next.take().map(NextSegment::finish) {
            Some(Ok(segment)) => Ok(segment),
            // The attempt in the background may have been minutes ago. The disk may have space
            // again, or the directory may be back.
            Some(Err(error)) if !disk::is_full(&error) && !disk::is_lost(&error) => Err(error),
            Some(Err(_)) | None => {
                Segment::create(&self.options, self.segment.number + 1, self.extension)
            }
        };

        match created {
            Ok(segment) => self.continue_in(segment)?,
            // Without a directory, the current file grows until the log is restarted.
            Err(error) if disk::is_lost(&error) => {}
            Err(error) => return Err(error),
        }

        // A very long batch needs a larger segment.
        if self.len < self.offset + bytes {
            self.len = self.offset + bytes;
            self.segment.file.allocate(self.len)?;
        }
        Ok(())
    }

    fn continue_in(&mut self, segment: Segment) -> io::Result<()> {
        self.len = segment.file.size()?;
        self.offset = START;
        self.segment = Arc::new(segment);
        Ok(())
    }

    /// Executes a step, while no batch is open.
    fn change_files(&mut self, step: FileStep) -> io::Result<()> {
        wait_for(&mut self.removal).transpose()?;
        match step {
            FileStep::Restart(base) => self.restart(base),
            FileStep::EndRestart => {
                let first = self.shared.lock().first_on_disk;
                names::remove_before(&*self.options.disk, &self.options.dir, first)?;
                self.shared.lock().awaited_snapshot = None;
                Ok(())
            }
            FileStep::Rename => self.rename(),
        }
    }

    /// Continues in a segment that doesn't follow any file in the directory.
    fn restart(&mut self, base: LogId) -> io::Result<()> {
        let WalOptions { disk, dir, .. } = self.options.clone();
        self.discard_next()?;
        disk::make_dir(&*disk, &dir)?;
        self.marker = SyncMarker::open(&*disk, &dir)?;
        if self.extension == Extension::Seg {
            names::write_guard(&*disk, &dir)?;
        }

        let listed = names::list(&*disk, &dir)?.last().map_or(0, |(number, _)| *number);
        let number = listed.max(self.segment.number).saturating_add(2);
        self.continue_in(Segment::create(&self.options, number, self.extension)?)?;

        let mut state = self.shared.lock();
        state.first_on_disk = number;
        state.awaited_snapshot = Some(base);
        Ok(())
    }

    fn rename(&mut self) -> io::Result<()> {
        let WalOptions { disk, dir, .. } = self.options.clone();
        let mut segments = self.shared.lock().segments.clone();
        let first = self.shared.lock().first_on_disk;
        segments.retain(|number, stored| {
            *number >= first && stored.segment.extension() == Extension::Log
        });
        if segments.is_empty() {
            return Ok(());
        }

        self.discard_next()?;
        names::write_guard(&*disk, &dir)?;
        self.extension = Extension::Seg;

        // The current segment is the last to be renamed, so it shows that all others were.
        for (number, stored) in segments {
            let segment = Arc::new(stored.segment.rename(&self.options)?);
            if number == self.segment.number {
                self.segment = Arc::clone(&segment);
            }
            self.shared.lock().segments.insert(number, StoredSegment { segment, ..stored });
        }
        disk.sync_dir(&dir)
    }

    /// Removes the segment that was prepared, if there is one.
    fn discard_next(&mut self) -> io::Result<()> {
        let Some(Ok(next)) = self.next.take().map(NextSegment::finish) else { return Ok(()) };
        ignore_loss(disk::remove(&*self.options.disk, next.path()))
    }

    /// Writes the batch, syncs it, and notifies the callers that wait for it.
    fn write_and_sync(&mut self) -> io::Result<()> {
        let mut freed = Vec::new();
        if self.batch.records_len() > 0 {
            let parts = self.batch.seal(self.sequence, self.segment.identity);
            if planted::bug(Bug::SlowDisk) {
                planted::slow_disk();
            }
            let mut bytes = 0;
            for part in parts {
                self.segment.file.write_at(part, self.offset + bytes as u64)?;
                bytes += part.len();
            }

            if planted::bug(Bug::HangingDisk) {
                planted::hanging_disk(self.requests);
            }
            if planted::bug(Bug::FailingSync) {
                planted::failing_sync(self.requests)?;
            }
            self.segment.file.sync()?;
            let took = self.shared.latency(SyncLatency::end);
            self.shared.metrics.note_batch(bytes, took);

            // The batch is durable. Only now may the sync marker say so.
            self.marker.set(self.sequence)?;

            let position = BatchPosition { segment: self.segment.number, offset: self.offset };
            self.offset += bytes as u64;
            self.sequence += 1;
            self.batch.clear();

            // Readers can find the entries on disk from now on, so the cache may drop them.
            let segment = Arc::clone(&self.segment);
            let stored = StoredSegment {
                segment,
                end: self.offset,
                len: self.len,
                checked: position.offset,
            };
            let changes = std::mem::take(&mut self.changes);
            freed = self.shared.note_written(position, stored, changes, self.requests);
        }

        for done in self.waiting.drain(..) {
            done(Ok(()));
        }

        self.remove(freed)?;
        self.prepare_next();
        Ok(())
    }

    /// Prepares the next segment once the current one has [`PREPARE_AFTER_BYTES`], or is half full.
    fn prepare_next(&mut self) {
        let threshold = PREPARE_AFTER_BYTES.min((self.len - START) / 2);
        if self.next.is_none() && self.offset - START >= threshold {
            let number = self.segment.number + 1;
            self.next = Some(NextSegment::start(self.options.clone(), number, self.extension));
        }
    }

    /// Removes purged segments in the background.
    fn remove(&mut self, purged: Vec<Arc<Segment>>) -> io::Result<()> {
        let Some(kept) = purged.last().map(|last| last.number + 1) else { return Ok(()) };

        // The previous removal has older segments, so it must end first.
        wait_for(&mut self.removal).transpose()?;
        let WalOptions { disk, dir, .. } = self.options.clone();
        self.removal = Some(start(move || {
            // Closing a deleted file frees its blocks, which may take long.
            drop(purged);
            ignore_loss(names::remove_before(&*disk, &dir, kept))
        }));
        Ok(())
    }
}

/// A removal needs no directory to be there. If it returns, the next purge removes its old files.
fn ignore_loss(removed: io::Result<()>) -> io::Result<()> {
    removed.or_else(|error| if disk::is_lost(&error) { Ok(()) } else { Err(error) })
}

/// Waits for work in the background and returns its result, or `None` if there is no such work.
fn wait_for<T>(work: &mut Option<Receiver<io::Result<T>>>) -> Option<io::Result<T>> {
    let result = work.take()?.recv();
    Some(result.map_err(io::Error::other).flatten())
}

/// Simulates disk latency. With [`Bug::AckBeforeSync`], also delays the writes that no caller waits
/// for. Even with that bug, callers wait for votes and purges.
async fn delay(is_awaited: bool) {
    #[cfg(test)]
    {
        let lag = host::disk_lag();
        if !lag.is_zero() {
            tokio::time::sleep(lag).await;
        }
    }

    if planted::bug(Bug::AckBeforeSync) && !is_awaited {
        if host::is_simulated() {
            tokio::time::sleep(planted::WRITE_LAG).await;
        } else {
            planted::lag();
        }
    }
}

/// Fails the log if its writer panics, so that no caller waits forever.
struct FailOnPanic(Arc<SharedWal>);

impl Drop for FailOnPanic {
    fn drop(&mut self) {
        if thread::panicking() {
            self.0.fail(&io::Error::other("the writer of the log panicked"));
        }
    }
}
