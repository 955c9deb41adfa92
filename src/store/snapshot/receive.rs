//! A snapshot file from another replica. It is used only after every byte was checked and synced.

use std::io::{BufReader, Write};
use std::sync::Arc;

use crate::store::disk::FileStream;
use crate::store::load_meter::{LoadMeter, LoadStep, MeteredFile};
use crate::store::snapshot::format::Header;
use crate::store::snapshot::temp_file::TempFile;
use crate::store::snapshot::{SnapshotError, SnapshotFile, Snapshots, read};

/// A snapshot file that is being received. If it is dropped, nothing remains of it.
#[derive(Debug)]
pub struct IncomingSnapshot {
    file: TempFile,
    /// The bytes that are still missing.
    missing: u64,
    bytes: u64,
    meter: LoadMeter,
    receiving: Arc<LoadStep>,
}

impl IncomingSnapshot {
    pub(super) fn new(file: TempFile, bytes: u64, meter: LoadMeter) -> Self {
        let receiving = meter.begin("receiving a snapshot", bytes);
        Self { file, missing: bytes, bytes, meter, receiving }
    }

    /// Appends the next bytes. Refuses more than were announced.
    pub fn write(&mut self, chunk: &[u8]) -> Result<(), SnapshotError> {
        let missing = self.missing.checked_sub(chunk.len() as u64);
        self.missing = missing.ok_or_else(|| self.corrupt("it is longer than announced"))?;
        self.receiving.set_done(self.bytes - self.missing);
        Ok(self.file.write_all(chunk)?)
    }

    /// Syncs and checks the whole file, with one block in memory.
    pub fn finish(mut self) -> Result<ReceivedSnapshot, SnapshotError> {
        if self.missing > 0 {
            let missing = format!("{} of {} bytes are missing", self.missing, self.bytes);
            return Err(self.corrupt(&missing));
        }

        self.file.sync()?;
        let file = BufReader::new(FileStream::new(Arc::clone(self.file.file())));
        let step = self.meter.begin("checking a snapshot", self.bytes);
        let header = read::visit(MeteredFile { file, step }, self.bytes, |_| {})
            .map_err(|error| SnapshotError::read(self.file.path(), error))?;
        Ok(ReceivedSnapshot { header, file: self.file })
    }

    fn corrupt(&self, reason: &str) -> SnapshotError {
        SnapshotError::Corrupt { path: self.file.path().to_owned(), reason: reason.to_owned() }
    }
}

/// A received, valid and durable file that is not a snapshot of this replica yet.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    /// Its header.
    pub header: Header,
    file: TempFile,
}

impl ReceivedSnapshot {
    /// Makes the file the newest snapshot, durably.
    ///
    /// Fails with [`SnapshotError::Outdated`] if a newer one exists, because the log that it covers
    /// may be purged. A snapshot of the same entry is replaced.
    pub fn install(self, snapshots: &Snapshots) -> Result<SnapshotFile, SnapshotError> {
        snapshots.publish(self.file, &self.header)
    }
}
