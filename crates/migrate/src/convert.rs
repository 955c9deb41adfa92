//! Conversions between RDB files and the lines of a backup.

use std::collections::BTreeMap;
use std::io::Read;

use anyhow::{Context, ensure};
use bytes::Bytes;
use keyspace::collections::Collection;
use keyspace::rdb::{self, FileWriter, RdbRecord};
use keyspace::redis::names;
use sagedb_base::limits::VALUE_BYTES_MAX;
use sagedb_protocol::backup::parse_line;
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::write::Restored;
use sagedb_types::value::Value;

use crate::foreign::{ADVICE, BLESS_WARNING, ForeignKeys};
use crate::sorted::SortedReader;

/// A key for a message.
pub(super) fn show_key(database: u8, name: &[u8]) -> String {
    let name = name[..name.len().min(256)].escape_ascii();
    if database == 0 { format!("\"{name}\"") } else { format!("\"{name}\" in database {database}") }
}

/// Maps a Redis key to ours. Fails if a cluster with this limit can't store it.
pub(super) fn checked_key(
    database: u8,
    name: &[u8],
    value: &Value,
    value_bytes_max: usize,
) -> anyhow::Result<Key> {
    let check = || {
        let len = value.limited_bytes();
        ensure!(
            len <= value_bytes_max,
            "its value has {len} bytes, and the cluster's --max-value-size is {value_bytes_max}"
        );
        Ok(names::key(database, name)?)
    };
    check().with_context(|| format!("key {}", show_key(database, name)))
}

/// The property of an RDB file that says when it was saved, in seconds since the epoch.
const SAVED_AT: &str = "ctime";

/// Reads an RDB file, and passes on each key. Its functions become one key. The file doesn't say
/// when a key was written, so all get the time at which it was saved, or `default_ts`.
///
/// # Errors
/// The file is corrupt, or has something that the cluster can't store. Keys may have been passed on
/// before that shows.
pub fn import(
    file: impl Read,
    default_ts: TimestampMs,
    foreign_keys: ForeignKeys,
    mut each: impl FnMut(&Key, Item) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut reader = SortedReader::new(file)?;
    let mut libraries = Vec::new();
    let mut ts = default_ts;
    let item = |value, ts, expires: Option<TimestampMs>| Item {
        value,
        ts,
        version: 1,
        expires: expires.into(),
    };

    while let Some(record) = reader.next_record()? {
        match record {
            RdbRecord::Key { database, name, value, expires } => {
                let key = checked_key(database, &name, &value, VALUE_BYTES_MAX)?;
                each(&key, item(value, ts, expires))?;
            }
            RdbRecord::ForeignKey { database, name, kind, .. } => {
                let key = show_key(database, &name);
                ensure!(
                    foreign_keys == ForeignKeys::Skip,
                    "key {key} has the type {kind}, which SageDB lacks; {ADVICE}"
                );
                tracing::warn!("skipped {key} ({kind})");
            }
            RdbRecord::Library(code) => libraries.push(code),
            RdbRecord::Property(name, seconds) if name == SAVED_AT => {
                let seconds = str::from_utf8(&seconds).ok().and_then(|text| text.parse().ok());
                ts = seconds.map_or(ts, |seconds: u32| u64::from(seconds) * 1000);
            }
            RdbRecord::Property(..) => {}
            // Only a warning: Redis Stack saves such data even if no client has used its modules.
            RdbRecord::SkippedModule(name) => tracing::warn!(
                module_type = name.as_str(),
                "a module's global data, such as search indexes, is left out"
            ),
        }
    }

    if reader.file.blessed_keys() > 0 {
        tracing::warn!(keys = reader.file.blessed_keys(), "{BLESS_WARNING}");
    }
    if !libraries.is_empty() {
        let payload = rdb::dump_libraries(libraries.iter().map(Bytes::as_ref));
        each(&names::functions(), item(Value::bytes(payload), ts, None))?;
    }
    Ok(())
}

/// Turns the lines of a backup into an RDB file.
pub struct Exporter {
    writer: FileWriter,
    /// The collections whose last page is still to come.
    incomplete: BTreeMap<Key, Collection>,
    encoded: Vec<u8>,
}

impl Default for Exporter {
    fn default() -> Self {
        let mut encoded = Vec::new();
        Self { writer: FileWriter::new(&mut encoded), incomplete: BTreeMap::new(), encoded }
    }
}

impl Exporter {
    /// Records the time of the state, in milliseconds since the epoch. Call it before any key.
    pub fn date(&mut self, ts: TimestampMs) {
        let property = RdbRecord::Property(SAVED_AT.into(), (ts / 1000).to_string().into());
        self.writer.write(&property, &mut self.encoded);
    }

    /// Takes the line of a key. Returns the next bytes of the file.
    pub fn push(&mut self, line: &[u8]) -> anyhow::Result<Vec<u8>> {
        let (key, Restored { mut value, expires, page, .. }) = parse_line(line, VALUE_BYTES_MAX)?;
        if let (Some(page), Some(slice)) = (page, value.as_collection()) {
            let whole = self.incomplete.remove(&key);
            let mut whole = whole.unwrap_or_else(|| Collection::new(slice.kind()));
            whole.append(slice);
            if !page.is_last() {
                self.incomplete.insert(key, whole);
                return Ok(Vec::new());
            }
            value = Value::collection(whole);
        }

        if key == names::functions() {
            for code in rdb::restore_libraries(&value.content()).context("the functions")? {
                self.writer.write(&RdbRecord::Library(code), &mut self.encoded);
            }
        } else if !names::is_internal(&key) {
            let (database, name) = names::name(&key);
            if rdb::needs_redis_8_8(&value) {
                tracing::warn!(
                    "Redis before 8.8 can't read stream {} from an RDB file",
                    show_key(database, &name)
                );
            }
            self.writer
                .write(&RdbRecord::Key { database, name, value, expires }, &mut self.encoded);
        }
        Ok(std::mem::take(&mut self.encoded))
    }

    /// The last bytes of the file.
    pub fn finish(mut self) -> anyhow::Result<Vec<u8>> {
        ensure!(self.incomplete.is_empty(), "the last page of a key is missing");
        self.writer.finish(&mut self.encoded);
        Ok(self.encoded)
    }
}
