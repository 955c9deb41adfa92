//! Uploads snapshots, also to replace lost objects, and deletes what is obsolete. A failure here
//! doesn't delay the log.
//!
//! A snapshot is read from the replica's own file, so a slow bucket keeps no old values in memory.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use sagedb_protocol::log::Entry;
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::ids::LogId;
use tokio::time::{Instant, sleep};

use crate::archive::envelope::OBJECT_BYTES;
use crate::archive::names::{ObjectName, SnapshotName};
use crate::archive::read_back::Audit;
use crate::archive::retention::{horizon, obsolete};
use crate::raft::tasks::archiving::{Archiver, READ_BYTES, ROLE_INTERVAL, UPLOAD_INTERVAL, report};
use crate::store::disk::{FileStream, OpenFile};
use crate::store::snapshot::visit;
use crate::store::state::State;
use crate::store::threads::{in_background, on_thread};

/// A snapshot is due after this many bytes of segments, or twice its own size if that is more.
const LOG_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// The longest *round*, which is a quarter of the retention. Retention runs once a round. A
/// snapshot is due after two, and objects outlive the retention by one, for restores in progress.
const ROUND_MAX: Duration = Duration::from_secs(6 * 60 * 60);
/// After a failure, the pause doubles up to this.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// A snapshot of this replica.
pub(super) struct LocalSnapshot {
    /// `None` for the empty state.
    file: Option<OpenFile>,
    bytes: u64,
    pub(super) last: Option<LogId>,
    pub(super) time: TimestampMs,
    level: u8,
    /// See [`SnapshotName::id`].
    id: TimestampMs,
    uploaded_parts: u64,
}

/// What the leader remembers between two steps of the upkeep.
struct Upkeep {
    /// The snapshot to upload next.
    pending: Option<LocalSnapshot>,
    /// The newest one that the archived log continues.
    newest: Option<SnapshotName>,
    /// When this leader began, or last uploaded a snapshot. Earlier audits are outdated.
    changed: Instant,
    /// The size of the segments after the newest snapshot, in bytes, as of the last audit.
    log_bytes: u64,
    next_round: Instant,
    retention_error: Option<anyhow::Error>,
}

impl Archiver<'_> {
    /// Never returns. A new timeline begins with the snapshot `pending`.
    pub(super) async fn upkeep(&self, pending: Option<LocalSnapshot>) {
        let mut upkeep = Upkeep {
            pending,
            newest: self.inherited,
            changed: Instant::now(),
            log_bytes: 0,
            next_round: Instant::now(),
            retention_error: None,
        };

        let mut pause = UPLOAD_INTERVAL;
        loop {
            let result = self.step(&mut upkeep).await;
            pause = if result.is_ok() { UPLOAD_INTERVAL } else { BACKOFF_MAX.min(2 * pause) };

            let retention = match &upkeep.retention_error {
                Some(error) => Err(anyhow!("retention: {error:#}")),
                None => Ok(()),
            };
            report(&self.replica.archive.upkeep_error, result.and(retention));
            sleep(pause).await;
        }
    }

    /// Uploads the pending snapshot, applies the last audit and the retention, and takes the next
    /// snapshot if one is due.
    async fn step(&self, upkeep: &mut Upkeep) -> anyhow::Result<()> {
        if let Some(snapshot) = &mut upkeep.pending {
            let uploaded = self.upload_snapshot(snapshot).await;
            // Only a failure of the bucket is worth another attempt with the same file.
            let should_retry = matches!(&uploaded, Err(error) if !error.is::<io::Error>());
            if !should_retry {
                upkeep.pending = None;
            }
            upkeep.newest = Some(uploaded?);
            upkeep.changed = Instant::now();
            upkeep.log_bytes = 0;
        }

        let audit = self.replica.archive.audit.lock().take();
        if let Some((began, audit)) = audit
            && began > upkeep.changed
        {
            self.apply_audit(audit, upkeep);
        }

        if Instant::now() >= upkeep.next_round {
            // Snapshots go on, even if the bucket allows no deletions.
            upkeep.retention_error = self.delete_obsolete().await.err();
            upkeep.next_round = Instant::now() + self.round();
        }

        if upkeep.newest.is_none_or(|newest| self.is_snapshot_due(newest, upkeep.log_bytes)) {
            upkeep.pending = Some(self.take_snapshot(self.confirmed_time().await?).await?);
        }
        Ok(())
    }

    fn round(&self) -> Duration {
        ROUND_MAX.min(self.options.retention / 4)
    }

    fn is_snapshot_due(&self, newest: SnapshotName, log_bytes: u64) -> bool {
        let age = Duration::from_millis(self.now().saturating_sub(newest.id));
        let bytes_max = LOG_BYTES_MIN.max(newest.parts.saturating_mul(2 * OBJECT_BYTES as u64));
        self.replica.state.next_index() > newest.next
            && (age >= 2 * self.round()
                || log_bytes >= bytes_max
                // Later versions may not replay the entries of an old level.
                || self.replica.state.read(|state| state.level) != newest.level)
    }

    /// Makes the next uploads replace what the archive has lost.
    fn apply_audit(&self, audit: Audit, upkeep: &mut Upkeep) {
        // Another copy of this cluster has written a later timeline. A snapshot in this timeline
        // would not outrank it.
        if audit.snapshot.is_some_and(|found| found.timeline > self.timeline) {
            return;
        }

        let is_lost =
            upkeep.newest.is_some() && (!audit.is_intact || audit.snapshot < upkeep.newest);
        let is_ring_lost = audit.lacks_ring && !self.lacks_ring();
        if is_lost || is_ring_lost {
            self.count_loss();
        }
        if is_ring_lost {
            self.ring.lock().take();
        }

        // Without a newest snapshot, `step` takes a new one.
        if is_lost {
            upkeep.newest = None;
        } else if upkeep.newest.is_some() {
            upkeep.newest = audit.snapshot;
        }
        upkeep.log_bytes = audit.log_bytes;
    }

    /// Applies the retention to this group. The home group also does so for those that have left.
    async fn delete_obsolete(&self) -> anyhow::Result<()> {
        let kept = self.options.retention.saturating_add(self.round());
        let kept_ms = kept.as_millis().try_into().unwrap_or(u64::MAX);
        let now = self.now();

        let own = self.timeline.group;
        let objects = self.archive.list(&own.to_string(), None).await?;
        let (horizon, names) = on_thread(move || {
            let horizon = horizon(&objects, now, kept_ms);
            (horizon, obsolete(&objects, horizon, true))
        })
        .await?;
        self.archive.delete(names).await?;

        let claim = self.replica.state.read(|state| state.claim.clone());
        let Some(claim) = claim.filter(|claim| claim.topology.home == own) else { return Ok(()) };

        // A replacement archives only once it has its keys. Until then, it needs the lost group's.
        let archived = self.archive.groups().await?;
        if claim.topology.groups.iter().any(|group| !archived.contains(&group.id)) {
            return Ok(());
        }
        for group in archived.into_iter().filter(|group| claim.topology.group(*group).is_none()) {
            let objects = self.archive.list(&group.to_string(), None).await?;
            let names = on_thread(move || obsolete(&objects, horizon, false)).await?;
            self.archive.delete(names).await?;
        }
        Ok(())
    }

    /// The first timeline of a group begins with the empty state if the log is complete. So a
    /// group that joins the ring has no time in which it owns keys but can't be restored. A
    /// replacement has such a time, and its timeline must not cover it.
    pub(super) async fn first_snapshot(
        &self,
        is_first_timeline: bool,
        confirmed: TimestampMs,
    ) -> anyhow::Result<LocalSnapshot> {
        let wal = &self.replica.storage.wal;
        let is_replacement = self.replica.state.read(|state| state.replacements.replaces.is_some());
        if !is_first_timeline || is_replacement || wal.purged().is_some() {
            return self.take_snapshot(confirmed).await;
        }

        let entries = wal.entries(0..self.replica.state.next_index(), READ_BYTES).await?;
        let time = entries.iter().find_map(Entry::time).unwrap_or(confirmed);
        let level = self.replica.state.read(|state| state.level);
        Ok(LocalSnapshot {
            file: None,
            bytes: 0,
            last: None,
            time,
            level,
            id: confirmed,
            uploaded_parts: 0,
        })
    }

    /// A snapshot that counts from the `confirmed` time on. Before that, the group may have had
    /// another state, in another timeline.
    async fn take_snapshot(&self, confirmed: TimestampMs) -> anyhow::Result<LocalSnapshot> {
        let storage = &self.replica.storage;
        let applied = self.replica.state.read(|state| state.applied);
        let bytes =
            storage.snapshot_bytes().min(self.replica.state.read(State::snapshot_bytes_max));

        // Wait for a snapshot that covers all entries applied so far.
        while storage.snapshots.newest().and_then(|newest| newest.last) < applied {
            ensure!(
                storage.reserve.has_space_for_snapshot(bytes),
                "the disk has no space for a snapshot"
            );
            // openraft ignores the request while it works on another one.
            self.replica.group.raft.trigger().snapshot().await?;
            sleep(ROLE_INTERVAL).await;
        }

        let (newest, file) = storage.snapshots.open_newest().context("no snapshot")?;
        let stream = FileStream::new(Arc::clone(&file));

        // Verify the whole file: retention will delete the older snapshots because of this one.
        let header = in_background(move || visit(stream, newest.bytes, |_| ())).await??;
        Ok(LocalSnapshot {
            file: Some(file),
            bytes: newest.bytes,
            last: header.last,
            time: header.clock.max(confirmed),
            level: header.level,
            id: self.now(),
            uploaded_parts: 0,
        })
    }

    /// Uploads a snapshot in parts. A retry skips the parts that are already uploaded.
    async fn upload_snapshot(&self, snapshot: &mut LocalSnapshot) -> anyhow::Result<SnapshotName> {
        let name = SnapshotName {
            timeline: self.timeline,
            next: snapshot.last.map_or(0, |last| last.index + 1),
            time: snapshot.time,
            id: snapshot.id,
            parts: snapshot.bytes.div_ceil(OBJECT_BYTES as u64),
            level: snapshot.level,
        };

        if let Some(mut file) = snapshot.file.clone().map(FileStream::new) {
            for number in 0..name.parts {
                let part;
                (file, part) = on_thread(move || {
                    let mut part = Vec::new();
                    let read = file.by_ref().take(OBJECT_BYTES as u64).read_to_end(&mut part);
                    read.map(|_| (file, part))
                })
                .await??;

                if number == snapshot.uploaded_parts {
                    self.archive.put(name.part(number), part).await?;
                    snapshot.uploaded_parts += 1;
                }
            }
        }

        // This object comes last, so that a listed snapshot has all its parts.
        self.replica.check_trusted()?;
        self.archive.put(ObjectName::Snapshot(name), codec::encode(&snapshot.bytes)).await?;
        Ok(name)
    }
}
