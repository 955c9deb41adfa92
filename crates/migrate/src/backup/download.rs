//! Writes the backup that a server sends to a file, and checks it on the way.

use std::path::Path;

use anyhow::ensure;
use bytes::BytesMut;
use sagedb_base::limits::BACKUP_LINE_BYTES_MAX;
use sagedb_protocol::backup::is_internal;

use crate::backup::file::{BackupOutput, Checker};

/// A backup that arrives in chunks of any size.
pub struct Download {
    output: BackupOutput,
    /// Has seen all complete lines.
    pub checker: Checker,
    /// The number of internal items, such as scripts.
    internal: u64,
    /// The beginning of the next line.
    unread: BytesMut,
}

impl Download {
    /// Starts a file, as [`BackupOutput::create`] does.
    pub fn create(file: &Path) -> anyhow::Result<Self> {
        BackupOutput::create(file).map(Self::new)
    }

    /// Starts a backup that goes to `output`.
    pub fn new(output: BackupOutput) -> Self {
        Self { output, checker: Checker::default(), internal: 0, unread: BytesMut::new() }
    }

    /// Checks and writes the lines that `chunk` completes.
    pub fn write(&mut self, chunk: &[u8]) -> anyhow::Result<()> {
        self.unread.extend_from_slice(chunk);

        // A long line comes in many chunks, and is searched only once.
        if !chunk.contains(&b'\n') {
            ensure!(self.unread.len() <= BACKUP_LINE_BYTES_MAX, "a line is longer than any value");
            return Ok(());
        }

        while let Some(end) = self.unread.iter().position(|byte| *byte == b'\n') {
            let line = self.unread.split_to(end + 1);
            self.checker.is_key(&line)?;
            self.internal += u64::from(is_internal(&line));
            self.output.write(&line)?;
        }
        Ok(())
    }

    /// The number of keys so far, without internal items.
    pub fn keys(&self) -> u64 {
        self.checker.keys.saturating_sub(self.internal)
    }

    /// See [`BackupOutput::omissions`].
    pub fn omissions(&self) -> &[String] {
        &self.output.omissions
    }

    /// Gives the file its name if the backup is complete. Returns its size in bytes.
    pub fn finish(self) -> anyhow::Result<u64> {
        ensure!(self.checker.header.is_some(), "the response is not a backup; check --url");
        self.checker.finish()?;
        self.output.finish()
    }
}
