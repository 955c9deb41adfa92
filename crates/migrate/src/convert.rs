//! Conversions between RDB files and the lines of a backup.

use std::collections::BTreeMap;
use std::io::Read;

use anyhow::{Context, ensure};
use bytes::Bytes;
use keyspace::collections::Collection;
use keyspace::rdb::{self, FileReader, FileWriter, RdbRecord};
use keyspace::redis::names;
use sagedb_common::limits::{VALUE_BYTES_MAX, VERSION_MAX};
use sagedb_common::protocol::backup::parse_line;
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::write::Restored;
use sagedb_types::value::Value;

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
        let len = value.data.len();
        ensure!(
            value.as_collection().is_some() || len <= value_bytes_max,
            "its value has {len} bytes, and the cluster's --max-value-size is {value_bytes_max}"
        );
        Ok(names::key(database, name)?)
    };
    check().with_context(|| format!("key {}", show_key(database, name)))
}

/// Reads an RDB file, and passes on each key, as written at `ts`. Its functions become one key.
///
/// # Errors
/// The file is corrupt, or has something that the cluster can't store. Keys may have been passed on
/// before that shows.
pub fn import(
    file: impl Read,
    ts: TimestampMs,
    value_bytes_max: usize,
    mut each: impl FnMut(&Key, Item) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut reader = FileReader::new(file)?;
    let mut libraries = Vec::new();
    let item = |value, expires: Option<TimestampMs>| Item {
        value,
        ts,
        version: 1,
        expires: expires.map(|at| at.clamp(1, VERSION_MAX)).into(),
    };
    while let Some(record) = reader.next_record()? {
        match record {
            RdbRecord::Key { database, name, value, expires } => {
                each(
                    &checked_key(database, &name, &value, value_bytes_max)?,
                    item(value, expires),
                )?;
            }
            RdbRecord::Library(code) => libraries.push(code),
            RdbRecord::Property(..) => {}
        }
    }
    if !libraries.is_empty() {
        let payload = rdb::dump_libraries(libraries.iter().map(Bytes::as_ref));
        each(&names::functions(), item(Value::bytes(payload), None))?;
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
