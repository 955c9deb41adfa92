//! Waiting for a condition instead of for time.

use std::panic::Location;
use std::time::{Duration, Instant};

/// The longest wait for anything that must happen, on a slow and busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The pause between two probes.
const PAUSE: Duration = Duration::from_millis(20);

/// Repeats `probe` until it returns `Ok`. Fails with the last `Err` if that takes too long.
#[track_caller]
pub(crate) fn until<T>(
    what: &str,
    mut probe: impl AsyncFnMut() -> Result<T, String>,
) -> impl Future<Output = T> {
    let caller = Location::caller();
    async move {
        let start = Instant::now();
        loop {
            let seen = match probe().await {
                Ok(found) => return found,
                Err(seen) => seen,
            };
            assert!(start.elapsed() < TIMEOUT, "{caller}: timed out waiting until {what}: {seen}");
            tokio::time::sleep(PAUSE).await;
        }
    }
}

/// Waits for a future. Fails if that takes too long.
pub(crate) async fn in_time<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, future).await.expect("the wait ends in time")
}
