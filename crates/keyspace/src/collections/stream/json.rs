//! A stream as JSON: a list of pairs, each with a label and a list of alternating names and values.
//! All of these are strings. Bytes that are not UTF-8 are [`escaped`].
//!
//! ```json
//! [["1-0",["job","a"]],
//!  ["3-0",["job","c"]],
//!  ["stream",["last-generated-id","3-0","max-deleted-entry-id","2-0","entries-added","3"]],
//!  ["group",["name","workers","last-delivered-id","1-0","entries-read","1"]],
//!  ["consumer",["name","ann","seen-time","1700000000000","active-time","1700000000000"]],
//!  ["pending",["id","1-0","delivery-time","1700000000000","delivery-count","1"]]]
//! ```
//!
//! - The entries come first. Their label is their id.
//! - `stream` is omitted if the entries imply it, that is, if no entry was ever removed.
//! - Each `group` is followed by its consumers, and each `consumer` by its `pending` entries.
//! - A group's `released` entries (`XNACK`) follow its consumers.
//! - `idmp-limits`, `idmp-counts` and each IDMP entry (labelled `receipt`) come last, if the stream
//!   uses `IDMP`.
//! - The names have a fixed order, and are those of `XINFO STREAM FULL`. Times are milliseconds
//!   since the Unix epoch. An unknown `entries-read` or `active-time` is the empty string.
//! - Groups and consumers are sorted by name, and pending entries by id. When parsing, only the
//!   entries may be in any order.

use std::str::FromStr;

use super::encoding::{ConsumerRecord, Extension, GroupExtension, GroupRecord, StreamRecord};
use super::{
    Activity, Delivery, EntryId, Fields, IdmpEntry, Metadata, Position, ReleasedEntry, Stream,
};
use crate::collections::Element;
use crate::encoding::escaped;
use crate::encoding::escaped::to_text;

/// The label and the names of a pair that is not an entry.
type PairLayout<const N: usize = 3> = (&'static str, [&'static str; N]);

const STREAM: PairLayout =
    ("stream", ["last-generated-id", "max-deleted-entry-id", "entries-added"]);
const GROUP: PairLayout = ("group", ["name", "last-delivered-id", "entries-read"]);
const CONSUMER: PairLayout = ("consumer", ["name", "seen-time", "active-time"]);
const PENDING: PairLayout = ("pending", ["id", "delivery-time", "delivery-count"]);
const RELEASED: PairLayout = ("released", ["id", "order", "delivery-count"]);
const LIMITS: PairLayout<2> = ("idmp-limits", ["idmp-duration", "idmp-maxsize"]);
const COUNTS: PairLayout<2> = ("idmp-counts", ["iids-added", "iids-duplicates"]);
const IDMP_ENTRY: PairLayout = ("receipt", ["id", "pid", "iid"]);

impl Stream {
    pub(in crate::collections) fn render_json(&self, json: &mut Vec<u8>) {
        json.push(b'[');
        for (id, fields) in self.range(EntryId::ALL) {
            write(json, &id.to_string(), &fields.items().map(to_text).collect::<Vec<_>>());
        }

        let optional =
            |number: Option<u64>| number.map(|number| number.to_string()).unwrap_or_default();
        if self.metadata != implied(self.top_id(), self.len()) {
            let Metadata { last_id, max_deleted_id: deleted, entries_added: added } = self.metadata;
            trailer(json, STREAM, [last_id.to_string(), deleted.to_string(), added.to_string()]);
        }

        for (name, group) in &self.groups {
            let Position { last_delivered: id, entries_read } = group.position;
            trailer(json, GROUP, [to_text(name).into(), id.to_string(), optional(entries_read)]);
            for (name, consumer) in group.consumers() {
                let Activity { seen_time: seen, active_time } = consumer.activity;
                let values = [to_text(name).into(), seen.to_string(), optional(active_time)];
                trailer(json, CONSUMER, values);
                for (id, entry) in group.pending_of(name, EntryId::ALL) {
                    let Delivery { time, count } = entry.delivery;
                    trailer(json, PENDING, [id.to_string(), time.to_string(), count.to_string()]);
                }
            }
            for ReleasedEntry { id, order, count } in group.released() {
                trailer(json, RELEASED, [id.to_string(), order.to_string(), count.to_string()]);
            }
        }
        if self.idmp.is_used() {
            let settings = self.idmp.settings();
            trailer(json, LIMITS, [settings.duration_s.to_string(), settings.max_size.to_string()]);
            trailer(json, COUNTS, [settings.added.to_string(), settings.duplicates.to_string()]);
        }
        for IdmpEntry { id, producer, iid } in self.idmp.iter() {
            trailer(
                json,
                IDMP_ENTRY,
                [id.to_string(), to_text(producer).into(), to_text(iid).into()],
            );
        }

        json.pop_if(|last| *last == b',');
        json.push(b']');
    }

    pub(in crate::collections) fn parse_json(json: &str) -> serde_json::Result<Self> {
        let mut record = StreamRecord::default();
        let mut metadata = None;
        let mut extension = Extension::default();
        for (label, items) in serde_json::from_str::<Vec<(String, Vec<String>)>>(json)? {
            if parse_pair(&label, &items, &mut record, &mut extension, &mut metadata).is_none() {
                let example = r#"an entry is like ["1-0",["field","value"]]"#;
                let text = format!("invalid pair \"{label:.64}\"; {example}");
                return Err(serde::de::Error::custom(text));
            }
        }

        record.entries.sort_by_key(|(id, _)| *id);
        let top_id = record.entries.last().map_or(EntryId::MIN, |(id, _)| *id);
        record.metadata = metadata.unwrap_or(implied(top_id, record.entries.len()));
        let stream = Self::try_from(record).and_then(|stream| extension.add_to(stream));
        stream.map_err(serde::de::Error::custom)
    }
}

/// The metadata of a stream from which no entry was removed.
fn implied(last_id: EntryId, entries: usize) -> Metadata {
    Metadata { last_id, max_deleted_id: EntryId::MIN, entries_added: entries as u64 }
}

/// Appends a pair and a comma.
fn write(json: &mut Vec<u8>, label: &str, items: &[impl serde::Serialize]) {
    serde_json::to_writer(&mut *json, &(label, items)).expect("memory takes any strings");
    json.push(b',');
}

/// Appends a pair that is not an entry.
fn trailer<const N: usize>(json: &mut Vec<u8>, layout: PairLayout<N>, values: [String; N]) {
    let items = layout.1.into_iter().zip(values).flat_map(|(name, value)| [name.into(), value]);
    write(json, layout.0, &items.collect::<Vec<_>>());
}

/// The values of a pair, if it has this layout.
fn values<'a, const N: usize>(
    label: &str,
    items: &'a [String],
    layout: PairLayout<N>,
) -> Option<[&'a String; N]> {
    let fits = label == layout.0 && items.len() == 2 * N && items.iter().step_by(2).eq(layout.1);
    fits.then(|| std::array::from_fn(|at| &items[2 * at + 1]))
}

/// Adds a pair to a stream. Returns `None` if the pair is invalid.
fn parse_pair(
    label: &str,
    items: &[String],
    stream: &mut StreamRecord,
    extension: &mut Extension,
    metadata: &mut Option<Metadata>,
) -> Option<()> {
    let element = |text: &str| Element::from(&escaped::to_bytes(text)[..]);
    let optional = |text: &str| if text.is_empty() { Some(None) } else { parse(text).map(Some) };

    if let Some([last, deleted, added]) = values(label, items, STREAM) {
        let last_id = parse(last)?;
        let max_deleted_id = parse(deleted)?;
        *metadata = Some(Metadata { last_id, max_deleted_id, entries_added: parse(added)? });
    } else if let Some([name, id, read]) = values(label, items, GROUP) {
        let position = Position { last_delivered: parse(id)?, entries_read: optional(read)? };
        stream.groups.push((element(name), GroupRecord { position, consumers: Vec::new() }));
        extension.groups.push(GroupExtension::default());
    } else if let Some([name, seen, active]) = values(label, items, CONSUMER) {
        let activity = Activity { seen_time: parse(seen)?, active_time: optional(active)? };
        let (_, group) = stream.groups.last_mut()?;
        group.consumers.push((element(name), ConsumerRecord { activity, pending: Vec::new() }));
    } else if let Some([id, time, count]) = values(label, items, PENDING) {
        let (_, consumer) = stream.groups.last_mut()?.1.consumers.last_mut()?;
        consumer.pending.push((parse(id)?, Delivery { time: parse(time)?, count: parse(count)? }));
    } else if let Some([id, order, count]) = values(label, items, RELEASED) {
        let entry = ReleasedEntry { id: parse(id)?, order: parse(order)?, count: parse(count)? };
        extension.groups.last_mut()?.released.push(entry);
    } else if let Some([duration, max_size]) = values(label, items, LIMITS) {
        extension.settings.duration_s = parse(duration)?;
        extension.settings.max_size = parse(max_size)?;
    } else if let Some([added, duplicates]) = values(label, items, COUNTS) {
        extension.settings.added = parse(added)?;
        extension.settings.duplicates = parse(duplicates)?;
    } else if let Some([id, producer, iid]) = values(label, items, IDMP_ENTRY) {
        let entry = IdmpEntry { id: parse(id)?, producer: element(producer), iid: element(iid) };
        extension.idmp.push(entry);
    } else {
        let items: Vec<_> = items.iter().map(|item| escaped::to_bytes(item)).collect();
        stream.entries.push((parse(label)?, Fields::new(&items)?));
    }
    Some(())
}

fn parse<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}
