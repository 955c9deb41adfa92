//! Whether a replica's data is on its disk. `raft::tasks::lost_files` finds that out.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use sagedb_types::error::Error;

/// The files that other processes have taken from a replica and its peers.
#[derive(Debug, Default)]
pub(crate) struct LostFiles {
    /// What this replica has lost, and why it has not restored that yet.
    own: Mutex<Option<String>>,
    /// Whether a commit would depend on a voter that has lost files.
    is_group_affected: AtomicBool,
    /// Held while the files are checked or restored.
    pub(crate) working: tokio::sync::Mutex<()>,
}

impl LostFiles {
    /// What this replica has lost, until its state is durable again.
    pub(crate) fn report(&self) -> Option<String> {
        self.own.lock().clone()
    }

    /// Replaces the report, and returns the previous one.
    pub(crate) fn set_report(&self, report: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.own.lock(), report)
    }

    pub(crate) fn set_group_affected(&self, is_affected: bool) {
        self.is_group_affected.store(is_affected, Relaxed);
    }

    /// The error with which a leader refuses writes, if they would not be durable.
    pub(crate) fn write_refusal(&self) -> Option<Error> {
        // The paths in the report are not for clients.
        let is_refusing = self.own.lock().is_some() || self.is_group_affected.load(Relaxed);
        is_refusing.then(|| {
            Error::unavailable("files of the shard were deleted or replaced; see `sage status`")
        })
    }
}
