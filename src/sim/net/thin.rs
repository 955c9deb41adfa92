//! One direction of a link with little bandwidth. Its connections share it equally, round-robin.

use std::collections::BTreeMap;

use crate::sim::net::conn::Conn;
use crate::sim::net::trace::Trace;

/// The payload of one TCP segment.
pub(in crate::sim::net) const SEGMENT_BYTES: usize = 1460;

pub(in crate::sim::net) struct ThinLink {
    bytes_per_ms: usize,
    /// The delivered bytes whose time on the link has not passed yet.
    debt: usize,
    /// The connection that was served last.
    last: u64,
    /// The connections with packets that are due in this millisecond, and the sending end of each.
    pub(in crate::sim::net) waiting: BTreeMap<u64, usize>,
}

impl ThinLink {
    pub(in crate::sim::net) fn new(bytes_per_ms: usize) -> Self {
        Self { bytes_per_ms, debt: 0, last: 0, waiting: BTreeMap::new() }
    }

    /// Delivers what the link carries in one millisecond.
    pub(in crate::sim::net) fn deliver(
        &mut self,
        conns: &mut BTreeMap<u64, Conn>,
        now: u64,
        trace: &mut Trace,
    ) {
        self.debt = self.debt.saturating_sub(self.bytes_per_ms);
        if self.waiting.is_empty() {
            return;
        }

        let mut earlier = std::mem::take(&mut self.waiting);
        let later = earlier.split_off(&(self.last + 1));
        for (id, side) in later.into_iter().chain(earlier) {
            if self.debt < self.bytes_per_ms
                && let Some(conn) = conns.get_mut(&id)
            {
                self.debt += conn.deliver(id, side, now, SEGMENT_BYTES, trace);
                self.last = id;
            }
        }
    }
}
