//! Idempotent producers: `IDMP` and `IDMPAUTO` of `XADD`, `XIDMPRECORD` and `XCFGSET`.

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::Xxh3Default;

use super::common::{id, syntax, valued};
use crate::Keyspace;
use crate::collections::stream::{EntryId, Idempotency, IdmpEntries, IdmpEntry, IdmpMutation};
use crate::collections::{Element, Stream, StreamMutation};
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// A new IDMP entry removes at most this many expired ones.
const EXPIRED_PER_WRITE_MAX: usize = 16;
/// `XINFO STREAM` leaves at most this many expired IDMP entries out of its counts.
const EXPIRED_PER_INFO_MAX: usize = 10_000;

/// `IDMP producer iid`, or `IDMPAUTO producer`.
#[derive(Clone, Copy)]
pub(super) struct IdmpOption<'a> {
    producer: &'a Bytes,
    iid: Option<&'a Bytes>,
}

impl<'a> IdmpOption<'a> {
    /// Consumes the next option if it is one of these.
    pub(super) fn parse(args: &mut Args<'a>, earlier: Option<Self>) -> Result<Option<Self>> {
        let (name, producer, iid) = if valued(args, "idmpauto") {
            ("IDMPAUTO", args.bytes()?, None)
        } else if args.rest().len() > 2 && args.option("idmp") {
            ("IDMP", args.bytes()?, Some(args.bytes()?))
        } else {
            return Ok(None);
        };

        if earlier.is_some() {
            return Err(syntax("IDMP/IDMPAUTO specified multiple times"));
        }
        if producer.is_empty() {
            return Err(syntax(&format!("{name} requires a non-empty producer ID")));
        }
        if iid.is_some_and(Bytes::is_empty) {
            return Err(syntax("IDMP requires a non-empty idempotent ID"));
        }
        Ok(Some(Self { producer, iid }))
    }

    /// Identifies the message with these fields and values.
    pub(super) fn message(self, items: &[Bytes]) -> MessageId {
        let iid = self.iid.map_or_else(|| content_hash(items), Element::from);
        MessageId { producer: self.producer.into(), iid }
    }
}

/// The idempotent id of `IDMPAUTO`, which ignores the order of the pairs. It equals Redis's,
/// so that a producer can retry across a migration.
fn content_hash(items: &[Bytes]) -> Element {
    let pairs = items.as_chunks().0;
    let mut sums = [0_u64; 2];
    let mut xors = [0_u64; 2];
    for [field, value] in pairs {
        let mut hasher = Xxh3Default::new();
        hasher.update(field);
        hasher.update(&(field.len() as u64).to_le_bytes());
        hasher.update(value);
        for (at, half) in hasher.digest128().to_le_bytes().as_chunks().0.iter().enumerate() {
            sums[at] = sums[at].wrapping_add(u64::from_le_bytes(*half));
            xors[at] ^= u64::from_le_bytes(*half);
        }
    }

    let halves = [sums[0] ^ xors[1].rotate_left(1), sums[1] ^ xors[0].rotate_left(1)];
    halves.map(u64::to_le_bytes).as_flattened().into()
}

/// Identifies a message across the retries of its producer.
pub(super) struct MessageId {
    producer: Element,
    iid: Element,
}

impl MessageId {
    /// The entry that this message has become, unless its IDMP entry has expired.
    pub(super) fn entry(&self, db: &Keyspace<'_>, key: &Key) -> Result<Option<EntryId>> {
        db.budget.step(self.producer.len() + self.iid.len())?;
        let Some(idmp) = db.get(key)?.map(Stream::idmp) else { return Ok(None) };
        Ok(idmp.get(&self.producer, &self.iid).filter(|id| !idmp.is_expired(*id, db.now())))
    }

    /// Adds the IDMP entry. If the producer then has too many, its oldest one is removed.
    pub(super) fn record(self, db: &mut Keyspace<'_>, key: &Key, id: EntryId) -> Result<()> {
        let Self { producer, iid } = self;
        let idmp = stream(db, key)?.idmp();
        let mut settings = idmp.settings();
        settings.added = settings.added.saturating_add(1);
        let mut mutations = vec![IdmpMutation::Configure(settings)];

        let mut count = 0;
        for entry in expired(db, idmp).take(EXPIRED_PER_WRITE_MAX) {
            db.budget.step(entry.bytes())?;
            count += 1;
        }
        mutations.extend((count > 0).then_some(IdmpMutation::Expire(count)));

        let held = idmp.producers().get(&producer).copied().unwrap_or(0);
        if held as u64 >= settings.max_size && idmp.get(&producer, &iid).is_none() {
            mutations.extend(idmp.of(&producer).next().map(IdmpMutation::Remove));
        }

        mutations.push(IdmpMutation::Insert(IdmpEntry { id, producer, iid }));
        mutations.into_iter().try_for_each(|mutation| mutate(db, key, mutation))
    }
}

pub(super) fn count_duplicate(db: &mut Keyspace<'_>, key: &Key) -> Result<()> {
    let mut settings = stream(db, key)?.idmp().settings();
    settings.duplicates = settings.duplicates.saturating_add(1);
    mutate(db, key, IdmpMutation::Configure(settings))
}

/// `XIDMPRECORD key producer iid id`
pub(super) fn xidmprecord(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let message = MessageId { producer: args.bytes()?.into(), iid: args.bytes()?.into() };
    let id = id(args.bytes()?)?;
    for (name, value) in [("producer", &message.producer), ("idempotent", &message.iid)] {
        if value.is_empty() {
            return Err(CommandError::error(format!("{name} ID must be non-empty")));
        }
    }

    stream(db, &key)?.get(id).ok_or_else(|| CommandError::error("No such message in stream"))?;
    match message.entry(db, &key)? {
        Some(known) if known == id => Ok(Reply::OK),
        Some(_) if !db.context.is_importing => Err(CommandError::error(
            "IID already exists for this producer with a different stream ID",
        )),
        _ => message.record(db, &key, id).map(|()| Reply::OK),
    }
}

/// `XCFGSET key [IDMP-DURATION seconds] [IDMP-MAXSIZE count]`. A change removes all IDMP entries.
pub(super) fn xcfgset(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let old = stream(db, &key)?.idmp().settings();
    if args.is_empty() {
        return Err(CommandError::error("At least one parameter must be specified"));
    }

    let mut duration_s = None;
    let mut max_size = None;
    while !args.is_empty() {
        let (name, given, range, unit) = if valued(args, "idmp-duration") {
            ("IDMP-DURATION", &mut duration_s, Idempotency::DURATIONS_S, "seconds")
        } else if valued(args, "idmp-maxsize") {
            ("IDMP-MAXSIZE", &mut max_size, Idempotency::MAX_SIZES, "entries")
        } else {
            return Err(CommandError::syntax());
        };

        if given.is_some() {
            return Err(CommandError::error(format!("{name} specified multiple times")));
        }
        *given = u64::try_from(args.integer()?).ok().filter(|value| range.contains(value));
        if given.is_none() {
            let text = format!("{name} must be between 1 and {} {unit}", range.end());
            return Err(CommandError::error(text));
        }
    }

    let new = Idempotency {
        duration_s: duration_s.unwrap_or(old.duration_s),
        max_size: max_size.unwrap_or(old.max_size),
        ..old
    };
    if new != old {
        mutate(db, &key, IdmpMutation::Expire(usize::MAX))?;
        mutate(db, &key, IdmpMutation::Configure(new))?;
    }
    Ok(Reply::OK)
}

/// The fields of `XINFO STREAM`.
pub(super) fn info(db: &Keyspace<'_>, idmp: &IdmpEntries) -> Result<[(&'static str, Reply); 6]> {
    let mut stale = BTreeMap::<&Element, usize>::new();
    let mut producers = idmp.producers().len();
    for IdmpEntry { producer, .. } in expired(db, idmp).take(EXPIRED_PER_INFO_MAX) {
        db.budget.step(producer.len())?;
        let count = stale.entry(producer).or_default();
        *count += 1;
        // A producer doesn't count if all its messages have expired.
        producers -= usize::from(idmp.producers().get(producer) == Some(count));
    }

    let settings = idmp.settings();
    Ok([
        ("idmp-duration", Reply::count(settings.duration_s)),
        ("idmp-maxsize", Reply::count(settings.max_size)),
        ("pids-tracked", Reply::count(producers)),
        ("iids-tracked", Reply::count(idmp.count() - stale.values().sum::<usize>())),
        ("iids-added", Reply::count(settings.added)),
        ("iids-duplicates", Reply::count(settings.duplicates)),
    ])
}

fn expired<'a>(db: &Keyspace<'_>, idmp: &'a IdmpEntries) -> impl Iterator<Item = &'a IdmpEntry> {
    idmp.iter().take_while(|entry| idmp.is_expired(entry.id, db.now()))
}

fn stream<'a>(db: &'a Keyspace<'_>, key: &Key) -> Result<&'a Stream> {
    db.get(key)?.ok_or_else(CommandError::no_such_key)
}

fn mutate(db: &mut Keyspace<'_>, key: &Key, mutation: IdmpMutation) -> Result<()> {
    db.mutate(key, StreamMutation::Idmp(mutation), None).map(drop)
}
