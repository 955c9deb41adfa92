//! What a stream knows of its consumer groups, and what consumers do.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::resp::command::Call;
use crate::resp::draft::Draft;
use crate::resp::fault::Fault;
use crate::resp::reply::Reply;
use crate::resp::values::{entries, entry};
use crate::types::clock::TimestampMs;
use crate::types::elements::{
    Elements, EntryId, GROUP, Kind, PENDING, Part, PendingFilter, Short, Step as Change, pack,
    unpack,
};
use crate::types::key::Key;
use crate::types::txn::OpError;

/// The most entries that a consumer gets at once.
pub(super) const READ_MAX: i64 = 10_000;
/// The longest name of a group or a consumer, in bytes. Each pending entry has both.
const NAME_BYTES_MAX: usize = 256;
/// A consumer that gets nothing is noted only this often, in milliseconds. Each note is a write.
const SEEN_MS: u64 = 10_000;

/// A group. These are the notes about the group `jobs`:
///
/// | name | value |
/// |---|---|
/// | `consumer group 4:jobs` | the last entry that a consumer got, and how many they have got |
/// | `consumer group 4:jobs/ann` | when `ann` last asked for entries, and when she last got some |
/// | `pending entry 4:jobs#17-0` | who has got this entry, when, and how often; until `XACK` |
///
/// Times are in milliseconds. The numbers of ids have 20 digits, so that the names are in order.
#[derive(Clone)]
pub(super) struct Group {
    pub(super) name: Bytes,
    /// What follows [`GROUP`] and [`PENDING`] in the names of its notes.
    id: Vec<u8>,
}

/// What a stream knows of a group.
#[derive(Default)]
pub(super) struct State {
    pub(super) last: EntryId,
    /// Unknown if the group did not begin with the first entry.
    pub(super) read: Option<u64>,
}

/// An entry that a consumer has got, and has not acknowledged.
#[derive(Clone)]
pub(super) struct Pending {
    pub(super) id: EntryId,
    pub(super) consumer: Bytes,
    pub(super) since: TimestampMs,
    pub(super) times: u64,
}

fn number(word: Option<&&[u8]>) -> Option<u64> {
    std::str::from_utf8(word?).ok()?.parse().ok()
}

impl State {
    fn to_value(&self) -> Short {
        let read = self.read.map_or(String::new(), |read| read.to_string());
        pack(&[self.last.to_string(), read])
    }

    fn of_value(value: &[u8]) -> Self {
        let words = unpack(value);
        let last = words.first().and_then(|id| EntryId::parse(id, 0)).unwrap_or_default();
        Self { last, read: number(words.get(1)) }
    }
}

impl Pending {
    fn to_value(&self) -> Short {
        pack(&[
            &self.consumer[..],
            self.since.to_string().as_bytes(),
            self.times.to_string().as_bytes(),
        ])
    }

    pub(super) fn idle_ms(&self, now: TimestampMs) -> u64 {
        now.saturating_sub(self.since)
    }
}

impl Group {
    pub(super) fn new(name: &Bytes) -> Self {
        let id = [format!("{}:", name.len()).as_bytes(), name].concat();
        Self { name: name.clone(), id }
    }

    pub(super) fn of(call: &Call<'_>, at: usize) -> Result<Self, Fault> {
        Ok(Self::new(&name(call.word(at)?)?))
    }

    /// The groups that these notes are about.
    pub(super) fn all(stream: &Elements) -> Vec<Self> {
        let groups = stream.notes().filter_map(|(name, _)| {
            let rest = name.strip_prefix(GROUP.as_bytes())?;
            let colon = rest.iter().position(|byte| *byte == b':')?;
            let length = usize::try_from(number(Some(&&rest[..colon]))?).ok()?;
            let name = rest.get(colon + 1..)?;
            (name.len() == length).then(|| Self::new(&Bytes::copy_from_slice(name)))
        });
        groups.collect()
    }

    pub(super) fn name_of(&self, rest: &[u8]) -> Short {
        Short::from(&[GROUP.as_bytes(), &self.id, rest].concat()[..])
    }

    pub(super) fn consumer(&self, consumer: &[u8]) -> Short {
        self.name_of(&[b"/", consumer].concat())
    }

    pub(super) fn pending(&self, EntryId { ms, number }: EntryId) -> Short {
        let entry = format!("#{ms:020}-{number:020}");
        Short::from(&[PENDING.as_bytes(), &self.id, entry.as_bytes()].concat()[..])
    }

    /// A note about what the stream knows of the group.
    pub(super) fn note(&self, state: &State) -> (Short, Short) {
        (self.name_of(b""), state.to_value())
    }

    /// The notes about all groups.
    pub(super) fn notes_of_all() -> Part {
        let [from, to] =
            [&b""[..], b"\xff"].map(|end| Short::from(&[GROUP.as_bytes(), end].concat()[..]));
        Part::Between(from, to, i64::MAX)
    }

    /// All notes about the group.
    pub(super) fn notes(&self) -> [Part; 2] {
        let [first, last] = [EntryId::default(), EntryId::MAX].map(|id| self.pending(id));
        let pending = Part::Between(first, last, i64::MAX);
        [pending, Part::Between(self.name_of(b""), self.name_of(b"\xff"), i64::MAX)]
    }

    /// Up to `count` pending entries from one id to another, which a consumer, or any, has got no
    /// later than `until`.
    pub(super) fn got(
        &self,
        (from, to): (EntryId, EntryId),
        (consumer, until): (Option<&Bytes>, TimestampMs),
        count: i64,
    ) -> Part {
        let (names, consumer) = ((self.pending(from), self.pending(to)), consumer.map(Short::from));
        Part::Pending(Box::new(PendingFilter { names, consumer, until, count }))
    }

    /// How many pending entries each consumer has.
    pub(super) fn tally(
        &self,
        draft: &mut Draft,
        key: &Key,
    ) -> Result<BTreeMap<Bytes, u64>, Fault> {
        let [first, last] = [EntryId::default(), EntryId::MAX].map(|id| self.pending(id));
        let tally = part(draft, key, Part::Tally(first.clone(), last))?;
        let counts = tally.notes().filter_map(|(name, value)| {
            let consumer = Bytes::copy_from_slice(name.strip_prefix(&first[..])?);
            Some((consumer, number(unpack(value).first())?))
        });
        Ok(counts.collect())
    }

    pub(super) fn state(&self, stream: &Elements) -> Option<State> {
        stream.get(&self.name_of(b"")).map(|value| State::of_value(&value))
    }

    /// The names of consumers, and when they last asked for entries, and got some.
    pub(super) fn consumers(&self, stream: &Elements) -> Vec<(Bytes, TimestampMs, TimestampMs)> {
        let start = self.consumer(b"");
        let own = stream.part(&Part::Between(start.clone(), self.name_of(b"\xff"), i64::MAX));
        let consumers = own.notes().filter_map(|(name, value)| {
            let name = name.strip_prefix(&start[..])?;
            let words = unpack(value);
            let time = |at| number(words.get(at)).unwrap_or(0);
            Some((Bytes::copy_from_slice(name), time(0), time(1)))
        });
        consumers.collect()
    }

    /// The pending entries among these notes of a stream, in order.
    pub(super) fn all_pending(&self, stream: &Elements) -> Vec<Pending> {
        let pending = stream.notes().filter_map(|(name, value)| {
            let rest = name.strip_prefix(PENDING.as_bytes())?.strip_prefix(&self.id[..])?;
            let id = rest.strip_prefix(b"#")?;
            let words = unpack(value);
            let consumer = Bytes::copy_from_slice(words.first()?);
            let [since, times] = [1, 2].map(|at| number(words.get(at)).unwrap_or(0));
            Some(Pending { id: EntryId::parse(id, 0)?, consumer, since, times })
        });
        pending.collect()
    }

    pub(super) fn missing(&self, key: &Bytes) -> Fault {
        let [key, name] = [key, &self.name].map(|it| String::from_utf8_lossy(it));
        Fault::Refused(format!("NOGROUP No such key '{key}' or consumer group '{name}'"))
    }
}

/// A consumer of a group, in one command.
pub(super) struct Consumer<'a> {
    pub(super) group: &'a Group,
    pub(super) name: &'a Bytes,
    pub(super) key: &'a Key,
    /// The word that names the stream.
    pub(super) shown: &'a Bytes,
}

impl Consumer<'_> {
    /// What the stream knows of the group, and when the consumer last asked for entries, and got
    /// some.
    pub(super) fn look(
        &self,
        draft: &mut Draft,
    ) -> Result<(State, Option<(TimestampMs, TimestampMs)>), Fault> {
        let names = vec![self.group.name_of(b""), self.group.consumer(self.name)];
        let about = draft.part(self.key, Kind::Stream, Part::Names(names))?;
        let state = self.group.state(&about);
        let state = state.ok_or_else(|| self.group.missing(self.shown))?;
        let seen = self.group.consumers(&about).pop().map(|(_, asked, got)| (asked, got));
        Ok((state, seen))
    }

    /// Notes that the consumer has asked for entries, and got these.
    pub(super) fn note(
        &self,
        draft: &mut Draft,
        seen: Option<(TimestampMs, TimestampMs)>,
        pending: &[Pending],
        state: Option<State>,
    ) -> Result<(), Fault> {
        let now = draft.now();
        let has_got = state.is_some() || !pending.is_empty();
        if !has_got && seen.is_some_and(|(asked, _)| now.saturating_sub(asked) < SEEN_MS) {
            return Ok(());
        }
        let got = if has_got { now } else { seen.map_or(0, |(_, got)| got) };
        let times = pack(&[now.to_string(), got.to_string()]);
        let mut pairs = vec![(self.group.consumer(self.name), times)];
        pairs.extend(state.map(|state| self.group.note(&state)));
        pairs.extend(pending.iter().map(|it| (self.group.pending(it.id), it.to_value())));
        set(draft, self.key, pairs)
    }

    /// Gives the consumer the next entries, and returns them.
    pub(super) fn read_new(
        &self,
        draft: &mut Draft,
        count: i64,
        no_ack: bool,
    ) -> Result<Vec<Reply>, Fault> {
        let (state, seen) = self.look(draft)?;
        let Some(next) = state.last.next() else { return Ok(Vec::new()) };
        let mut count = count.min(READ_MAX);
        let found = loop {
            let part = Part::Between(next.to_name(), EntryId::MAX.to_name(), count);
            match draft.part(self.key, Kind::Stream, part) {
                // The entries are long. The consumer gets the others later.
                Err(fault) if fault == OpError::TooLong.into() && count > 1 => {
                    count = (count / 8).max(1);
                }
                found => break found?,
            }
        };
        let (now, consumer) = (draft.now(), self.name.clone());
        let ids = found.members().filter_map(|name| EntryId::of_name(name));
        let pending =
            ids.map(|id| Pending { id, consumer: consumer.clone(), since: now, times: 1 });
        let mut pending: Vec<Pending> = pending.collect();
        let state = pending.last().map(|last| State {
            last: last.id,
            read: state.read.map(|read| read.saturating_add(pending.len() as u64)),
        });
        if no_ack {
            pending.clear();
        }
        self.note(draft, seen, &pending, state)?;
        Ok(entries(&found))
    }

    /// Returns entries again that the consumer has got, and has not acknowledged.
    pub(super) fn read_old(
        &self,
        draft: &mut Draft,
        after: EntryId,
        count: i64,
    ) -> Result<Vec<Reply>, Fault> {
        let (_, seen) = self.look(draft)?;
        let from = after.next().unwrap_or(EntryId::MAX);
        let own = (Some(self.name), TimestampMs::MAX);
        let own = self.group.got((from, EntryId::MAX), own, count.min(READ_MAX));
        let mut pending = self.group.all_pending(&part(draft, self.key, own)?);
        let found = self.entries(draft, &pending)?;
        for it in &mut pending {
            (it.since, it.times) = (draft.now(), it.times.saturating_add(1));
        }
        self.note(draft, seen, &pending, None)?;
        let reply = |it: &Pending| {
            let removed = || Reply::Array(vec![Reply::bulk(it.id.to_string()), Reply::NilArray]);
            found.get(&it.id).cloned().unwrap_or_else(removed)
        };
        Ok(pending.iter().map(reply).collect())
    }

    /// Up to `count` pending entries of all consumers, from one id to another.
    pub(super) fn pending(
        &self,
        draft: &mut Draft,
        (from, to): (EntryId, EntryId),
        count: i64,
    ) -> Result<Vec<Pending>, Fault> {
        let [from, to] = [from, to].map(|id| self.group.pending(id));
        let notes = part(draft, self.key, Part::Between(from, to, count))?;
        Ok(self.group.all_pending(&notes))
    }

    /// Those of these entries that the stream still has.
    fn entries(
        &self,
        draft: &mut Draft,
        pending: &[Pending],
    ) -> Result<BTreeMap<EntryId, Reply>, Fault> {
        let names = pending.iter().map(|it| it.id.to_name()).collect();
        let found = part(draft, self.key, Part::Names(names))?;
        let entries = found
            .fields()
            .map(|(name, value)| (EntryId::of_name(name).unwrap_or_default(), entry(name, value)));
        Ok(entries.collect())
    }

    /// Gives the consumer pending entries. Returns their replies, and the ids of those that the
    /// stream has no longer. They are not pending any more.
    pub(super) fn claim(
        &self,
        draft: &mut Draft,
        mut pending: Vec<Pending>,
        only_ids: bool,
    ) -> Result<(Vec<Reply>, Vec<EntryId>), Fault> {
        let (_, seen) = self.look(draft)?;
        let found = self.entries(draft, &pending)?;
        let gone = pending.extract_if(.., |it| !found.contains_key(&it.id));
        let gone: Vec<EntryId> = gone.map(|it| it.id).collect();
        for it in &mut pending {
            it.consumer = self.name.clone();
        }
        self.note(draft, seen, &pending, None)?;
        if !gone.is_empty() {
            let names = gone.iter().map(|id| self.group.pending(*id)).collect();
            draft.edit(self.key, Kind::Stream, Change::Remove(Part::Names(names)))?;
        }
        let reply = |it: &Pending| {
            if only_ids { Reply::bulk(it.id.to_string()) } else { found[&it.id].clone() }
        };
        Ok((pending.iter().map(reply).collect(), gone))
    }
}

/// The name of a group or a consumer.
pub(super) fn name(word: &Bytes) -> Result<Bytes, Fault> {
    if word.len() > NAME_BYTES_MAX {
        let text = "names of groups and consumers can have at most";
        return Err(Fault::error(format!("{text} {NAME_BYTES_MAX} bytes")));
    }
    Ok(word.clone())
}

/// A part of a stream. If it is too long for a transaction, the draft gets the whole stream.
pub(super) fn part(draft: &mut Draft, key: &Key, part: Part) -> Result<Elements, Fault> {
    match draft.part(key, Kind::Stream, part) {
        Err(fault) if fault == OpError::TooLong.into() => draft.elements(key, Kind::Stream),
        found => found,
    }
}

pub(super) fn set(draft: &mut Draft, key: &Key, pairs: Vec<(Short, Short)>) -> Result<(), Fault> {
    draft.edit(key, Kind::Stream, Change::Set { pairs, only_new: false }).map(drop)
}
