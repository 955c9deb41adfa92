//! The binary encoding of a stream: sorted lists, with each pending entry below its consumer.
//! Decoding checks the order, and rebuilds the indexes and the summary.

use imbl::OrdMap;
use serde::{Deserialize, Serialize, Serializer};

use super::{
    Activity, ConsumerGroup, Delivery, EntryId, Fields, GroupMutation, Idempotency, IdmpEntry,
    IdmpMutation, Metadata, Position, ReleasedEntry, Stream, StreamMutation,
};
use crate::collections::Element;
use crate::collections::encoding::Borrowed;
use crate::encoding::bounded::bounded;
use crate::limits::ELEMENTS_MAX;
use crate::tree::Tree;

#[derive(Default, Deserialize)]
pub(super) struct StreamRecord {
    pub(super) metadata: Metadata,
    #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
    pub(super) entries: Vec<(EntryId, Fields)>,
    #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
    pub(super) groups: Vec<(Element, GroupRecord)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct GroupRecord {
    pub(super) position: Position,
    #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
    pub(super) consumers: Vec<(Element, ConsumerRecord)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct ConsumerRecord {
    pub(super) activity: Activity,
    #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
    pub(super) pending: Vec<(EntryId, Delivery)>,
}

/// The state that the encoding of SageDB 0.1.0 has no place for.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::collections) struct Extension {
    /// One for each group, in order.
    #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
    pub(super) groups: Vec<GroupExtension>,
    pub(super) settings: Idempotency,
    #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
    pub(super) idmp: Vec<IdmpEntry>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct GroupExtension {
    #[serde(deserialize_with = "bounded::<_, _, ELEMENTS_MAX>")]
    pub(super) released: Vec<ReleasedEntry>,
}

impl Extension {
    pub(in crate::collections) fn of(stream: &Stream) -> Self {
        let groups = stream.groups.values();
        let groups = groups.map(|group| GroupExtension { released: group.released().collect() });
        Self {
            groups: groups.collect(),
            settings: stream.idmp.settings(),
            idmp: stream.idmp.iter().cloned().collect(),
        }
    }

    pub(in crate::collections) fn add_to(self, mut stream: Stream) -> Result<Stream, &'static str> {
        if self.groups.len() != stream.groups.len() || !self.settings.is_valid() {
            return Err("a stream's groups or idempotency limits are invalid");
        }

        let mut expected = stream.records() + self.idmp.len();
        let names: Vec<_> = stream.groups.keys().cloned().collect();
        for (name, GroupExtension { released }) in names.into_iter().zip(self.groups) {
            expected += released.len();
            stream.apply(&StreamMutation::Group(name, GroupMutation::Release(released)));
        }
        stream.apply(&StreamMutation::Idmp(IdmpMutation::Configure(self.settings)));
        for entry in self.idmp {
            stream.apply(&StreamMutation::Idmp(IdmpMutation::Insert(entry)));
        }
        (stream.records() == expected)
            .then_some(stream)
            .ok_or("a pending entry or a receipt is repeated")
    }
}

/// For `#[serde(serialize_with)]`: a map as a list of pairs.
pub(super) fn pairs<S: Serializer>(
    map: &OrdMap<impl Serialize + Ord, impl Serialize>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(map)
}

/// For `#[serde(serialize_with)]`: the entries as pairs of an id and its [`Fields`].
pub(super) fn entries<S: Serializer>(entries: &Tree, serializer: S) -> Result<S::Ok, S::Error> {
    let pairs = entries.iter().map(|entry| (EntryId::from_name(entry.name), Borrowed(entry.value)));
    serializer.collect_seq(pairs)
}

impl Serialize for ConsumerGroup {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let consumers = self.consumers().map(|(name, consumer)| {
            let pending = self.pending_of(name, EntryId::ALL);
            let pending = pending.map(|(id, entry)| (id, entry.delivery)).collect();
            (name.clone(), ConsumerRecord { activity: consumer.activity, pending })
        });
        GroupRecord { position: self.position, consumers: consumers.collect() }
            .serialize(serializer)
    }
}

impl TryFrom<StreamRecord> for Stream {
    type Error = &'static str;

    fn try_from(record: StreamRecord) -> Result<Self, Self::Error> {
        let mut stream = Self { metadata: record.metadata, ..Self::default() };
        for (id, fields) in sorted(record.entries)? {
            if id == EntryId::MIN || id > stream.last_id() {
                return Err("the id of an entry is 0-0, or above the last id of its stream");
            }
            stream.insert(id, &fields);
        }

        for (name, record) in sorted(record.groups)? {
            let mut group = ConsumerGroup::default();
            group.position = record.position;
            for (name, ConsumerRecord { activity, pending }) in sorted(record.consumers)? {
                let expected = group.pending_count() + pending.len();
                group.set_consumer(&name, activity, sorted(pending)?);
                if group.pending_count() != expected {
                    return Err("an entry is pending for two consumers of a group");
                }
            }
            stream.insert_group(name, group);
        }
        Ok(stream)
    }
}

fn sorted<K: Ord, V>(pairs: Vec<(K, V)>) -> Result<impl Iterator<Item = (K, V)>, &'static str> {
    let is_sorted = pairs.is_sorted_by(|(left, _), (right, _)| left < right);
    is_sorted.then(|| pairs.into_iter()).ok_or("a stream's ids or names are repeated or unsorted")
}
