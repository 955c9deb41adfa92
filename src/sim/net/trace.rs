//! All events of a run, as lines and as one hash. Runs with the same hash are the same.
//!
//! The hash includes every byte in the network, every fault, and every request with its result. The
//! lines don't include the bytes.

use std::fmt;
use std::hash::{DefaultHasher, Hasher};

/// The events of a run until now.
#[derive(Default)]
pub(in crate::sim) struct Trace {
    hasher: DefaultHasher,
    lines: Vec<String>,
}

impl Trace {
    /// Adds an event with its time, in milliseconds since the start.
    pub(in crate::sim) fn record(&mut self, at: u64, what: fmt::Arguments<'_>) {
        let line = format!("{at:>6} {what}");
        self.hasher.write(line.as_bytes());
        self.lines.push(line);
    }

    /// Adds bytes that were delivered.
    pub(in crate::sim) fn bytes(&mut self, at: u64, conn: u64, side: usize, bytes: &[u8]) {
        self.hasher.write_u64(at);
        self.hasher.write_u64(conn);
        self.hasher.write_usize(side);
        self.hasher.write(bytes);
    }

    /// The hash of all events, and the events as lines.
    pub(in crate::sim) fn finish(&mut self) -> (u64, Vec<String>) {
        (self.hasher.finish(), std::mem::take(&mut self.lines))
    }
}
