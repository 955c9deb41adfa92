//! The time and memory of one script. Exceeding either aborts it, whatever errors it catches.

use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use mlua::{AppDataRef, Error, Lua, LuaString, MultiValue, Result, Value};
use parking_lot::Mutex;
use sagedb_protocol::redis::Argv;
use sagedb_users::User;

use keyspace::redis::error::Abort;

/// The most memory of a script, in bytes: its live Lua values, and the buffers of the library
/// function that it is calling. Its reply may have the same size.
pub const MEMORY_MAX: usize = 64 * 1024 * 1024;
/// The lowest limit that a script can get instead, in bytes.
pub const SMALL_MEMORY_MAX: usize = 4 * 1024 * 1024;
const _: () = assert!(2 * SMALL_MEMORY_MAX >= 4 * luau::arguments::UNPROTECTED_BYTES_MAX);
/// The deepest nesting of tables in what a script returns, encodes or decodes.
pub(super) const DEPTH_MAX: usize = 100;
/// The most arguments or results of one call of a library function.
pub(super) const VALUES_MAX: usize = 64 * 1024;

/// The number of `SCRIPT KILL` commands so far. Each aborts all scripts that are running.
static KILLS: AtomicU64 = AtomicU64::new(0);

/// The number of scripts that are running.
static RUNNING: AtomicU64 = AtomicU64::new(0);

/// Those that are calls of functions, the oldest first.
static FUNCTIONS: Mutex<Vec<Arc<RunningFunction>>> = Mutex::new(Vec::new());

/// A call of a function that this process is running.
pub struct RunningFunction {
    /// The call of its library's script, whose last argument is the function's name.
    pub args: Argv,
    /// The caller; `None` for an unrestricted client.
    pub user: Option<Arc<User>>,
    /// When it began.
    pub started: Instant,
}

/// The function that has been running for the longest time.
pub fn running_function() -> Option<Arc<RunningFunction>> {
    FUNCTIONS.lock().first().cloned()
}

/// Aborts all scripts that this process is running.
pub fn kill() {
    KILLS.fetch_add(1, Relaxed);
}

/// Whether this process is running a script.
pub fn is_running() -> bool {
    RUNNING.load(Relaxed) > 0
}

/// Counts a script as running until it is dropped.
pub(super) struct Running(Option<Arc<RunningFunction>>);

impl Running {
    pub(super) fn new(function: Option<RunningFunction>) -> Self {
        RUNNING.fetch_add(1, Relaxed);
        let function = function.map(Arc::new);
        if let Some(function) = &function {
            FUNCTIONS.lock().push(Arc::clone(function));
        }
        Self(function)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Relaxed);
        if let Some(function) = &self.0 {
            FUNCTIONS.lock().retain(|other| !Arc::ptr_eq(other, function));
        }
    }
}

pub(super) struct Limits {
    /// [`KILLS`] when the script began.
    kills: u64,
    deadline: Cell<Option<Instant>>,
    /// The watchdog's tick in which the deadline was last found to be in the future.
    checked: Cell<Option<u64>>,
    /// The most memory of the script, and of its reply, in bytes.
    pub(super) memory_max: usize,
    /// Garbage is collected when the script would exceed this many bytes.
    collect_at: Cell<usize>,
    /// Why the script was aborted.
    abort: OnceCell<Abort>,
}

impl Limits {
    /// Limits for a script that starts now.
    pub(super) fn new(deadline: Option<Instant>, memory_max: usize) -> Self {
        Self {
            kills: KILLS.load(Relaxed),
            deadline: Cell::new(deadline),
            checked: Cell::new(None),
            memory_max,
            collect_at: Cell::new(memory_max),
            abort: OnceCell::new(),
        }
    }

    /// The limits of the script that a VM is running.
    pub(super) fn of(lua: &Lua) -> AppDataRef<'_, Self> {
        lua.app_data_ref().expect("a VM gets limits before it runs a script")
    }

    /// Sets when the script that a VM is running times out.
    pub(super) fn set_deadline(lua: &Lua, deadline: Option<Instant>) {
        if let Some(limits) = lua.app_data_ref::<Self>() {
            limits.deadline.set(deadline);
            limits.checked.set(None);
        }
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.deadline.get()
    }

    /// Aborts the script. Returns the error to raise in it.
    pub(super) fn abort(&self, abort: Abort) -> Error {
        self.abort.get_or_init(|| abort);
        Error::runtime("the script was aborted")
    }

    /// Aborts the script, because it needs too much memory.
    pub(super) fn out_of_memory(&self) -> Error {
        self.abort(out_of_memory(self.memory_max))
    }

    /// Why the script was aborted, if it was.
    pub(super) fn aborted(&self) -> Option<Abort> {
        self.abort.get().cloned()
    }

    /// Fails if the script was aborted or has no time left. The watchdog can't interrupt a Rust
    /// function, so each one that walks over values calls this for every value. The VM must be
    /// watched meanwhile, because this reads the clock only once in each tick.
    pub(super) fn check(&self) -> Result<()> {
        if KILLS.load(Relaxed) != self.kills {
            let text = "ERR Script killed by user with SCRIPT KILL...";
            return Err(self.abort(Abort::Failed(text.into())));
        }

        let tick = Some(luau::watchdog::ticks());
        let has_time = || self.deadline().is_none_or(|at| Instant::now() < at);
        if self.abort.get().is_none() && (self.checked.get() == tick || has_time()) {
            self.checked.set(tick);
            return Ok(());
        }
        Err(self.abort(Abort::Timeout))
    }

    /// Like [`Self::check`], but also fails unless the script has `bytes` to spare. A Rust function
    /// calls this before its buffers grow to that size.
    pub(super) fn reserve(&self, lua: &Lua, bytes: usize) -> Result<()> {
        self.check()?;
        let needed = || lua.used_memory().saturating_add(bytes);
        if needed() <= self.collect_at.get() {
            return Ok(());
        }

        lua.gc_collect()?;
        if needed() > self.memory_max {
            return Err(self.out_of_memory());
        }

        // A script just below its limit must not spend all its time on collections.
        self.collect_at.set(self.memory_max.max(lua.used_memory() + self.memory_max / 16));
        Ok(())
    }
}

/// Why a script is aborted that needs more than `memory_max` bytes.
pub fn out_of_memory(memory_max: usize) -> Abort {
    Abort::Failed(format!("ERR the script needs more than {} MiB of memory", memory_max >> 20))
}

/// A string that a library function builds. It counts against the memory of the script.
pub(super) struct Buffer<'a> {
    lua: &'a Lua,
    limits: AppDataRef<'a, Limits>,
    bytes: Vec<u8>,
}

impl<'a> Buffer<'a> {
    pub(super) fn new(lua: &'a Lua) -> Self {
        Self { lua, limits: Limits::of(lua), bytes: Vec::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn limits(&self) -> &Limits {
        &self.limits
    }

    /// The bytes so far, with capacity for `more`.
    pub(super) fn grow(&mut self, more: usize) -> Result<&mut Vec<u8>> {
        let needed = self.bytes.len().saturating_add(more);
        if needed > self.bytes.capacity() {
            let capacity = needed.max(self.bytes.len() + self.bytes.len() / 4).max(256);
            self.limits.reserve(self.lua, capacity)?;
            self.bytes.reserve_exact(capacity - self.bytes.len());
        }
        Ok(&mut self.bytes)
    }

    pub(super) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.grow(bytes.len()).map(|buffer| buffer.extend_from_slice(bytes))
    }

    /// Copies the string into the VM.
    pub(super) fn finish(self) -> Result<LuaString> {
        self.limits.reserve(self.lua, self.bytes.capacity() + self.bytes.len())?;
        self.lua.create_string(&self.bytes)
    }
}

/// Adds a result of a library function, unless it has too many.
pub(super) fn push_result(results: &mut MultiValue, result: Value) -> Result<()> {
    if results.len() == VALUES_MAX {
        return Err(Error::runtime("too many results"));
    }
    results.push_back(result);
    Ok(())
}
