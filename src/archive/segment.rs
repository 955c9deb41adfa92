//! The content of a log object: entries, then a [`SegmentFooter`], then the footer's length.

use sagedb_protocol::command::BatchId;
use sagedb_protocol::log::{Entry, Payload};
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::ids::{Index, LogId, StateHash};
use serde::{Deserialize, Serialize};

use crate::archive::deletions::DeletionCounter;
use crate::archive::envelope::OBJECT_BYTES;
use crate::archive::names::{SegmentName, Timeline};
use crate::offline::history::{BadObject, LogChunk};
use crate::store::digest;

/// Identifies the last entry before a position. After a repair, another entry can have the same
/// log id, but not the same batch id.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Anchor {
    /// `None` before the first entry.
    pub(crate) entry: Option<LogId>,
    /// `None` if it is no batch, or only a snapshot has it.
    pub(crate) batch: Option<BatchId>,
}

#[derive(Serialize, Deserialize)]
struct SegmentFooter {
    previous: Option<LogId>,
    end: Anchor,
    /// The hash of the state at the end, and its [version](digest::VERSION).
    hash: Option<(u32, StateHash)>,
}

/// The leader's state at a point in time.
#[derive(Clone, Copy)]
pub(crate) struct AppliedPosition {
    pub(crate) next: Index,
    pub(crate) hash: StateHash,
    /// The state has all writes that were acknowledged before this time.
    pub(crate) until: TimestampMs,
}

/// A segment that takes entries.
pub(crate) struct SegmentBuilder {
    previous: Anchor,
    pub(crate) end: Anchor,
    /// The time of the last entry.
    time: TimestampMs,
    content: Vec<u8>,
    deletions: DeletionCounter,
}

impl Anchor {
    pub(crate) fn of(entry: &Entry) -> Self {
        let batch = if let Payload::Batch(batch) = &entry.payload { Some(batch.id) } else { None };
        Self { entry: Some(entry.id), batch }
    }

    pub(crate) fn next(self) -> Index {
        self.entry.map_or(0, |last| last.index + 1)
    }

    pub(crate) fn matches(self, other: Self) -> bool {
        self.entry == other.entry && self.batch.zip(other.batch).is_none_or(|(a, b)| a == b)
    }
}

impl SegmentBuilder {
    pub(crate) fn after(previous: Anchor) -> Self {
        Self {
            previous,
            end: previous,
            time: 0,
            content: Vec::new(),
            deletions: DeletionCounter::default(),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.content.len() >= OBJECT_BYTES
    }

    /// # Panics
    /// If the entry leaves a hole.
    pub(crate) fn push(&mut self, entry: &Entry) {
        assert_eq!(entry.id.index, self.end.next(), "hole in an archived log");
        codec::encode_into(entry, &mut self.content);
        self.deletions.count(entry);
        self.time = entry.time().unwrap_or(self.time);
        self.end = Anchor::of(entry);
    }

    /// The name and the content. `applied` counts only if the segment reaches it.
    pub(crate) fn finish(
        mut self,
        timeline: Timeline,
        applied: AppliedPosition,
    ) -> (SegmentName, Vec<u8>) {
        let applied = Some(applied).filter(|applied| applied.next == self.end.next());
        let hash = applied.map(|applied| (digest::VERSION, applied.hash));
        let footer =
            codec::encode(&SegmentFooter { previous: self.previous.entry, end: self.end, hash });
        self.content.extend(&footer);
        self.content.push(footer.len().try_into().expect("a footer is short"));

        let name = SegmentName {
            timeline,
            first: self.previous.next(),
            next: self.end.next(),
            until: applied.map_or(self.time, |applied| applied.until),
            deletions: self.deletions.finish(),
        };
        (name, self.content)
    }
}

fn split(content: &[u8]) -> Option<(&[u8], SegmentFooter)> {
    let (length, rest) = content.split_last()?;
    let (entries, footer) = rest.split_at(rest.len().checked_sub(usize::from(*length))?);
    Some((entries, codec::decode_first(footer).ok()?))
}

/// The end of a segment, without decoding its entries.
pub(crate) fn end_of(content: &[u8]) -> Option<Anchor> {
    split(content).map(|(_, footer)| footer.end)
}

/// Decodes the segment at `path`.
pub(super) fn decode(path: String, name: SegmentName, content: &[u8]) -> anyhow::Result<LogChunk> {
    let malformed = || BadObject::error(&path, "it is malformed, or from a newer version of sage");
    let (mut rest, footer) = split(content).ok_or_else(malformed)?;

    let mut entries = Vec::new();
    for index in name.first..name.next {
        let decoded = postcard::take_from_bytes::<Entry>(rest).ok();
        let (entry, after) =
            decoded.filter(|(entry, _)| entry.id.index == index).ok_or_else(malformed)?;
        entries.push(entry);
        rest = after;
    }

    let hash = footer.hash.filter(|(version, _)| *version == digest::VERSION).map(|(_, hash)| hash);
    Ok(LogChunk { name: path, previous: footer.previous, entries, hash })
}
