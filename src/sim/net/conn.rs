//! A connection and the bytes in flight on it.

use std::collections::VecDeque;
use std::task::Waker;

use crate::sim::net::HostAddr;
use crate::sim::net::trace::Trace;

/// A connection, with one [`Way`] for each direction.
pub(in crate::sim::net) struct Conn {
    pub(in crate::sim::net) ends: [HostAddr; 2],
    pub(in crate::sim::net) ways: [Way; 2],
}

/// A packet in flight.
pub(in crate::sim::net) enum Packet {
    Bytes(Vec<u8>),
    End,
    Reset,
}

/// One direction.
#[derive(Default)]
pub(in crate::sim::net) struct Way {
    pub(in crate::sim::net) flight: VecDeque<(u64, Packet)>,
    pub(in crate::sim::net) arrived: VecDeque<u8>,
    /// The bytes in flight or not read yet.
    pub(in crate::sim::net) held: usize,
    /// Whether the sender has closed this direction.
    pub(in crate::sim::net) closed: bool,
    /// Whether the receiver knows that it is closed.
    pub(in crate::sim::net) ended: bool,
    /// Whether the connection was reset.
    pub(in crate::sim::net) broken: bool,
    pub(in crate::sim::net) reader: Option<Waker>,
    pub(in crate::sim::net) writer: Option<Waker>,
}

impl Way {
    /// Whether the delay of the next packet has passed.
    pub(in crate::sim::net) fn is_due(&self, now: u64) -> bool {
        self.flight.front().is_some_and(|(due, _)| *due <= now)
    }

    /// Wakes the reader and the writer.
    pub(in crate::sim::net) fn wake(&mut self) {
        for waker in [self.reader.take(), self.writer.take()].into_iter().flatten() {
            waker.wake();
        }
    }
}

impl Conn {
    /// Resets both directions.
    pub(in crate::sim::net) fn reset(&mut self) {
        for way in &mut self.ways {
            way.broken = true;
            way.flight.clear();
            way.wake();
        }
    }

    /// Whether both ends are closed and no data is in flight.
    pub(in crate::sim::net) fn has_ended(&self) -> bool {
        self.ways.iter().all(|way| way.closed && (way.broken || way.flight.is_empty()))
    }

    /// Delivers the data of one direction that is due, until it has delivered `quota` bytes.
    /// Returns the number of bytes.
    pub(in crate::sim::net) fn deliver(
        &mut self,
        id: u64,
        side: usize,
        now: u64,
        quota: usize,
        trace: &mut Trace,
    ) -> usize {
        let mut delivered = 0;
        let gone = self.ways[1 - side].closed;
        let mut reset = false;
        let way = &mut self.ways[side];

        while delivered < quota && way.is_due(now) {
            match way.flight.pop_front() {
                // A closed end resets the connection when more data arrives.
                Some((_, Packet::Bytes(_))) if gone => reset = true,
                Some((_, Packet::Bytes(bytes))) => {
                    trace.bytes(now, id, side, &bytes);
                    delivered += bytes.len();
                    way.arrived.extend(bytes);
                }
                Some((_, Packet::End)) => {
                    trace.bytes(now, id, side, b"end");
                    way.ended = true;
                }
                Some((_, Packet::Reset)) => reset = true,
                None => break,
            }
            if let Some(reader) = way.reader.take() {
                reader.wake();
            }
        }

        if reset {
            trace.bytes(now, id, side, b"reset");
            self.reset();
        }
        delivered
    }
}
