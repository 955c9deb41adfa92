//! Measures the progress of a replica that loads its data, from its disk or from its leader.
//!
//! A load has several steps, and each counts its own bytes. A step ends when it is dropped, so one
//! that fails or is cancelled leaves no stale progress behind.

use std::io::{self, Read};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sagedb_types::http::LoadStatus;

/// The current step of one replica. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct LoadMeter(Arc<Mutex<Weak<LoadStep>>>);

impl LoadMeter {
    /// Begins a step, which lasts until the result is dropped.
    pub(crate) fn begin(&self, name: &'static str, total_bytes: u64) -> Arc<LoadStep> {
        let step = Arc::new(LoadStep { name, done_bytes: AtomicU64::new(0), total_bytes });
        *self.0.lock() = Arc::downgrade(&step);
        step
    }

    /// The step in progress, if there is one.
    pub(crate) fn status(&self) -> Option<LoadStatus> {
        let step = self.0.lock().upgrade()?;
        let done_bytes = step.done_bytes.load(Relaxed);
        Some(LoadStatus { step: step.name.into(), done_bytes, total_bytes: step.total_bytes })
    }
}

/// One pass over a snapshot or a log.
#[derive(Debug)]
pub(crate) struct LoadStep {
    name: &'static str,
    done_bytes: AtomicU64,
    total_bytes: u64,
}

impl LoadStep {
    pub(crate) fn set_done(&self, bytes: u64) {
        self.done_bytes.store(bytes, Relaxed);
    }
}

/// A file whose bytes count as done when they are read.
pub(super) struct MeteredFile<R> {
    pub(super) file: R,
    pub(super) step: Arc<LoadStep>,
}

impl<R: Read> Read for MeteredFile<R> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let read = self.file.read(bytes)?;
        self.step.done_bytes.fetch_add(read as u64, Relaxed);
        Ok(read)
    }
}
