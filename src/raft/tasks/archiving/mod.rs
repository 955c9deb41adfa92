//! The leader uploads its group's log to the [archive](crate::archive). The rules:
//!
//! 1. Only applied entries are uploaded. So the segments of two leaders agree where they overlap,
//!    and no lock is needed.
//! 2. A segment claims a later time than that of its last entry only after a linearizable read. So
//!    a deposed leader can't declare the archive complete.
//! 3. A leader continues a timeline only if its own log has the last archived entry. Otherwise it
//!    begins a new one.
//! 4. Clients never wait for the archive. `compaction` keeps the log for it, up to a bound.
//! 5. Only [`checks`] report a restore point. An upload is no evidence.

pub(crate) mod checks;
mod upkeep;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::Index;
use sagedb_types::ring::topology::Epoch;
use sagedb_types::timeouts::slow_disks::request_timeout;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::archive::bucket::ClusterArchive;
use crate::archive::names::{ArchiveObject, FENCES, ObjectName, RINGS, SnapshotName, Timeline};
use crate::archive::progress::{self, ArchiveOptions};
use crate::archive::read_back::stored_ring;
use crate::archive::segment::{self, Anchor, AppliedPosition, SegmentBuilder};
use crate::offline::history::BadObject;
use crate::raft::replica::Replica;
use crate::raft::tasks::archiving::upkeep::LocalSnapshot;
use crate::store::datadir::marker;
use crate::store::threads::on_thread;

/// The time between two segments, and between two attempts.
const UPLOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The time between two watermarks of an idle group.
const WATERMARK_INTERVAL_MS: u64 = 10_000;
/// The same in a ring of several groups. A restore point with the writes of the other groups needs
/// a watermark of the idle group, too.
const SHARED_WATERMARK_INTERVAL_MS: u64 = 2500;
/// How often a replica checks whether it leads.
const ROLE_INTERVAL: Duration = Duration::from_millis(250);
/// The time for the last upload of a leader that steps down or stops.
const LAST_UPLOAD_TIMEOUT: Duration = Duration::from_secs(2);
/// The log is read in pieces of this size, because decoded entries take much more memory.
const READ_BYTES: usize = 256 * 1024;

/// One leader's work on one timeline.
struct Archiver<'a> {
    replica: &'a Replica,
    options: &'a ArchiveOptions,
    archive: ClusterArchive,
    timeline: Timeline,
    /// The last archived entry.
    end: Mutex<Anchor>,
    /// The newest snapshot of the timeline when this leader began.
    inherited: Option<SnapshotName>,
    /// At the home group, the last epoch whose topology is known to be in the archive.
    ring: Mutex<Option<Epoch>>,
    /// The time of the group's last fence that is known to be in the archive.
    fence: Mutex<TimestampMs>,
}

/// Archives whenever this replica leads, until it stops.
pub(crate) async fn run(replica: Replica, options: ArchiveOptions) {
    let progress = &replica.archive;
    let mut pause = ROLE_INTERVAL;
    while replica.stopping.run_until_cancelled(sleep(pause)).await.is_some() {
        pause = ROLE_INTERVAL;
        if !replica.group.leads() || !is_archived(&replica) {
            progress.log_error.lock().take();
            progress.upkeep_error.lock().take();
        } else if let Some(Err(error)) = Box::pin(lead(&replica, &options)).await
            && replica.group.leads()
        {
            report(&progress.log_error, Err(error));
            pause = UPLOAD_INTERVAL;
        }
    }
}

/// Whether the replica's group belongs in the archive. The replacement of a lost group does so only
/// once it has the keys, so that no restore point lacks them.
fn is_archived(replica: &Replica) -> bool {
    replica.state.read(|state| state.confirmed && !state.replacements.is_restoring)
        && !replica.standing.is_replaced.load(Relaxed)
}

/// Archives until an error occurs. Returns `None` when this replica stops or no longer leads.
async fn lead(replica: &Replica, options: &ArchiveOptions) -> Option<anyhow::Result<()>> {
    let (archiver, base) = match while_leading(replica, Archiver::open(replica, options)).await? {
        Ok(opened) => opened,
        Err(error) => return Some(Err(error)),
    };

    let work = async {
        tokio::select! {
            biased;
            () = archiver.upkeep(base) => Ok(()),
            failed = archiver.follow_log() => failed,
        }
    };
    let ended = while_leading(replica, work).await;

    if ended.is_none() {
        // Upload the rest, because there may be no next leader. If this fails, a next leader makes
        // up for it.
        drop(timeout(LAST_UPLOAD_TIMEOUT, archiver.upload_log(None)).await);
    }
    ended
}

/// Runs `work`. Cancels it and returns `None` when this replica stops or no longer leads.
async fn while_leading<T>(replica: &Replica, work: impl Future<Output = T>) -> Option<T> {
    let deposed = async {
        while replica.group.leads() && is_archived(replica) {
            sleep(ROLE_INTERVAL).await;
        }
    };

    tokio::select! {
        biased;
        _ = replica.stopping.run_until_cancelled(deposed) => None,
        done = Box::pin(work) => Some(done),
    }
}

fn report(last: &Mutex<Option<String>>, result: anyhow::Result<()>) {
    progress::report(last, "archiving", result.err().map(|error| format!("{error:#}")));
}

impl<'a> Archiver<'a> {
    /// Finds the end of the archive. For a new timeline, also returns its first snapshot.
    async fn open(
        replica: &'a Replica,
        options: &'a ArchiveOptions,
    ) -> anyhow::Result<(Self, Option<LocalSnapshot>)> {
        let ids = replica
            .state
            .read(|state| Some((state.claim.as_ref()?.topology.cluster, state.group.as_ref()?.0)));
        let (cluster, group) = ids.context("the shard is not part of a ring")?;
        let archive = options.bucket.of(cluster);

        // One key must decrypt the objects of all groups, so try it on the newest topology.
        if let Some(ring) = archive.list(RINGS, None).await?.last()
            && let Err(error) = archive.get(ring.name).await
            && !error.is::<BadObject>()
        {
            return Err(error);
        }

        // The newest snapshot names the current timeline.
        let snapshots = archive.list(&format!("{group}/snapshots"), None).await?;
        let newest = snapshots.last().and_then(ArchiveObject::snapshot);
        let mut archiver = Self {
            replica,
            options,
            archive,
            timeline: newest.map_or(Timeline { group, id: 0 }, |object| object.timeline),
            end: Mutex::default(),
            inherited: None,
            ring: Mutex::default(),
            fence: Mutex::default(),
        };

        let stored_end = match newest {
            Some(snapshot) => archiver.archived_end(snapshot.next).await?,
            None => None,
        };

        // From here on, this replica has applied everything that was listed.
        let now = archiver.confirmed_time().await?;

        // Continue the timeline if this replica's log has the last archived entry (rule 3).
        if let Some(end) = stored_end
            && archiver.own_anchor(end.next()).await?.is_some_and(|own| own.matches(end))
        {
            archiver.advance(end);
            archiver.inherited = newest;
            return Ok((archiver, None));
        }

        // This replica's log can't continue the archive, so begin a new timeline.
        let base = archiver.first_snapshot(newest.is_none(), now).await?;
        // Two leaders that begin with the empty state choose the same timeline.
        archiver.timeline.id = base.time.max(archiver.timeline.id + 1);
        if newest.is_some() {
            tracing::warn!(%group, timeline = archiver.timeline.id, "the log doesn't continue the archive, which may have a gap now");
        }

        // The archive has no snapshot, although this replica has once read a restore point back.
        let data = replica.options.data.clone();
        let id = options.id(cluster);
        if newest.is_none() && on_thread(move || marker::has_archive(&data, id)).await? {
            archiver.count_loss();
        }

        archiver.advance(Anchor { entry: base.last, batch: None });
        Ok((archiver, Some(base)))
    }

    /// The last archived entry of the timeline, whose newest snapshot ends before `snapshot_next`.
    async fn archived_end(&self, snapshot_next: Index) -> anyhow::Result<Option<Anchor>> {
        let folder = format!("{}/log", self.timeline.group);
        let heard = self.replica.archive.archived.lock().map(|archived| archived.next);

        // Listing the whole log would take long. So start at the last known end of the archive,
        // then at the snapshot, and only then at the beginning.
        for from in heard.into_iter().chain([snapshot_next, 0]) {
            let listed =
                self.archive.list(&folder, Some(&self.timeline.segment_prefix(from))).await?;
            let segments = listed.iter().filter_map(ArchiveObject::segment);
            let segments = segments.filter(|object| object.timeline == self.timeline);
            if let Some(last) = segments.max_by_key(|object| object.next) {
                return match self.archive.get(ObjectName::Log(last)).await {
                    Err(error) if error.is::<BadObject>() => Ok(None),
                    content => Ok(segment::end_of(&content?)),
                };
            }
        }

        // Without segments, only a timeline that begins with the empty state can be continued.
        Ok(if snapshot_next == 0 { Some(Anchor::default()) } else { None })
    }

    /// The entry before `next`, if this replica's log can continue from there.
    async fn own_anchor(&self, next: Index) -> anyhow::Result<Option<Anchor>> {
        let wal = &self.replica.storage.wal;
        let entries = wal.entries(next.saturating_sub(1)..next, READ_BYTES).await?;
        let purged = Anchor { entry: wal.purged(), batch: None };
        let anchor = match entries.first() {
            Some(entry) => Anchor::of(entry),
            None => purged,
        };
        Ok(if anchor.next() == next { Some(anchor) } else { None })
    }

    /// A time before which the state has every acknowledged write.
    async fn confirmed_time(&self) -> anyhow::Result<TimestampMs> {
        let now = self.now();
        self.replica.confirm_read(Deadline::sliding(request_timeout())).await?;
        Ok(now)
    }

    fn watermark_interval_ms(&self) -> u64 {
        let groups =
            self.replica.state.read(|state| Some(state.claim.as_ref()?.topology.groups.len()));
        if groups > Some(1) { SHARED_WATERMARK_INTERVAL_MS } else { WATERMARK_INTERVAL_MS }
    }

    fn now(&self) -> TimestampMs {
        self.replica.time.now().group_ms()
    }

    fn count_loss(&self) {
        let group = self.timeline.group;
        tracing::warn!(%group, "the archive has lost objects; earlier restore points may be lost");
        self.replica.counters.archive_losses.inc();
    }

    /// Records the new end of the archived log.
    fn advance(&self, end: Anchor) {
        *self.end.lock() = end;
        self.replica.archive.archived.lock().get_or_insert_default().next = end.next();
    }

    /// Uploads the log as it grows. Returns when the log no longer continues the archive.
    async fn follow_log(&self) -> anyhow::Result<()> {
        let mut ticks = interval(UPLOAD_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_upload = 0;
        let mut was_busy = true;

        loop {
            ticks.tick().await;
            let next = self.end.lock().next();
            ensure!(
                self.replica.storage.wal.purged().is_none_or(|purged| purged.index < next),
                "the archive fell too far behind, and the log was purged"
            );

            // Upload while the log grows, and once more afterwards. An idle group uploads only when
            // a watermark is due, the topology is missing, or the last upload has failed.
            let is_busy = self.replica.state.next_index() > next;
            let is_stale = self.now().saturating_sub(last_upload) >= self.watermark_interval_ms();
            let is_due = was_busy
                || is_busy
                || is_stale
                || self.lacks_ring()
                || self.replica.archive.log_error.lock().is_some();
            was_busy = is_busy;

            if is_due {
                let uploaded = async {
                    self.upload_fence().await?;
                    // Applied entries are uploaded even if the time can't be confirmed.
                    let now = self.confirmed_time().await;
                    self.upload_log(now.as_ref().ok().copied()).await?;
                    last_upload = now?;
                    self.upload_ring(last_upload).await
                };
                let uploaded = uploaded.await;
                if self.replica.group.leads() {
                    report(&self.replica.archive.log_error, uploaded);
                }
            }
        }
    }

    /// Uploads all applied entries. With a `confirmed` time but no entries, uploads a watermark.
    async fn upload_log(&self, confirmed: Option<TimestampMs>) -> anyhow::Result<()> {
        self.replica.check_trusted()?;
        let applied = {
            let state = self.replica.state.frozen();
            AppliedPosition {
                next: state.next_index(),
                hash: state.hash(),
                until: state.clock.max(confirmed.unwrap_or(0)),
            }
        };

        let mut owes_watermark = confirmed.is_some();
        while owes_watermark || self.end.lock().next() < applied.next {
            owes_watermark = false;
            let segment = self.read_segment(applied.next).await?;
            let end = segment.end;
            let (name, content) = segment.finish(self.timeline, applied);
            self.archive.put(ObjectName::Log(name), content).await?;
            self.advance(end);
        }
        Ok(())
    }

    /// Reads the unarchived entries before `next`, as many as fit into one segment.
    async fn read_segment(&self, next: Index) -> anyhow::Result<SegmentBuilder> {
        let mut segment = SegmentBuilder::after(*self.end.lock());
        while segment.end.next() < next && !segment.is_full() {
            let first = segment.end.next();
            let entries = self.replica.storage.wal.entries(first..next, READ_BYTES).await?;
            ensure!(
                entries.first().is_some_and(|entry| entry.id.index == first),
                "entry {first} was purged"
            );

            segment = on_thread(move || {
                for entry in entries {
                    segment.push(&entry);
                }
                segment
            })
            .await?;
        }
        Ok(segment)
    }

    /// Uploads which groups are lost, unless the archive has that. A restore then knows where their
    /// logs end without reading any.
    async fn upload_fence(&self) -> anyhow::Result<()> {
        let replacements = self.replica.state.read(|state| Arc::clone(&state.replacements));
        let time = replacements.fenced_at;
        if *self.fence.lock() == time {
            return Ok(());
        }

        let name = ObjectName::Fence { time };
        if self.archive.list(FENCES, None).await?.iter().all(|object| object.name != name) {
            let content = codec::encode(&(self.timeline.group, &replacements.fenced));
            self.archive.put(name, content).await?;
        }
        *self.fence.lock() = time;
        Ok(())
    }

    /// Whether this is the home group, and the archive may lack its topology.
    fn lacks_ring(&self) -> bool {
        let known = *self.ring.lock();
        let claim = self.replica.state.read(|state| state.claim.clone());
        let Some(claim) = claim else { return false };
        claim.topology.home == self.timeline.group && known != Some(claim.topology.epoch)
    }

    /// At the home group, uploads the topology unless the archive has it.
    async fn upload_ring(&self, time: TimestampMs) -> anyhow::Result<()> {
        let claim = self.replica.state.read(|state| state.claim.clone());
        let Some(claim) = claim else { return Ok(()) };
        if !self.lacks_ring() {
            return Ok(());
        }

        let epoch = claim.topology.epoch;
        if stored_ring(&self.archive, epoch).await?.is_none() {
            let content = codec::encode(&claim.topology);
            self.archive.put(ObjectName::Ring { time, epoch }, content).await?;
        }
        *self.ring.lock() = Some(epoch);
        Ok(())
    }
}
