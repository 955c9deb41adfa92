//! Frees large values on another thread, because the state may be locked while they are dropped.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

/// The most values that wait to be freed.
const QUEUED_MAX: usize = 4096;

static QUEUED: AtomicU64 = AtomicU64::new(0);
static FREED: AtomicU64 = AtomicU64::new(0);

/// The numbers of values that wait to be freed in this process, and that were freed.
pub fn lazy_frees() -> [u64; 2] {
    let freed = FREED.load(Relaxed);
    [QUEUED.load(Relaxed).saturating_sub(freed), freed]
}

/// Drops a value on another thread. If too many wait, or there is no such thread, drops it here.
pub(crate) fn later(value: impl Send + 'static) {
    static QUEUE: LazyLock<SyncSender<Box<dyn Send>>> = LazyLock::new(|| {
        let (sender, receiver) = sync_channel(QUEUED_MAX);
        let free = || {
            for value in receiver {
                drop(value);
                FREED.fetch_add(1, Relaxed);
            }
        };
        thread::Builder::new().name("free".into()).spawn(free).ok();
        sender
    });
    QUEUED.fetch_add(QUEUE.try_send(Box::new(value)).is_ok().into(), Relaxed);
}
