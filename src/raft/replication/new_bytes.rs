//! Counts the bytes of entries and snapshots that a follower receives for the first time.
//!
//! A new stream resends everything after the follower's last entry. So until the log or the leader
//! changes, a stream brings new bytes only once it has come farther than all before it. For
//! example, if one stream breaks after 300 bytes and the next after 500, 500 bytes are new.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use parking_lot::Mutex;
use sagedb_types::ids::{Index, NodeId};

/// The new bytes of all streams to one replica.
#[derive(Debug, Default)]
pub(crate) struct NewBytes(Mutex<Counts>);

#[derive(Debug, Default)]
struct Counts {
    /// The leader and the last entry, which determine where a stream begins.
    origin: (Option<NodeId>, Option<Index>),
    /// The bytes of each open stream since the origin has changed.
    streams: Vec<Arc<AtomicU64>>,
    /// The most bytes of any stream since then.
    farthest: u64,
    /// The new bytes from before the origin changed.
    earlier: u64,
}

impl NewBytes {
    /// The counter for the bytes of another stream.
    pub(crate) fn add_stream(&self) -> Arc<AtomicU64> {
        let counter = Arc::default();
        let mut counts = self.0.lock();
        counts.collect();
        counts.streams.push(Arc::clone(&counter));
        counter
    }

    /// All new bytes so far, for a replica that now has this leader and this last entry.
    pub(crate) fn total(&self, leader: Option<NodeId>, last: Option<Index>) -> u64 {
        let mut counts = self.0.lock();
        counts.collect();
        let total = counts.earlier + counts.farthest;

        if counts.origin != (leader, last) {
            counts.origin = (leader, last);
            counts.earlier = total;
            counts.farthest = 0;
            for stream in &counts.streams {
                stream.store(0, Relaxed);
            }
        }
        total
    }
}

impl Counts {
    /// Reads the counters, and forgets the streams that have ended.
    fn collect(&mut self) {
        for stream in &self.streams {
            self.farthest = self.farthest.max(stream.load(Relaxed));
        }
        self.streams.retain(|stream| Arc::strong_count(stream) > 1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resent_message_is_no_progress() {
        let new = NewBytes::default();
        // Each row is a stream: its bytes, then the leader, the last entry and the total.
        for (bytes, leader, last, total) in [
            (0, 1, 7, 0),
            (500, 1, 7, 500),
            (500, 1, 7, 500),
            (600, 1, 7, 600),
            (900, 1, 8, 900),
            (100, 1, 8, 1000),
            (0, 2, 8, 1000),
            (100, 2, 8, 1100),
        ] {
            new.add_stream().fetch_add(bytes, Relaxed);
            assert_eq!(new.total(Some(NodeId(leader)), Some(last)), total);
        }
    }
}
