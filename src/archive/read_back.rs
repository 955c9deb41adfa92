//! Finds the newest restore point by reading the archive back. An upload proves nothing: the object
//! may be deleted since, or in a directory that only its node can see.
//!
//! A check lists only what the newest point needs, a group's newest snapshot and the log after it.
//! Then it [plans a restore](restore::newest_point) from that listing. The replicas share the work:
//!
//! - A leader lists all of that for its group, and reads the content of new and changed objects.
//!   It finds lost and corrupt objects.
//! - A follower lists its group's log since the last check. It finds that its node has another
//!   archive or key.
//! - The home group's leader also reads the topology, and all other groups as a follower does. It
//!   finds a group that is archived elsewhere, or not at all.
//!
//! So the number of requests doesn't depend on the retention, and is linear in that of replicas.

use anyhow::{Context, anyhow, bail, ensure};
use rustc_hash::FxHashMap;
use sagedb_base::runtime::join_all;
use sagedb_base::small::SmallMap;
use sagedb_types::clock::TimestampMs;
use sagedb_types::http::{ARCHIVE_ENDS, ARCHIVE_PREDATES_RING};
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::ring::topology::{Epoch, Topology};

use crate::archive::bucket::{ClusterArchive, fingerprint};
use crate::archive::catalog::{Catalog, Chain, chains};
use crate::archive::deletions::Deletions;
use crate::archive::envelope::OBJECT_BYTES_MIN;
use crate::archive::names::{ArchiveObject, ObjectName, RINGS, SegmentName, SnapshotName};
use crate::archive::restore::{self, show_time};
use crate::offline::history::BadObject;

/// A group whose archive ends earlier than this is not being archived here, in milliseconds. It is
/// twice the time between the watermarks of an idle group.
const LAG_MS_MAX: u64 = 20_000;
/// The first check skips older watermarks, in milliseconds. An idle group has days of them.
const LOOKBACK_MS: u64 = 600_000;
/// One check reads no more content after this many objects, or this many bytes.
const CONTENT_OBJECTS_MAX: usize = 64;
const CONTENT_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The number of groups that are read at once.
const CONCURRENT_GROUPS: usize = 16;

/// The replica that checks.
pub(crate) struct Viewpoint<'a> {
    pub(crate) topology: &'a Topology,
    pub(crate) group: GroupId,
    /// At a leader: the entries before this one were uploaded before the check began.
    pub(crate) uploaded: Option<Index>,
    /// The group's time when the check began.
    pub(crate) now: TimestampMs,
}

/// The result of a check.
pub(crate) struct Evidence {
    /// The newest restore point, if the archive has all objects for it.
    pub(crate) newest: Option<TimestampMs>,
    /// Why there is none, or why it is old.
    pub(crate) problem: Option<String>,
    /// At a leader that could read the archive.
    pub(crate) audit: Option<Audit>,
}

/// What a leader has found of its own group.
#[derive(Clone, Copy, Default)]
pub(crate) struct Audit {
    /// The newest snapshot, even if it is not intact.
    pub(crate) snapshot: Option<SnapshotName>,
    /// Whether the archive has that snapshot, and all uploaded entries after it.
    pub(crate) is_intact: bool,
    /// The size of the segments after it, in bytes.
    pub(crate) log_bytes: u64,
    /// At the home group: whether the archive lacks the current topology.
    pub(crate) lacks_ring: bool,
}

/// Checks an archive repeatedly, and remembers what it need not read again.
#[derive(Default)]
pub(crate) struct ReadBack {
    groups: SmallMap<GroupId, GroupReader>,
}

#[derive(Default)]
struct GroupReader {
    /// One segment that stands for the log after `snapshot`, if the last check found no problem.
    chain: Option<SegmentName>,
    /// The snapshot of the last check, if that found a restore point.
    snapshot: Option<SnapshotName>,
    /// The latest time that any check has found.
    until: Option<TimestampMs>,
    /// The listed objects, by the [`fingerprint`] of their names, each with its
    /// [stamp](ArchiveObject::stamp).
    stamps: FxHashMap<u64, (u64, Content)>,
    audit: Option<Audit>,
}

/// What is known of the content of an object. Later variants are read first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Content {
    Intact,
    Unread,
    /// The object has changed, is too short, or could not be read.
    Suspect,
}

impl ReadBack {
    pub(crate) async fn check(
        &mut self,
        archive: &ClusterArchive,
        from: &Viewpoint<'_>,
    ) -> Evidence {
        // Each replica reads its own group. The home group's leader reads all groups.
        let reads_ring = from.uploaded.is_some() && from.topology.home == from.group;
        let mut groups = vec![from.group];
        if reads_ring {
            groups.extend(from.topology.groups.iter().map(|group| group.id));
        }
        self.groups.retain(|group, _| groups.contains(group));
        for group in groups {
            self.groups.entry(group).or_default();
        }

        let mut objects = Vec::new();
        let mut problems = Vec::new();
        let mut readers: Vec<_> = self.groups.iter_mut().collect();
        for readers in readers.chunks_mut(CONCURRENT_GROUPS) {
            let reads = readers.iter_mut().map(|(id, reader)| reader.read(archive, **id, from));
            let results = join_all(reads).await;
            for ((group, reader), result) in readers.iter().zip(results) {
                let problem = match result {
                    Ok(found) => {
                        objects.extend(found);
                        reader.lag()
                    }
                    Err(error) => Some(error),
                };
                let name = from.topology.group(**group).map_or("", |listed| &listed.name);
                problems.extend(problem.map(|problem| format!("{name}: {problem:#}")));
            }
        }

        // Plan a restore from the objects that the readers have found.
        let is_complete = self.groups.values().all(|reader| reader.snapshot.is_some());
        let mut audit = self.groups.get_mut(&from.group).and_then(|own| own.audit.take());
        let planned = async {
            let mut ring = None;
            if reads_ring {
                ring = stored_ring(archive, from.topology.epoch).await?;
                if let Some(audit) = &mut audit {
                    audit.lacks_ring = ring.is_none();
                }
                ensure!(ring.is_some(), "the current topology is missing in {RINGS}/");
            }
            ensure!(is_complete, "the archive has no restorable point");

            ArchiveObject::sort_by_name(&mut objects);
            let since = ring.as_ref().map_or(0, |(time, _)| *time);
            let catalog = Catalog::new(archive.clone(), objects, ring.into_iter().collect());
            let newest = restore::newest_point(&catalog)?;
            ensure!(newest >= since, ARCHIVE_PREDATES_RING);
            Ok(newest)
        };
        let planned = planned.await;

        problems.extend(planned.as_ref().err().map(|error| format!("{error:#}")));
        Evidence { newest: planned.ok(), problem: problems.into_iter().next(), audit }
    }
}

/// The topology of an epoch and its time, if it is the newest in the archive, and intact.
pub(crate) async fn stored_ring(
    archive: &ClusterArchive,
    epoch: Epoch,
) -> anyhow::Result<Option<(TimestampMs, Topology)>> {
    let last = archive.list(RINGS, None).await?.pop().map(|object| object.name);
    let Some(name @ ObjectName::Ring { time, epoch: stored }) = last else { return Ok(None) };
    match Catalog::read_ring(archive, name).await {
        Err(error) if error.is::<BadObject>() => Ok(None),
        topology => Ok(Some((time, topology?)).filter(|_| stored == epoch)),
    }
}

impl GroupReader {
    /// The objects of the group's newest point, with all segments condensed into one.
    async fn read(
        &mut self,
        archive: &ClusterArchive,
        group: GroupId,
        from: &Viewpoint<'_>,
    ) -> anyhow::Result<Vec<ArchiveObject>> {
        let uploaded = from.uploaded.filter(|_| group == from.group);
        // A failed check leaves nothing that the next one would trust.
        let known = self.snapshot.take();
        let known_chain = self.chain.take().filter(|_| uploaded.is_none());

        // The group's own leader starts at the newest snapshot. Others continue their last check.
        let (snapshot, mut objects) = if let Some((snapshot, chain)) = known.zip(known_chain) {
            (snapshot, condensed(snapshot, chain))
        } else {
            let before = if uploaded.is_some() { TimestampMs::MAX } else { from.now };
            let Some(snapshot) = newest_snapshot(archive, group, known, before).await? else {
                self.audit = uploaded.map(|_| Audit::default());
                bail!("{} has no snapshot", archive.path(group));
            };
            let mut objects = vec![ArchiveObject::named(ObjectName::Snapshot(snapshot))];
            if snapshot.parts > 0 {
                let parts = format!("{group}/parts");
                objects.extend(archive.list(&parts, Some(&snapshot.parts_prefix())).await?);
            }
            (snapshot, objects)
        };

        let next = known_chain.map_or(snapshot.next, |chain| chain.next);
        let since = *self.until.get_or_insert(from.now.saturating_sub(LOOKBACK_MS));
        let after = snapshot.timeline.watermark(next, since.saturating_sub(1));
        let log = archive.list(&format!("{group}/log"), Some(&after)).await?;
        // The listing of a directory can miss one new file, and have the next.
        let is_settled = |name: SegmentName| name.until <= from.now || Some(name.next) <= uploaded;
        objects.extend(log.into_iter().filter(|object| object.segment().is_some_and(is_settled)));
        ArchiveObject::sort_by_name(&mut objects);

        // An unreachable archive says nothing about its objects, so it yields no audit.
        let verified = self.verify(archive, snapshot, &objects, uploaded).await;
        let is_readable = verified.as_ref().err().is_none_or(anyhow::Error::is::<BadObject>);
        if uploaded.is_some() && is_readable {
            let segments = objects.iter().filter(|object| object.segment().is_some());
            self.audit = Some(Audit {
                snapshot: Some(snapshot),
                is_intact: verified.is_ok(),
                log_bytes: segments.map(|object| object.bytes).fold(0, u64::saturating_add),
                lacks_ring: false,
            });
        }
        let Chain { next, until, .. } = verified?;

        // Segments after a hole, or of a timeline whose first snapshot is being uploaded. A
        // timeline that a deposed leader has begun ends earlier than the one that goes on.
        let mut segments = objects.iter().filter_map(ArchiveObject::segment);
        if segments.any(|name| {
            if name.timeline == snapshot.timeline { name.first > next } else { name.until > until }
        }) {
            let missing = Catalog::new(archive.clone(), objects, SmallMap::new()).missing();
            bail!(missing.into_iter().next().unwrap_or_else(|| "its log has a gap".into()));
        }

        let chain = SegmentName {
            timeline: snapshot.timeline,
            first: snapshot.next,
            next,
            until,
            deletions: Deletions::default(),
        };
        self.snapshot = Some(snapshot);
        self.until = Some(since.max(until));
        self.chain = Some(chain).filter(|_| from.now.saturating_sub(until) <= LAG_MS_MAX);
        Ok(condensed(snapshot, chain))
    }

    /// After a successful [`Self::read`]: the problem, if the archive ends too early.
    fn lag(&self) -> Option<anyhow::Error> {
        let until = show_time(self.until?);
        self.chain.is_none().then(|| anyhow!("{ARCHIVE_ENDS} {until}"))
    }

    /// The chain of a snapshot.
    ///
    /// # Errors
    /// [`BadObject`] if one of its objects is missing or corrupt.
    async fn verify(
        &mut self,
        archive: &ClusterArchive,
        snapshot: SnapshotName,
        objects: &[ArchiveObject],
        uploaded: Option<Index>,
    ) -> anyhow::Result<Chain> {
        let name = ObjectName::Snapshot(snapshot);
        // This also proves the key, and the right to download.
        archive.get(name).await?;
        let incomplete = || BadObject::error(&archive.path(name), "some of its parts are missing");
        let chain = chains(objects).pop().ok_or_else(incomplete)?;

        // Only the leader knows where the log must end, and only it reads the contents.
        let Some(uploaded) = uploaded else {
            self.stamps.clear();
            return Ok(chain);
        };
        if chain.next < uploaded {
            let path = archive.path(format_args!("{}/log", snapshot.timeline.group));
            return Err(BadObject::error(&path, format!("entry {} is missing", chain.next)));
        }

        let is_needed = |object: &&ArchiveObject| match object.name {
            ObjectName::Part { timeline, id, .. } => {
                (timeline, id) == (snapshot.timeline, snapshot.id)
            }
            ObjectName::Log(segment) => segment.has_entries_after(snapshot),
            ObjectName::Ring { .. } | ObjectName::Fence { .. } | ObjectName::Snapshot(_) => false,
        };
        self.read_contents(archive, objects.iter().filter(is_needed).collect()).await?;
        Ok(chain)
    }

    /// Reads those of the sorted objects that have changed, and then the newest unread ones.
    async fn read_contents(
        &mut self,
        archive: &ClusterArchive,
        mut objects: Vec<&ArchiveObject>,
    ) -> anyhow::Result<()> {
        let key = |object: &ArchiveObject| fingerprint(object.name);
        let classify = |object: &&ArchiveObject| {
            let content = match self.stamps.get(&key(object)) {
                Some((stamp, content)) if *stamp == object.stamp => *content,
                None if object.bytes >= OBJECT_BYTES_MIN => Content::Unread,
                Some(_) | None => Content::Suspect,
            };
            (key(object), (object.stamp, content))
        };
        self.stamps = objects.iter().map(classify).collect();

        let content = |object: &ArchiveObject| self.stamps.get(&key(object)).map(|known| known.1);
        objects.retain(|object| content(object) != Some(Content::Intact));
        objects.sort_by_key(|object| content(object));

        let mut bytes: u64 = 0;
        for object in objects.into_iter().rev().take(CONTENT_OBJECTS_MAX) {
            // The object stays suspect if the read fails, so the next check reads it first.
            self.stamps.insert(key(object), (object.stamp, Content::Suspect));
            archive.get(object.name).await?;
            self.stamps.insert(key(object), (object.stamp, Content::Intact));
            bytes = bytes.saturating_add(object.bytes);
            if bytes >= CONTENT_BYTES_MAX {
                break;
            }
        }
        Ok(())
    }
}

/// The newest snapshot of a group, preferably of a time up to `before`. Lists those before `known`
/// only if there is no other.
async fn newest_snapshot(
    archive: &ClusterArchive,
    group: GroupId,
    known: Option<SnapshotName>,
    before: TimestampMs,
) -> anyhow::Result<Option<SnapshotName>> {
    let folder = format!("{group}/snapshots");
    let mut after = known.map(SnapshotName::prefix);
    loop {
        let listed = archive.list(&folder, after.as_deref()).await;
        let listed = listed.context("can't list the archive")?;
        let snapshots = listed.iter().filter_map(ArchiveObject::snapshot);
        let newest = snapshots.max_by_key(|name| (name.time <= before, *name));
        if newest.is_some() || after.is_none() {
            return Ok(newest);
        }

        after = None;
    }
}

/// The objects of a complete snapshot, and one segment that stands for all that continue it.
fn condensed(snapshot: SnapshotName, log: SegmentName) -> Vec<ArchiveObject> {
    let parts = (0..snapshot.parts).map(|number| snapshot.part(number));
    let names = [ObjectName::Snapshot(snapshot)].into_iter().chain(parts);
    names.chain([ObjectName::Log(log)]).map(ArchiveObject::named).collect()
}
