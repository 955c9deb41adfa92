//! Tags the log lines of a request with its id on all servers, and logs slow requests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_types::host;
use sagedb_types::ids::RequestId;
use tracing::Instrument;

use crate::logs::Limit;

/// The target of all log lines about single requests.
pub const REQUESTS: &str = "sagedb::requests";

tokio::task_local! {
    static CURRENT: RequestId;
}

/// In this time, five slow requests of each kind are logged.
const SLOW_WINDOW: Duration = Duration::from_secs(10);

/// Requests that take at least this long are logged, in milliseconds.
static SLOW_MS: AtomicU64 = AtomicU64::new(u64::MAX);

/// Executes a request. Each line that is logged meanwhile shows `id`.
pub async fn with_request_id<F: Future>(id: RequestId, request: F) -> F::Output {
    let span = tracing::info_span!("request", %id);
    CURRENT.scope(id, request.instrument(span)).await
}

/// The id of the request that this task works on, if its client gave it one.
pub fn current_request() -> Option<RequestId> {
    CURRENT.try_with(Clone::clone).ok()
}

/// Sets the threshold for logging slow requests. Zero disables it.
pub fn set_slow_request(threshold: Duration) {
    let ms = u64::try_from(threshold.as_millis()).unwrap_or(u64::MAX);
    SLOW_MS.store(if threshold.is_zero() { u64::MAX } else { ms }, Ordering::Relaxed);
}

/// The rate limit for one kind of slow-request log line. Without it, every request could log one,
/// for example while a group has no majority.
pub struct SlowLines(Mutex<Limit>);

impl SlowLines {
    /// A limit for lines of one kind, none of which was due yet.
    pub const fn unused() -> Self {
        Self(Mutex::new(Limit::new(SLOW_WINDOW)))
    }

    /// Whether to log a request that took this long. If so, returns how many lines were suppressed
    /// before it.
    pub fn admit(&self, took: Duration) -> Option<u32> {
        let is_slow = took.as_millis() >= u128::from(SLOW_MS.load(Ordering::Relaxed));
        is_slow.then(|| self.0.lock().admit(host::now()))?
    }
}
