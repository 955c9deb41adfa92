//! Crash consistency tests: a crash after every disk operation of the store.
//!
//! A history of appends, votes, truncations, purges, snapshots and restarts runs once on a
//! simulated disk. Then, for every step and every [`CrashLoss`], the store is opened on what a
//! crash may have left. It must keep its promises:
//!
//! - Everything acknowledged is there, in order, and nothing that was not written.
//! - The vote never goes back.
//! - The newest snapshot is whole, not older than the newest acknowledged one, and covers what was
//!   purged.
//!
//! A second exploration starts another process on data that is not synced yet, before the machine
//! ends too. Pillai et al., "All File Systems Are Not Created Equal", OSDI '14, enumerate crash
//! states in the same way.

mod faults;
mod history;
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use sagedb_types::host::{self, Host};
use sagedb_types::ids::Index;
use tokio::runtime::Builder;

use crate::store::crashes::history::{CrashHistory, Promise, StoreOp, StoreRun, try_open};
use crate::store::disk::media::{CrashLoss, Media};
use crate::store::disk::simulated::Simulated;

/// All kinds of losses, with this many random ones.
pub(in crate::store) fn losses(random: u64) -> Vec<CrashLoss> {
    [CrashLoss::Nothing, CrashLoss::Everything]
        .into_iter()
        .chain((0..random).map(CrashLoss::Torn))
        .collect()
}

/// Runs `work` as a simulated process: without other threads, so quickly and in a fixed order.
fn on_one_thread<T>(work: impl Future<Output = T>) -> T {
    struct OneThread;

    impl Host for OneThread {
        fn now(&self) -> Instant {
            Instant::now()
        }

        fn random(&self) -> u64 {
            static DRAWN: AtomicU64 = AtomicU64::new(1);
            DRAWN.fetch_add(1, Ordering::Relaxed).wrapping_mul(0x9e37_79b9_7f4a_7c15)
        }
    }

    let _entered = host::enter(Rc::new(OneThread));
    Builder::new_current_thread().build().expect("a runtime").block_on(work)
}

/// The result of an exploration.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
struct Explored {
    steps: usize,
    crashes: usize,
    /// What the syncs made durable.
    syncs: BTreeSet<String>,
}

impl Explored {
    fn add(&mut self, other: Self) {
        self.steps += other.steps;
        self.crashes += other.crashes;
        self.syncs.extend(other.syncs);
    }
}

/// Opens the store after a crash at each step of `history`, which began on `start`. Leaves out the
/// syncs with the effect `left_out`. Returns the first broken promise as an error.
async fn explore(
    start: &Media,
    history: &CrashHistory,
    losses: &[CrashLoss],
    left_out: Option<&str>,
) -> Result<Explored, String> {
    let mut media = start.clone();
    let mut explored = Explored::default();
    for (at, (step, effect, promise)) in history.steps(start).enumerate() {
        if effect.is_none() || effect.as_deref() != left_out {
            media.take(step);
        }
        explored.steps += 1;
        explored.syncs.extend(effect);
        for loss in losses {
            explored.crashes += 1;
            let disk = Simulated::on(&media.after_crash(*loss));
            let checked = check(&disk, history, promise).await;
            checked.map_err(|broken| format!("after step {at}, losing {loss:?}: {broken}"))?;
        }
    }
    Ok(explored)
}

/// Ends the process before the first syncs of each kind: alone, or with a `loss` together with the
/// machine. Another process continues on what is left, and [`explore`] explores its crashes.
async fn explore_restarts(
    history: &CrashHistory,
    loss: Option<CrashLoss>,
    losses: &[CrashLoss],
    left_out: Option<&str>,
) -> Result<Explored, String> {
    const EACH_MAX: usize = 6;
    let mut media = Media::default();
    let mut explored = Explored::default();
    let mut ended = BTreeMap::<String, usize>::new();
    let mut before = Promise::default();
    for (step, effect, promise) in history.steps(&Media::default()) {
        if let Some(effect) = effect.clone() {
            let ended = ended.entry(effect).or_default();
            *ended += 1;
            if *ended <= EACH_MAX {
                let left = loss.map_or_else(|| media.clone(), |loss| media.after_crash(loss));
                let second = go_on(&left, history, before).await?;
                explored.add(explore(&left, &second, losses, left_out).await?);
            }
        }
        if effect.is_none() || effect.as_deref() != left_out {
            media.take(step);
        }
        before = promise;
    }
    Ok(explored)
}

/// Reopens the store and continues the workload. Its content then counts as acknowledged.
async fn go_on(
    left: &Media,
    history: &CrashHistory,
    promise: Promise,
) -> Result<CrashHistory, String> {
    let disk = Simulated::on(left);
    let run = StoreRun::again(&disk, history, promise).await?;
    Ok(run
        .all(&[StoreOp::Append(2, 100), StoreOp::Vote, StoreOp::Queue(1, 9000), StoreOp::Snapshot])
        .await)
}

/// Opens the store and compares it with what it must contain.
async fn check(disk: &Simulated, history: &CrashHistory, promise: Promise) -> Result<(), String> {
    let (wal, snapshots) = try_open(disk)?;
    let mut covered = None;
    if let Some(newest) = snapshots.newest() {
        let state = snapshots.read(&newest).map_err(|error| format!("snapshot: {error}"))?;
        covered = newest.last.map(|last| last.index);
        if covered.and_then(|index| history.states.get(&index)) != Some(&state) {
            return Err(format!("the snapshot of {covered:?} holds another state"));
        }
    }
    if covered < promise.snapshot {
        return Err(format!("the snapshot ends at {covered:?}, not at {:?}", promise.snapshot));
    }
    let purged: Option<Index> = wal.purged().map(|purged| purged.index);
    if covered < purged {
        return Err(format!("purged up to {purged:?}, but the snapshot ends at {covered:?}"));
    }
    history.matching(&wal, promise).await?;
    wal.close().await.map_err(|error| format!("closing: {error}"))
}
