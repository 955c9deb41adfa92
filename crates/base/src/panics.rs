//! Which panics end the process.
//!
//! A panic is a bug, and other tasks may depend on the task that panicked. A process that continued
//! without it would look healthy, but would not be. So the command line's panic hook ends the
//! process, except inside [`contain`] and [`contained`]. These mark work whose failure affects
//! nothing else: a request of one client, which a hostile client could send to every replica, and
//! calls to a library whose panics are handled.

use std::cell::Cell;
use std::future::poll_fn;

thread_local! {
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

struct ContainedScope;

impl ContainedScope {
    #[inline]
    fn enter() -> Self {
        DEPTH.set(DEPTH.get() + 1);
        Self
    }
}

impl Drop for ContainedScope {
    #[inline]
    fn drop(&mut self) {
        DEPTH.set(DEPTH.get() - 1);
    }
}

/// Whether the process survives a panic on this thread now.
pub fn is_contained() -> bool {
    DEPTH.get() > 0
}

/// Runs `work`. The process survives its panics.
#[inline]
pub fn contain<T>(work: impl FnOnce() -> T) -> T {
    let _scope = ContainedScope::enter();
    work()
}

/// Runs `future`. The process survives its panics.
pub fn contained<F: Future>(future: F) -> impl Future<Output = F::Output> + Unpin {
    // Spawning moves a future several times, which costs more than a box. And pinned in an async
    // function, it would take its size twice.
    let mut future = Box::pin(future);
    poll_fn(move |context| contain(|| future.as_mut().poll(context)))
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn panics_are_contained_only_inside_a_scope() {
        assert!(!is_contained());
        assert!(contain(|| contain(is_contained) && is_contained()));
        let panicked = catch_unwind(|| contain(|| std::panic::resume_unwind(Box::new("a panic"))));
        assert!(panicked.is_err() && !is_contained());
    }
}
