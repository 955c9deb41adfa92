//! The last phase: the evidence that a migration is complete.
//!
//! 1. Clients have stopped writing to the sources, and the target has all their writes.
//! 2. New snapshots of both sides have the same keys, values, expiry times and functions.
//! 3. No client has written to a source since step 1.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use tokio::time::{Instant, sleep};

use super::compare::DataComparison;
use super::progress::{Monitor, Status};
use super::{RESTART, STATUS_INTERVAL};

/// How long the last writes may take after the user has stopped the migration.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(8);
const TOO_EARLY: &str = "stopped too early; run the command again to go on";
const STILL_WRITTEN: &str = "Redis is still being written to";

/// Returns a comparison without differences. The streams must be replayed meanwhile.
pub(super) async fn verify(
    monitor: &mut Monitor<'_>,
    comparison: impl Future<Output = anyhow::Result<DataComparison>>,
) -> anyhow::Result<DataComparison> {
    drain(monitor).await.context(TOO_EARLY)?;
    let last_write = monitor.last_write();

    // A write during the comparison invalidates its result.
    let written = async {
        while monitor.last_write() == last_write {
            sleep(STATUS_INTERVAL).await;
            monitor.status().await;
        }
    };
    let comparison = tokio::select! {
        compared = comparison => compared.context("can't compare both sides; run the command again")?,
        () = written => bail!("{TOO_EARLY}: {STILL_WRITTEN}"),
    };

    drain(monitor).await.context(TOO_EARLY)?;
    ensure!(monitor.last_write() == last_write, "{TOO_EARLY}: {STILL_WRITTEN}");

    if let Some(example) = comparison.examples.first() {
        bail!(
            "the two sides differ (keys: {}): {example}. --compare lists more. Correct them in \
             SageDB and run the command again, or {RESTART}",
            comparison.different
        );
    }
    Ok(comparison)
}

/// Waits until the writers have stopped, and the target has all their writes.
async fn drain(monitor: &mut Monitor<'_>) -> anyhow::Result<()> {
    ensure!(monitor.is_following(), "the copy is incomplete");
    let begun = Instant::now();
    loop {
        match monitor.status().await {
            Status::Quiet => return Ok(()),
            _ if begun.elapsed() < DRAIN_TIMEOUT => sleep(STATUS_INTERVAL).await,
            Status::Unknown(why) => bail!("Redis doesn't say whether it has further writes: {why}"),
            _ if monitor.is_quiet() => bail!("SageDB has not caught up"),
            _ => bail!(STILL_WRITTEN),
        }
    }
}
