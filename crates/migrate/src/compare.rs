//! Compares the RDB files of both sides by the content of their keys, whatever their encodings.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::fs::File;
use std::hash::{Hash, Hasher};
use std::io::BufReader;

use bytes::Bytes;
use keyspace::collections::Collection;
use keyspace::collections::stream::{EntryId, Stream};
use keyspace::rdb::{FileReader, ForeignType, RdbRecord};
use keyspace::value::hyperloglog::Sketch;
use sagedb_types::clock::TimestampMs;
use sagedb_types::value::Value;
use serde::Serialize;
use xxhash_rust::xxh3::Xxh3Default;

use super::convert::show_key;
use super::foreign::ForeignKeys;
use super::target::PAUSE_MAX;

/// Clocks and deadlines may differ by this much.
const TOLERANCE_MS: u64 = 2000;
/// Before version 7, Redis replicates relative times, so a key lives longer by the replication lag.
const LAG_MS_MAX: u64 = PAUSE_MAX.as_secs() * 1000;
const EXAMPLES_MAX: usize = 20;

/// The result of a comparison.
#[derive(Default, Serialize)]
pub struct DataComparison {
    /// The keys that are equal.
    pub equal: u64,
    /// The others, the indexes that only one side has, and 1 if the functions differ.
    pub different: u64,
    /// Descriptions of the first differences.
    pub examples: Vec<String>,
    /// All keys that were left out because of their types, in order.
    pub skipped: Vec<SkippedKey>,
}

/// A key of a type that SageDB lacks.
#[derive(Serialize)]
pub struct SkippedKey {
    database: u8,
    /// Its whole name, with backslash escapes for bytes that are not printable ASCII.
    key: String,
    r#type: String,
}

impl fmt::Display for SkippedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { database, key, r#type } = self;
        if *database == 0 {
            write!(f, "\"{key}\" ({type})")
        } else {
            write!(f, "\"{key}\" in database {database} ({type})")
        }
    }
}

impl DataComparison {
    pub(super) fn add(&mut self, difference: impl FnOnce() -> String) {
        self.different += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(difference());
        }
    }
}

#[derive(Default)]
struct RdbDigests {
    /// The digest and the deadline of each key; `u64::MAX` if it has none.
    keys: HashMap<(u8, Bytes), (u64, TimestampMs)>,
    foreign_keys: BTreeMap<(u8, Bytes), ForeignType>,
    libraries: BTreeSet<Bytes>,
    /// How much later a replica of this server may expire a key.
    lag_ms: u64,
}

/// Compares two sides. What has expired by `now` is ignored.
pub(super) fn compare(
    source: Vec<File>,
    target: File,
    foreign_keys: ForeignKeys,
    now: TimestampMs,
) -> anyhow::Result<DataComparison> {
    let source = read(source, now)?;
    let mut target = read(vec![target], now)?;
    let mut comparison = DataComparison::default();
    let lives = |expires: TimestampMs| expires > now + TOLERANCE_MS;

    for (key, (digest, expires)) in source.keys {
        let difference = match target.keys.remove(&key) {
            None if !lives(expires) => continue,
            None => "is missing in SageDB",
            Some((other, _)) if other != digest => "has another value",
            Some((_, other))
                if expires.saturating_sub(other) > TOLERANCE_MS
                    || other.saturating_sub(expires) > TOLERANCE_MS + source.lag_ms =>
            {
                "has another expiry"
            }
            Some(_) => {
                comparison.equal += 1;
                continue;
            }
        };
        comparison.add(|| format!("{} {difference}", show_key(key.0, &key.1)));
    }

    for (key, kind) in source.foreign_keys {
        let is_in_target = target.keys.remove(&key).is_some();
        let (database, name) = key;
        if foreign_keys == ForeignKeys::Skip && !is_in_target {
            let key = name.escape_ascii().to_string();
            comparison.skipped.push(SkippedKey { database, key, r#type: kind.to_string() });
        } else {
            let key = show_key(database, &name);
            comparison.add(|| format!("{key} has the type {kind} in Redis, which SageDB lacks"));
        }
    }

    for ((database, name), (_, expires)) in target.keys {
        if lives(expires.saturating_sub(source.lag_ms)) {
            comparison.add(|| format!("{} is missing in Redis", show_key(database, &name)));
        }
    }

    if source.libraries != target.libraries {
        comparison.add(|| "the functions differ".into());
    }
    Ok(comparison)
}

fn read(files: Vec<File>, now: TimestampMs) -> anyhow::Result<RdbDigests> {
    let mut content = RdbDigests::default();
    for file in files {
        let mut reader = FileReader::new(BufReader::new(file))?;
        while let Some(record) = reader.next_record()? {
            match record {
                RdbRecord::Key { database, name, value, expires }
                    if expires.is_none_or(|at| at > now) =>
                {
                    let Some(digest) = digest(&value, now + TOLERANCE_MS) else { continue };
                    content.keys.insert((database, name), (digest, expires.unwrap_or(u64::MAX)));
                }
                RdbRecord::ForeignKey { database, name, kind, expires }
                    if expires.is_none_or(|at| at > now) =>
                {
                    content.foreign_keys.insert((database, name), kind);
                }
                RdbRecord::Library(code) => _ = content.libraries.insert(code),
                RdbRecord::Property(name, version)
                    if name == "redis-ver" && matches!(version[..], [..=b'6', b'.', ..]) =>
                {
                    content.lag_ms = LAG_MS_MAX;
                }
                _ => {}
            }
        }
    }
    Ok(content)
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = Xxh3Default::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The digest of elements in any order; `None` if there are none.
fn unordered(elements: impl Iterator<Item = impl Hash>) -> Option<u64> {
    elements.map(hash).reduce(u64::wrapping_add)
}

/// `None` for a hash whose fields have all expired.
fn digest(value: &Value, now: TimestampMs) -> Option<u64> {
    let content = match value.as_collection() {
        // A sketch has two encodings, and caches its count.
        None => Sketch::parse(&value.content())
            .map_or_else(|_| hash(value.content()), |sketch| hash(sketch.registers())),
        Some(Collection::Hash(fields)) => {
            let fields = fields.iter().map(|(field, value)| (field, value, fields.expiry(field)));
            unordered(fields.filter(|(.., expires)| expires.is_none_or(|at| at > now)))?
        }
        Some(Collection::List(list)) => unordered(list.iter().enumerate())?,
        Some(Collection::Set(set)) => unordered(set.iter())?,
        // Some encodings turn -0 into 0.
        Some(Collection::SortedSet(set)) => {
            unordered(set.iter().map(|(member, score)| (member, (score.get() + 0.0).to_bits())))?
        }
        Some(Collection::Stream(stream)) => stream_digest(stream),
        // Redis may reorder the members of an object when it deletes one.
        Some(Collection::Json(document)) => {
            let text = document.text();
            serde_json::from_slice::<serde_json::Value>(&text).map_or_else(|_| hash(&text), hash)
        }
    };
    Some(hash((value.type_name(), content)))
}

/// Leaves out what Redis doesn't replicate exactly: idle times, the number of entries that a group
/// has read, consumers that have never got an entry, and IDMP entries, which expire.
fn stream_digest(stream: &Stream) -> u64 {
    let entries =
        stream.range(EntryId::ALL).map(|(id, entry)| (id, entry.items().collect::<Vec<_>>()));
    let groups = stream.groups().map(|(name, group)| {
        let pending = group.pending(EntryId::ALL).map(|(id, entry)| (id, entry.owner_name()));
        (&name[..], group.position().last_delivered, unordered(pending))
    });
    hash((stream.last_id(), unordered(entries), unordered(groups)))
}
