//! Finds the clients that close their connections without waiting for a reply.

use std::time::{Duration, Instant};

use sagedb_types::host;

use super::gaps::GAP_MIN;
use crate::socket::SocketProbe;

/// No timeout has caused a close that comes this soon after the connection was idle.
const EARLY_CLOSE: Duration = Duration::from_millis(50);
/// The most unread bytes behind which an early close is found.
const EARLY_CLOSE_BYTES_MAX: usize = 1024 * 1024;
/// The interval at which a server looks for early closes. Quicker requests cost no system call.
pub(super) const WATCH_INTERVAL: Duration = Duration::from_millis(25);

/// Whether a client has closed early. That is decided once, each time that its connection stops
/// being idle.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Watch {
    /// A close would still be early.
    Open,
    ClosedEarly,
    /// The client has waited, or the time of its close is unknown.
    Over,
    /// As `Over`, and the socket was not empty when the last command ended. So the connection has
    /// not become idle.
    Backlogged,
}

impl Watch {
    /// Looks for the close of a connection that is being watched.
    pub(super) fn probe(socket: &SocketProbe, busy_since: Instant, now: Instant) -> Self {
        if now < busy_since + WATCH_INTERVAL {
            return Self::Open;
        }

        while socket.is_open() {
            if socket.drain(EARLY_CLOSE_BYTES_MAX).is_none_or(|bytes| bytes == 0) {
                return if now < busy_since + EARLY_CLOSE { Self::Open } else { Self::Over };
            }
        }

        // A busy server may look later than it should. That is harmless until a client can have
        // timed out. The clock is read again, because the process may have hung just now.
        if host::now() < busy_since + GAP_MIN { Self::ClosedEarly } else { Self::Over }
    }
}
