//! Log compaction: takes a snapshot after a number of bytes, and purges the log before it.
//!
//! openraft purges by the number of entries and keeps some behind a snapshot for slow followers.
//! With large values that can be too much, so beyond about twice the limit everything that the
//! snapshot covers is purged.
//!
//! A follower that receives a snapshot needs the log after it next. If another snapshot replaced
//! that log in the meantime, the follower would have to start again, perhaps for ever. So a leader
//! takes no snapshot until that follower has caught up, or until the log is [`HELD_SHARE`] times as
//! long as the data.
//!
//! Both bounds grow with the data, and each may take half of the [space for the log](log_space).
//!
//! A snapshot is also due when most of the data is gone, or a client has sent `BGREWRITEAOF`. The
//! log before such a snapshot is purged as soon as followers and the archive have it.
//!
//! All replicas keep what is not archived yet, up to a bound. Beyond that, the archive gets a gap.
//!
//! A full disk stops the log from growing, and deleting keys frees no space by itself. So while a
//! disk is full or nearly so, a snapshot is due as soon as it would free space, and the log before
//! it is purged once followers and the archive have it. With a full disk, the replica waits only
//! [`FULL_DISK_GRACE`] for them.

use std::mem;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use sagedb_base::limits::{CLIENT_CONNECTIONS_MAX, WAL_SEGMENT_BYTES_DEFAULT};
use sagedb_base::runtime::next_tick;
use sagedb_types::host;
use sagedb_types::ids::{Index, NodeId};
use tokio::time::Instant;

use crate::raft::adapter::state_machine::Raft;
use crate::raft::replica::group::RaftGroup;
use crate::raft::replica::{Replica, ReplicaInner};
use crate::raft::shared::disk_reserve::DiskReserve;
use crate::raft::shared::storage::ReplicaStorage;
use crate::store::state::State;

/// The least [`default_limit`], in bytes.
const LOG_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// Each segment of the log is an open file. The log may always have this many.
const SEGMENTS_MIN: u64 = 512;

/// How often the length of the log is checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// For a follower that receives a snapshot, the log may exceed its usual size by this many times
/// the data.
const HELD_SHARE: u64 = 2;

/// For the archive, the log may exceed its usual size by this many times the limit.
const ARCHIVE_SHARE: u64 = 16;
/// A restart reads all of that. So it is also bounded as for a follower, of at least this much
/// data, in bytes.
const ARCHIVE_DATA_BYTES_MIN: u64 = 2 * 1024 * 1024 * 1024;

/// How long a replica with a full disk keeps the newest snapshot's entries for followers and the
/// archive.
const FULL_DISK_GRACE: Duration = Duration::from_secs(10);
/// On a full disk, a snapshot is due only if it frees `1 / FREED_RATIO` of the state's size.
const FREED_RATIO: u64 = 16;
/// The state must also have shrunk by this many bytes, unless a whole log segment would be freed.
const SHRUNK_BYTES_MIN: u64 = 1024 * 1024;

/// Takes snapshots and purges the log for as long as the replica runs.
pub(crate) async fn run(replica: Replica) {
    let ReplicaInner { group, storage, state, snapshot_sends: sends, options, .. } = &*replica;
    let ReplicaStorage { wal, snapshots, .. } = &**storage;
    let limit_for = |data_bytes| {
        options.snapshot_log_bytes.unwrap_or_else(|| default_limit(data_bytes, log_space(storage)))
    };
    let limit = || limit_for(state.read(State::snapshot_bytes_max));

    // The log of the previous process counts, too, once it is applied.
    let mut schedule = SnapshotSchedule::new(limit(), wal.bytes());
    let demand = state.snapshot_demand();
    let newest = || snapshots.newest()?.last.map(|id| id.index);
    let mut snapshot_last = newest();
    // The last entry of the newest snapshot that was completed while one was demanded. The log is
    // purged up to there, even if that takes until after the next snapshot.
    let mut purge_until = None;
    let mut appended_before = wal.bytes_appended();
    // Since when a disk is full, or since the newest snapshot if that is later.
    let mut full_since: Option<Instant> = None;
    let mut had_excess = false;

    loop {
        next_tick(CHECK_INTERVAL).await;

        // Account for the growth of the log, and for a snapshot that has been completed.
        let appended = wal.bytes_appended();
        schedule.bytes += appended - appended_before;
        appended_before = appended;
        let applied = state.applied_index();
        if newest() != snapshot_last {
            let previous = mem::replace(&mut snapshot_last, newest());
            if demand.requested_at().max(demand.shrunk_at()) > previous {
                purge_until = snapshot_last;
            }
            schedule.limit = limit();
            schedule.record_completion();
            full_since = None;
        }
        // Other files may have taken the space meanwhile.
        schedule.shorten(limit_for(u64::MAX));

        if !DiskReserve::is_any_full() {
            full_since = None;
        } else if full_since.is_none() {
            full_since = Some(Instant::now());
        }
        let is_tight = full_since.is_some() || storage.reserve.is_tight(storage.snapshot_bytes());
        let state_bytes = state.read(State::snapshot_bytes_max);
        let is_shrinking = state_bytes < schedule.state_bytes;
        schedule.observe(state_bytes);

        // The log may exceed its usual size for a follower that receives a snapshot.
        let bytes_max = schedule.limit.saturating_add(WAL_SEGMENT_BYTES_DEFAULT).saturating_mul(2);
        sends.supersede(snapshot_last.unwrap_or(0));
        let needs_log =
            group.leads() && sends.need_log(applied.unwrap_or(0), |node| matched(group, node));
        // The next snapshot must fit even if the whole log since the newest one has added data.
        let grown_bytes = storage.snapshot_bytes().saturating_add(schedule.bytes).min(state_bytes);
        let may_hold = needs_log && storage.reserve.has_space_for(grown_bytes);
        let held = if may_hold { held_bytes(state_bytes, log_space(storage)) } else { 0 };

        // The next snapshot is about as large as the newest one, or smaller if keys were deleted.
        let next_bytes = storage.snapshot_bytes().min(state_bytes);
        // A snapshot in the middle of `DELETE /keys` would be obsolete at once.
        let is_demanded = demand.requested_at() > snapshot_last
            || (demand.shrunk_at() > snapshot_last && !is_shrinking);
        let is_due = ((is_demanded && held == 0) || schedule.is_due(held))
            && storage.reserve.has_space_for_snapshot(next_bytes);

        let frees_space = is_tight
            && (held == 0 || full_since.is_some())
            && schedule.frees_space(storage.snapshot_bytes())
            && storage.reserve.has_space_for_snapshot(grown_bytes);

        // The request is repeated until there is a snapshot, because openraft ignores it while it
        // works on another one.
        if (is_due || frees_space) && applied > snapshot_last && applied >= storage.recovered {
            tracing::debug!(bytes = schedule.bytes, "a snapshot is due");
            if group.raft.trigger().snapshot().await.is_err() {
                return;
            }
            schedule.record_start();
            sends.stop_retaining();
        }

        // Purge the log, except for the snapshot's last `keep` entries and those from `needed` on.
        let excess = wal.bytes().saturating_sub(bytes_max.saturating_add(held));
        let unarchived = held_for_archive(&replica, excess, schedule.limit);
        // A follower may lag because of a snapshot of its own. It loses its entries only if purging
        // the others has not been enough.
        let has_lasting_excess = had_excess && excess > 0;
        had_excess = excess > 0;
        let is_purge_due = wal.purged().map(|purged| purged.index) < purge_until;
        let (keep, needed) = if full_since.is_some_and(|at| at.elapsed() >= FULL_DISK_GRACE) {
            // Purge no further than the snapshot that has had its grace period.
            (0, Some(snapshot_last.map_or(0, |last| last + 1)))
        } else if has_lasting_excess {
            (0, unarchived)
        } else if excess > 0 || is_tight || is_purge_due {
            (0, unarchived.into_iter().chain(first_unreplicated(group)).min())
        } else if options.archive.is_some() {
            (options.keep_log_entries, unarchived)
        } else {
            // openraft's own purging suffices.
            continue;
        };
        if purge(&group.raft, keep, needed).await.is_err() {
            return;
        }
    }
}

/// The first entry that the archive needs, as long as the log may keep it. The log is `excess`
/// bytes longer than usual.
fn held_for_archive(replica: &Replica, excess: u64, limit: u64) -> Option<Index> {
    replica.options.archive.as_ref()?;
    let storage = &replica.storage;
    let first = storage.wal.purged().map_or(0, |purged| purged.index + 1);
    let needed = replica.archive.archived.lock().map_or(first, |archived| archived.next);

    // Writes must never be refused because of the archive.
    let has_space = storage
        .reserve
        .has_space_for(storage.snapshot_bytes().saturating_add(limit).saturating_mul(2));
    let data_bytes = replica.state.read(State::snapshot_bytes_max).max(ARCHIVE_DATA_BYTES_MIN);
    let excess_max =
        limit.saturating_mul(ARCHIVE_SHARE).min(held_bytes(data_bytes, log_space(storage)));
    let is_affordable = excess == 0 || (has_space && excess <= excess_max);
    if is_affordable && needed >= first { Some(needed) } else { None }
}

/// The most bytes that the log can take without filling the disk, and without using the file
/// descriptors that connections need.
fn log_space(storage: &ReplicaStorage) -> u64 {
    let unwritten = storage.snapshot_bytes().saturating_sub(storage.snapshots.temp_bytes());
    let on_disk = storage.reserve.spare().saturating_add(storage.wal.bytes());

    let files = sagedb_platform::open_files_max().unwrap_or(u64::MAX);
    let segments = files.saturating_sub(2 * CLIENT_CONNECTIONS_MAX as u64).max(SEGMENTS_MIN);
    on_disk.saturating_sub(unwritten).min(segments.saturating_mul(WAL_SEGMENT_BYTES_DEFAULT))
}

/// The log between snapshots grows with the data, which bounds the write amplification of snapshots
/// (Raft thesis §5.1.3). The log usually has up to twice this size.
fn default_limit(data_bytes: u64, log_space: u64) -> u64 {
    (data_bytes / 2).min(log_space / 4).max(LOG_BYTES_MIN)
}

/// The last entry that a follower has. A node that is no longer a follower lacks none.
fn matched(group: &RaftGroup, follower: NodeId) -> Index {
    let metrics = group.raft.data_metrics();
    let metrics = metrics.borrow_watched();
    match metrics.replication.as_ref().and_then(|all| all.get(&follower)) {
        Some(Some(matched)) => matched.index,
        Some(None) => 0,
        None => Index::MAX,
    }
}

/// The first entry that any follower lacks, if this replica leads.
fn first_unreplicated(group: &RaftGroup) -> Option<Index> {
    let metrics = group.raft.data_metrics();
    let metrics = metrics.borrow_watched();
    let matched = metrics.replication.as_ref()?.values();
    matched.map(|last| last.as_ref().map_or(0, |last| last.index + 1)).min()
}

/// The bytes of log that a leader keeps beyond its limit for a follower that receives a snapshot.
fn held_bytes(data_bytes: u64, log_space: u64) -> u64 {
    data_bytes.saturating_mul(HELD_SHARE).min(log_space / 2)
}

/// Decides when a snapshot is due.
struct SnapshotSchedule {
    /// A snapshot is due after this many bytes of log at the latest.
    limit: u64,
    /// The length of the log since the newest snapshot.
    bytes: u64,
    /// The part of it that the snapshot in progress covers.
    covered: Option<u64>,
    /// The next snapshot is due after this many bytes.
    due: u64,
    /// The size of the state now, and its least and greatest size since the newest snapshot began.
    state_bytes: u64,
    state_range: Option<(u64, u64)>,
}

impl SnapshotSchedule {
    /// For a replica that starts with `bytes` of log.
    fn new(limit: u64, bytes: u64) -> Self {
        Self {
            limit,
            bytes: bytes.min(limit),
            covered: None,
            due: randomized(limit),
            state_bytes: 0,
            state_range: None,
        }
    }

    /// Records the size of the state, as [`State::snapshot_bytes_max`] estimates it.
    fn observe(&mut self, bytes: u64) {
        let (least, greatest) = self.state_range.unwrap_or((bytes, bytes));
        self.state_bytes = bytes;
        self.state_range = Some((least.min(bytes), greatest.max(bytes)));
    }

    /// Whether a snapshot would free space, if the newest one has `snapshot_bytes`: the state has
    /// shrunk, or a part of the log has added no data.
    fn frees_space(&self, snapshot_bytes: u64) -> bool {
        let Some((least, greatest)) = self.state_range else { return false };
        let greatest = greatest.max(snapshot_bytes);
        let shrunk = greatest - self.state_bytes;
        let grown = self.state_bytes - least;
        let least_freed = greatest / FREED_RATIO;

        shrunk >= least_freed.max(SHRUNK_BYTES_MIN)
            || self.bytes.saturating_sub(grown) >= least_freed.max(WAL_SEGMENT_BYTES_DEFAULT)
    }

    /// Lowers the limit until the next snapshot, if it is above this one.
    fn shorten(&mut self, limit: u64) {
        self.limit = self.limit.min(limit);
        self.due = self.due.min(limit);
    }

    /// Whether a snapshot is due if `held` more bytes of log are kept for a follower.
    fn is_due(&self, held: u64) -> bool {
        self.bytes >= self.due.saturating_add(held)
    }

    /// Records that a snapshot was started, unless one is in progress.
    fn record_start(&mut self) {
        if self.covered.is_none() {
            self.covered = Some(self.bytes);
            self.state_range = Some((self.state_bytes, self.state_bytes));
        }
    }

    /// Records a new snapshot: the one that was started, or else one from the leader or from a
    /// repair, which covers nearly the whole log.
    fn record_completion(&mut self) {
        self.bytes -= self.covered.take().unwrap_or(self.bytes);
        self.due = randomized(self.limit);
    }
}

/// The limit minus a random jitter of up to a quarter, so that replicas don't all write snapshots
/// at the same time.
fn randomized(limit: u64) -> u64 {
    limit - host::random() % (limit / 4 + 1)
}

/// Purges what the newest snapshot covers, except for the last `keep` entries of that, and those
/// from `needed` on.
pub(crate) async fn purge(raft: &Raft, keep: u64, needed: Option<Index>) -> Result<(), ()> {
    let (snapshot, purged) = {
        let metrics = raft.data_metrics();
        let metrics = metrics.borrow_watched();
        (metrics.snapshot, metrics.purged)
    };

    let first = snapshot.map_or(0, |snapshot| (snapshot.index + 1).saturating_sub(keep));
    let first_kept = first.min(needed.unwrap_or(first));
    match first_kept.checked_sub(1) {
        Some(last) if purged.is_none_or(|purged| purged.index < last) => {
            raft.trigger().purge_log(last).await.map_err(|_| ())
        }
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 1000;

    #[test]
    fn a_snapshot_is_due_after_a_length_of_log_that_none_covers() {
        let mut schedule = SnapshotSchedule::new(LIMIT, LIMIT / 2);
        assert!(!schedule.is_due(0), "three quarters of the limit are needed at least");
        schedule.bytes += LIMIT / 2;
        assert!(schedule.is_due(0) && !schedule.is_due(LIMIT), "a follower may need the log");
        schedule.record_start();
        schedule.bytes += LIMIT / 2;
        schedule.record_start();
        assert!(schedule.is_due(0), "until the snapshot is complete");
        schedule.record_completion();
        assert_eq!(schedule.bytes, LIMIT / 2, "the snapshot does not cover later entries");
        schedule.record_completion();
        assert_eq!(schedule.bytes, 0, "the leader sent a snapshot");
        assert!(SnapshotSchedule::new(LIMIT, 7 * LIMIT).is_due(0));
    }

    #[test]
    fn the_log_grows_with_the_data_as_far_as_its_space_allows() {
        const GIB: u64 = 1024 * 1024 * 1024;
        // The data and the space; the log between snapshots, and what is held for a follower.
        for (data, space, limit, held) in [
            (0, 1000 * GIB, LOG_BYTES_MIN, 0),
            (2 * GIB, 1000 * GIB, GIB, 4 * GIB),
            (50 * GIB, 1000 * GIB, 25 * GIB, 100 * GIB),
            (50 * GIB, 40 * GIB, 10 * GIB, 20 * GIB),
            (50 * GIB, 0, LOG_BYTES_MIN, 0),
        ] {
            assert_eq!((default_limit(data, space), held_bytes(data, space)), (limit, held));
        }
    }

    #[test]
    fn a_snapshot_frees_space_after_deletions_and_overwrites_but_not_after_insertions() {
        const MIB: u64 = 1024 * 1024;
        // The new log, the sizes of the state, and the size of the newest snapshot.
        for (log, sizes, snapshot, frees_space) in [
            (0, &[100][..], 100, false),
            (50, &[100, 150], 100, false),
            (50, &[100], 100, true),
            (0, &[100, 99], 100, false),
            (0, &[100, 90], 10, true),
            (10, &[0, 10, 0], 0, true),
            (0, &[0], 100, true),
        ] {
            let mut schedule = SnapshotSchedule::new(u64::MAX, log * MIB);
            for size in sizes {
                schedule.observe(size * MIB);
            }
            assert_eq!(schedule.frees_space(snapshot * MIB), frees_space, "{log} {sizes:?}");
        }
    }
}
