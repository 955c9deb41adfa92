//! Applies the [rule for transfers](sagedb_types::timeouts::progress) to a connection.
//!
//! The server sends a keep-alive for each [`KEEP_ALIVE_INTERVAL`] in which it gets new bytes of an
//! incomplete message, or works on a complete one. Otherwise it is silent, also if the rest of a
//! message never comes. So the client's [`Watchdog`] only needs to listen: neither the size of a
//! message nor its place in the queue matters.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_base::limits::KEEP_ALIVE_INTERVAL;
use sagedb_types::deadline::Deadline;
use sagedb_types::timeouts::progress::CONGESTION_MAX;
use tokio::sync::Notify;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at, timeout_at};

/// The id of a keep-alive that reports a slow transfer. Others have 0.
pub(super) const TRANSFERRING: u64 = 1;
/// A transfer is slow once its receiver has waited this long within twice the time.
const SLOW_WAIT: Duration = Duration::from_millis(200);
/// Fewer waits show a lost packet or a pause of a process, not a thin link.
const SLOW_WAITS_MIN: u32 = 3;

/// Waits for `future` until a deadline, which may slide meanwhile.
///
/// # Errors
/// The deadline has passed.
pub async fn within<F: Future + Unpin>(
    deadline: Deadline,
    mut future: F,
) -> Result<F::Output, Elapsed> {
    loop {
        let until = deadline.instant();
        match timeout_at(until.into(), &mut future).await {
            Err(_) if deadline.instant() > until => {}
            result => return result,
        }
    }
}

/// What the two directions of a connection know about its progress.
#[derive(Debug, Default)]
pub(super) struct Activity {
    pub(super) received_bytes: AtomicU64,
    pub(super) received_keep_alives: AtomicU64,
    /// Whether an incomplete message has grown since the last keep-alive.
    pub(super) has_advanced: AtomicBool,
    /// Notified whenever a slow transfer to this side has advanced.
    pub(super) slow: Notify,
    /// The number of [`Working`] guards.
    working: AtomicUsize,
    /// When a large transfer last advanced, in either direction.
    large_at: Mutex<Option<Instant>>,
}

impl Activity {
    pub(super) fn record_large(&self) {
        *self.large_at.lock() = Some(Instant::now());
    }

    /// Whether the interval that ends now needs a keep-alive.
    pub(super) fn take_keep_alive(&self) -> bool {
        self.has_advanced.swap(false, Relaxed) || self.working.load(Relaxed) > 0
    }

    /// Whether a large transfer may explain the peer's silence.
    fn is_congested(&self) -> bool {
        self.large_at.lock().is_some_and(|at| at.elapsed() < CONGESTION_MAX)
    }
}

/// Guard for a server's work on a message of a stream. Keep-alives are sent until it is dropped.
#[derive(Debug)]
pub struct Working(Arc<Activity>);

impl Working {
    pub(super) fn new(activity: &Arc<Activity>) -> Self {
        activity.working.fetch_add(1, Relaxed);
        Self(Arc::clone(activity))
    }
}

impl Drop for Working {
    fn drop(&mut self) {
        self.0.working.fetch_sub(1, Relaxed);
    }
}

/// Detects a peer that owes a message and sends nothing: its process is paused, its machine has
/// failed, or the network drops packets. The connection must be read meanwhile.
#[derive(Debug)]
pub struct Watchdog {
    activity: Arc<Activity>,
    timeout: Duration,
    ticks: Interval,
    received_bytes: u64,
    silence: Duration,
}

impl Watchdog {
    pub(super) fn new(activity: &Arc<Activity>, timeout: Duration) -> Self {
        let received_bytes = activity.received_bytes.load(Relaxed);
        let activity = Arc::clone(activity);
        Self { activity, timeout, ticks: ticks(), received_bytes, silence: Duration::ZERO }
    }

    /// Starts over, because the peer has owed nothing until now.
    pub fn restart(&mut self) {
        self.ticks.reset();
        self.received_bytes = self.activity.received_bytes.load(Relaxed);
        self.silence = Duration::ZERO;
    }

    /// Returns once the peer has been silent for too long. Cancel-safe.
    pub async fn expired(&mut self) -> io::Error {
        loop {
            if let Err(error) = self.tick().await {
                return error;
            }
        }
    }

    /// Waits for one interval. Fails if the peer has been silent for too long. Cancel-safe.
    pub(super) async fn tick(&mut self) -> io::Result<()> {
        self.ticks.tick().await;
        let received_bytes = self.activity.received_bytes.load(Relaxed);
        if received_bytes == self.received_bytes {
            self.silence += KEEP_ALIVE_INTERVAL;
        } else {
            self.received_bytes = received_bytes;
            self.silence = Duration::ZERO;
        }

        if self.silence < self.timeout || self.activity.is_congested() {
            return Ok(());
        }
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("silent for {:?}", self.silence)))
    }
}

/// Recognizes a slow transfer by the time that its receiver waits in the middle of messages.
#[derive(Debug, Default)]
pub(super) struct WaitMeter {
    first_began: Option<Instant>,
    waited: Duration,
    waits: u32,
}

impl WaitMeter {
    /// Records a wait that new bytes have ended. Returns whether a slow transfer has advanced.
    pub(super) fn record(&mut self, began: Instant, now: Instant) -> bool {
        self.waited += now - began;
        self.waits = self.waits.saturating_add(1);

        let is_mostly_waiting = now - *self.first_began.get_or_insert(began) <= self.waited * 2;
        let is_slow = is_mostly_waiting && self.waited >= SLOW_WAIT && self.waits >= SLOW_WAITS_MIN;
        if is_slow || !is_mostly_waiting {
            *self = Self::default();
        }
        is_slow
    }
}

/// Ticks every [`KEEP_ALIVE_INTERVAL`]. A process that was paused gets only one tick for the whole
/// pause, so that it does not mistake its own pause for the silence of its peers.
pub(super) fn ticks() -> Interval {
    let mut ticks = interval_at(Instant::now() + KEEP_ALIVE_INTERVAL, KEEP_ALIVE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    ticks
}
