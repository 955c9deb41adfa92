//! The arguments and cursors of the commands that list or flush keys. Transactions and scripts
//! execute these commands on a [`Keyspace`](crate::Keyspace). Otherwise the server pages through
//! the groups.

use std::num::NonZeroUsize;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::glob::{Pattern, Steps};
use crate::redis::names;
use crate::span::Span;

/// The most cursors in each cache.
const CURSORS_MAX: NonZeroUsize = NonZeroUsize::new(8 * 1024).expect("not zero");
/// Every client can hold such a number, also as a double.
const CURSOR_MASK: u64 = (1 << 53) - 1;

/// The last keys of unfinished scans, because clients accept only a number as a cursor. A cursor
/// that was used is kept apart, for retries, so that a fast scan doesn't displace a slow one.
static UNUSED: Cursors = cursors();
static USED: Cursors = cursors();
/// The cursors that a leader keeps for other nodes. Most are never asked for.
static SHARED: Cursors = cursors();

type Cursors = LazyLock<Mutex<LruCache<u64, Key>>>;

const fn cursors() -> Cursors {
    LazyLock::new(|| Mutex::new(LruCache::new(CURSORS_MAX)))
}

/// Returns the cursor for the keys after `last`, and remembers it in this process. It is the same
/// in every process.
pub fn save_cursor(last: Key) -> u64 {
    let cursor = cursor_after(last.as_bytes());
    UNUSED.lock().put(cursor, last);
    cursor
}

/// Remembers that a step of another node's scan over `span` has ended at `last`.
pub fn share_cursor(span: &Span, last: Key) {
    let mut shared = SHARED.lock();
    // The span of a further step begins right after the key of its cursor.
    if let Some(previous) = span.from.strip_suffix(&[0]).map(cursor_after)
        && let Some(key) = shared.pop(&previous)
    {
        USED.lock().put(previous, key);
    }
    shared.put(cursor_after(last.as_bytes()), last);
}

fn cursor_after(last: &[u8]) -> u64 {
    (xxh3_64(last) & CURSOR_MASK).max(1)
}

/// The last key before a cursor, if this process remembers it.
pub fn use_cursor(cursor: u64) -> Option<Key> {
    let unused = UNUSED.lock().pop(&cursor);
    let unused = SHARED.lock().pop(&cursor).or(unused);
    let mut used = USED.lock();
    let last = unused.or_else(|| used.pop(&cursor))?;
    used.put(cursor, last.clone());
    Some(last)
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
        let (database, name) = names::split(key);
        steps.add(name.len());
        let is_match = database == self.database && self.pattern.matches(&name, steps);
        is_match.then(|| name.into_owned().into())
    }

    /// The most steps of matching a key.
    pub(crate) fn steps_max(&self, key: &Key) -> usize {
        self.pattern.steps_max(key.as_bytes().len())
    }
}

/// `SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`
#[derive(Clone, Debug)]
pub struct ScanArgs {
    /// Where the scan continues. At a cursor that is no longer known, it starts again: a scan may
    /// repeat keys, but must not miss any.
    pub cursor: u64,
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
        let mut pattern = &b"*"[..];
        let mut count = 10;
        let mut kind = None;
        while !args.is_empty() {
            if args.option("type") {
                kind = Some(args.bytes()?.to_ascii_lowercase().into());
            } else {
                parse_option(args, &mut pattern, &mut count)?;
            }
        }
        Ok(Self { cursor, pattern: KeyPattern::new(args.database, pattern)?, count, kind })
    }
}

/// Parses the cursor of `SCAN` or a related command.
pub(crate) fn parse_cursor(args: &mut Args<'_>) -> Result<u64> {
    let text = std::str::from_utf8(args.bytes()?.trim_ascii_start()).ok();
    let cursor = text.and_then(|text| u64::try_from(text.parse::<i128>().ok()?).ok());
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
