//! Explores the crashes of fixed and random histories.

use proptest::prelude::*;
use tokio::runtime::Runtime;

use crate::store::crashes::history::{CrashHistory, StoreOp, StoreRun, op};
use crate::store::crashes::{Explored, explore, explore_restarts, losses, on_one_thread};
use crate::store::disk::media::{CrashLoss, Media};
use crate::store::disk::simulated::Simulated;

/// Every request, several segments, and a batch longer than a segment.
const SCRIPT: &[StoreOp] = &[
    StoreOp::Vote,
    StoreOp::Append(3, 100),
    StoreOp::Queue(2, 600),
    StoreOp::Queue(1, 3000),
    StoreOp::Commit,
    StoreOp::Append(2, 6000),
    StoreOp::Truncate(2),
    StoreOp::Append(1, 20_000),
    StoreOp::Vote,
    StoreOp::Snapshot,
    StoreOp::Append(4, 3000),
    StoreOp::Queue(3, 3000),
    StoreOp::Restart,
    StoreOp::Append(3, 5000),
    StoreOp::Snapshot,
    StoreOp::Append(2, 100),
    StoreOp::Install(3),
    StoreOp::Append(4, 6000),
    StoreOp::Truncate(2),
    StoreOp::Queue(4, 5000),
    StoreOp::Vote,
    StoreOp::Install(0),
    StoreOp::Append(1, 10),
];

/// How the first process ends: alone, or with the machine.
const ENDS: [Option<CrashLoss>; 2] = [None, Some(CrashLoss::Torn(7))];
/// The losses after a restart. There are many more crashes to explore than in the first process.
const LATER: [CrashLoss; 5] = [
    CrashLoss::Everything,
    CrashLoss::Torn(1),
    CrashLoss::Torn(2),
    CrashLoss::Torn(3),
    CrashLoss::Torn(4),
];

async fn record(ops: &[StoreOp]) -> CrashHistory {
    StoreRun::new(&Simulated::new()).all(ops).await
}

/// Explores the first process, and restarts of it.
async fn explore_all(
    history: &CrashHistory,
    first: &[CrashLoss],
    later: &[CrashLoss],
    left_out: Option<&str>,
) -> Result<Explored, String> {
    let mut all = explore(&Media::default(), history, first, left_out).await?;
    for end in ENDS {
        all.add(explore_restarts(history, end, later, left_out).await?);
    }
    Ok(all)
}

#[test]
#[ignore = "slow"]
fn nothing_acknowledged_is_lost_by_a_crash_after_any_step() {
    // With real threads, which interleave in other ways.
    let history = Runtime::new().expect("threads").block_on(record(SCRIPT));
    let explored = on_one_thread(explore_all(&history, &losses(10), &LATER, None));
    let explored = explored.unwrap_or_else(|error| panic!("{error}"));
    assert!(explored.steps > 1000 && explored.crashes > 3000, "{explored:?}");
}

/// The number of random histories; `SAGE_CRASH_CASES` overrides it for a longer search.
fn cases() -> u32 {
    let cases = std::env::var("SAGE_CRASH_CASES").ok();
    cases.map_or(12, |cases| cases.parse().expect("SAGE_CRASH_CASES is a number"))
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(), ..ProptestConfig::default() })]

    #[test]
    fn no_history_loses_anything(ops in proptest::collection::vec(op(), 1..16)) {
        let explored = on_one_thread(async {
            explore(&Media::default(), &record(&ops).await, &losses(6), None).await
        });
        prop_assert!(explored.is_ok(), "{:?}", explored);
    }
}

/// Redundant syncs, and why each could be omitted.
const SPARE: &[(&str, &str)] = &[
    ("opening, /: create *.snapshot", "the log's directory is created and synced next"),
    ("opening, /snapshot: remove *.snap", "an old snapshot that comes back does no harm"),
    ("opening, /wal: create *.synced", "without its marker, a log claims too little"),
];

#[test]
#[ignore = "slow"]
fn no_sync_can_be_left_out() {
    on_one_thread(async {
        let history = record(SCRIPT).await;
        // Without losses, this only collects the syncs.
        let syncs = explore_all(&history, &[], &[], None).await.expect("no crash").syncs;
        assert!(syncs.len() > 10, "{syncs:?}");
        for sync in syncs.iter().filter(|sync| SPARE.iter().all(|(spare, _)| spare != sync)) {
            let explored = explore_all(&history, &losses(7), &LATER, Some(sync)).await;
            assert!(explored.is_err(), "the store works without the sync {sync:?} of {syncs:#?}");
        }
    });
}
