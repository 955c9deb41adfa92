//! Copies an item in messages of bounded size: to a snapshot, or to another group.
//!
//! ```text
//! a string, or a small collection      Put
//! a large collection                   Begin  Mutate … Mutate  End
//! one that the receiver already has           Mutate … Mutate  End     only what has changed
//! ```
//!
//! The receiver must not serve an item before its last chunk. The encoding of a [`Chunk`] is part
//! of the formats of the log and of snapshots.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::TimestampMs;
use crate::collections::{Collection, Kind, Mutation, Patch};
use crate::encoding::bounded::bounded;
use crate::item::{Expiry, Item, ItemHeader, Version};
use crate::limits::CHUNK_BYTES;
use crate::value::{Data, Value};

/// One step from the item that the receiver has to that of the sender.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Chunk {
    /// The key has no item.
    Delete,
    /// The whole item.
    Put(Item),
    /// Replaces the item with an empty collection.
    Begin(Kind),
    /// Changes the collection.
    Mutate(#[serde(deserialize_with = "bounded::<_, _, CHUNK_BYTES>")] Vec<Mutation>),
    /// Completes the item.
    End {
        /// [`Item::ts`]
        ts: TimestampMs,
        /// [`Item::version`]
        version: Version,
        /// [`Item::expires`]
        expires: Expiry,
        /// The [`Collection::records`] that the receiver must have by now.
        records: usize,
        /// The same for [`Collection::bytes`].
        bytes: usize,
    },
}

/// The chunks of a collection don't fit together.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("a chunk of its collection is missing, repeated or truncated")]
pub struct CorruptChunks;

impl Chunk {
    /// Whether the item is complete after this chunk.
    pub fn is_last(&self) -> bool {
        matches!(self, Self::Delete | Self::Put(_) | Self::End { .. })
    }

    /// The header of the item that this chunk completes.
    pub fn header(&self) -> Option<ItemHeader> {
        match *self {
            Self::Put(ref item) => Some(item.header()),
            Self::End { ts, version, expires, bytes, .. } => {
                Some(ItemHeader { ts, version, expires, bytes })
            }
            Self::Delete | Self::Begin(_) | Self::Mutate(_) => None,
        }
    }

    /// The size of the data in the chunk, in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Put(item) => item.value.data.len(),
            Self::Mutate(mutations) => mutations.iter().map(Mutation::bytes).sum(),
            Self::Delete | Self::Begin(_) | Self::End { .. } => 0,
        }
    }

    /// The item after this chunk, given the one before.
    pub fn apply(&self, item: Option<Item>) -> Result<Option<Item>, CorruptChunks> {
        Ok(Some(match self {
            Self::Delete => return Ok(None),
            Self::Put(item) => item.clone(),
            Self::Begin(kind) => {
                let value = Value::collection(Collection::new(*kind));
                Item { value, ts: 0, version: 0, expires: Expiry::NEVER }
            }
            Self::Mutate(mutations) => {
                let mut item = item.ok_or(CorruptChunks)?;
                let Data::Collection(held) = &mut item.value.data else {
                    return Err(CorruptChunks);
                };
                for mutation in mutations {
                    Arc::make_mut(held).apply(mutation);
                }
                item
            }
            &Self::End { ts, version, expires, records, bytes } => {
                let value = item.ok_or(CorruptChunks)?.value;
                let held = value.as_collection().ok_or(CorruptChunks)?;
                if (held.records(), held.bytes()) != (records, bytes) {
                    return Err(CorruptChunks);
                }
                Item { value, ts, version, expires }
            }
        }))
    }
}

/// The remaining chunks of one item.
#[derive(Clone, Debug)]
pub struct Chunks {
    first: Option<Chunk>,
    /// For a large collection: its mutations, and the [`Chunk::End`].
    rest: Option<Box<(Patch, Chunk)>>,
}

impl Chunks {
    /// The chunks of the item `new`, for a receiver that has `old`.
    pub fn new(old: Option<&Item>, new: Option<Item>) -> Self {
        let Some((item, collection)) = new.as_ref().zip(new.as_ref().and_then(large)) else {
            return Self { first: Some(new.map_or(Chunk::Delete, Chunk::Put)), rest: None };
        };

        let Item { ts, version, expires, .. } = item.clone();
        let records = collection.records();
        let end = Chunk::End { ts, version, expires, records, bytes: collection.bytes() };

        let (first, patch) = match old.and_then(|old| Patch::between(large(old)?, collection)) {
            Some(patch) => (None, patch),
            None => (Some(Chunk::Begin(collection.kind())), Patch::of(collection)),
        };
        Self { first, rest: Some(Box::new((patch, end))) }
    }

    /// Whether knowing that the receiver has this item can save chunks.
    pub fn can_patch(old: &Item) -> bool {
        large(old).is_some()
    }
}

impl Iterator for Chunks {
    type Item = Chunk;

    fn next(&mut self) -> Option<Chunk> {
        let first = self.first.take();
        let next = first.or_else(|| self.rest.as_mut()?.0.next().map(Chunk::Mutate));
        next.or_else(|| self.rest.take().map(|rest| rest.1))
    }
}

/// The item's collection, if that is more than one chunk. Only a [`Chunk::Put`] carries an
/// encoding, so a collection that could have several is never split.
fn large(item: &Item) -> Option<&Collection> {
    let collection = item.value.as_collection()?;
    (collection.bytes() > CHUNK_BYTES && collection.has_canonical_encoding()).then_some(collection)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::collections::PageBounds;
    use crate::key::Key;
    use crate::limits::PAGE_BYTES;
    use crate::testing::TestDb;

    /// For each type, a command that adds element `#`, and others that change a collection.
    const COMMANDS: [&[&str]; 5] = [
        &["rpush k #@", "lpush k @", "lpop k #", "ltrim k 0 -#", "lset k # x", "lrem k 1 #@"],
        &[
            "hset k # @",
            "hset k # x",
            "hdel k #",
            "hexpire k # fields 1 #",
            "hsetex k keepttl fields 1 # y",
        ],
        &["sadd k #@", "spop k #", "srem k #@"],
        &["zadd k # #@", "zadd k 1 #@", "zadd k 9999 #@", "zpopmin k #", "zremrangebyrank k 9 #"],
        &["xadd k * a @", "xtrim k maxlen #", "xreadgroup group g c# count # streams k >"],
    ];

    fn run(db: &mut TestDb, template: &str, number: usize) {
        db.run(&template.replace('#', &number.to_string()).replace('@', &"x".repeat(100)));
    }

    fn filled(kind: usize, len: usize) -> TestDb {
        let mut db = TestDb::new();
        (1..=len).for_each(|number| run(&mut db, COMMANDS[kind][0], number));
        db.run("xgroup create k g 0");
        db
    }

    fn item(db: &TestDb) -> Option<Item> {
        db.items.get(&Key::new("k").unwrap()).cloned()
    }

    fn receive(mut held: Option<Item>, chunks: &[Chunk]) -> Result<Option<Item>, CorruptChunks> {
        for chunk in chunks {
            let encoded = postcard::to_stdvec(chunk).unwrap();
            assert!(encoded.len() <= CHUNK_BYTES + 100);
            held = postcard::from_bytes::<Chunk>(&encoded).unwrap().apply(held)?;
        }
        Ok(held)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]

        #[test]
        #[ignore = "slow"]
        fn a_receiver_follows_a_collection_across_all_sizes(
            kind in 0..5_usize,
            len in 0..4000_usize,
            rounds in vec(vec((0..9_usize, 1..3000_usize, 1..200_usize), 0..3), 1..4),
        ) {
            let mut db = filled(kind, len);
            let mut sent = None;
            let mut received = None;
            for round in rounds {
                for (command, first, count) in round {
                    let template = COMMANDS[kind][command % COMMANDS[kind].len()];
                    let count = if template.ends_with('#') && kind != 1 { 1 } else { count };
                    (first..first + count).for_each(|number| run(&mut db, template, number));
                }
                let chunks: Vec<_> = Chunks::new(sent.as_ref(), item(&db)).collect();
                (sent, received) = (item(&db), receive(received, &chunks).unwrap());
                prop_assert!(received == sent);
            }
        }
    }

    #[test]
    fn few_changes_of_a_large_collection_take_few_bytes() {
        for (kind, commands) in COMMANDS.iter().enumerate() {
            let mut db = filled(kind, 5000);
            let old = item(&db);
            run(&mut db, commands[0], 7000);
            run(&mut db, commands[2], 3);
            let bytes: usize = Chunks::new(old.as_ref(), item(&db)).map(|it| it.bytes()).sum();
            assert!((100..6000).contains(&bytes), "{commands:?}: {bytes} bytes");
        }
    }

    #[test]
    fn a_missing_or_truncated_chunk_is_detected() {
        for kind in 0..5 {
            let chunks: Vec<_> = Chunks::new(None, item(&filled(kind, 3000))).collect();
            assert!(chunks.len() > 4);
            for at in 0..chunks.len() - 1 {
                let mut missing = chunks.clone();
                missing.remove(at);
                assert_eq!(receive(None, &missing), Err(CorruptChunks), "{kind} {at}");
            }
        }
    }

    #[test]
    #[ignore = "slow"]
    fn pages_add_up_to_their_collection() {
        for kind in 0..5 {
            let mut db = filled(kind, 14_000);
            for command in ["a count 3", "b count 12000", "c count 0 noack"] {
                db.run(&format!("xreadgroup group g {command} streams k >"));
            }
            db.run("xgroup create k h $");
            db.run("hexpire k 9 fields 2 1 9000");
            let value = item(&db).unwrap().value;
            let whole = value.as_collection().unwrap();
            let mut from = 0;
            let mut rebuilt = Collection::new(whole.kind());
            while from < whole.records() {
                let (page, PageBounds { to, .. }) = whole.page(from);
                let mut json = Vec::new();
                page.render_json(&mut json);
                let page = Collection::parse_json(page.kind(), str::from_utf8(&json).unwrap());
                let page = page.unwrap();
                assert!(to > from && page.bytes() < PAGE_BYTES / 8 * 9);
                rebuilt.append(&page);
                assert_eq!(rebuilt.records(), to);
                from = to;
            }
            assert!(rebuilt == *whole, "{kind}");
        }
    }
}
