//! The machine of a simulated process: its randomness, clocks and disk speed, and a runtime that is
//! advanced in steps.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use sagedb_types::clock::{Clock, TimestampMs};
use sagedb_types::host::{self, Host, ProcessLocals};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use crate::sim::config::TinyKnobs;

/// The wall-clock time at the start of a run.
const EPOCH_MS: i64 = 1_700_000_000_000;

/// The machine of a simulated process.
pub(in crate::sim) struct Machine {
    rng: RefCell<StdRng>,
    /// The least duration of a write to the log.
    pub(in crate::sim) sync_time: Cell<Duration>,
    /// The most that a fault adds to it.
    lag: Cell<Duration>,
    /// The heap of its process, in bytes.
    pub(in crate::sim) memory: Cell<u64>,
    /// Each request gets a random step budget up to this one.
    pub(in crate::sim) steps_max: Cell<Option<usize>>,
    pub(in crate::sim) knobs: Cell<TinyKnobs>,
    pub(in crate::sim) locals: ProcessLocals,
}

impl Machine {
    /// A machine with a fast disk.
    pub(in crate::sim) fn new(seed: u64) -> Rc<Self> {
        let rng = RefCell::new(StdRng::seed_from_u64(seed));
        let (sync_time, lag, memory, steps_max, knobs, locals) = Default::default();
        Rc::new(Self { rng, sync_time, lag, memory, steps_max, knobs, locals })
    }

    /// Makes each write to the log take up to `lag` longer.
    pub(in crate::sim) fn slow_disk(&self, lag: Duration) {
        self.lag.set(lag);
    }
}

impl Host for Machine {
    fn now(&self) -> std::time::Instant {
        Instant::now().into_std()
    }

    fn random(&self) -> u64 {
        self.rng.borrow_mut().next_u64()
    }

    fn memory_in_use(&self) -> u64 {
        self.memory.get()
    }

    fn step_budget(&self) -> usize {
        self.steps_max.get().map_or(usize::MAX, |max| self.rng.borrow_mut().random_range(0..=max))
    }

    fn knob(&self, name: &str) -> Option<usize> {
        self.knobs.get().value(name)
    }

    fn locals(&self) -> Option<&ProcessLocals> {
        Some(&self.locals)
    }

    fn disk_lag(&self) -> Duration {
        let lag = self.lag.get();
        if lag.is_zero() {
            return self.sync_time.get();
        }
        self.sync_time.get() + self.rng.borrow_mut().random_range(Duration::ZERO..lag)
    }
}

/// The wall clock and the steady clock of one machine.
#[derive(Default)]
pub(in crate::sim) struct Wall {
    elapsed_ms: AtomicI64,
    steady_us: AtomicU64,
    skew_ms: AtomicI64,
    boots: AtomicU64,
    off: AtomicBool,
    /// Whether one of the clocks has ever been wrong.
    pub(in crate::sim) was_wrong: AtomicBool,
}

impl Wall {
    /// Advances the clocks by one millisecond, which the steady clock counts as `rate`.
    pub(in crate::sim) fn advance(&self, rate: f64) {
        let steady_us = whole(1000.0 * rate);
        self.was_wrong.fetch_or(steady_us != 1000, Ordering::SeqCst);
        self.steady_us.fetch_add(steady_us, Ordering::SeqCst);
        self.elapsed_ms.fetch_add(1, Ordering::SeqCst);
    }

    /// Sets the clock to `ms` milliseconds ahead of the right time.
    pub(in crate::sim) fn skew(&self, ms: i64) {
        self.was_wrong.fetch_or(ms != 0, Ordering::SeqCst);
        self.skew_ms.store(ms, Ordering::SeqCst);
    }

    /// The machine loses its power.
    pub(in crate::sim) fn power_off(&self) {
        self.off.store(true, Ordering::SeqCst);
    }

    /// The machine has power. If it had none, it boots and corrects its clock.
    pub(in crate::sim) fn power_on(&self) {
        if self.off.swap(false, Ordering::SeqCst) {
            self.boots.fetch_add(1, Ordering::SeqCst);
            self.skew(0);
        }
    }
}

impl Clock for Wall {
    fn now_ms(&self) -> TimestampMs {
        let offset = self.elapsed_ms.load(Ordering::SeqCst) + self.skew_ms.load(Ordering::SeqCst);
        u64::try_from(EPOCH_MS + offset).unwrap_or_default()
    }

    fn steady_ms(&self) -> u64 {
        self.steady_us.load(Ordering::SeqCst) / 1000
    }

    fn boot(&self) -> Option<u128> {
        Some(self.boots.load(Ordering::SeqCst).into())
    }
}

/// A runtime that is advanced in steps.
pub(in crate::sim) struct SteppedRuntime {
    runtime: Runtime,
    machine: Rc<Machine>,
    start: Instant,
    /// The time of its clock, in milliseconds.
    elapsed: f64,
}

impl SteppedRuntime {
    /// A runtime on this machine, with its clock at 0.
    pub(in crate::sim) fn new(machine: &Rc<Machine>) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O can always be built");
        let start = runtime.block_on(async { Instant::now() });
        Self { runtime, machine: Rc::clone(machine), start, elapsed: 0.0 }
    }

    /// Spawns a task.
    pub(in crate::sim) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let _entered = host::enter(Rc::clone(&self.machine) as Rc<dyn Host>);
        drop(self.runtime.spawn(task));
    }

    /// Calls `look` on this machine, with the clock of this runtime.
    pub(in crate::sim) fn enter<T>(&self, look: impl FnOnce() -> T) -> T {
        let _entered = host::enter(Rc::clone(&self.machine) as Rc<dyn Host>);
        let _runtime = self.runtime.enter();
        look()
    }

    /// Runs the tasks for `ms` milliseconds of the runtime's clock.
    pub(in crate::sim) fn step(&mut self, ms: f64) {
        let _entered = host::enter(Rc::clone(&self.machine) as Rc<dyn Host>);
        self.elapsed += ms;
        let until = self.start + Duration::from_millis(whole(self.elapsed));
        self.runtime.block_on(async move { tokio::time::sleep_until(until).await });
    }

    /// Advances the clock without running tasks.
    pub(in crate::sim) fn skip(&mut self, ms: f64) {
        let _entered = host::enter(Rc::clone(&self.machine) as Rc<dyn Host>);
        let before = whole(self.elapsed);
        self.elapsed += ms;
        let skipped = Duration::from_millis(whole(self.elapsed) - before);
        self.runtime.block_on(async move { tokio::time::advance(skipped).await });
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "times are small and positive"
)]
fn whole(ms: f64) -> u64 {
    ms as u64
}
