//! Fault injection: the disk fails or silently misbehaves at each step, one step per run.
//!
//! A failed step ends the log, and nothing acknowledged is lost. A lost or misdirected write is
//! corruption: it is detected when the log is opened or read, and never served.

use std::io::ErrorKind;
use std::path::Path;

use sagedb_types::ids::{Index, Term, Vote};

use crate::store::crashes::history::{NODE, SNAPSHOTS, Store, entry, try_open};
use crate::store::crashes::on_one_thread;
use crate::store::disk::Disk as _;
use crate::store::disk::media::{CrashLoss, DiskStep, Media};
use crate::store::disk::simulated::{Fault, Simulated};
use crate::store::state::State;

/// Enough for three segments.
const ENTRIES: Index = 24;

/// The entries and the last vote in a log.
type LogSummary = (Index, Option<Term>);

async fn append(store: &Store, index: Index) -> std::io::Result<()> {
    let (done, written) = tokio::sync::oneshot::channel();
    let done = Box::new(move |result| drop(done.send(result)));
    store.0.append(vec![entry(1, index, 1500)], done)?;
    written.await.expect("the log calls back")
}

/// Runs the workload until the first error. Returns what was acknowledged, and whether there was an
/// error.
async fn work(disk: &Simulated) -> (LogSummary, bool) {
    let mut entries = 0;
    let mut term = None;
    let Ok(store) = try_open(disk) else { return ((0, None), true) };
    for index in 0..ENTRIES {
        if let Err(error) = append(&store, index).await {
            let again = append(&store, index).await.expect_err("a failed log takes no more");
            assert_eq!(again.to_string(), error.to_string());
            return ((entries, term), true);
        }
        entries = index + 1;
        if index % 8 == 7 {
            let vote = Vote { term: 1 + index / 8, node: NODE, committed: false };
            if store.0.save_vote(vote).await.is_err() {
                return ((entries, term), true);
            }
            term = Some(vote.term);
        }
    }
    let failed = store.0.close().await.is_err();
    ((entries, term), failed)
}

fn media(disk: &Simulated) -> Media {
    let mut media = Media::default();
    disk.take_steps().iter().for_each(|step| media.take(step));
    media
}

/// Runs the workload once per disk step, with this fault injected at that step.
async fn each_step(fault: Fault) -> Vec<(usize, Simulated, LogSummary, bool)> {
    let good = Simulated::new();
    assert!(!work(&good).await.1);
    let mut runs = Vec::new();
    for step in 0..good.steps() {
        let disk = Simulated::new();
        disk.plan(step, fault);
        let (acknowledged, failed) = work(&disk).await;
        runs.push((step, disk, acknowledged, failed));
    }
    runs
}

/// Reads the content of a store that was opened again.
async fn content(store: &Store) -> Result<LogSummary, String> {
    let entries = store.0.entries(0..Index::MAX, usize::MAX).await;
    let entries = entries.map_err(|error| error.to_string())?;
    for (index, found) in (0..).zip(&entries) {
        assert!(*found == entry(1, index, 1500), "entry {index} is another one");
    }
    Ok((entries.len() as Index, store.0.vote().map(|vote| vote.term)))
}

#[test]
fn a_failed_step_ends_the_log_and_loses_nothing_acknowledged() {
    on_one_thread(async {
        let mut failures = 0;
        for (step, disk, acknowledged, failed) in each_step(Fault::Fail(ErrorKind::Other)).await {
            failures += u32::from(failed);
            let left = media(&disk);
            // After a failed sync, pages may be lost although they could be read.
            for loss in [CrashLoss::Everything, CrashLoss::Nothing] {
                let store =
                    try_open(&Simulated::on(&left.after_crash(loss))).expect("no corruption");
                let (entries, term) = content(&store).await.expect("a good disk");
                assert!(entries >= acknowledged.0, "step {step}: {entries} entries");
                assert!(term >= acknowledged.1, "step {step}: voted in {term:?}");
            }
        }
        assert!(failures > 50, "only {failures} steps failed");
    });
}

/// After a failed sync, pages look clean, and a later sync writes nothing. Everything that the next
/// process reads must be on disk nevertheless.
#[test]
fn a_restart_does_not_trust_pages_whose_sync_has_failed() {
    on_one_thread(async {
        let mut phantoms = 0;
        for (step, disk, acknowledged, _) in each_step(Fault::Fail(ErrorKind::Other)).await {
            let steps = disk.take_steps();
            if !steps.iter().any(|step| matches!(step, DiskStep::FailedSync(_))) {
                continue;
            }
            let mut left = Media::default();
            for step in &steps {
                left.take(step);
            }
            let second = Simulated::on(&left);
            let store = try_open(&second).expect("no corruption");
            let (entries, term) = content(&store).await.expect("a good disk");
            phantoms += u32::from(entries > acknowledged.0);
            append(&store, entries).await.expect("the disk works again");
            store.0.close().await.expect("the disk works again");
            second.take_steps().iter().for_each(|step| left.take(step));
            let third = Simulated::on(&left.after_crash(CrashLoss::Everything));
            let found = content(&try_open(&third).expect("no corruption")).await;
            assert_eq!(found, Ok((entries + 1, term)), "step {step}");
        }
        assert!(phantoms > 3, "only {phantoms} restarts read what was not on disk");
    });
}

#[test]
fn a_dropped_or_misdirected_write_is_noticed() {
    on_one_thread(async {
        let mut noticed = 0;
        for fault in [Fault::Drop, Fault::Misdirect(512), Fault::Misdirect(5000)] {
            for (step, disk, acknowledged, failed) in each_step(fault).await {
                assert!(!failed, "the disk reports success");
                let disk = Simulated::on(&media(&disk).after_crash(CrashLoss::Nothing));
                let found = match try_open(&disk) {
                    Ok(store) => content(&store).await,
                    Err(error) => Err(error),
                };
                match found {
                    Ok(found) => assert_eq!(found, acknowledged, "step {step}, {fault:?}"),
                    Err(_) => noticed += 1,
                }
            }
        }
        assert!(noticed > 50, "only {noticed} were noticed");
    });
}

#[test]
fn a_flipped_bit_anywhere_is_noticed_or_harmless() {
    on_one_thread(async {
        let disk = Simulated::new();
        let (acknowledged, _) = work(&disk).await;
        let whole = media(&disk).after_crash(CrashLoss::Nothing);
        let mut noticed = 0;
        let mut flips = 0;
        for (path, bytes) in whole.contents() {
            // Some bytes of the long values, and most of the others.
            let is_sampled =
                |at: &usize| at.is_multiple_of(97) || (at.is_multiple_of(3) && bytes[*at] > 25);
            for offset in (0..bytes.len()).filter(is_sampled) {
                let mut flipped = whole.clone();
                flipped.flip(&path, offset);
                flips += 1;
                let Ok(store) = try_open(&Simulated::on(&flipped)) else {
                    noticed += 1;
                    continue;
                };
                let found = content(&store).await;
                assert_eq!(found, Ok(acknowledged), "byte {offset} of {}", path.display());
            }
        }
        assert!(noticed > 300 && noticed < flips, "{noticed} of {flips} were noticed");
    });
}

/// Only the sync marker distinguishes some corruption from a torn write, and the marker had not
/// been synced.
#[test]
fn corruption_that_was_found_is_found_again_after_a_power_loss() {
    on_one_thread(async {
        let disk = Simulated::new();
        work(&disk).await;
        let left = media(&disk);
        let mut found = 0;
        for (path, bytes) in left.contents() {
            for offset in (0..bytes.len()).filter(|at| bytes[*at] != 0).step_by(41) {
                let mut corrupt = left.clone();
                corrupt.flip(&path, offset);
                let disk = Simulated::on(&corrupt);
                if try_open(&disk).is_ok() {
                    continue;
                }
                found += 1;
                disk.take_steps().iter().for_each(|step| corrupt.take(step));
                let after = Simulated::on(&corrupt.after_crash(CrashLoss::Everything));
                assert!(try_open(&after).is_err(), "byte {offset} of {}", path.display());
            }
        }
        assert!(found > 100, "only {found} were found");
    });
}

/// Another program fills the disk while the next segment is prepared, and frees it again.
#[test]
fn a_disk_that_was_full_for_a_moment_does_not_end_the_log() {
    on_one_thread(async {
        for full in 0..ENTRIES {
            let disk = Simulated::new();
            let store = try_open(&disk).expect("a good disk");
            for index in 0..ENTRIES {
                disk.limit((index == full).then(|| disk.used()));
                let appended = append(&store, index).await;
                assert!(appended.is_ok(), "{appended:?}: entry {index}, full at {full}");
            }
        }
    });
}

#[test]
fn a_snapshot_that_does_not_fit_leaves_the_previous_one() {
    on_one_thread(async {
        let disk = Simulated::new();
        let (_wal, snapshots) = try_open(&disk).expect("a good disk");
        let mut state = State { applied: Some(entry(1, 7, 0).id), ..State::default() };
        let old = snapshots.write(&state).expect("there is free space");
        state.applied = Some(entry(1, 9, 0).id);
        disk.limit(Some(disk.used() + 10));
        assert!(snapshots.write(&state).is_err());
        assert_eq!(snapshots.newest(), Some(old));
        disk.limit(None);
        let new = snapshots.write(&state).expect("there is free space again");
        assert_eq!(snapshots.newest(), Some(new));
        let files = disk.list(Path::new(SNAPSHOTS)).expect("a directory");
        assert_eq!(files.len(), 1, "nothing unfinished stays: {files:?}");
    });
}
