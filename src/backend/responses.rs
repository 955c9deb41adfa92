//! Bounds the memory of HTTP responses that are still being built.
//!
//! A Redis client gets each reply of its pipeline as it comes, but an HTTP response is sent as a
//! whole. Its replies can't be dropped, so a pipeline waits before its next command instead, or
//! repeats a read that doesn't fit. If all pipelines waited for each other's memory, none would
//! end. So one at a time may exceed the limit.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use sagedb_base::limits::memory_share;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The highest limit, in bytes.
const LIMIT_BYTES_MAX: usize = 256 * 1024 * 1024;
/// A smaller response never waits, in bytes.
const SMALL_BYTES_MAX: usize = 64 * 1024;

/// The incomplete responses of a server.
#[derive(Debug)]
pub struct ResponseBudget {
    limit_bytes: usize,
    used_bytes: AtomicUsize,
    freed: Notify,
    /// The one permit to exceed the limit.
    overdraft: Arc<Semaphore>,
}

/// The share of one response. Dropping it releases the memory.
#[derive(Debug)]
pub struct ResponseMemory {
    budget: Arc<ResponseBudget>,
    bytes: AtomicUsize,
    overdraft: Mutex<Option<OwnedSemaphorePermit>>,
}

impl ResponseBudget {
    /// A budget of an eighth of `--max-memory`.
    pub fn within(max_memory: Option<u64>) -> Arc<Self> {
        Arc::new(Self {
            limit_bytes: memory_share(max_memory, 8, LIMIT_BYTES_MAX),
            used_bytes: AtomicUsize::new(0),
            freed: Notify::new(),
            overdraft: Arc::new(Semaphore::new(1)),
        })
    }

    /// The share of a new, empty response.
    pub(crate) fn begin(self: &Arc<Self>) -> Arc<ResponseMemory> {
        let budget = Arc::clone(self);
        Arc::new(ResponseMemory { budget, bytes: AtomicUsize::new(0), overdraft: Mutex::default() })
    }
}

impl ResponseMemory {
    /// Records how many bytes the response has allocated.
    pub(crate) fn resize(&self, bytes: usize) {
        let bytes = if bytes > SMALL_BYTES_MAX { bytes } else { 0 };
        let before = self.bytes.swap(bytes, Relaxed);
        if bytes > before {
            self.budget.used_bytes.fetch_add(bytes - before, Relaxed);
        } else if bytes < before {
            self.budget.used_bytes.fetch_sub(before - bytes, Relaxed);
            self.budget.freed.notify_waiters();
        }
    }

    /// Whether the response may take this many more bytes.
    pub(crate) fn may_grow(&self, bytes: usize) -> bool {
        self.bytes.load(Relaxed) + bytes <= SMALL_BYTES_MAX
            || self.budget.used_bytes.load(Relaxed) <= self.budget.limit_bytes
            || self.overdraft.lock().is_some()
    }

    /// Waits until the response [may grow](Self::may_grow). The bytes count at once, so that one
    /// release doesn't admit all waiters.
    pub(crate) async fn reserve(&self, bytes: usize) {
        let within_limit = async {
            loop {
                // Created before the check, so that no release is missed.
                let freed = self.budget.freed.notified();
                if self.may_grow(bytes) {
                    return;
                }
                freed.await;
            }
        };
        tokio::select! {
            biased;
            () = within_limit => {}
            permit = Arc::clone(&self.budget.overdraft).acquire_owned() => {
                *self.overdraft.lock() = permit.ok();
            }
        }
        self.resize(self.bytes.load(Relaxed) + bytes);
    }
}

impl Drop for ResponseMemory {
    fn drop(&mut self) {
        self.resize(0);
    }
}
