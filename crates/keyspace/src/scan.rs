//! The arguments and cursors of the commands that list or flush keys. Transactions and scripts
//! execute these commands on a [`Keyspace`](crate::Keyspace). Otherwise the server pages through
//! the groups.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::args::Args;
use crate::error::{CommandError, Result};
use crate::glob::{Pattern, Steps};
use crate::key::Key;
use crate::names;
use crate::span::Span;

/// The most cursors in each generation of [`Cursors`].
const GENERATION_CURSORS_MAX: usize = 8 * 1024;
/// Every client can hold such a number, also as a double.
const CURSOR_MASK: u64 = (1 << 53) - 1;

static CURSORS: Mutex<Cursors> =
    Mutex::new(Cursors { young: BTreeMap::new(), old: BTreeMap::new() });

/// The last keys of unfinished scans, because clients accept only a number as a cursor. When the
/// young generation is full, it replaces the old one.
struct Cursors {
    young: BTreeMap<u64, Key>,
    old: BTreeMap<u64, Key>,
}

/// A cursor for the keys after `last`. It is valid only in this process.
pub fn cursor_after(last: Key) -> u64 {
    // Scans at the same position share a cursor.
    let cursor = (xxh3_64(last.as_bytes()) & CURSOR_MASK).max(1);
    let mut cursors = CURSORS.lock();
    if cursors.young.len() == GENERATION_CURSORS_MAX {
        cursors.old = mem::take(&mut cursors.young);
    }
    cursors.young.insert(cursor, last);
    cursor
}

fn last_key(cursor: u64) -> Result<Key> {
    let cursors = CURSORS.lock();
    let last = cursors.young.get(&cursor).or_else(|| cursors.old.get(&cursor));
    let unknown = "this node doesn't know the cursor (any more); start again with 0";
    last.cloned().ok_or_else(|| CommandError::error(unknown))
}

/// The keys of a database whose names match a pattern.
#[derive(Clone, Debug)]
pub struct KeyPattern {
    database: u8,
    pattern: Arc<Pattern>,
}

impl KeyPattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// If it is too long.
    pub fn new(database: u8, pattern: &[u8]) -> Result<Self> {
        Ok(Self { database, pattern: Arc::new(Pattern::new(pattern, &mut Steps::default())?) })
    }

    /// The spans that contain all matching keys, in order.
    pub fn spans(&self) -> Vec<Span> {
        names::spans(self.database, self.pattern.prefix())
    }

    /// The name of a key, if it matches.
    pub fn name_of(&self, key: &Key, steps: &mut Steps) -> Option<Bytes> {
        let (database, name) = names::name(key);
        steps.add(name.len());
        (database == self.database && self.pattern.matches(&name, steps)).then_some(name)
    }

    /// The most steps of matching a key.
    pub(crate) fn steps_max(&self, key: &Key) -> usize {
        self.pattern.steps_max(key.as_bytes().len())
    }
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
#[derive(Clone, Debug)]
pub struct ScanArgs {
    /// The last key that the scan has visited.
    pub after: Option<Key>,
    /// Which keys it returns.
    pub pattern: KeyPattern,
    /// How many keys it visits: at least 1, without an upper limit.
    pub count: usize,
    /// The type of the keys that it returns, in lower case.
    pub kind: Option<Bytes>,
}

impl ScanArgs {
    /// Parses the arguments after the command's name.
    pub fn parse(args: &mut Args<'_>) -> Result<Self> {
        let cursor = parse_cursor(args)?;
        let (mut pattern, mut count, mut kind) = (&b"*"[..], 10, None);
        while !args.is_empty() {
            if args.option("type") {
                kind = Some(args.bytes()?.to_ascii_lowercase().into());
            } else {
                parse_option(args, &mut pattern, &mut count)?;
            }
        }
        let after = (cursor != 0).then(|| last_key(cursor)).transpose()?;
        Ok(Self { after, pattern: KeyPattern::new(args.database, pattern)?, count, kind })
    }
}

/// Parses the cursor of `SCAN` or `ZSCAN`.
pub(crate) fn parse_cursor(args: &mut Args<'_>) -> Result<u64> {
    let cursor = std::str::from_utf8(args.bytes()?).ok().and_then(|text| text.parse().ok());
    cursor.ok_or_else(|| CommandError::error("invalid cursor"))
}

/// Parses `MATCH pattern` or `COUNT count`.
pub(crate) fn parse_option<'a>(
    args: &mut Args<'a>,
    pattern: &mut &'a [u8],
    count: &mut usize,
) -> Result<()> {
    if args.option("match") {
        *pattern = args.bytes()?;
    } else if args.option("count") {
        let positive = usize::try_from(args.integer()?).ok().filter(|count| *count > 0);
        *count = positive.ok_or_else(CommandError::syntax)?;
    } else if args.option("novalues") {
        return Err(CommandError::error("NOVALUES option can only be used in HSCAN"));
    } else {
        return Err(CommandError::syntax());
    }
    Ok(())
}

/// Parses `FLUSHDB [ASYNC | SYNC]` or the same with `FLUSHALL`, and returns the spans to delete.
pub fn flushed_spans(args: &mut Args<'_>) -> Result<Vec<Span>> {
    _ = args.option("async") || args.option("sync");
    args.end()?;
    Ok(if args.name() == "flushall" {
        names::all_databases()
    } else {
        names::spans(args.database, b"")
    })
}
