//! The names of objects below a cluster's id. All times are [group
//! time](crate::store::state::State::clock).
//!
//! ```text
//! rings/TIME-EPOCH
//! fences/TIME
//! GROUP/snapshots/TIMELINE-NEXT-TIME-ID-PARTS-LEVEL
//! GROUP/parts/TIMELINE-ID-NUMBER
//! GROUP/log/TIMELINE-NEXT-FIRST-UNTIL[-AT-LAST-KEYS-AT-LAST-KEYS]
//! ```

use std::fmt;

use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::ring::topology::Epoch;

use crate::archive::deletions::{Deletion, Deletions};

/// The folder of [`ObjectName::Ring`].
pub(crate) const RINGS: &str = "rings";
/// The folder of [`ObjectName::Fence`].
pub(crate) const FENCES: &str = "fences";

/// An object in a listing.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArchiveObject {
    pub(crate) name: ObjectName,
    pub(crate) bytes: u64,
    /// Changes if the object is overwritten or truncated.
    pub(crate) stamp: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum ObjectName {
    /// The topology that the home group had at a time.
    Ring {
        time: TimestampMs,
        epoch: Epoch,
    },
    /// A group, and the lost groups that it had fenced from this time on.
    Fence {
        time: TimestampMs,
    },
    /// Says that all parts of a snapshot are stored.
    Snapshot(SnapshotName),
    /// A piece of the file of the snapshot with this id.
    Part {
        timeline: Timeline,
        id: TimestampMs,
        number: u64,
    },
    Log(SegmentName),
}

/// A log of one group without a gap.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct Timeline {
    pub(crate) group: GroupId,
    /// When it began; higher than that of all earlier ones.
    pub(crate) id: TimestampMs,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct SnapshotName {
    pub(crate) timeline: Timeline,
    /// The entry after it. With 0, it is the empty state, and has no parts.
    pub(crate) next: Index,
    /// The time of its state.
    pub(crate) time: TimestampMs,
    /// When its upload began.
    pub(crate) id: TimestampMs,
    pub(crate) parts: u64,
    /// The group's level of the protocol.
    pub(crate) level: u8,
}

/// The entries `first..next`. A segment without entries is a *watermark*.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct SegmentName {
    pub(crate) timeline: Timeline,
    pub(crate) first: Index,
    pub(crate) next: Index,
    /// No later entry was acknowledged before this time.
    pub(crate) until: TimestampMs,
    pub(crate) deletions: Deletions,
}

impl SegmentName {
    /// Whether it has entries that the snapshot lacks. A watermark has none.
    pub(super) fn has_entries_after(self, snapshot: SnapshotName) -> bool {
        self.next > snapshot.next.max(self.first)
    }
}

impl Timeline {
    /// The beginning of the names of the segments that end before the entry `next`.
    pub(crate) fn segment_prefix(self, next: Index) -> String {
        format!("{}/log/{:014}-{next:020}", self.group, self.id)
    }

    /// The name of a watermark. The segments that continue it have higher names.
    pub(super) fn watermark(self, next: Index, until: TimestampMs) -> String {
        format!("{}-{next}-{until}", self.segment_prefix(next))
    }
}

impl SnapshotName {
    /// The beginning of its name. Later snapshots have higher names than that.
    pub(super) fn prefix(self) -> String {
        format!("{}/snapshots/{:014}-{:020}", self.timeline.group, self.timeline.id, self.next)
    }

    /// The beginning of the names of its parts.
    pub(super) fn parts_prefix(self) -> String {
        format!("{}/parts/{:014}-{}", self.timeline.group, self.timeline.id, self.id)
    }

    pub(crate) fn part(self, number: u64) -> ObjectName {
        ObjectName::Part { timeline: self.timeline, id: self.id, number }
    }
}

impl ArchiveObject {
    pub(crate) fn sort_by_name(objects: &mut [Self]) {
        objects.sort_unstable_by_key(|object| object.name);
    }

    /// An object of which only the name is known.
    pub(super) fn named(name: ObjectName) -> Self {
        Self { name, bytes: 0, stamp: 0 }
    }

    pub(crate) fn snapshot(&self) -> Option<SnapshotName> {
        if let ObjectName::Snapshot(name) = self.name { Some(name) } else { None }
    }

    pub(crate) fn segment(&self) -> Option<SegmentName> {
        if let ObjectName::Log(name) = self.name { Some(name) } else { None }
    }
}

impl ObjectName {
    /// `None` unless [`fmt::Display`] has written the text.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (folder, file) = text.rsplit_once('/')?;
        // The bound leaves room for sums.
        let number = |text: &str| text.parse().ok().filter(|number| *number < u64::MAX / 4);
        let numbers: Vec<u64> = file.split('-').map(number).collect::<Option<_>>()?;
        let (group, kind) = folder.split_once('/').unwrap_or(("", folder));
        let timeline = group.parse().ok().map(|group| Timeline { group, id: numbers[0] });

        let name = match (kind, &numbers[..]) {
            (RINGS, &[time, epoch]) => Self::Ring { time, epoch },
            (FENCES, &[time]) => Self::Fence { time },
            ("snapshots", &[_, next, time, id, parts, level]) => Self::Snapshot(SnapshotName {
                timeline: timeline?,
                next,
                time,
                id,
                parts,
                level: level.try_into().ok()?,
            }),
            ("parts", &[_, id, number]) => Self::Part { timeline: timeline?, id, number },
            ("log", &[_, next, first, until, ref rest @ ..]) if first <= next => {
                let deletion = |[at, last, keys]: [u64; 3]| Deletion { at, last, keys };
                let deletions = match *rest.as_chunks().0 {
                    [flushed, deleted] => {
                        Deletions { flushed: deletion(flushed), deleted: deletion(deleted) }
                    }
                    _ => Deletions::default(),
                };
                Self::Log(SegmentName { timeline: timeline?, first, next, until, deletions })
            }
            _ => return None,
        };

        // This rejects other spellings of the numbers, and surplus ones.
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Ring { time, epoch } => write!(f, "{RINGS}/{time:014}-{epoch}"),
            Self::Fence { time } => write!(f, "{FENCES}/{time:014}"),
            Self::Snapshot(snapshot @ SnapshotName { time, id, parts, level, .. }) => {
                write!(f, "{}-{time}-{id}-{parts}-{level}", snapshot.prefix())
            }
            Self::Part { timeline, id, number } => {
                write!(f, "{}/parts/{:014}-{id}-{number:06}", timeline.group, timeline.id)
            }
            Self::Log(SegmentName { timeline, first, next, until, deletions }) => {
                write!(f, "{}-{first}-{until}", timeline.segment_prefix(next))?;
                if deletions != Deletions::default() {
                    for Deletion { at, last, keys } in [deletions.flushed, deletions.deleted] {
                        write!(f, "-{at}-{last}-{keys}")?;
                    }
                }
                Ok(())
            }
        }
    }
}
