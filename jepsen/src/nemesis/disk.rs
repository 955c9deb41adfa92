//! Disk faults: a disk is wiped or rolled back, its bytes are corrupted, or its files are deleted.
//!
//! A group may lose one copy of its data, but not two. So only one disk fails at a time, in groups
//! of three or more, and only while all other replicas are up to date. The next fault waits until
//! the replica has caught up. The disk of a node holds a replica of each group.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use checker::anomaly::{Anomaly, Kind};
use checker::names::{group_name, name_of};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::cluster::Replica;
use crate::model::fault::{Effect, Fault};
use crate::model::setup::Nemesis;
use crate::nemesis::context::{Context, WHOLE_MAX, until};

/// Smaller groups have no majority without one of their disks.
const REPLICAS_MIN: usize = 3;
const CATCH_UP_MAX: Duration = Duration::from_secs(60);
/// How long a replica may take to notice that its files are gone.
const NOTICE_MAX: Duration = Duration::from_secs(1);

/// Deletes the disk of a process, whose replicas must rejoin as new members.
pub(super) async fn wipe(context: &Context, mut rng: StdRng) -> Result<()> {
    let Some((victim, fault)) = begin(context, Nemesis::Wipe, &mut rng).await else {
        return Ok(());
    };
    let back = start_wiped(context, victim.process).await?;
    context.end(fault, if back { Effect::Observed } else { Effect::Unobserved });
    Ok(())
}

/// Corrupts the log or the newest snapshot of a replica. The replica may repair itself, or refuse
/// its disk with exit status 2; then the disk is deleted, as its message asks for. Any other end is
/// an anomaly, and the checkers find out if it serves corrupt data.
pub(super) async fn corrupt(context: &Context, mut rng: StdRng) -> Result<()> {
    let Some((replica, mut fault)) = begin(context, Nemesis::Corrupt, &mut rng).await else {
        return Ok(());
    };

    let cluster = &context.cluster;
    let victim = replica.process;
    let data = cluster.replica_data(replica);
    let Some(corruption) = corrupt_file(&data, &mut rng)? else {
        cluster.start_one(victim)?;
        caught_up(context, victim).await;
        context.end(fault, Effect::Unobserved);
        return Ok(());
    };

    // An operator deletes this file after checking the disk. With it, the fourth rejoin is refused.
    std::fs::remove_file(data.join("REJOINED")).ok();
    fault.what = format!("{}: {}: {corruption}", fault.what, group_name(replica.group));
    context.recorder.fault_begins(&fault);

    cluster.allow_exit(victim);
    cluster.start_one(victim)?;
    let mut back = false;
    let exit = tokio::select! {
        exit = cluster.until_exit(victim, CATCH_UP_MAX) => exit,
        caught_up = caught_up(context, victim) => { back = caught_up; None }
    };

    // A server may refuse its corrupt disk. It then starts again with an empty one.
    if let Some(status) = exit {
        if status.code() != Some(2) {
            let detail =
                format!("{corruption}: it ended with {status} instead of refusing its disk");
            let name = cluster.name(victim);
            context.recorder.report(Anomaly::new(Kind::ServerDied, name, detail, []));
        }
        back = start_wiped(context, victim).await?;
    }

    cluster.forbid_exit(victim);
    context.end(fault, if back { Effect::Observed } else { Effect::Unobserved });
    Ok(())
}

/// Deletes the logs or all files of a group's running replicas. Then stops all of them: at once
/// with SIGTERM, or with SIGKILL once they have had time to notice. No write may be lost.
pub(super) async fn delete_files(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    let victims = cluster.layout.group(group);
    if !context.are_whole(victims.start, WHOLE_MAX).await {
        context.skip(Nemesis::DeleteFiles, group, "its group is not whole".into());
        return Ok(());
    }

    let folder = if rng.random_bool(0.5) { "wal" } else { "" };
    let what = format!("delete {}/{folder} on all its disks", group_name(group));
    let mut fault = context.begin(Nemesis::DeleteFiles, cluster.layout.affected(group), what);
    fault.down = Some(context.servers_in(&victims.clone().collect::<Vec<_>>()));
    for replica in cluster.layout.replicas_of(group) {
        // The replica may create or remove a file meanwhile.
        let path = cluster.replica_data(replica).join(folder);
        Command::new("find").arg(path).args(["-type", "f", "-delete"]).output()?;
    }

    if rng.random_bool(0.5) {
        sleep(NOTICE_MAX).await;
        let are_durable = || async {
            let statuses = cluster.group_status(group).await;
            statuses.iter().flatten().all(|status| status.lost_files.is_none())
        };
        until(CATCH_UP_MAX, are_durable).await;
    } else {
        for at in victims.clone() {
            cluster.allow_exit(at);
            cluster.signal(at, Signal::TERM);
        }
        for at in victims.clone() {
            cluster.until_exit(at, CATCH_UP_MAX).await;
        }
    }

    for at in victims.clone() {
        cluster.kill(at);
    }
    for at in victims.clone() {
        cluster.start_one(at)?;
        cluster.forbid_exit(at);
    }
    expect_recovery(context, victims.start, fault).await;
    Ok(())
}

/// Starts a process from an older copy of its disk, as after the restore of a VM. Its replicas must
/// catch up with their leaders, which stay in office meanwhile.
pub(super) async fn roll_back(context: &Context, mut rng: StdRng) -> Result<()> {
    let Some((Replica { process: victim, .. }, fault)) =
        begin(context, Nemesis::RollBack, &mut rng).await
    else {
        return Ok(());
    };

    let cluster = &context.cluster;
    let data = cluster.data(victim);
    let copy = data.with_extension("copy");
    copy_directory(&data, &copy)?;
    cluster.start_one(victim)?;

    // An election with a replica that was rolled back could lose writes, as one without its disk.
    let mut is_safe = caught_up(context, victim).await;
    cluster.kill(victim);
    for Replica { group, .. } in cluster.layout.replicas_in(victim) {
        is_safe &= until(WHOLE_MAX, || async { cluster.leader(group).await.is_some() }).await;
    }

    if is_safe {
        std::fs::remove_dir_all(&data)?;
        copy_directory(&copy, &data)?;
    }
    std::fs::remove_dir_all(&copy)?;
    cluster.start_one(victim)?;
    expect_recovery(context, victim, fault).await;
    Ok(())
}

fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    let copied = Command::new("cp").arg("-a").args([from, to]).status()?;
    ensure!(copied.success(), "can't copy {}", from.display());
    Ok(())
}

/// Ends a fault once the groups of a process are whole again, or reports that they are not.
async fn expect_recovery(context: &Context, process: usize, fault: Fault) {
    if !caught_up(context, process).await {
        let detail = format!("not all replicas have caught up after \"{}\"", fault.what);
        let name = context.cluster.name(process);
        context.recorder.report(Anomaly::new(Kind::NotRecovered, name, detail, []));
    }
    context.end(fault, Effect::Observed);
}

/// Kills the process of a replica if its disk can be spared; otherwise reports a skipped fault.
async fn begin(context: &Context, nemesis: Nemesis, rng: &mut StdRng) -> Option<(Replica, Fault)> {
    let group = rng.random_range(0..context.cluster.layout.groups());
    let (victim, leader) = context.victim(group, rng).await;
    let verb = name_of(&nemesis);
    let what = format!("{verb} {}", context.describe(victim, group, leader));

    let large = context.cluster.layout.group(group).len() >= REPLICAS_MIN;
    if !large || !context.are_whole(victim, WHOLE_MAX).await || context.stopped() {
        if !context.stopped() {
            context.skip(nemesis, group, format!("{what}: its group needs every disk"));
        }
        return None;
    }

    let fault = context.begin(nemesis, context.cluster.layout.affected(group), what);
    context.cluster.kill(victim);
    Some((Replica { group, process: victim }, fault))
}

/// Starts a process without its data and returns whether it has caught up in time.
async fn start_wiped(context: &Context, victim: usize) -> Result<bool> {
    let data = context.cluster.data(victim);
    std::fs::remove_dir_all(&data).with_context(|| data.display().to_string())?;
    context.cluster.start_one(victim)?;
    Ok(caught_up(context, victim).await)
}

async fn caught_up(context: &Context, victim: usize) -> bool {
    context.are_whole(victim, CATCH_UP_MAX).await
}

/// Truncates the log or the newest snapshot, or flips a bit in it; `None` if there is nothing.
fn corrupt_file(data: &Path, rng: &mut StdRng) -> Result<Option<String>> {
    // The last segment may be prepared, but still unused.
    let log = files(&data.join("wal"), "seg").filter(|segment| has_batches(segment)).max();
    let snapshot = files(&data.join("snapshot"), "snap").max().filter(|_| rng.random_bool(0.4));
    let Some(file) = snapshot.or(log) else { return Ok(None) };

    let mut bytes = std::fs::read(&file).with_context(|| file.display().to_string())?;
    // The log is preallocated: its tail is zeros.
    let length = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    if length == 0 {
        return Ok(None);
    }

    let at = rng.random_range(0..length);
    let corruption = if rng.random_bool(0.3) {
        bytes.truncate(at);
        format!("truncated from {length} to {at} bytes")
    } else {
        bytes[at] ^= 1 << rng.random_range(0..8);
        format!("one bit of byte {at} of {length} flipped")
    };

    std::fs::write(&file, bytes)?;
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    Ok(Some(format!("{name} {corruption}")))
}

/// The files with this extension.
fn files(directory: &Path, extension: &str) -> impl Iterator<Item = PathBuf> {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths.filter(move |path| path.extension().is_some_and(|found| found == extension))
}

/// Whether a segment has more than the page with its header.
fn has_batches(segment: &Path) -> bool {
    let bytes = std::fs::read(segment).unwrap_or_default();
    bytes.iter().skip(4096).take(64).any(|byte| *byte != 0)
}
