//! Consumer groups of streams. They are notes of their stream, so they move, expire and are saved
//! with it.

mod consumer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::resp::command::{Call, Command, Keys};
use crate::resp::commands::groups::consumer::{
    Consumer, Group, Pending, READ_MAX, State, name, part, set,
};
use crate::resp::commands::streams::{Reading, first_id, id, invalid_id, last_id};
use crate::resp::draft::Draft;
use crate::resp::fault::Fault;
use crate::resp::reply::Reply;
use crate::resp::step::{Await, OnDraft, Step};
use crate::resp::values::entries;
use crate::types::clock::TimestampMs;
use crate::types::elements::{Edit, Elements, EntryId, Kind, Part, Short, Step as Change};
use crate::types::key::Key;
use crate::types::limits::TXN_READ_BYTES_MAX;
use crate::types::txn::OpError;

/// Up to this many groups, the leader counts the entries that each has still to read.
const COUNTED_GROUPS_MAX: usize = 8;

pub(super) const COMMANDS: &[Command] = &[
    Command::write("xack", -4, Keys::FIRST, |call| {
        let group = Group::of(call, 2)?;
        let names = (3..call.words.len()).map(|at| Ok(group.pending(id(call, at, 0)?)));
        let step = Change::Remove(Part::Names(names.collect::<Result<_, Fault>>()?));
        Ok(Step::edit((call.key(1)?, None), Edit { kind: Kind::Stream, step }, Reply::Integer))
    }),
    Command::write("xautoclaim", -6, Keys::FIRST, xautoclaim),
    Command::write("xclaim", -6, Keys::FIRST, xclaim),
    Command::write("xgroup", -2, Keys(2, 2, 1), xgroup),
    Command::read("xinfo", -2, Keys(2, 2, 1), xinfo),
    Command::read("xpending", -3, Keys::FIRST, xpending),
    Command::write("xreadgroup", -7, Keys::STREAMS, xreadgroup),
];

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK ms] [NOACK] STREAMS key [key ...] id [id
/// ...]`
fn xreadgroup(call: &Call<'_>) -> Result<Step, Fault> {
    let Reading { group, count, patience, no_ack, streams } = Reading::of(call, true)?;
    let (group, consumer) = group.ok_or_else(Fault::syntax)?;
    let (group, consumer) = (Group::new(&name(group)?), name(consumer)?);
    let after = |word: &Bytes| {
        let id = EntryId::parse(word, 0);
        if &word[..] == b">" { Ok(None) } else { id.map(Some).ok_or_else(invalid_id) }
    };
    let streams = streams.into_iter().map(|(key, name, word)| Ok((key, name, after(word)?)));
    let streams = streams.collect::<Result<Vec<_>, Fault>>()?;
    let waits = streams.iter().all(|(.., after)| after.is_none());
    let line = group.name.clone();
    let run: OnDraft = Arc::new(move |draft| {
        draft.need(streams.iter().map(|(key, ..)| key))?;
        let (mut found, mut bytes) = (Vec::new(), 0);
        for (key, shown, after) in &streams {
            // The consumer gets the other new entries later.
            match after {
                None if bytes > TXN_READ_BYTES_MAX => break,
                Some(_) if bytes > TXN_READ_BYTES_MAX => return Err(OpError::TooLong.into()),
                _ => {}
            }
            let consumer = Consumer { group: &group, name: &consumer, key, shown };
            let entries = match after {
                None => consumer.read_new(draft, count, no_ack)?,
                Some(after) => consumer.read_old(draft, *after, count)?,
            };
            bytes += entries.iter().map(Reply::held_bytes).sum::<usize>();
            if after.is_some() || !entries.is_empty() {
                found.push((Reply::Bulk(shown.clone()), Reply::Array(entries)));
            }
        }
        Ok(if found.is_empty() { Reply::NilArray } else { Reply::Named(found) })
    });
    Ok(match patience.filter(|_| waits) {
        Some(patience) => Step::Await(Await { run, line, patience }),
        None => Step::Draft(run),
    })
}

/// `XCLAIM key group consumer min-idle-ms id [id ...] [IDLE ms | TIME ms] [RETRYCOUNT count]
/// [FORCE] [JUSTID] [LASTID id]`
fn xclaim(call: &Call<'_>) -> Result<Step, Fault> {
    let (key, group, name) = (call.key(1)?, Group::of(call, 2)?, name(call.word(3)?)?);
    let (shown, min_idle) = (call.word(1)?.clone(), idle_ms(call, 4)?);
    let ids = call.words[5..].iter().map_while(|word| EntryId::parse(word, 0));
    let mut ids: Vec<EntryId> = ids.collect();
    if ids.is_empty() {
        return Err(invalid_id());
    }
    let (mut idle, mut since, mut times, mut force, mut only_ids) =
        (None, None, None, false, false);
    let (mut last, mut at) = (EntryId::default(), 5 + ids.len());
    while at < call.words.len() {
        match () {
            () if call.is(at, "force") => force = true,
            () if call.is(at, "justid") => only_ids = true,
            () if call.is(at, "lastid") => {
                last = id(call, at + 1, 0)?;
                at += 1;
            }
            () => {
                let value = u64::try_from(call.integer(at + 1)?);
                let value = value.map_err(|_| Fault::error("the number is negative"))?;
                match () {
                    () if call.is(at, "idle") => idle = Some(value),
                    () if call.is(at, "time") => since = Some(value),
                    () if call.is(at, "retrycount") => times = Some(value),
                    () => return Err(Fault::syntax()),
                }
                at += 1;
            }
        }
        at += 1;
    }
    // `FORCE` would claim a repeated id as a new entry, and the reply would have a copy for each.
    let mut seen = BTreeSet::new();
    ids.retain(|id| seen.insert(*id));
    Ok(Step::draft(move |draft| {
        let consumer = Consumer { group: &group, name: &name, key: &key, shown: &shown };
        let (State { last: held, read }, _) = consumer.look(draft)?;
        if last > held {
            set(draft, &key, vec![group.note(&State { last, read })])?;
        }
        let now = draft.now();
        let names = ids.iter().map(|id| group.pending(*id)).collect();
        let held = group.all_pending(&draft.part(&key, Kind::Stream, Part::Names(names))?);
        let mut held: BTreeMap<EntryId, Pending> = held.into_iter().map(|it| (it.id, it)).collect();
        let mut claimed = Vec::new();
        for id in &ids {
            let new = || Pending { id: *id, consumer: Bytes::new(), since: 0, times: 1 };
            let Some(it) = held.remove(id).or_else(|| force.then(new)) else { continue };
            if it.idle_ms(now) >= min_idle {
                let since = idle.map(|idle| now.saturating_sub(idle)).or(since).unwrap_or(now);
                let times = times.unwrap_or(it.times.saturating_add((!only_ids).into()));
                claimed.push(Pending { since: since.min(now), times, ..it });
            }
        }
        Ok(Reply::Array(consumer.claim(draft, claimed, only_ids)?.0))
    }))
}

/// `XAUTOCLAIM key group consumer min-idle-ms start [COUNT count] [JUSTID]`
fn xautoclaim(call: &Call<'_>) -> Result<Step, Fault> {
    let (key, group, name) = (call.key(1)?, Group::of(call, 2)?, name(call.word(3)?)?);
    let (shown, min_idle) = (call.word(1)?.clone(), idle_ms(call, 4)?);
    let start = first_id(call, 5)?;
    let (mut count, mut only_ids, mut at) = (100, false, 6);
    while at < call.words.len() {
        match () {
            () if call.is(at, "justid") => only_ids = true,
            () if call.is(at, "count") => {
                count = call.integer(at + 1)?.min(READ_MAX);
                if count < 1 {
                    return Err(Fault::error("COUNT must be > 0"));
                }
                at += 1;
            }
            () => return Err(Fault::syntax()),
        }
        at += 1;
    }
    Ok(Step::draft(move |draft| {
        let consumer = Consumer { group: &group, name: &name, key: &key, shown: &shown };
        let now = draft.now();
        // Those that are not idle for long enough must not keep the command busy for ever.
        let mut rest = consumer.pending(draft, (start, EntryId::MAX), 10 * count + 1)?.into_iter();
        let most = usize::try_from(count).unwrap_or(usize::MAX);
        let (mut claimed, mut next) = (Vec::new(), None);
        for (it, looked_at) in rest.by_ref().zip(0..) {
            if looked_at == 10 * count || claimed.len() == most {
                next = Some(it.id);
                break;
            }
            if it.idle_ms(now) >= min_idle {
                let times = it.times.saturating_add((!only_ids).into());
                claimed.push(Pending { since: now, times, ..it });
            }
        }
        let (claimed, gone) = consumer.claim(draft, claimed, only_ids)?;
        let gone = gone.iter().map(|id| Reply::bulk(id.to_string())).collect();
        let next = Reply::bulk(next.unwrap_or_default().to_string());
        Ok(Reply::Array(vec![next, Reply::Array(claimed), Reply::Array(gone)]))
    }))
}

fn idle_ms(call: &Call<'_>, at: usize) -> Result<u64, Fault> {
    let ms = call.integer(at).map_err(|_| Fault::error("Invalid min-idle-time argument"))?;
    Ok(u64::try_from(ms).unwrap_or(0))
}

/// `XPENDING key group [[IDLE min-idle-ms] start end count [consumer]]`
fn xpending(call: &Call<'_>) -> Result<Step, Fault> {
    let (key, group, shown) = (call.key(1)?, Group::of(call, 2)?, call.word(1)?.clone());
    let (min_idle, at) = if call.is(3, "idle") { (idle_ms(call, 4)?, 5) } else { (0, 3) };
    let range = match call.words.len() - at.min(call.words.len()) {
        0 if at == 3 => None,
        3 | 4 => {
            let count = call.integer(at + 2)?.max(0);
            let consumer = call.words.get(at + 3).cloned();
            Some((first_id(call, at)?, last_id(call, at + 1)?, count, consumer))
        }
        _ => return Err(Fault::syntax()),
    };
    Ok(Step::draft(move |draft| {
        let consumer = Consumer { group: &group, name: &Bytes::new(), key: &key, shown: &shown };
        consumer.look(draft)?;
        let Some((from, to, count, name)) = &range else { return summary(draft, &consumer) };
        let now = draft.now();
        // Without `IDLE`, an entry counts even if the clock was set back since.
        let until = if min_idle == 0 { TimestampMs::MAX } else { now.saturating_sub(min_idle) };
        let wanted = group.got((*from, *to), (name.as_ref(), until), *count);
        let pending = group.all_pending(&part(draft, &key, wanted)?);
        let show = |it: Pending| {
            let [idle, times] = [it.idle_ms(now), it.times].map(Reply::count);
            let id = Reply::bulk(it.id.to_string());
            Reply::Array(vec![id, Reply::Bulk(it.consumer), idle, times])
        };
        Ok(Reply::Array(pending.into_iter().map(show).collect()))
    }))
}

/// The number of pending entries, the first and the last one, and how many each consumer has.
fn summary(draft: &mut Draft, consumer: &Consumer<'_>) -> Result<Reply, Fault> {
    let tally = consumer.group.tally(draft, consumer.key)?;
    let all = (EntryId::default(), EntryId::MAX);
    let mut end = |count| {
        let end = consumer.pending(draft, all, count)?.pop();
        Ok::<_, Fault>(end.map_or(Reply::Nil, |it| Reply::bulk(it.id.to_string())))
    };
    let (first, last) = (end(1)?, end(-1)?);
    let count = Reply::count(tally.values().sum::<u64>());
    let consumers = tally
        .into_iter()
        .map(|(name, count)| Reply::Array(vec![Reply::Bulk(name), Reply::bulk(count.to_string())]));
    let consumers: Vec<Reply> = consumers.collect();
    let consumers = if consumers.is_empty() { Reply::NilArray } else { Reply::Array(consumers) };
    Ok(Reply::Array(vec![count, first, last, consumers]))
}

/// `XGROUP CREATE | SETID | DESTROY | CREATECONSUMER | DELCONSUMER key group ...`
fn xgroup(call: &Call<'_>) -> Result<Step, Fault> {
    let is = |name, words| call.is(1, name) && call.words.len() == words;
    let (creates, moves) = (call.is(1, "create"), call.is(1, "setid"));
    let (destroys, adds, removes) =
        (is("destroy", 4), is("createconsumer", 5), is("delconsumer", 5));
    if !creates && !moves && !destroys && !adds && !removes {
        return Err(call.unknown_subcommand());
    }
    let (key, group, shown) = (call.key(2)?, Group::of(call, 3)?, call.word(2)?.clone());
    let place = if creates || moves { Some(Start::of(call, creates)?) } else { None };
    let name = if adds || removes { name(call.word(4)?)? } else { Bytes::new() };
    Ok(Step::draft(move |draft| {
        let names = vec![group.name_of(b""), group.consumer(&name)];
        let about = draft.part(&key, Kind::Stream, Part::Names(names))?;
        let (last, state) = (about.last_id(), group.state(&about));
        if last.is_none() && !place.as_ref().is_some_and(|place| place.makes_stream) {
            return Err(Fault::error(
                "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
            ));
        }
        if creates && state.is_some() {
            return Err(Fault::Refused("BUSYGROUP Consumer Group name already exists".into()));
        }
        if destroys && state.is_none() {
            return Ok(Reply::Integer(0));
        }
        if !creates && state.is_none() {
            return Err(group.missing(&shown));
        }
        if let Some(place) = &place {
            let last = last.unwrap_or_default();
            let at = place.id.unwrap_or(last);
            let read = place.read.or_else(|| (at == EntryId::default()).then_some(0));
            let last = (Short::default(), last.to_name());
            set(draft, &key, vec![group.note(&State { last: at, read }), last])?;
            return Ok(Reply::OK);
        }
        let consumer = Consumer { group: &group, name: &name, key: &key, shown: &shown };
        let exists = !group.consumers(&about).is_empty();
        if adds {
            if !exists {
                consumer.note(draft, None, &[], None)?;
            }
            return Ok(Reply::Integer((!exists).into()));
        }
        if destroys {
            for notes in group.notes() {
                draft.edit(&key, Kind::Stream, Change::Remove(notes))?;
            }
            return Ok(Reply::Integer(1));
        }
        let own = group.got(
            (EntryId::default(), EntryId::MAX),
            (Some(&name), TimestampMs::MAX),
            i64::MAX,
        );
        let count = draft.edit(&key, Kind::Stream, Change::Remove(own))?;
        draft.edit(&key, Kind::Stream, Change::Remove(Part::Names(vec![group.consumer(&name)])))?;
        Ok(Reply::Integer(count))
    }))
}

/// Where a group begins to read.
struct Start {
    /// `None` for the end of the stream.
    id: Option<EntryId>,
    read: Option<u64>,
    makes_stream: bool,
}

impl Start {
    /// `id | $ [MKSTREAM] [ENTRIESREAD count]`
    fn of(call: &Call<'_>, creates: bool) -> Result<Self, Fault> {
        let id = if &call.word(4)?[..] == b"$" { None } else { Some(first_id(call, 4)?) };
        let (mut read, mut makes_stream, mut at) = (None, false, 5);
        while at < call.words.len() {
            match () {
                () if creates && call.is(at, "mkstream") => makes_stream = true,
                () if call.is(at, "entriesread") => {
                    let count = call.integer(at + 1)?;
                    if count < -1 {
                        let text = "value for ENTRIESREAD must be positive or -1";
                        return Err(Fault::error(text));
                    }
                    read = u64::try_from(count).ok();
                    at += 1;
                }
                () => return Err(Fault::syntax()),
            }
            at += 1;
        }
        Ok(Self { id, read, makes_stream })
    }
}

/// `XINFO STREAM key | GROUPS key | CONSUMERS key group`
fn xinfo(call: &Call<'_>) -> Result<Step, Fault> {
    let is = |name, words| call.is(1, name) && call.words.len() == words;
    let (of_stream, of_groups) = (is("stream", 3), is("groups", 3));
    if !of_stream && !of_groups && !is("consumers", 4) {
        let text =
            "only XINFO STREAM key, XINFO GROUPS key and XINFO CONSUMERS key group are supported";
        return Err(Fault::error(text));
    }
    let (key, shown) = (call.key(2)?, call.word(2)?.clone());
    let group = call.word(3).map(Group::new).ok();
    Ok(Step::draft(move |draft| {
        let stream = part(draft, &key, Group::notes_of_all())?;
        let last = stream.last_id().ok_or_else(|| Fault::error("no such key"))?;
        if let Some(group) = &group {
            group.state(&stream).ok_or_else(|| group.missing(&shown))?;
            let (now, pending) = (draft.now(), group.tally(draft, &key)?);
            return Ok(Reply::Array(show_consumers(group, &stream, (now, &pending))));
        }
        let groups = Group::all(&stream);
        if of_groups {
            let lags = lags(draft, &key, &groups, &stream)?;
            let groups = groups.iter().zip(lags);
            let groups = groups.map(|(group, lag)| show_group(group, lag, &stream, (draft, &key)));
            return Ok(Reply::Array(groups.collect::<Result<_, _>>()?));
        }
        let ends = [0, -1].map(|at| draft.part(&key, Kind::Stream, Part::Places(at, at)));
        let [first, newest] = ends.map(|end| Ok::<_, Fault>(entries(&end?).pop()));
        Ok(map([
            ("length", Reply::count(stream.count())),
            // Some clients need these, although there is no such tree.
            ("radix-tree-keys", Reply::Integer(0)),
            ("radix-tree-nodes", Reply::Integer(0)),
            ("last-generated-id", Reply::bulk(last.to_string())),
            ("groups", Reply::count(groups.len())),
            ("first-entry", first?.unwrap_or(Reply::Nil)),
            ("last-entry", newest?.unwrap_or(Reply::Nil)),
        ]))
    }))
}

fn map<const N: usize>(pairs: [(&str, Reply); N]) -> Reply {
    Reply::Map(pairs.map(|(name, value)| (Reply::bulk(name), value)).into())
}

/// How many entries each group has still to read.
fn lags(
    draft: &mut Draft,
    key: &Key,
    groups: &[Group],
    notes: &Elements,
) -> Result<Vec<u64>, Fault> {
    let places = groups.iter().map(|group| group.state(notes).unwrap_or_default().last.to_name());
    if groups.len() <= COUNTED_GROUPS_MAX {
        let ranks = places.map(|last| part(draft, key, Part::Rank(last)));
        return ranks.map(|found| found.map(|it| it.count() - it.rank())).collect();
    }
    let stream = draft.elements(key, Kind::Stream)?;
    let ids: Vec<&Short> = stream.members().collect();
    Ok(places.map(|last| (ids.len() - ids.partition_point(|id| **id <= last)) as u64).collect())
}

fn show_group(
    group: &Group,
    lag: u64,
    notes: &Elements,
    (draft, key): (&mut Draft, &Key),
) -> Result<Reply, Fault> {
    let State { last, read } = group.state(notes).unwrap_or_default();
    Ok(map([
        ("name", Reply::Bulk(group.name.clone())),
        ("consumers", Reply::count(group.consumers(notes).len())),
        ("pending", Reply::count(group.tally(draft, key)?.values().sum::<u64>())),
        ("last-delivered-id", Reply::bulk(last.to_string())),
        ("entries-read", read.map_or(Reply::Nil, Reply::count)),
        ("lag", Reply::count(lag)),
    ]))
}

fn show_consumers(
    group: &Group,
    notes: &Elements,
    (now, pending): (TimestampMs, &BTreeMap<Bytes, u64>),
) -> Vec<Reply> {
    let show = |(name, asked, got): (Bytes, _, _)| {
        let since = |time| {
            if time == 0 { Reply::Integer(-1) } else { Reply::count(now.saturating_sub(time)) }
        };
        let own = pending.get(&name).copied().unwrap_or(0);
        map([
            ("name", Reply::Bulk(name)),
            ("pending", Reply::count(own)),
            ("idle", since(asked)),
            ("inactive", since(got)),
        ])
    };
    group.consumers(notes).into_iter().map(show).collect()
}
