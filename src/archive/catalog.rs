//! What can be restored, by the names of the objects alone.
//!
//! A time is restorable if each group of the ring at that time has a [`Chain`] that covers it. A
//! missing segment ends a chain, and the next snapshot begins another one.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use sagedb_base::small::SmallMap;
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::ring::topology::Topology;

use crate::archive::bucket::ClusterArchive;
use crate::archive::deletions::{self, Deletion, Deletions, MASS_KEYS_MIN};
use crate::archive::envelope::OBJECT_BYTES_MAX;
use crate::archive::names::{ArchiveObject, ObjectName, SegmentName, SnapshotName};
use crate::offline::history::BadObject;

/// A range of restorable times.
pub(crate) type Period = RangeInclusive<TimestampMs>;

/// The listing of one cluster's archive.
#[derive(Clone)]
pub(crate) struct Catalog {
    pub(crate) archive: ClusterArchive,
    /// Sorted by name.
    pub(crate) objects: Vec<ArchiveObject>,
    /// The topologies, by the time from which they count.
    pub(super) rings: SmallMap<TimestampMs, Topology>,
    /// When each lost group was first fenced. It may have been cut off, and have uploaded more.
    fenced: SmallMap<GroupId, TimestampMs>,
    pub(super) chains: Vec<Chain>,
}

/// A snapshot, all segments that continue it, and the later snapshots among them.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    pub(crate) snapshots: Vec<SnapshotName>,
    pub(super) segments: Vec<SegmentName>,
    /// The entry after the last one.
    pub(crate) next: Index,
    pub(super) until: TimestampMs,
    /// The segment after a hole, if one ends the chain.
    pub(crate) after_hole: Option<SegmentName>,
}

/// The chains in a sorted listing; those of each group from the oldest to the newest.
pub(crate) fn chains(objects: &[ArchiveObject]) -> Vec<Chain> {
    let exists = |name| objects.binary_search_by_key(&name, |object| object.name).is_ok();
    let snapshots = objects.iter().filter_map(ArchiveObject::snapshot);
    let mut segments = objects.iter().filter_map(ArchiveObject::segment).peekable();

    let mut chains: Vec<Chain> = Vec::new();
    for snapshot in snapshots {
        if !(0..snapshot.parts).all(|number| exists(snapshot.part(number))) {
            continue;
        }

        // A snapshot within the last chain is only a later starting point of that chain.
        let timeline = snapshot.timeline;
        if let Some(chain) = chains.last_mut()
            && chain.snapshots[0].timeline == timeline
            && snapshot.next <= chain.next
        {
            chain.snapshots.push(snapshot);
            continue;
        }

        // Begin a chain, and follow the log up to its first hole. Segments may overlap.
        let mut chain = Chain {
            snapshots: vec![snapshot],
            segments: Vec::new(),
            next: snapshot.next,
            until: snapshot.time,
            after_hole: None,
        };
        while let Some(segment) =
            segments.next_if(|segment| (segment.timeline, segment.first) <= (timeline, chain.next))
        {
            if segment.timeline == timeline && segment.next >= chain.next {
                chain.next = segment.next;
                chain.until = chain.until.max(segment.until);
                chain.segments.push(segment);
            }
        }

        chain.after_hole = segments.peek().copied().filter(|next| next.timeline == timeline);
        chains.push(chain);
    }
    chains
}

impl Chain {
    pub(super) fn group(&self) -> GroupId {
        self.snapshots[0].timeline.group
    }

    /// A chain from the empty state also covers the time before its group existed.
    pub(super) fn period(&self) -> Period {
        let first = self.snapshots[0];
        let start = if first.next == 0 { 0 } else { first.time };
        start..=self.until
    }
}

impl Catalog {
    /// Lists an archive, and reads its topologies.
    pub(crate) async fn load(archive: ClusterArchive) -> anyhow::Result<Self> {
        let objects = archive.list("", None).await?;

        let mut rings = SmallMap::new();
        for object in &objects {
            let ObjectName::Ring { time, .. } = object.name else { break };
            match Self::read_ring(&archive, object.name).await {
                Ok(topology) => drop(rings.insert(time, topology)),
                // The logs have the topologies, too, and a recovery checks the groups against them.
                Err(error) if error.is::<BadObject>() => tracing::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }

        let mut catalog = Self::new(archive, objects, rings);
        catalog.read_fences().await?;
        Ok(catalog)
    }

    /// Reads the fences. If two sides of a partition have fenced each other, the first one counts.
    async fn read_fences(&mut self) -> anyhow::Result<()> {
        for object in &self.objects {
            let ObjectName::Fence { time } = object.name else { continue };
            let content = match self.archive.get(object.name).await {
                Ok(content) => content,
                // Each remaining group uploads one, and the logs have the fences, too.
                Err(error) if error.is::<BadObject>() => continue,
                Err(error) => return Err(error),
            };

            let (author, lost): (GroupId, Vec<GroupId>) =
                codec::decode(&content, OBJECT_BYTES_MAX)?;
            if !self.fenced.contains_key(&author) {
                for group in lost {
                    self.fenced.entry(group).or_insert(time);
                }
            }
        }
        self.apply_fences();
        Ok(())
    }

    /// Adds the fences that the running cluster has. Their upload may lag.
    pub(crate) fn add_fences(&mut self, fences: &[(GroupId, TimestampMs)]) {
        for (group, time) in fences {
            self.fenced.entry(*group).or_insert(*time);
        }
        self.apply_fences();
    }

    /// Leaves out what lost groups have uploaded after they were fenced.
    fn apply_fences(&mut self) {
        let fenced = &self.fenced;
        self.rings.retain(|time, ring| {
            ring.groups.iter().all(|group| fenced.get(&group.id).is_none_or(|since| time < since))
        });
        self.objects.retain(|object| match object.name {
            ObjectName::Snapshot(SnapshotName { timeline, .. })
            | ObjectName::Log(SegmentName { timeline, .. }) => {
                fenced.get(&timeline.group).is_none_or(|since| timeline.id < *since)
            }
            ObjectName::Ring { .. } | ObjectName::Fence { .. } | ObjectName::Part { .. } => true,
        });
        self.find_chains();
    }

    fn find_chains(&mut self) {
        let mut chains = chains(&self.objects);
        for chain in &mut chains {
            chain.until = self.before_fence(chain.group(), chain.until);
        }
        self.chains = chains;
    }

    /// A time of a group, or the last one before the group was fenced, if that is earlier.
    pub(super) fn before_fence(&self, group: GroupId, time: TimestampMs) -> TimestampMs {
        self.fenced.get(&group).map_or(time, |since| time.min(since.saturating_sub(1)))
    }

    /// The latest time up to which any of these groups is archived.
    pub(crate) fn end_of(&self, groups: &[GroupId]) -> Option<TimestampMs> {
        let chains = self.chains.iter().filter(|chain| groups.contains(&chain.group()));
        chains.map(|chain| chain.until).max()
    }

    /// The catalog of some sorted objects of an archive.
    pub(super) fn new(
        archive: ClusterArchive,
        objects: Vec<ArchiveObject>,
        rings: SmallMap<TimestampMs, Topology>,
    ) -> Self {
        Self { chains: chains(&objects), archive, objects, rings, fenced: SmallMap::new() }
    }

    pub(super) async fn read_ring(
        archive: &ClusterArchive,
        name: ObjectName,
    ) -> anyhow::Result<Topology> {
        Ok(codec::decode(&archive.get(name).await?, OBJECT_BYTES_MAX)?)
    }

    /// Whether it says which groups a restore needs.
    pub(crate) fn has_topology(&self) -> bool {
        !self.rings.is_empty()
    }

    /// Continues without the object at a path. Returns whether it was listed.
    pub(super) fn discard(&mut self, path: &str) -> bool {
        let name = path.split_once('/').and_then(|(_, name)| ObjectName::parse(name));
        let before = self.objects.len();
        self.objects.retain(|object| Some(object.name) != name);
        self.find_chains();
        self.objects.len() < before
    }

    /// The groups of the ring at a time. Without a topology for it, all that existed by then.
    pub(super) fn groups_at(&self, time: TimestampMs) -> BTreeSet<GroupId> {
        if let Some((_, ring)) = self.rings.iter().rfind(|(since, _)| **since <= time) {
            return ring.groups.iter().map(|group| group.id).collect();
        }

        let existing =
            self.chains.iter().filter(|chain| chain.snapshots[0].time <= time).map(Chain::group);
        let mut groups: BTreeSet<GroupId> = existing.collect();
        if !groups.is_empty()
            && let Some(first_ring) = self.rings.values().next()
        {
            groups.extend(first_ring.groups.iter().map(|group| group.id));
        }
        groups
    }

    pub(crate) fn name_of(&self, group: GroupId) -> String {
        let listed = self.rings.values().find_map(|ring| ring.group(group));
        listed.map_or_else(|| group.to_string(), |listed| listed.name.clone())
    }

    /// The chains of a group that cover a time, the oldest first.
    pub(super) fn covering(
        &self,
        group: GroupId,
        time: TimestampMs,
    ) -> impl Iterator<Item = &Chain> {
        self.chains
            .iter()
            .filter(move |chain| chain.group() == group && chain.period().contains(&time))
    }

    pub(crate) fn is_restorable(&self, time: TimestampMs) -> bool {
        let groups = self.groups_at(time);
        !groups.is_empty()
            && groups.iter().all(|group| self.covering(*group, time).next().is_some())
    }

    /// All restorable times, the oldest first.
    pub(crate) fn periods(&self) -> Vec<Period> {
        // Whether a time is restorable changes only where a chain begins or ends, or a ring begins.
        let ends = self.chains.iter().flat_map(|chain| [chain.snapshots[0].time, chain.until + 1]);
        let changes: BTreeSet<TimestampMs> = ends.chain(self.rings.keys().copied()).collect();

        let mut periods = Vec::new();
        let mut start = None;
        for time in changes {
            if self.is_restorable(time) {
                start.get_or_insert(time);
            } else if let Some(start) = start.take() {
                periods.push(start..=time - 1);
            }
        }
        periods
    }

    /// The objects that others refer to, but that don't exist.
    pub(crate) fn missing(&self) -> Vec<String> {
        let exists = |name: &ObjectName| {
            self.objects.binary_search_by_key(name, |object| object.name).is_ok()
        };
        let mut missing = Vec::new();

        for snapshot in self.objects.iter().filter_map(ArchiveObject::snapshot) {
            let mut parts = (0..snapshot.parts).map(|number| snapshot.part(number));
            if let Some(part) = parts.find(|part| !exists(part)) {
                missing.push(format!("{}: it is missing", self.archive.path(part)));
            }
        }

        for chain in &self.chains {
            let Some(after) = chain.after_hole else { continue };
            let path = self.archive.path(after.timeline.segment_prefix(after.first));
            let last = after.first - 1;
            missing.push(format!("{path}-…: entries {} to {last} are missing", chain.next));
        }

        // The newest timeline of each group needs a snapshot to start from.
        for SegmentName { timeline, .. } in self.last_segments().into_values() {
            if self.chains.iter().all(|chain| chain.snapshots[0].timeline != timeline) {
                let prefix = format!("{}/snapshots/{:014}", timeline.group, timeline.id);
                let path = self.archive.path(prefix);
                missing.push(format!("{path}-…: it is missing, or its upload is not complete"));
            }
        }

        missing
    }

    pub(crate) fn flushes(&self) -> Vec<Deletion> {
        self.deletions(|deletions| deletions.flushed)
    }

    pub(crate) fn mass_deletions(&self) -> Vec<Deletion> {
        let mut events = self.deletions(|deletions| deletions.deleted);
        events.retain(|event| event.keys >= MASS_KEYS_MIN);
        events
    }

    /// The events of one kind. A new leader may have uploaded the entries of its predecessor again.
    fn deletions(&self, kind: fn(Deletions) -> Deletion) -> Vec<Deletion> {
        let all = self.segments().map(|segment| (segment.timeline.group, kind(segment.deletions)));
        deletions::events(all.collect::<BTreeSet<_>>().into_iter().map(|(_, deletion)| deletion))
    }

    /// The most recent segment of each group.
    pub(super) fn last_segments(&self) -> SmallMap<GroupId, SegmentName> {
        let mut all = SmallMap::new();
        for mut segment in self.segments() {
            segment.until = self.before_fence(segment.timeline.group, segment.until);
            let last = all.entry(segment.timeline.group).or_insert(segment);
            *last = std::cmp::max_by_key(*last, segment, |segment| segment.until);
        }
        all
    }

    pub(super) fn segments(&self) -> impl Iterator<Item = SegmentName> {
        self.objects.iter().filter_map(ArchiveObject::segment)
    }
}
