//! Interrupts a Luau VM periodically, at any instruction, so that its host can enforce a timeout.
//!
//! Luau's own interrupts occur only at calls, returns and loops. A script without those can still
//! run for minutes: `x = a < b`, written 100,000 times, compares two strings of 30 MB each time. So
//! the VM runs in single-step mode, normally without a step hook. On each tick, one thread installs
//! a hook that raises the interrupt at the next instruction.
//!
//! Each MiB by which the heap grows raises an interrupt, too. Luau has no emergency collection, so
//! its host must collect garbage before an allocation fails.

use std::ffi::{c_int, c_void};
use std::sync::atomic::{AtomicPtr, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use std::{ptr, thread};

use mlua::{Lua, Result, VmState, ffi};
use parking_lot::{Condvar, Mutex};

/// The time between two interrupts.
const TICK: Duration = Duration::from_millis(5);
/// The VM is interrupted whenever its heap grows beyond a multiple of this many bytes.
const GROWTH_BYTES: usize = 1024 * 1024;

type Interrupt = unsafe extern "C-unwind" fn(*mut ffi::lua_State, c_int);

/// The function of mlua that calls the interrupt callback of a VM. It is the same for all VMs.
static DISPATCH: OnceLock<Option<Interrupt>> = OnceLock::new();
/// The VMs that are executing code.
static WATCHED: Mutex<Vec<Arc<Hooks>>> = Mutex::new(Vec::new());
/// Wakes the ticker, which sleeps while [`WATCHED`] is empty.
static STARTED: Condvar = Condvar::new();

static TICKS: AtomicU64 = AtomicU64::new(0);

/// The number of ticks so far. It rises while any VM is watched, and is cheaper than a clock.
#[inline]
pub fn ticks() -> u64 {
    TICKS.load(Relaxed)
}

/// The watchdog of one VM.
pub struct Watchdog(Arc<Hooks>);

struct Hooks {
    callbacks: *mut ffi::lua_Callbacks,
    /// Keeps `callbacks` valid.
    _lua: Lua,
}

// SAFETY: other threads use `callbacks` only in `Hooks::arm`.
unsafe impl Send for Hooks {}
unsafe impl Sync for Hooks {}

/// The VM is interrupted until this guard is dropped. One more interrupt may be pending then.
pub struct Watching<'a>(&'a Watchdog);

impl Watchdog {
    /// Makes `check` the interrupt callback of `lua`, which must not be executing code, and must
    /// not get another one. An error of `check` is raised in the interrupted code.
    ///
    /// # Errors
    /// If the VM is out of memory.
    ///
    /// # Panics
    /// If the ticker thread can't be started.
    pub fn new(lua: &Lua, check: fn(&Lua) -> Result<()>) -> Result<Self> {
        lua.set_interrupt(move |lua| check(lua).map(|()| VmState::Continue));

        let mut callbacks = ptr::null_mut();
        let mut dispatch = None;
        // SAFETY: `state` is valid and locked during the call. Nothing here fails or uses its
        // stack.
        unsafe {
            lua.exec_raw::<()>((), |state| {
                ffi::lua_singlestep(state, 1);
                callbacks = ffi::lua_callbacks(state);
                dispatch = (*callbacks).interrupt.take();
                (*callbacks).onallocate = Some(allocated);
            })?;
        }

        DISPATCH.get_or_init(|| {
            let ticker = thread::Builder::new().name("watchdog".into()).spawn(tick);
            ticker.expect("a thread can be started");
            dispatch
        });
        Ok(Self(Arc::new(Hooks { callbacks, _lua: lua.clone() })))
    }

    /// Starts to interrupt the VM, every 5 ms. The guards of one VM must not overlap.
    pub fn watch(&self) -> Watching<'_> {
        WATCHED.lock().push(Arc::clone(&self.0));
        STARTED.notify_one();
        Watching(self)
    }
}

impl Drop for Watching<'_> {
    fn drop(&mut self) {
        let Watchdog(own) = self.0;
        WATCHED.lock().retain(|hooks| !Arc::ptr_eq(hooks, own));
    }
}

impl Hooks {
    fn arm(&self) {
        // SAFETY: `_lua` keeps the callbacks alive.
        unsafe { arm(self.callbacks) }
    }
}

/// Installs both hooks. Pattern matching executes no instructions, but calls `interrupt`.
unsafe fn arm(callbacks: *mut ffi::lua_Callbacks) {
    // SAFETY: the caller keeps the callbacks alive. Luau reads both hooks with plain loads, and
    // lets any thread set `interrupt`. It tests `debugstep` for null and then calls it, which is as
    // safe, because only the VM's own thread stores null.
    let [safepoint, instruction] = unsafe { hooks(callbacks) };
    safepoint.store(interrupt as *mut (), Relaxed);
    instruction.store(step as *mut (), Relaxed);
}

/// Luau calls this after each allocation, where neither an error nor a collection is allowed.
unsafe extern "C-unwind" fn allocated(
    state: *mut ffi::lua_State,
    _block: *mut c_void,
    old_bytes: usize,
    new_bytes: usize,
    _category: u8,
    _type: c_int,
    _tag: c_int,
) {
    let growth = new_bytes.saturating_sub(old_bytes);
    // SAFETY: `state` is valid during the call. Nothing here allocates or uses its stack.
    unsafe {
        if ffi::lua_totalbytes(state, -1) % GROWTH_BYTES < growth {
            arm(ffi::lua_callbacks(state));
        }
    }
}

/// The hooks `interrupt` and `debugstep` of a VM, which must outlive the references.
unsafe fn hooks<'a>(callbacks: *mut ffi::lua_Callbacks) -> [&'a AtomicPtr<()>; 2] {
    // SAFETY: an optional function pointer has the layout of a pointer.
    unsafe {
        [(&raw mut (*callbacks).interrupt).cast(), (&raw mut (*callbacks).debugstep).cast()]
            .map(|hook| AtomicPtr::from_ptr(hook))
    }
}

fn tick() {
    loop {
        STARTED.wait_while(&mut WATCHED.lock(), |watched| watched.is_empty());
        #[expect(clippy::disallowed_methods, reason = "a ticker waits for time")]
        thread::sleep(TICK);
        TICKS.fetch_add(1, Relaxed);
        for hooks in &*WATCHED.lock() {
            hooks.arm();
        }
    }
}

/// Removes both hooks until the next tick, and calls the VM's callback.
unsafe extern "C-unwind" fn interrupt(state: *mut ffi::lua_State, collector_phase: c_int) {
    // The garbage collector doesn't survive an error.
    if collector_phase >= 0 {
        return;
    }

    // SAFETY: this is the thread of `state`, at a point where a hook may raise an error.
    unsafe {
        for hook in hooks(ffi::lua_callbacks(state)) {
            hook.store(ptr::null_mut(), Relaxed);
        }
        if let Some(Some(dispatch)) = DISPATCH.get() {
            dispatch(state, collector_phase);
        }
    }
}

unsafe extern "C-unwind" fn step(state: *mut ffi::lua_State, _: *mut ffi::lua_Debug) {
    // SAFETY: Luau calls the step hook between two instructions of `state`.
    unsafe { interrupt(state, -1) }
}

#[cfg(test)]
mod tests {
    use mlua::Error;

    use super::*;

    #[test]
    fn code_without_calls_or_loops_is_interrupted() {
        let lua = Lua::new();
        let watchdog = Watchdog::new(&lua, |_| Err(Error::runtime("timeout"))).expect("memory");
        let code = format!("local a, b, x = ... {} finished = true", "x = a < b ".repeat(10_000));
        let function = lua.load(code).into_function().expect("valid code");
        let [a, b] = ["a", "b"].map(|end| lua.create_string("x".repeat(30_000_000) + end));
        let arguments = (a.expect("memory"), b.expect("memory"));
        let _watching = watchdog.watch();
        let error = function.call::<()>(arguments).expect_err("an interrupt");
        assert!(error.to_string().contains("timeout"), "{error}");
        assert_eq!(lua.globals().get::<Option<bool>>("finished").expect("no error"), None);
    }
}
