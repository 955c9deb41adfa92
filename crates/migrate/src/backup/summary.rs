//! Verifies a whole backup, and sums up what a restore must know before its first write.

use std::collections::{BTreeMap, HashSet};

use anyhow::ensure;
use keyspace::collections::PageBounds;
use keyspace::redis::names;
use sagedb_protocol::backup::{BackupHeader, CollectionId};
use sagedb_types::clock::{Clock, SystemClock, TimestampMs};
use sagedb_types::item::{Item, Version};
use sagedb_types::key::Key;
use sagedb_types::kv::write::Restored;
use xxhash_rust::xxh3::xxh3_64;

use crate::backup::catalog::catalog_within;
use crate::backup::chunks::RestorePlan;
use crate::backup::file::{BackupInput, Checker, Line, Lines};

/// What a file contains.
#[derive(Default)]
pub struct BackupSummary {
    /// The keys of all databases.
    pub keys: u64,
    /// The other items, such as scripts and functions. Reports don't count them.
    pub internal: u64,
    /// The first line, which the files of other programs lack. It has only the selected indexes.
    pub header: Option<BackupHeader>,
    /// The highest version of a value that expires.
    pub expiring: Version,
    /// The highest version of any value.
    pub highest_version: Version,
    /// About the memory of all values that have not expired, with their keys, in bytes.
    pub memory: u64,
    /// The most memory of one of them.
    pub largest_memory: u64,
    /// The key with the longest string, and that length in bytes.
    pub longest_string: Option<(Key, usize)>,
    /// The first key of each database.
    pub first_keys: BTreeMap<u8, Key>,
    /// The number of lines without a time of writing.
    pub undated: u64,
    /// The requests that restore the file.
    pub plan: RestorePlan,
}

impl BackupSummary {
    /// Reads a whole file, and decodes each line as a server does. If that succeeds, a cluster that
    /// is large enough accepts all lines from an administrator. Calls `progress` now and then.
    pub fn verify(input: &BackupInput, progress: &mut dyn FnMut(&Checker)) -> anyhow::Result<Self> {
        let mut lines = Lines::open(input)?;
        let mut tally = Tally { now: SystemClock.now_ms(), ..Tally::default() };
        let mut plan = RestorePlan::default();
        while let Some(line) = lines.next_line()? {
            let requests = plan.len();
            plan.add(&line);

            let Line { key, value, .. } = line;
            plan.may_repeat_keys = lines.checker.header.is_none();
            tally.add(value, key, plan.may_repeat_keys)?;
            if plan.len() > requests {
                progress(&lines.checker);
            }
        }
        plan.end_chunk();

        let mut header = lines.checker.header;
        if let Some(header) = &mut header {
            header.catalog = catalog_within(&header.catalog, &input.span)?;
        }
        Ok(Self { header, plan, ..tally.summary })
    }

    fn count(&mut self, is_internal: bool) {
        if is_internal {
            self.internal += 1;
        } else {
            self.keys += 1;
        }
    }

    /// The number of keys and internal items.
    pub fn items(&self) -> u64 {
        self.keys + self.internal
    }
}

/// Builds a [`BackupSummary`] from the lines of a file.
#[derive(Default)]
struct Tally {
    summary: BackupSummary,
    now: TimestampMs,
    /// The collections whose last page is still to come, each with its memory so far.
    incomplete: BTreeMap<Key, (CollectionId, u64)>,
    /// The hashes of all keys, if the file may repeat them.
    seen: HashSet<u64>,
    /// A buffer for [`lasting_memory`].
    packed: Vec<u8>,
}

impl Tally {
    fn add(&mut self, line: Restored, key: Key, may_repeat: bool) -> anyhow::Result<()> {
        let summary = &mut self.summary;
        let id = CollectionId::of(&line);
        let is_last = line.page.is_none_or(PageBounds::is_last);
        let earlier = self.incomplete.remove(&key);
        let fits = earlier.is_none_or(|(first, _)| Some(first) == id);
        ensure!(fits, "the pages of key {key:?} belong to different values");

        let version = line.version.unwrap_or_default();
        summary.highest_version = summary.highest_version.max(version);
        if line.expires.is_some() {
            summary.expiring = summary.expiring.max(version);
        }
        summary.undated += u64::from(line.ts.is_none());
        if let Some(database) = names::database_of(&key) {
            summary.first_keys.entry(database).or_insert_with(|| key.clone());
            let longest = summary.longest_string.as_ref().map_or(0, |(_, bytes)| *bytes);
            if let Some(string) = line.value.as_string().filter(|string| string.len() > longest) {
                summary.longest_string = Some((key.clone(), string.len()));
            }
        }

        let memory = lasting_memory(line, self.now, &mut self.packed);
        let memory = memory + earlier.map_or(0, |(_, memory)| memory);
        if let Some(id) = id.filter(|_| !is_last) {
            self.incomplete.insert(key, (id, memory));
            return Ok(());
        }

        summary.count(names::has_internal_prefix(key.as_bytes()));
        if memory > 0 && (!may_repeat || self.seen.insert(xxh3_64(key.as_bytes()))) {
            let memory = memory + key.as_bytes().len() as u64;
            summary.memory += memory;
            summary.largest_memory = summary.largest_memory.max(memory);
        }
        Ok(())
    }
}

/// About the memory that the value of a line takes in a server, in bytes; 0 if it, or any of its
/// fields, has expired.
fn lasting_memory(line: Restored, now: TimestampMs, packed: &mut Vec<u8>) -> u64 {
    let Restored { value, ts, version, expires, .. } = line;
    let ts = ts.unwrap_or(now);
    let item = Item { value, ts, version: version.unwrap_or(1), expires: expires.into() };
    if item.next_expiry(0).is_some_and(|first| first <= now) {
        return 0;
    }

    packed.clear();
    let is_small = item.pack_into(packed).is_some();
    (if is_small { packed.len() } else { item.value.memory() }) as u64
}
