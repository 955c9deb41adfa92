//! The program's only source of monotonic time and randomness.
//!
//! In production they come from the operating system. A test can replace them for a thread while it
//! runs a simulated process: time is virtual, all randomness comes from one seed, and no work moves
//! to another thread. That is no cargo feature, so that the tests don't build the program again.

use std::cell::RefCell;
use std::ops::Deref;
use std::sync::OnceLock;
use std::time::Instant;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

/// The machine of a simulated process.
pub trait Host {
    /// The monotonic clock.
    fn now(&self) -> Instant;
    /// 64 random bits.
    fn random(&self) -> u64;
    /// The time that the disk takes for the next batch of the log.
    fn disk_lag(&self) -> std::time::Duration {
        std::time::Duration::ZERO
    }
    /// See [`memory_in_use`].
    fn memory_in_use(&self) -> u64 {
        0
    }
    /// See [`step_budget`].
    fn step_budget(&self) -> usize {
        usize::MAX
    }
    /// See [`knob`].
    fn knob(&self, _name: &str) -> Option<usize> {
        None
    }
    /// The process's own instances of each [`ProcessLocal`]; `None` if it shares the real ones.
    fn locals(&self) -> Option<&ProcessLocals> {
        None
    }
}

/// A lazily initialized `static`, of which each simulated process has its own instance.
#[derive(Debug)]
pub struct ProcessLocal<T> {
    init: fn() -> T,
    real: OnceLock<T>,
}

impl<T: Send + Sync> ProcessLocal<T> {
    /// A value that `init` creates on its first use in a process.
    pub const fn new(init: fn() -> T) -> Self {
        Self { init, real: OnceLock::new() }
    }

    /// The instance of the current process.
    #[inline]
    pub fn get(&'static self) -> impl Deref<Target = T> + Send + Sync {
        let real = || self.real.get_or_init(self.init);
        simulated::with(|host| Some(host.locals()?.instance(self)))
            .flatten()
            .unwrap_or_else(|| simulated::Instance::Real(real()))
    }
}

/// The heap of a simulated process, in bytes; `None` in a real one.
#[inline]
pub fn memory_in_use() -> Option<u64> {
    simulated::with(|host| host.memory_in_use())
}

/// How many steps the next request of a simulated process can execute within its time limit;
/// `None` in a real process. Virtual time stands still during execution, so it can't be the limit.
#[inline]
pub fn step_budget() -> Option<usize> {
    simulated::with(|host| host.step_budget())
}

/// The value that a simulation has chosen for the size with this name; `None` for the real one.
#[inline]
pub fn knob(name: &str) -> Option<usize> {
    simulated::with(|host| host.knob(name)).flatten()
}

/// The monotonic clock, for deadlines and ages.
#[inline]
pub fn now() -> Instant {
    simulated::with(|host| host.now()).unwrap_or_else(Instant::now)
}

/// 64 random bits from the operating system, for identities, which must never occur twice.
///
/// # Panics
/// If the operating system has no randomness.
pub fn random() -> u64 {
    if let Some(bits) = simulated::with(|host| host.random()) {
        return bits;
    }
    getrandom::u64().expect("the operating system has randomness")
}

/// 64 random bits that are cheap to draw, as a seed. They are not fit for secrets.
pub fn seed() -> u64 {
    thread_local! {
        static SEEDS: RefCell<SmallRng> = RefCell::new(SmallRng::seed_from_u64(random()));
    }
    if is_simulated() { random() } else { SEEDS.with_borrow_mut(SmallRng::next_u64) }
}

/// A random number from 0 to 1, for events that should not happen everywhere at the same time.
pub fn jitter() -> f64 {
    if let Some(bits) = simulated::with(|host| host.random()) {
        let bits = u32::try_from(bits >> 32).unwrap_or(u32::MAX);
        return f64::from(bits) / (f64::from(u32::MAX) + 1.0);
    }
    rand::random()
}

pub use simulated::{Entered, ProcessLocals, disk_lag, enter, is_simulated};

mod simulated {
    use std::any::Any;
    use std::cell::{Cell, RefCell};
    use std::collections::BTreeMap;
    use std::ops::Deref;
    use std::rc::Rc;
    use std::sync::Arc;
    use std::time::Duration;

    use super::{Host, ProcessLocal};

    /// A simulated process's instance of each [`ProcessLocal`], by the address of the `static`.
    #[derive(Debug, Default)]
    pub struct ProcessLocals(RefCell<BTreeMap<usize, Arc<dyn Any + Send + Sync>>>);

    impl ProcessLocals {
        /// Drops all instances, as the end of a process does.
        pub fn clear(&self) {
            self.0.take();
        }

        pub(super) fn instance<T: Send + Sync>(&self, of: &'static ProcessLocal<T>) -> Instance<T> {
            let address = std::ptr::from_ref(of).addr();
            let mut all = self.0.borrow_mut();
            let instance = Arc::clone(all.entry(address).or_insert_with(|| Arc::new((of.init)())));
            Instance::Simulated(instance.downcast().expect("a static has one type"))
        }
    }

    pub(super) enum Instance<T: 'static> {
        Real(&'static T),
        Simulated(Arc<T>),
    }

    impl<T> Deref for Instance<T> {
        type Target = T;

        fn deref(&self) -> &T {
            match self {
                Self::Real(value) => value,
                Self::Simulated(value) => value,
            }
        }
    }

    thread_local! {
        static HOST: RefCell<Option<Rc<dyn Host>>> = const { RefCell::new(None) };
        /// Whether this thread has ever had a host. Unlike `HOST`, this takes one instruction.
        static HAD_HOST: Cell<bool> = const { Cell::new(false) };
    }

    #[inline]
    pub(super) fn with<T>(ask: impl FnOnce(&dyn Host) -> T) -> Option<T> {
        if HAD_HOST.get() { with_current(ask) } else { None }
    }

    #[cold]
    fn with_current<T>(ask: impl FnOnce(&dyn Host) -> T) -> Option<T> {
        // Destructors may ask while their thread ends.
        let host = HOST.try_with(|host| host.borrow().clone()).ok()?;
        host.map(|host| ask(&*host))
    }

    /// Whether this thread runs a simulated process, which has no other threads.
    #[inline]
    pub fn is_simulated() -> bool {
        with(|_| ()).is_some()
    }

    /// The time that the simulated disk takes for the next batch of the log.
    pub fn disk_lag() -> Duration {
        with(|host| host.disk_lag()).unwrap_or_default()
    }

    /// Makes this thread run the simulated process on `host` until the guard is dropped.
    pub fn enter(host: Rc<dyn Host>) -> Entered {
        HAD_HOST.set(true);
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
