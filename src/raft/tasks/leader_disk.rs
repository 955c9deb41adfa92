//! Transfers leadership if the leader's disk is slow or full.
//!
//! Writes wait for the leader's log, at the latest when its buffer is full, and a leader without
//! space refuses puts. A slow follower only lags, and a full one stops at worst. So the leader
//! transfers leadership if a majority without it responds and has space. With fewer, the next
//! leader would need this disk, too.
//!
//! A group whose replicas run out of space one after the other would be left without a majority,
//! and could not even be read. So a leader also refuses puts if the group depends on the replicas
//! whose disks are full. A replica whose disk was full may have stopped. So if any disk is full,
//! replicas that don't respond count as full after a while.
//!
//! Example: the disk of A is full, and B and C have space. B takes over. When B has no space
//! either, it keeps leading and refuses puts, because only C has space. C would refuse them, too.

use std::time::Duration;

use sagedb_base::limits::SLOW_SYNC;
use tokio::time::{Instant, MissedTickBehavior};

use crate::raft::replica::Replica;
use crate::raft::replica::succession::SLOW_DISK_TIMEOUT;

/// The interval at which a leader checks its disk.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// The interval at which a leader asks the other voters whether their disks have space: usually,
/// and while a disk is slow or full.
const ASK_INTERVAL: Duration = Duration::from_secs(5);
const ASK_INTERVAL_SHORT: Duration = Duration::from_secs(1);
/// How long a voter may be silent before it counts as full.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The shortest time between two transfers of leadership because of one replica's disk, so that
/// leadership does not flap when all disks are slow.
const HAND_OVER_PAUSE: Duration = Duration::from_secs(30);

/// Checks the disk for as long as the replica runs.
pub(crate) async fn run(replica: Replica) {
    let group = &replica.group;
    let storage = &replica.storage;
    let mut ticks = tokio::time::interval(LOOK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut handed_over: Option<Instant> = None;
    let mut asked: Option<Instant> = None;
    // When the checks began to find too few voters with space.
    let mut short_of_space: Option<Instant> = None;
    let mut last_quick = Instant::now();
    loop {
        ticks.tick().await;
        if storage.wal.sync_time() < SLOW_SYNC {
            last_quick = Instant::now();
        }
        let slow = last_quick.elapsed();
        let full = storage.reserve.is_full();
        let is_poor = slow >= SLOW_DISK_TIMEOUT || full;
        let is_healthy = !is_poor && !storage.reserve.refuses_puts();
        if !group.leads() {
            storage.reserve.set_group_full(false);
            asked = None;
            short_of_space = None;
            continue;
        }
        let interval = if is_healthy { ASK_INTERVAL } else { ASK_INTERVAL_SHORT };
        if asked.is_some_and(|at| at.elapsed() < interval) {
            continue;
        }
        asked = Some(Instant::now());
        let answers = group.poll_voters().await;
        let others_full = answers.iter().filter(|status| status.disk_full).count();
        let successors = answers.len() - others_full;
        let voters = group.voters().len();
        let full_disks = others_full + usize::from(full);
        let with_space = successors + usize::from(!full);
        let is_short = full_disks > 0 && with_space <= voters / 2;
        short_of_space = is_short.then(|| short_of_space.unwrap_or_else(Instant::now));
        let lasts = short_of_space.is_some_and(|at| at.elapsed() >= SILENCE_MAX);
        storage.reserve.set_group_full(voters <= full_disks + voters / 2 || lasts);
        let is_recent = handed_over.is_some_and(|at| at.elapsed() < HAND_OVER_PAUSE);
        if !is_poor || is_recent || successors <= voters / 2 {
            continue;
        }
        tracing::warn!(?slow, full, "the disk is slow or full: handing over leadership");
        // Counts even if it fails: openraft refuses writes from the attempt until the next term.
        handed_over = Some(Instant::now());
        replica.transfer_leadership_to_one_of(&answers).await;
    }
}
