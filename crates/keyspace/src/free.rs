//! Frees large values on another thread, because the state may be locked while they are dropped.

use std::sync::LazyLock;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

/// The most values that wait to be freed.
const QUEUED_MAX: usize = 4096;

/// Drops a value on another thread. If too many wait, or there is no such thread, drops it here.
pub(crate) fn later(value: impl Send + 'static) {
    static QUEUE: LazyLock<SyncSender<Box<dyn Send>>> = LazyLock::new(|| {
        let (sender, receiver) = sync_channel(QUEUED_MAX);
        let free = || receiver.into_iter().for_each(drop);
        thread::Builder::new().name("free".into()).spawn(free).ok();
        sender
    });
    QUEUE.try_send(Box::new(value)).ok();
}
