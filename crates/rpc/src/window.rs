//! Bounds the bytes that are on their way to the server, so that calls wait at their sender.
//!
//! Sockets, routers and proxies buffer megabytes, which take seconds on a thin link. A write in
//! such a buffer can't be [taken back](crate::writes) when its client leaves. So a connection sends
//! a further call only while its *window* is open: while the bytes in flight would arrive within a
//! round trip and [`QUEUE_TIME`]. A call is never split, so the last one may exceed the window.
//!
//! The server reads calls in order, so a reply acknowledges all bytes up to its call. But a reply
//! may wait for a disk or a lock. So bulk data is followed by a ping, which is answered at once. It
//! also measures the bandwidth, as in gRPC's estimation of the bandwidth-delay product. For
//! example, if 12 MB and their ping take 5 s within one site, the window becomes 600 KB.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// The time that a call may spend behind others in the buffers of a link. It is half of a gap.
const QUEUE_TIME: Duration = Duration::from_millis(250);
/// The window without a recent measurement, and the smallest one, in bytes.
const WINDOW_BYTES_MIN: u64 = 64 * 1024;
/// This many unacknowledged bytes get a ping. So a closed window always waits for one.
const PING_BYTES: u64 = WINDOW_BYTES_MIN / 2;

/// The flow control of one connection. No I/O, and time is an argument.
#[derive(Debug, Default)]
pub(super) struct SendWindow {
    sent: Offset,
    acknowledged: Offset,
    /// The pings without a reply, the oldest first.
    pings: VecDeque<Ping>,
    measured: Option<Measurement>,
}

/// A position in the bytes of all calls of a connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct Offset(u64);

#[derive(Clone, Copy, Debug)]
struct Ping {
    id: u64,
    offset: Offset,
    sent_at: Instant,
    /// The bytes that were in flight then.
    bytes_ahead: u64,
}

#[derive(Clone, Copy, Debug)]
struct Measurement {
    window_bytes: u64,
    /// A link may become slower while the connection is idle.
    expires_at: Instant,
}

impl SendWindow {
    /// Whether a further call may be sent.
    pub(super) fn is_open(&self, now: Instant) -> bool {
        let in_flight = self.in_flight();
        let allows = |last: Measurement| in_flight < last.window_bytes && now < last.expires_at;
        in_flight < WINDOW_BYTES_MIN || self.measured.is_some_and(allows)
    }

    /// Records that a call was sent, and returns its end.
    pub(super) fn record_call(&mut self, bytes: usize) -> Offset {
        self.sent.0 += bytes as u64;
        self.sent
    }

    /// Records the reply to the call with this end.
    pub(super) fn record_reply(&mut self, end: Offset) {
        self.acknowledged = self.acknowledged.max(end);
    }

    /// Whether a ping must follow the calls so far.
    pub(super) fn needs_ping(&self) -> bool {
        let pinged = self.pings.back().map(|ping| ping.offset).unwrap_or_default();
        self.sent.0 - pinged.max(self.acknowledged).0 >= PING_BYTES
    }

    /// Whether a ping waits for its reply.
    pub(super) fn has_pings(&self) -> bool {
        !self.pings.is_empty()
    }

    /// Records that a ping was sent. Ids must increase.
    pub(super) fn record_ping(&mut self, id: u64, now: Instant) {
        let ping = Ping { id, offset: self.sent, sent_at: now, bytes_ahead: self.in_flight() };
        self.pings.push_back(ping);
    }

    /// Records the reply to a ping, on a link with this round-trip time. Ignores other ids.
    pub(super) fn record_pong(&mut self, id: u64, round_trip: Duration, now: Instant) {
        let Ok(index) = self.pings.binary_search_by_key(&id, |ping| ping.id) else { return };
        let ping = self.pings[index];
        self.pings.drain(..=index);
        self.record_reply(ping.offset);

        // The window at most doubles, because a token bucket lets a short burst pass at full speed.
        let target = round_trip + QUEUE_TIME;
        let took = (now - ping.sent_at).max(target / 2);
        let window_bytes = u128::from(ping.bytes_ahead) * target.as_micros() / took.as_micros();
        let window_bytes = u64::try_from(window_bytes).unwrap_or(u64::MAX);

        // A quick ping behind few bytes doesn't show that the link has become slower.
        let is_larger =
            |last: Measurement| last.window_bytes > window_bytes && now < last.expires_at;
        if took > target || !self.measured.is_some_and(is_larger) {
            self.measured = Some(Measurement { window_bytes, expires_at: now + target * 2 });
        }
    }

    fn in_flight(&self) -> u64 {
        self.sent.0 - self.acknowledged.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends calls for a minute, as fast as the window allows, over a link with endless buffers.
    /// Returns the share of the time in which the link was busy, and the longest wait in a buffer.
    fn saturate(bytes_per_second: u32, round_trip: Duration, call_bytes: u32) -> (f64, Duration) {
        let transmission = Duration::from_secs(1) * call_bytes / bytes_per_second;
        let start = Instant::now();
        let mut now = start;
        let mut free_at = start;
        let mut window = SendWindow::default();
        let mut pongs = VecDeque::new();
        let mut calls = 0;
        let mut longest_wait = Duration::ZERO;

        while now < start + Duration::from_secs(60) {
            while window.is_open(now) {
                longest_wait = longest_wait.max(free_at - now);
                free_at = free_at.max(now) + transmission;
                window.record_call(call_bytes as usize);
                calls += 1;
                if window.needs_ping() {
                    window.record_ping(calls.into(), now);
                    pongs.push_back((calls, free_at + round_trip));
                }
            }

            let (id, arrival) = pongs.pop_front().expect("a closed window waits for a ping");
            now = arrival;
            window.record_pong(id.into(), round_trip, now);
        }
        ((transmission * calls).div_duration_f64(free_at - start), longest_wait)
    }

    #[test]
    fn a_link_stays_busy_and_its_queue_short() {
        for bytes_per_second in [250_000, 2_500_000, 25_000_000] {
            for round_trip in [1, 150, 400].map(Duration::from_millis) {
                for call_bytes in [5_000, 100_000, 12_000_000] {
                    let case = format!("{bytes_per_second} B/s, {round_trip:?}, {call_bytes} B");
                    let (busy, wait) = saturate(bytes_per_second, round_trip, call_bytes);
                    assert!(busy > 0.5, "{case}: busy for {busy} of the time");
                    assert!(wait < round_trip + QUEUE_TIME * 2, "{case}: waited for {wait:?}");
                }
            }
        }
    }

    #[test]
    fn an_old_measurement_opens_no_window() {
        let now = Instant::now();
        let mut window = SendWindow::default();
        window.record_call(1_000_000);
        window.record_ping(1, now);
        window.record_pong(1, Duration::ZERO, now);

        window.record_call(1_000_000);
        assert!(window.is_open(now));
        assert!(!window.is_open(now + Duration::from_secs(1)));
    }
}
