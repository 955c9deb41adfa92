//! A fuzz target for schemas, documents and queries, and the simulated shard that it runs on.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use keyspace::TimestampMs;
use keyspace::collections::Collection;
use keyspace::item::{Expiry, Item};
use keyspace::key::Key;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;
use keyspace::redis::reply::Protocol;
use keyspace::value::{Value, ValueKind};

use crate::vectors::GraphPolicy;
use crate::{Catalog, Change, Definition, Index, Outcome, Request, State};

/// Runs each line as a command. `SET key value…` stores a JSON text, or the pairs of a hash.
/// Returns the number of requests that have succeeded.
///
/// # Panics
/// If the catalog doesn't survive its encoding, or if a reply depends on the indexer's progress.
pub fn commands(script: &[u8]) -> usize {
    let budget = || Budget::of_steps(100_000);
    let mut catalog = Catalog::default();
    let mut items = BTreeMap::new();
    let mut successes = 0;

    for arguments in script.split(|byte| *byte == b'\n').map(split) {
        let [command, name, rest @ ..] = &arguments[..] else { continue };
        if command == "SET" {
            items.extend(Key::new(name).ok().zip(item(rest)));
        } else if Change::parse(&arguments, 0).and_then(|change| catalog.apply(&change)).is_ok() {
            let encoded = catalog.encode();
            assert_eq!(Catalog::decode(&encoded).map(|decoded| decoded.encode()), Ok(encoded));
        } else if let Ok(definition) = catalog.resolve(0, name)
            && let Ok(request) = Request::parse(definition, &arguments, 0)
        {
            let mut lagging = Shard::new(definition);
            for (key, item) in &items {
                lagging.write(key, Some(item.clone()));
            }
            let mut current = lagging.clone();
            current.catch_up(usize::MAX);

            let replies = [lagging, current].map(|shard| {
                execute(&request, &[shard], &budget())?.into_reply(Protocol::Resp3, &budget())
            });
            if let [Ok(lagging), Ok(current)] = replies {
                // Sums of an aggregation round differently in another order.
                if command == "FT.SEARCH" {
                    assert_eq!(format!("{lagging:?}"), format!("{current:?}"));
                }
                successes += 1;
            }
        }
    }
    successes
}

/// Splits a command at spaces, except between backticks.
pub(crate) fn split(line: &[u8]) -> Vec<Bytes> {
    let mut arguments = Vec::new();
    for (index, piece) in line.split(|byte| *byte == b'`').enumerate() {
        if index % 2 == 1 {
            arguments.push(piece);
        } else {
            arguments.extend(piece.split(u8::is_ascii_whitespace).filter(|word| !word.is_empty()));
        }
    }
    arguments.into_iter().map(Bytes::copy_from_slice).collect()
}

/// A JSON text as `PUT /kv` stores it, or a hash of pairs.
pub(crate) fn item(arguments: &[Bytes]) -> Option<Item> {
    let value = if let [json] = arguments {
        Value::new(ValueKind::Json, json.clone()).ok()?
    } else {
        let pairs = arguments.as_chunks().0.iter().map(|[name, value]| (&name[..], &value[..]));
        Value::collection(Collection::Hash(pairs.collect()))
    };
    Some(Item { value, ts: 0, version: 1, expires: Expiry::NEVER })
}

pub(crate) fn execute(request: &Request, shards: &[Shard], budget: &Budget) -> Result<Outcome> {
    let results = shards.iter().map(|shard| request.run(&shard.index, shard, budget));
    request.merge(&results.collect::<Result<Vec<_>>>()?, budget)
}

/// Items, and an index that follows them on demand.
#[derive(Clone)]
pub(crate) struct Shard {
    pub items: BTreeMap<Key, Item>,
    pub index: Index,
    pub dirty: Vec<Key>,
    pub unserved: BTreeSet<Key>,
    pub now: TimestampMs,
    pub backlog: usize,
    pub is_only: bool,
}

impl Shard {
    pub(crate) fn new(definition: &Arc<Definition>) -> Self {
        Self {
            items: BTreeMap::new(),
            index: Index::new(Arc::clone(definition), GraphPolicy::Disabled),
            dirty: Vec::new(),
            unserved: BTreeSet::new(),
            now: 0,
            backlog: 0,
            is_only: true,
        }
    }

    pub(crate) fn write(&mut self, key: &Key, item: Option<Item>) {
        match item {
            Some(item) => self.items.insert(key.clone(), item),
            None => self.items.remove(key),
        };
        self.dirty.push(key.clone());
    }

    /// Indexes the oldest dirty keys.
    pub(crate) fn catch_up(&mut self, count: usize) {
        for key in self.dirty.drain(..count.min(self.dirty.len())) {
            self.index.update(&key, self.items.get(&key));
        }
        self.index.flush(&Budget::until(None)).expect("the budget has no end");
    }
}

impl State for Shard {
    fn now(&self) -> TimestampMs {
        self.now
    }

    fn item(&self, key: &Key) -> Option<Item> {
        self.items.get(key).cloned()
    }

    fn dirty(&self) -> &[Key] {
        &self.dirty
    }

    fn serves(&self, key: &Key) -> bool {
        !self.unserved.contains(key)
    }

    fn serves_all(&self) -> bool {
        self.unserved.is_empty()
    }

    fn backlog(&self) -> usize {
        self.backlog
    }

    fn is_only_shard(&self) -> bool {
        self.is_only
    }
}
