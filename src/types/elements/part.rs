//! Which elements of a key a read returns, or an edit removes.

use std::collections::{BTreeMap, BTreeSet};
use std::{mem, ops};

use serde::{Deserialize, Serialize};
use twox_hash::XxHash3_64;

use crate::types::bounded::bounded;
use crate::types::elements::{
    Content, ELEMENT_OVERHEAD_BYTES, Elements, End, Kind, Range, Short, pack, size_of, unpack,
};
use crate::types::limits::{ELEMENTS_MAX, SMALL_BYTES_MAX};

/// Some elements of a key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Part {
    /// All.
    All,
    /// The fields or members with these names. Without names, a read returns only the number of
    /// elements.
    Names(#[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")] Vec<Short>),
    /// From one place to another, both included. Negative places count from the end: -1 is the last
    /// element.
    Places(i64, i64),
    /// Members of a sorted set.
    Within {
        /// Where they are.
        range: Box<Range>,
        /// How many to leave out at the end where `count` begins.
        skip: u64,
        /// At most this many of the first ones, or of the last ones if it is negative.
        count: i64,
    },
    /// One member of a sorted set with its place, or only the place of an entry of a stream.
    Rank(Short),
    /// The fields, entries or notes from one name to another, both included: at most this many of
    /// the first ones, or of the last ones if it is negative.
    Between(Short, Short, i64),
    /// All, if they have at most [`SMALL_BYTES_MAX`]. Otherwise, only their number.
    Small,
    /// How many notes of a stream have each first word, from one name to another, both included.
    /// The first name and a word together are the name of a note with the number.
    Tally(Short, Short),
    /// How many members of a sorted set are in a range; see [`Elements::rank`].
    Number(Box<Range>),
    /// Up to `count` different fields or members, at random.
    Sample {
        /// Decides which ones, so that every replica chooses the same.
        seed: u64,
        /// How many.
        count: u64,
    },
    /// Some notes about pending entries of a stream.
    Pending(Box<PendingFilter>),
}

/// Which notes about pending entries are wanted. The words of such a note are the consumer that has
/// got the entry, and the time of that.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PendingFilter {
    /// The names of the first and the last note.
    pub names: (Short, Short),
    /// The consumer; `None` for all.
    pub consumer: Option<Short>,
    /// The latest time, in milliseconds.
    pub until: u64,
    /// At most this many of the first notes, or of the last ones if it is negative.
    pub count: i64,
}

impl PendingFilter {
    fn wants(&self, note: &[u8]) -> bool {
        let [consumer, since, ..] = unpack(note)[..] else { return false };
        let since = || std::str::from_utf8(since).ok()?.parse::<u64>().ok();
        self.consumer.as_ref().is_none_or(|wanted| wanted[..] == *consumer)
            && since().unwrap_or(0) <= self.until
    }
}

impl Part {
    /// The size of the names, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Names(names) => names.iter().map(|name| size_of(name, b"")).sum(),
            Self::Rank(name) => size_of(name, b""),
            Self::Between(from, to, _) | Self::Tally(from, to) => size_of(from, to),
            Self::Pending(filter) => {
                let consumer = filter.consumer.as_ref().map_or(0, |it| it.len());
                size_of(&filter.names.0, &filter.names.1) + consumer
            }
            Self::Within { range, .. } | Self::Number(range) => range.bytes(),
            Self::All | Self::Small | Self::Places(..) | Self::Sample { .. } => 0,
        }
    }

    /// Only the number of elements.
    pub const COUNT: Self = Self::Names(Vec::new());

    /// Up to `count` elements at an end.
    pub fn end(at: End, count: u64) -> Self {
        let count = i64::try_from(count).unwrap_or(i64::MAX);
        match at {
            _ if count == 0 => Self::COUNT,
            End::Left => Self::Places(0, count - 1),
            End::Right => Self::Places(-count, -1),
        }
    }
}

/// The places that `from` and `to` mean among `len` elements, as for `LRANGE`.
pub(super) fn places(from: i64, to: i64, len: usize) -> ops::Range<usize> {
    let len = i64::try_from(len).unwrap_or(i64::MAX);
    let place = |at: i64| if at < 0 { at.saturating_add(len) } else { at };
    // The place behind the last element.
    let end = place(to).saturating_add(1).clamp(0, len);
    let [start, end] = [place(from).clamp(0, end), end].map(|at| usize::try_from(at).unwrap_or(0));
    start..end
}

/// Up to `count` different places among `len`, each as likely as any other (Bentley and Floyd, "A
/// sample of brilliance", CACM 30(9), 1987).
fn sample(seed: u64, count: u64, len: usize) -> BTreeSet<usize> {
    let mut places = BTreeSet::new();
    for last in len.saturating_sub(usize::try_from(count).unwrap_or(len))..len {
        let random = XxHash3_64::oneshot_with_seed(seed, &(last as u64).to_le_bytes());
        let place = usize::try_from(random % (last as u64 + 1)).unwrap_or(last);
        if !places.insert(place) {
            places.insert(last);
        }
    }
    places
}

/// Up to `count` of the first names, or of the last ones if it is negative, in their order. `skip`
/// names at that end are left out.
fn at_end<'a>(
    names: impl DoubleEndedIterator<Item = &'a Short>,
    skip: u64,
    count: i64,
) -> Vec<Short> {
    let [skip, most] =
        [skip, count.unsigned_abs()].map(|it| usize::try_from(it).unwrap_or(usize::MAX));
    if count >= 0 {
        return names.skip(skip).take(most).cloned().collect();
    }
    let mut names: Vec<_> = names.rev().skip(skip).take(most).cloned().collect();
    names.reverse();
    names
}

impl Elements {
    /// The names of a part, in order. Lists have none.
    pub(super) fn names(&self, part: &Part) -> Vec<Short> {
        let in_places = |from, to| {
            let places = places(from, to, self.len());
            let count = places.len();
            // An iterator finds a place from the nearer end.
            if places.start <= self.len() - places.end {
                self.members().skip(places.start).take(count).cloned().collect::<Vec<_>>()
            } else {
                let from_end = self.members().rev().skip(self.len() - places.end);
                let mut names: Vec<_> = from_end.take(count).cloned().collect();
                names.reverse();
                names
            }
        };
        match (&self.content, part) {
            (Content::List(_), _) | (Content::Stream(..), Part::Rank(_)) => Vec::new(),
            (_, Part::All | Part::Small) => self.members().cloned().collect(),
            // Each name once, however often it is given.
            (_, Part::Names(names)) => {
                names.iter().cloned().collect::<BTreeSet<_>>().into_iter().collect()
            }
            (_, Part::Rank(name)) => vec![name.clone()],
            (_, Part::Places(from, to)) => in_places(*from, *to),
            (_, Part::Sample { seed, count }) => {
                let (mut members, mut next) = (self.members(), 0);
                let places = sample(*seed, *count, self.len()).into_iter();
                let gaps = places.map(|place| place - mem::replace(&mut next, place + 1));
                gaps.filter_map(|gap| members.nth(gap).cloned()).collect()
            }
            (_, Part::Within { range, skip, count }) => at_end(self.within(range), *skip, *count),
            (Content::Hash(_) | Content::Stream(..), Part::Between(from, to, count)) => {
                let Some(fields) = self.content.map(from).filter(|_| from <= to) else {
                    return Vec::new();
                };
                at_end(fields.range::<_, Short>(from..=to).map(|(name, _)| name), 0, *count)
            }
            (Content::Stream(_, notes), Part::Pending(filter)) => {
                let (from, to) = &filter.names;
                let notes = (from <= to).then(|| notes.range::<_, Short>(from..=to));
                let notes = notes.into_iter().flatten();
                let wanted = notes.filter(|(_, note)| filter.wants(note));
                at_end(wanted.map(|(name, _)| name), 0, filter.count)
            }
            (_, Part::Between(..) | Part::Tally(..) | Part::Number(_) | Part::Pending(_)) => {
                Vec::new()
            }
        }
    }

    /// The size of the elements that are counted to find a part, in bytes.
    pub fn passed(&self, part: &Part) -> usize {
        match (&self.content, part) {
            (Content::List(_), _) => 0,
            // Counting an element takes a quarter of the time that copying it takes.
            (_, Part::Rank(_) | Part::Number(_) | Part::Sample { .. }) => self.bytes / 4,
            (_, Part::Tally(..) | Part::Pending(_)) => self.notes_len() * ELEMENT_OVERHEAD_BYTES,
            (_, Part::Within { skip, .. }) => {
                let skipped = usize::try_from(*skip).unwrap_or(usize::MAX);
                skipped.saturating_mul(ELEMENT_OVERHEAD_BYTES).min(self.bytes / 4)
            }
            (_, Part::Places(from, to)) => {
                let places = places(*from, *to, self.len());
                places.start.min(self.len() - places.end) * ELEMENT_OVERHEAD_BYTES
            }
            _ => 0,
        }
    }

    /// A list of which only the length is known, without the elements from one place to another,
    /// and their number. `None` for anything else.
    pub fn shortened(&self, from: i64, to: i64) -> Option<(Self, i64)> {
        if self.kind() != Kind::List || !self.is_empty() {
            return None;
        }
        let length = usize::try_from(self.count()).ok()?;
        let removed = places(from, to, length).len();
        let mut rest = self.clone();
        rest.left_out -= removed as u64;
        Some((rest, i64::try_from(removed).ok()?))
    }

    /// A copy with only these elements.
    #[must_use]
    pub fn part(&self, part: &Part) -> Self {
        let part = match part {
            Part::Small if self.bytes > SMALL_BYTES_MAX => &Part::COUNT,
            part => part,
        };
        if matches!(part, Part::All | Part::Small) {
            return self.clone();
        }
        let mut copy = Self::new(self.kind());
        match (&self.content, part) {
            (Content::List(list), Part::Places(from, to)) => {
                let places = places(*from, *to, list.len());
                for place in places {
                    copy.push(End::Right, &list[place]);
                }
            }
            (Content::Zset(scores, _), _) => {
                for name in self.names(part) {
                    if let Some(score) = scores.get(&name) {
                        copy.set_score(&name, *score);
                    }
                }
            }
            _ => {
                for name in self.names(part) {
                    if let Some(value) = self.get(&name) {
                        copy.set(&name, &value);
                    }
                }
            }
        }
        if let (Content::Zset(scores, order), Part::Rank(member)) = (&self.content, part)
            && let Some(score) = scores.get(member)
        {
            let member = (*score, member.clone());
            copy.rank = order.range(..member).count() as u64;
        }
        if let Part::Number(range) = part {
            copy.rank = self.within(range).count() as u64;
        }
        if let Content::Stream(entries, notes) = &self.content {
            if let Some(last) = notes.get(&b""[..]) {
                copy.set(&Short::default(), last);
            }
            copy.lacks_notes = self.lacks_notes || copy.notes_len() < notes.len();
            if let Part::Rank(name) = part {
                copy.rank = entries.range::<_, Short>(..=name).count() as u64;
            }
            if let Part::Tally(from, to) = part
                && from <= to
            {
                let mut tally = BTreeMap::<&[u8], u64>::new();
                for (_, note) in notes.range::<_, Short>(from..=to) {
                    *tally.entry(unpack(note).first().copied().unwrap_or_default()).or_default() +=
                        1;
                }
                for (word, count) in tally {
                    let name = Short::from(&[from, word].concat()[..]);
                    copy.set(&name, &pack(&[count.to_string()]));
                }
            }
        }
        copy.left_out = self.count() - copy.len() as u64;
        copy
    }
}
