//! Keeps pattern matching from stalling other tasks.

use keyspace::redis::glob::Steps;
use tokio::task::yield_now;

/// Lets other tasks run if this one has used up its time slice.
pub(super) async fn pace(steps: &mut Steps) {
    if steps.ends_slice() {
        yield_now().await;
    }
}
