//! What a script may use up. A script can catch its errors, but not the end of its time.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use mlua::debug::Debug;
use mlua::{Error, HookTriggers, Lua, Result, VmState};

use crate::resp::draft::SCRIPT_TIME_MAX;
use crate::resp::fault::Fault;

/// The most memory of a script, in bytes.
pub(super) const MEMORY_MAX: usize = 64 * 1024 * 1024;
/// The most tables or arrays inside each other in what a script sends or decodes.
pub(super) const DEPTH_MAX: usize = 100;
/// The most functions such as `gsub` inside each other that call the script. Each takes much more
/// of the stack than Lua's own.
const NESTED_MAX: usize = 16;
/// The number of Lua's instructions after which the time is looked at.
const INSTRUCTIONS: u32 = 100;
/// The same for steps of our own functions.
const STEPS: usize = 64 * 1024;

/// How long a script that has guessed may run without asking for another key. A wrong guess may
/// have led it into an endless loop.
const GUESS_TIME_MAX: Duration = Duration::from_millis(20);

/// How often scripts were killed. That ends all that run at the time.
static KILLS: AtomicU64 = AtomicU64::new(0);

pub(in crate::resp) fn kill() {
    KILLS.fetch_add(1, Relaxed);
}

pub(super) struct Limits {
    /// [`KILLS`] when the script began.
    kills: u64,
    begun: Instant,
    time: Duration,
    /// When the script ends if it has guessed, in the time of [`Self::taken`].
    guesses_end: Cell<Duration>,
    /// How long the script has waited for keys.
    waited: Cell<Duration>,
    steps: Cell<usize>,
    /// How many of our own functions are waiting for functions of the script.
    nested: Cell<usize>,
    /// Why the script has ended before its time.
    fault: RefCell<Option<Fault>>,
}

impl Limits {
    /// Limits for a script that starts now.
    pub(super) fn new(time: Duration) -> Self {
        Self {
            kills: KILLS.load(Relaxed),
            begun: Instant::now(),
            time,
            guesses_end: Cell::new(time),
            waited: Cell::default(),
            steps: Cell::new(0),
            nested: Cell::new(0),
            fault: RefCell::new(None),
        }
    }

    /// The time since the script has started, without that for which it has waited.
    pub(super) fn taken(&self) -> Duration {
        self.begun.elapsed().saturating_sub(self.waited.get())
    }

    /// Waits while the time of the script stands still.
    pub(super) fn wait<T>(&self, wait: impl FnOnce() -> T) -> T {
        let begun = Instant::now();
        let result = wait();
        self.waited.set(self.waited.get() + begun.elapsed());
        result
    }

    /// Notes that the script runs only to show which keys it needs, and has just shown one.
    pub(super) fn note_guess(&self) {
        self.guesses_end.set(self.taken() + GUESS_TIME_MAX);
    }

    /// Looks at the time while the script runs.
    pub(super) fn watch(self: &Rc<Self>, lua: &Lua) -> Result<()> {
        lua.set_memory_limit(MEMORY_MAX)?;
        let limits = Rc::clone(self);
        let hook = move |_: &Lua, _: &Debug<'_>| limits.check().map(|()| VmState::Continue);
        lua.set_global_hook(HookTriggers::new().every_nth_instruction(INSTRUCTIONS), hook)
    }

    /// Ends the script, whatever it catches.
    pub(super) fn end(&self, fault: Fault) -> Error {
        self.fault.borrow_mut().get_or_insert(fault);
        Error::runtime("the script has ended")
    }

    /// Why the script was ended, if it was.
    pub(super) fn fault(&self) -> Option<Fault> {
        self.fault.borrow().clone()
    }

    /// Fails if the script has ended.
    pub(super) fn check(&self) -> Result<()> {
        if KILLS.load(Relaxed) != self.kills {
            return Err(self.end(Fault::error("Script killed by user with SCRIPT KILL...")));
        }
        if self.fault.borrow().is_none() && self.taken() < self.time.min(self.guesses_end.get()) {
            return Ok(());
        }
        Err(self.end(Fault::error(format!("the script took more than {SCRIPT_TIME_MAX:?}"))))
    }

    /// Calls a function that may call the script.
    pub(super) fn nest<T>(&self, call: impl FnOnce() -> Result<T>) -> Result<T> {
        if self.nested.get() == NESTED_MAX {
            return Err(Error::runtime("stack overflow"));
        }
        self.nested.set(self.nested.get() + 1);
        let result = call();
        self.nested.set(self.nested.get() - 1);
        result
    }

    /// Counts steps of a function that Lua can't interrupt.
    pub(super) fn step(&self, count: usize) -> Result<()> {
        let steps = self.steps.get().saturating_add(count);
        self.steps.set(steps % STEPS);
        if steps < STEPS { Ok(()) } else { self.check() }
    }
}
