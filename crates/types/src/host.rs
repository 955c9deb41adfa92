//! The program's only source of monotonic time and randomness.
//!
//! In production they come from the operating system, and [`is_simulated`] is `false` at compile
//! time. With the feature `simulation`, a test can replace them for a thread while it runs a
//! simulated process: time is virtual, all randomness comes from one seed, and no work moves to
//! another thread.

use std::time::Instant;

/// The machine of a simulated process.
#[cfg(feature = "simulation")]
pub trait Host {
    /// The monotonic clock.
    fn now(&self) -> Instant;
    /// 64 random bits.
    fn random(&self) -> u64;
    /// The time that the disk takes for the next batch of the log.
    fn disk_lag(&self) -> std::time::Duration {
        std::time::Duration::ZERO
    }
}

/// The monotonic clock, for deadlines and ages.
#[inline]
pub fn now() -> Instant {
    #[cfg(feature = "simulation")]
    if let Some(now) = simulated::with(|host| host.now()) {
        return now;
    }
    Instant::now()
}

/// 64 random bits from the operating system, for identities, which must never occur twice.
///
/// # Panics
/// If the operating system has no randomness.
pub fn random() -> u64 {
    #[cfg(feature = "simulation")]
    if let Some(bits) = simulated::with(|host| host.random()) {
        return bits;
    }
    getrandom::u64().expect("the operating system has randomness")
}

/// 64 random bits that are cheap to draw, as a seed.
pub fn seed() -> u64 {
    if is_simulated() { random() } else { rand::random() }
}

/// A random number from 0 to 1, for events that should not happen everywhere at the same time.
pub fn jitter() -> f64 {
    #[cfg(feature = "simulation")]
    if let Some(bits) = simulated::with(|host| host.random()) {
        let bits = u32::try_from(bits >> 32).unwrap_or(u32::MAX);
        return f64::from(bits) / (f64::from(u32::MAX) + 1.0);
    }
    rand::random()
}

/// Whether this thread runs a simulated process, which has no other threads.
#[cfg(not(feature = "simulation"))]
#[inline]
pub const fn is_simulated() -> bool {
    false
}

#[cfg(feature = "simulation")]
pub use simulated::{Entered, disk_lag, enter, is_simulated};

#[cfg(feature = "simulation")]
mod simulated {
    use std::cell::RefCell;
    use std::rc::Rc;
    use std::time::Duration;

    use super::Host;

    thread_local! {
        static HOST: RefCell<Option<Rc<dyn Host>>> = const { RefCell::new(None) };
    }

    pub(super) fn with<T>(ask: impl FnOnce(&dyn Host) -> T) -> Option<T> {
        let host = HOST.with_borrow(Option::clone);
        host.map(|host| ask(&*host))
    }

    /// Whether this thread runs a simulated process, which has no other threads.
    pub fn is_simulated() -> bool {
        HOST.with_borrow(Option::is_some)
    }

    /// The time that the simulated disk takes for the next batch of the log.
    pub fn disk_lag() -> Duration {
        with(|host| host.disk_lag()).unwrap_or_default()
    }

    /// Makes this thread run the simulated process on `host` until the guard is dropped.
    pub fn enter(host: Rc<dyn Host>) -> Entered {
        Entered { before: HOST.replace(Some(host)) }
    }

    /// The guard of [`enter`].
    #[must_use]
    pub struct Entered {
        before: Option<Rc<dyn Host>>,
    }

    impl Drop for Entered {
        fn drop(&mut self) {
            HOST.set(self.before.take());
        }
    }
}
