//! Prepares the next segment in the background.
//!
//! A sync of reserved space has to write metadata, too. So a new segment is filled with zeros
//! before its use. That is optional, because reserved space also reads as zeros, and it must not
//! delay the log: it takes a small share of the disk's time, and ends when the writer needs the
//! segment. A log that grows quickly thus gets few zeros, instead of writing each byte twice.

use std::convert::Infallible;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::Duration;
use std::{io, thread};

use sagedb_types::host;

use crate::store::threads;
use crate::store::wal::WalOptions;
use crate::store::wal::segments::names::Extension;
use crate::store::wal::segments::{START, Segment, WAL_FILL_STEP_BYTES};

/// After each step, the filling pauses this many times as long as the step took.
const PAUSE_FACTOR: u32 = 8;
/// The largest step, in bytes.
const STEP_BYTES_MAX: u64 = 1024 * 1024;

/// A segment that is being prepared.
pub(crate) struct NextSegment {
    /// Dropping this ends the filling.
    cancel: SyncSender<Infallible>,
    result: Receiver<io::Result<Segment>>,
}

impl NextSegment {
    /// Starts to create the segment with this number.
    pub(crate) fn start(options: WalOptions, number: u64, extension: Extension) -> Self {
        let (cancel, cancelled) = mpsc::sync_channel(0);
        let caller = thread::current().id();
        let result = threads::start(move || {
            let segment = Segment::create(&options, number, extension)?;

            // Without a thread of its own, as in a simulation, the caller is waiting already.
            let is_inline = thread::current().id() == caller;
            let cancelled = if is_inline { mpsc::sync_channel(0).1 } else { cancelled };
            fill(&segment, &cancelled)?;
            Ok(segment)
        });
        Self { cancel, result }
    }

    /// Waits until the segment exists, and for at most one step of its filling. After that, no
    /// other thread writes to it.
    pub(crate) fn finish(self) -> io::Result<Segment> {
        drop(self.cancel);
        self.result.recv().map_err(io::Error::other)?
    }
}

/// Writes zeros from the header to the end of the segment, or until `cancelled` is disconnected.
fn fill(segment: &Segment, cancelled: &Receiver<Infallible>) -> io::Result<()> {
    let end = segment.file.size()?;
    let mut steps = Steps::default();
    let mut offset = START;
    while offset < end {
        let started = host::now();
        let until = end.min(offset + steps.bytes);
        segment.zero(offset, until)?;
        offset = until;

        let took = host::now() - started;
        steps.record(took);
        let pause = took * PAUSE_FACTOR;
        if cancelled.recv_timeout(pause) == Err(RecvTimeoutError::Disconnected) {
            break;
        }
    }
    Ok(())
}

/// The size of the steps. On a network disk, most of a step's time is the latency of its sync, so
/// steps grow as long as that hardly makes them slower.
struct Steps {
    bytes: u64,
    fastest: Duration,
}

impl Default for Steps {
    fn default() -> Self {
        Self { bytes: WAL_FILL_STEP_BYTES as u64, fastest: Duration::MAX }
    }
}

impl Steps {
    fn record(&mut self, took: Duration) {
        self.fastest = self.fastest.min(took);
        let bytes = if took <= self.fastest * 3 / 2 { self.bytes * 2 } else { self.bytes / 2 };
        self.bytes = bytes.clamp(WAL_FILL_STEP_BYTES as u64, STEP_BYTES_MAX);
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::store::disk::Real;
    use crate::store::wal::segments::format::SEGMENT_START;

    #[cfg(target_os = "linux")]
    #[test]
    fn the_first_segment_is_written_to_its_end_before_its_use() {
        let dir = tempfile::tempdir().unwrap();
        let options = WalOptions {
            disk: std::sync::Arc::new(Real),
            dir: dir.path().into(),
            node: sagedb_types::ids::NodeId(1),
            segment_bytes: 16 << 20,
        };
        let segment = Segment::create(&options, 1, Extension::Seg).unwrap();

        // Space that is only reserved counts as a hole.
        let file = fs::File::open(segment.path()).unwrap();
        let first_hole = rustix::fs::seek(&file, rustix::fs::SeekFrom::Hole(START)).unwrap();
        assert_eq!([first_hole, segment.file.size().unwrap()], [1 << 20; 2]);
    }

    #[test]
    fn steps_grow_only_on_a_disk_whose_latency_dominates() {
        let largest_step = |latency_us: u64, bytes_per_us: u64| {
            let mut steps = Steps::default();
            let sizes = (0..20).map(|_| {
                steps.record(Duration::from_micros(latency_us + steps.bytes / bytes_per_us));
                steps.bytes
            });
            sizes.max().unwrap()
        };
        assert_eq!(largest_step(3000, 1000), STEP_BYTES_MAX);
        assert_eq!(largest_step(100, 125), 2 * WAL_FILL_STEP_BYTES as u64);
    }

    #[test]
    fn the_filling_keeps_the_header_and_ends_when_it_is_cancelled() {
        let bytes = 3 * WAL_FILL_STEP_BYTES;
        let zeros_after_filling = |cancelled| {
            let dir = tempfile::tempdir().unwrap();
            let path = Extension::Seg.path(dir.path(), 1);
            fs::write(&path, vec![1; bytes]).unwrap();
            let segment = Segment::open(&Real, path, 1, 1).unwrap();
            fill(&segment, &cancelled).unwrap();

            let content = fs::read(segment.path()).unwrap();
            assert!(!content[..SEGMENT_START].contains(&0));
            content[SEGMENT_START..].iter().take_while(|&&byte| byte == 0).count()
        };

        let (_cancel, cancelled) = mpsc::sync_channel(0);
        assert_eq!(zeros_after_filling(cancelled), bytes - SEGMENT_START);

        let (cancel, cancelled) = mpsc::sync_channel(0);
        drop(cancel);
        assert_eq!(zeros_after_filling(cancelled), WAL_FILL_STEP_BYTES);
    }
}
