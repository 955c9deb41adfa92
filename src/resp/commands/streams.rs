//! Streams.

use std::time::Duration;

use bytes::Bytes;

use crate::resp::command::{Call, Command, Keys};
use crate::resp::draft::Draft;
use crate::resp::fault::Fault;
use crate::resp::reply::Reply;
use crate::resp::step::{Follow, Step};
use crate::resp::values::{entries, integer};
use crate::types::elements::{Edit, EntryId, Kind, Part, Short, Step as Change, pack};
use crate::types::key::Key;

/// `~` allows a stream to be this much longer, so that fewer commands have to remove entries.
const ROUGHLY: u64 = 100;

pub(super) const COMMANDS: &[Command] = &[
    Command::write("xadd", -5, Keys::FIRST, xadd),
    Command::write("xdel", -3, Keys::FIRST, |call| {
        let ids = (2..call.words.len()).map(|at| Ok(id(call, at, 0)?.to_name()));
        let step = Change::Remove(Part::Names(ids.collect::<Result<_, Fault>>()?));
        Ok(Step::edit((call.key(1)?, None), Edit { kind: Kind::Stream, step }, Reply::Integer))
    }),
    Command::read("xlen", 2, Keys::FIRST, |call| {
        Ok(Step::part(call.key(1)?, Kind::Stream, Part::COUNT, |it| Ok(Reply::count(it.count()))))
    }),
    Command::read("xrange", -4, Keys::FIRST, |call| range(call, false)),
    Command::read("xread", -4, Keys::STREAMS, xread),
    Command::read("xrevrange", -4, Keys::FIRST, |call| range(call, true)),
    Command::write("xtrim", -4, Keys::FIRST, |call| {
        let (key, (trim, end)) = (call.key(1)?, Trim::of(call, 2)?);
        let trim = trim.filter(|_| end == call.words.len()).ok_or_else(Fault::syntax)?;
        Ok(Step::draft(move |draft| trim.run(draft, &key, 0).map(Reply::Integer)))
    }),
];

pub(super) fn invalid_id() -> Fault {
    Fault::error("Invalid stream ID specified as stream command argument")
}

/// The id at this place. One without a number gets `default`.
pub(super) fn id(call: &Call<'_>, at: usize, default: u64) -> Result<EntryId, Fault> {
    EntryId::parse(call.word(at)?, default).ok_or_else(invalid_id)
}

/// Which entries of a stream stay.
#[derive(Clone, Copy)]
enum Trim {
    Newest { count: u64, roughly: bool },
    From(EntryId),
}

impl Trim {
    /// Whether not even a new entry stays.
    fn removes(self, id: EntryId) -> bool {
        match self {
            Self::Newest { count, roughly } => count == 0 && !roughly,
            Self::From(first) => id < first,
        }
    }

    /// `MAXLEN | MINID [= | ~] threshold [LIMIT count]`, if it is at this place, and the place
    /// behind it.
    fn of(call: &Call<'_>, at: usize) -> Result<(Option<Self>, usize), Fault> {
        let is_length = call.is(at, "maxlen");
        if !is_length && !call.is(at, "minid") {
            return Ok((None, at));
        }
        let roughly = call.is(at + 1, "~");
        let at = if roughly || call.is(at + 1, "=") { at + 2 } else { at + 1 };
        let trim = if is_length {
            let count = call.integer(at)?;
            let count = u64::try_from(count);
            let count = count.map_err(|_| Fault::error("The MAXLEN argument must be >= 0."))?;
            Self::Newest { count, roughly }
        } else {
            Self::From(id(call, at, 0)?)
        };
        if !call.is(at + 1, "limit") {
            return Ok((Some(trim), at + 1));
        }
        if !roughly {
            let text = "syntax error, LIMIT cannot be used without the special ~ option";
            return Err(Fault::error(text));
        }
        call.integer(at + 2)?;
        Ok((Some(trim), at + 3))
    }

    /// Removes entries before others are added. Returns their number.
    fn run(self, draft: &mut Draft, key: &Key, added: u64) -> Result<i64, Fault> {
        let held = draft.part(key, Kind::Stream, Part::COUNT)?.count();
        let part = match self {
            Self::Newest { count, roughly } => {
                let excess = (held + added).saturating_sub(count).min(held);
                // A stream of few long entries has no room for a hundred more.
                let tolerated = if added > 0 { ROUGHLY.min(count / 5) } else { ROUGHLY };
                if excess == 0 || roughly && excess < tolerated {
                    return Ok(0);
                }
                Part::Places(0, i64::try_from(excess - 1).unwrap_or(i64::MAX))
            }
            Self::From(first) => {
                let Some(last) = first.previous().filter(|_| held > 0) else { return Ok(0) };
                Part::Between(EntryId::default().to_name(), last.to_name(), i64::MAX)
            }
        };
        draft.edit(key, Kind::Stream, Change::Remove(part))
    }
}

/// `XADD key [NOMKSTREAM] [trim] * | id field value [field value ...]`
fn xadd(call: &Call<'_>) -> Result<Step, Fault> {
    let key = call.key(1)?;
    let is_first = call.is(2, "nomkstream");
    let (trim, at) = Trim::of(call, if is_first { 3 } else { 2 })?;
    let is_second = !is_first && call.is(at, "nomkstream");
    let (creates, at) = (!is_first && !is_second, at + usize::from(is_second));
    let fields = call.words.get(at + 1..).unwrap_or_default();
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return Err(Fault::arity("xadd"));
    }
    let word = call.word(at)?;
    let ms = word.strip_suffix(b"-*");
    let given = match ms {
        _ if &word[..] == b"*" => None,
        Some(ms) => Some(EntryId::parse(ms, 0).ok_or_else(invalid_id)?),
        None => Some(id(call, at, 0)?),
    };
    let is_exact = given.is_some() && ms.is_none();
    if is_exact && given == Some(EntryId::default()) {
        return Err(Fault::error("The ID specified in XADD must be greater than 0-0"));
    }
    let entry = pack(fields);
    Ok(Step::draft(move |draft| {
        let last = draft.part(&key, Kind::Stream, Part::COUNT)?.last_id();
        if last.is_none() && !creates {
            return Ok(Reply::Nil);
        }
        let next = last.unwrap_or_default().next();
        let at_least = given.unwrap_or(EntryId { ms: draft.now(), number: 0 });
        let id = match next {
            Some(next) if is_exact => Some(at_least).filter(|id| *id >= next),
            Some(next) => {
                Some(next.max(at_least)).filter(|id| given.is_none() || id.ms == at_least.ms)
            }
            None => None,
        };
        let id = id.ok_or_else(|| {
            Fault::error(
                "The ID specified in XADD is equal or smaller than the target stream top item",
            )
        })?;
        // Before that, there may be no room.
        if let Some(trim) = trim {
            trim.run(draft, &key, 1)?;
        }
        let pairs = vec![(id.to_name(), entry.clone()), (Short::default(), id.to_name())];
        draft.edit(&key, Kind::Stream, Change::Set { pairs, only_new: false })?;
        if trim.is_some_and(|trim| trim.removes(id)) {
            let entry = Part::Names(vec![id.to_name()]);
            draft.edit(&key, Kind::Stream, Change::Remove(entry))?;
        }
        Ok(Reply::bulk(id.to_string()))
    }))
}

/// The first id of a range that begins with this word: `-`, an id, or `(` and the id before.
pub(super) fn first_id(call: &Call<'_>, at: usize) -> Result<EntryId, Fault> {
    let word = call.word(at)?;
    let empty = || Fault::error("invalid start ID for the interval");
    match word.strip_prefix(b"(") {
        _ if &word[..] == b"-" => Ok(EntryId::default()),
        Some(id) => EntryId::parse(id, 0).ok_or_else(invalid_id)?.next().ok_or_else(empty),
        None => id(call, at, 0),
    }
}

/// The last id of a range that ends with this word: `+`, an id, or `(` and the id behind.
pub(super) fn last_id(call: &Call<'_>, at: usize) -> Result<EntryId, Fault> {
    let word = call.word(at)?;
    let empty = || Fault::error("invalid end ID for the interval");
    match word.strip_prefix(b"(") {
        _ if &word[..] == b"+" => Ok(EntryId::MAX),
        Some(id) => {
            EntryId::parse(id, u64::MAX).ok_or_else(invalid_id)?.previous().ok_or_else(empty)
        }
        None => id(call, at, u64::MAX),
    }
}

/// `XRANGE key from to [COUNT count]`, or from the end: `XREVRANGE key to from [COUNT count]`
fn range(call: &Call<'_>, reverse: bool) -> Result<Step, Fault> {
    let (from, to) = if reverse { (3, 2) } else { (2, 3) };
    let (from, to) = (first_id(call, from)?, last_id(call, to)?);
    let count = match call.words.len() {
        4 => i64::MAX,
        6 if call.is(4, "count") => call.integer(5)?.max(0),
        _ => return Err(Fault::syntax()),
    };
    let part = Part::Between(from.to_name(), to.to_name(), if reverse { -count } else { count });
    Ok(Step::part(call.key(1)?, Kind::Stream, part, move |stream| {
        let mut entries = entries(&stream);
        if reverse {
            entries.reverse();
        }
        Ok(Reply::Array(entries))
    }))
}

/// `XREAD [COUNT count] [BLOCK milliseconds] STREAMS key [key ...] id [id ...]`
fn xread(call: &Call<'_>) -> Result<Step, Fault> {
    let Reading { count, patience, streams, .. } = Reading::of(call, false)?;
    let streams = streams.into_iter().map(|(key, name, after)| {
        let after = if &after[..] == b"$" { None } else { Some(EntryId::parse(after, 0)) };
        Ok((key, name, after.map(|id| id.ok_or_else(invalid_id)).transpose()?))
    });
    let streams = streams.collect::<Result<_, Fault>>()?;
    Ok(Step::Follow(Follow { streams, count, patience: patience.unwrap_or_default() }))
}

/// What `XREAD` and `XREADGROUP` read.
pub(super) struct Reading<'a> {
    /// The words for the group and the consumer.
    pub(super) group: Option<(&'a Bytes, &'a Bytes)>,
    /// The most entries of each stream.
    pub(super) count: i64,
    /// How long the client waits, if it does.
    pub(super) patience: Option<Duration>,
    pub(super) no_ack: bool,
    /// Each stream, its name in replies, and the word that says where to begin.
    pub(super) streams: Vec<(Key, Bytes, &'a Bytes)>,
}

impl<'a> Reading<'a> {
    /// `[GROUP group consumer] [COUNT count] [BLOCK ms] [NOACK] STREAMS key [key ...] id [id ...]`
    pub(super) fn of(call: &Call<'a>, of_group: bool) -> Result<Self, Fault> {
        let (mut group, mut count, mut patience, mut no_ack) = (None, i64::MAX, None, false);
        let mut at = 1;
        while !call.is(at, "streams") {
            match () {
                () if call.is(at, "count") => {
                    count = Some(call.integer(at + 1)?).filter(|it| *it > 0).unwrap_or(i64::MAX);
                }
                () if call.is(at, "block") => patience = Some(block(call, at + 1)?),
                () if of_group && call.is(at, "group") => {
                    let names = call.words.get(at + 1).zip(call.words.get(at + 2));
                    group = Some(names.ok_or_else(Fault::syntax)?);
                    at += 1;
                }
                () if of_group && call.is(at, "noack") => {
                    no_ack = true;
                    at -= 1;
                }
                () => return Err(Fault::syntax()),
            }
            at += 2;
        }
        let words = call.words.len() - at - 1;
        if words == 0 || !words.is_multiple_of(2) {
            return Err(Fault::error(if of_group {
                "Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified."
            } else {
                "Unbalanced 'xread' list of streams: for each stream key an ID, '+', or '$' must be specified."
            }));
        }
        let streams = (at + 1..at + 1 + words / 2)
            .map(|at| Ok((call.key(at)?, call.word(at)?.clone(), &call.words[at + words / 2])));
        Ok(Self { group, count, patience, no_ack, streams: streams.collect::<Result<_, Fault>>()? })
    }
}

/// How long a client waits, in milliseconds; 0 means for ever.
fn block(call: &Call<'_>, at: usize) -> Result<Duration, Fault> {
    let ms = integer(call.word(at)?);
    let ms = ms.ok_or_else(|| Fault::error("timeout is not an integer or out of range"))?;
    let ms = u64::try_from(ms).map_err(|_| Fault::error("timeout is negative"))?;
    Ok(if ms == 0 { Duration::MAX } else { Duration::from_millis(ms) })
}
