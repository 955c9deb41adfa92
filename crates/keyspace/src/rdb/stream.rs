//! Streams: their entries in listpacks, their metadata, and their consumer groups.
//!
//! ```text
//! node     the id that the others are relative to │ listpack
//! listpack live entries │ deleted entries │ number of fields │ field … │ 0 │ entry …
//! entry    flags │ ms │ sequence │ value …, or number of fields │ field, value … │ its length
//! ```

use std::collections::BTreeMap;
use std::io::Read;

use super::input::RdbInput;
use super::packed::{Container, Listpack, PackedItem};
use super::{RdbProblem, RdbResult, output};
use crate::collections::stream::{
    Activity, Delivery, EntryId, Fields, FieldsRef, GroupMutation, Idempotency, IdmpEntries,
    IdmpEntry, IdmpMutation, Metadata, Position, ReleasedEntry,
};
use crate::collections::{Element, Stream, StreamMutation};
use crate::encoding::number;

/// The types of streams. Each later one adds something: counters, the active time of consumers, the
/// ids of idempotent producers, and released entries.
pub(super) const TYPES: [u8; 5] = [15, COUNTERS, ACTIVE_TIME, PRODUCERS, RELEASED];
const COUNTERS: u8 = 19;
const ACTIVE_TIME: u8 = 21;
const PRODUCERS: u8 = 26;
const RELEASED: u8 = 27;

/// The flags of an entry.
const DELETED: i64 = 1;
const SAME_FIELDS: i64 = 2;
/// We end a node at this many entries or bytes, as Redis does by default.
const NODE_LEN: usize = 100;
const NODE_BYTES: usize = 4096;

const INVALID: RdbProblem = RdbProblem::Corrupt("a stream is invalid");

/// The oldest type that has all state of a stream, so that older servers can read it.
pub(super) fn written_type(stream: &Stream) -> u8 {
    if stream.is_extended() { RELEASED } else { ACTIVE_TIME }
}

pub(super) fn read(input: &mut RdbInput<'_, impl Read>, kind: u8) -> RdbResult<Stream> {
    let mut stream = Stream::default();
    for _ in 0..input.number()? {
        let base = raw_id(input.string()?.try_into().map_err(|_| INVALID)?);
        let node = input.string()?;
        read_node(input, base, &node, &mut stream)?;
    }

    let len = input.number()?;
    let last_id = id(input)?;
    let mut metadata = Metadata { last_id, max_deleted_id: EntryId::MIN, entries_added: len };
    if kind >= COUNTERS {
        let _first_id = id(input)?;
        metadata.max_deleted_id = id(input)?;
        metadata.entries_added = input.number()?;
    }
    if len != stream.len() as u64 || last_id < stream.top_id() {
        return Err(INVALID);
    }
    stream.apply(&StreamMutation::SetMetadata(metadata));

    for _ in 0..input.number()? {
        read_group(input, kind, &mut stream)?;
    }
    if kind >= PRODUCERS {
        read_idmp(input, &mut stream)?;
    }
    Ok(stream)
}

fn read_idmp(input: &mut RdbInput<'_, impl Read>, stream: &mut Stream) -> RdbResult<()> {
    let mut apply = |mutation| stream.apply(&StreamMutation::Idmp(mutation));
    let duration_s = input.number()?;
    let max_size = input.number()?;
    for _ in 0..input.number()? {
        let producer = Element::from(&input.string()?[..]);
        for _ in 0..input.number()? {
            input.charge(producer.len() + size_of::<IdmpEntry>())?;
            let iid = Element::from(&input.string()?[..]);
            let entry = IdmpEntry { id: id(input)?, producer: producer.clone(), iid };
            apply(IdmpMutation::Insert(entry));
        }
    }
    let added = input.number()?;
    let duplicates = input.number()?;
    let settings = Idempotency { duration_s, max_size, added, duplicates };
    apply(IdmpMutation::Configure(settings));
    settings.is_valid().then_some(()).ok_or(INVALID)
}

fn read_node(
    input: &RdbInput<'_, impl Read>,
    base: EntryId,
    node: &[u8],
    stream: &mut Stream,
) -> RdbResult<()> {
    let mut items = Container::Listpack.items(node);
    let mut next = || items.next().unwrap_or(Err(INVALID));
    let integer = |item: RdbResult<PackedItem<'_>>| number::integer(&item?).ok_or(INVALID);

    // The header counts live and deleted entries, and ends with a 0.
    let entries = integer(next())?.saturating_add(integer(next())?);
    let fields = (0..integer(next())?).map(|_| input.charge(0).and_then(|()| next()));
    let fields: Vec<_> = fields.collect::<RdbResult<_>>()?;
    next()?;

    for _ in 0..entries {
        let flags = integer(next())?;
        let ms = base.ms.wrapping_add_signed(integer(next())?);
        let id = EntryId { ms, sequence: base.sequence.wrapping_add_signed(integer(next())?) };

        let has_same = flags & SAME_FIELDS != 0;
        let count = if has_same { fields.len() } else { integer(next())?.try_into().unwrap_or(0) };
        let mut pairs = Vec::new();
        for at in 0..count {
            let field = fields.get(at).filter(|_| has_same).cloned().map_or_else(&mut next, Ok)?;
            input.charge(field.len())?;
            pairs.extend([field, next()?]);
        }
        // The entry's length is only for reading backwards.
        next()?;

        if flags & DELETED == 0 {
            let fields = Fields::new(&pairs).filter(|_| id > stream.last_id()).ok_or(INVALID)?;
            stream.apply(&StreamMutation::Add(id, fields));
        }
    }

    items.next().map_or(Ok(()), |_| Err(INVALID))
}

fn read_group(input: &mut RdbInput<'_, impl Read>, kind: u8, stream: &mut Stream) -> RdbResult<()> {
    let name = Element::from(&input.string()?[..]);
    let last_delivered = id(input)?;
    let entries_read = match (kind >= COUNTERS).then(|| input.number()).transpose()? {
        Some(count) => Some(count).filter(|count| *count != u64::MAX),
        None => stream.added_up_to(last_delivered),
    };
    if stream.group(&name).is_some() {
        return Err(INVALID);
    }

    let mut apply = |mutation| stream.apply(&StreamMutation::Group(name.clone(), mutation));
    apply(GroupMutation::SetPosition(Position { last_delivered, entries_read }));

    // All pending entries come first. Each must then get a consumer, or be released.
    let mut unowned = BTreeMap::new();
    for _ in 0..input.number()? {
        input.charge(0)?;
        let id = raw_id(input.array()?);
        let time = input.time()?.unwrap_or(0);
        unowned.insert(id, Delivery { time, count: input.number()? });
    }

    for _ in 0..input.number()? {
        let consumer = Element::from(&input.string()?[..]);
        let seen = input.time()?;
        let active_time = if kind >= ACTIVE_TIME { input.time()? } else { seen };
        let claimed = (0..input.number()?)
            .map(|_| unowned.remove_entry(&raw_id(input.array()?)).ok_or(INVALID))
            .collect::<RdbResult<_>>()?;
        let activity = Activity { seen_time: seen.unwrap_or(0), active_time };
        apply(GroupMutation::SetConsumer { consumer, activity, claimed });
    }

    if kind >= RELEASED {
        for order in 0..input.number()? {
            input.charge(name.len())?;
            let (id, delivery) = unowned.remove_entry(&raw_id(input.array()?)).ok_or(INVALID)?;
            apply(GroupMutation::Release(vec![ReleasedEntry { id, order, count: delivery.count }]));
        }
    }

    unowned.is_empty().then_some(()).ok_or(INVALID)
}

fn id(input: &mut RdbInput<'_, impl Read>) -> RdbResult<EntryId> {
    Ok(EntryId { ms: input.number()?, sequence: input.number()? })
}

fn raw_id(bytes: [u8; 16]) -> EntryId {
    let [ms, sequence] = [0, 1].map(|half| u64::from_be_bytes(bytes.as_chunks().0[half]));
    EntryId { ms, sequence }
}

fn raw(id: EntryId) -> Vec<u8> {
    [id.ms, id.sequence].map(u64::to_be_bytes).concat()
}

fn write_id(id: EntryId, out: &mut Vec<u8>) {
    output::number(id.ms, out);
    output::number(id.sequence, out);
}

pub(super) fn write(stream: &Stream, out: &mut Vec<u8>) {
    // The number of nodes precedes them, so they are buffered.
    let mut nodes = Vec::new();
    let mut count = 0;
    let mut entries = stream.range(EntryId::ALL).peekable();
    while entries.peek().is_some() {
        let mut node = Vec::new();
        let mut bytes = 0;
        while let Some(entry) = entries.next_if(|_| node.len() < NODE_LEN && bytes < NODE_BYTES) {
            bytes += entry.1.bytes();
            node.push(entry);
        }
        output::string(&raw(node[0].0), &mut nodes);
        output::string(&write_node(&node), &mut nodes);
        count += 1;
    }
    output::number(count, out);
    out.append(&mut nodes);

    let Metadata { last_id, max_deleted_id, entries_added } = stream.metadata();
    output::number(stream.len(), out);
    for id in [last_id, stream.first_id(), max_deleted_id] {
        write_id(id, out);
    }
    output::number(entries_added, out);

    let is_extended = stream.is_extended();
    output::number(stream.groups().len(), out);
    for (name, group) in stream.groups() {
        output::string(name, out);
        write_id(group.position().last_delivered, out);
        output::number(group.position().entries_read.unwrap_or(u64::MAX), out);

        output::number(group.pending_count(), out);
        for (id, entry) in group.pending(EntryId::ALL) {
            out.extend(raw(id));
            output::time(Some(entry.delivery.time), out);
            output::number(entry.delivery.count, out);
        }

        output::number(group.consumers().len(), out);
        for (name, consumer) in group.consumers() {
            output::string(name, out);
            output::time(Some(consumer.activity.seen_time), out);
            output::time(consumer.activity.active_time, out);
            output::number(consumer.pending_count(), out);
            group.pending_of(name, EntryId::ALL).for_each(|(id, _)| out.extend(raw(id)));
        }

        if is_extended {
            output::number(group.released_count(), out);
            group.released().for_each(|entry| out.extend(raw(entry.id)));
        }
    }
    if is_extended {
        write_idmp(stream.idmp(), out);
    }
}

fn write_idmp(idmp: &IdmpEntries, out: &mut Vec<u8>) {
    let Idempotency { duration_s, max_size, added, duplicates } = idmp.settings();
    output::number(duration_s, out);
    output::number(max_size, out);
    output::number(idmp.producers().len(), out);
    for (producer, count) in idmp.producers() {
        output::string(producer, out);
        output::number(*count, out);
        for IdmpEntry { id, iid, .. } in idmp.of(producer) {
            output::string(&iid, out);
            write_id(id, out);
        }
    }
    output::number(added, out);
    output::number(duplicates, out);
}

fn write_node(entries: &[(EntryId, FieldsRef<'_>)]) -> Vec<u8> {
    let count = |count: usize| i64::try_from(count).unwrap_or(i64::MAX);
    let base = entries[0].0;
    let fields = entries[0].1.items().step_by(2).collect::<Vec<_>>();

    let mut node = Listpack::default();
    for number in [entries.len(), 0, fields.len()] {
        node.integer(count(number));
    }
    for field in &fields {
        node.string(field);
    }
    node.integer(0);

    for (id, entry) in entries {
        // An entry with the fields of the first one stores only its values.
        let has_same = entry.items().step_by(2).eq(fields.iter().copied());
        let items: Vec<_> =
            entry.items().skip(has_same.into()).step_by(1 + usize::from(has_same)).collect();

        node.integer(if has_same { SAME_FIELDS } else { 0 });
        node.integer(id.ms.wrapping_sub(base.ms).cast_signed());
        node.integer(id.sequence.wrapping_sub(base.sequence).cast_signed());
        if !has_same {
            node.integer(count(items.len() / 2));
        }
        for item in &items {
            node.string(item);
        }
        node.integer(count(items.len() + 3 + usize::from(!has_same)));
    }
    node.finish()
}
