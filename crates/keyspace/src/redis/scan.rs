//! The arguments of the commands that list or flush keys. Transactions and scripts execute these
//! commands on a [`Keyspace`](crate::Keyspace). Otherwise the server asks the groups.

use std::sync::Arc;

use bytes::Bytes;

use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::glob::{Pattern, Steps};
use crate::redis::names;
use crate::span::Span;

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

/// Parses `FLUSHDB [ASYNC | SYNC]`, and returns its database. For `FLUSHALL`, returns `None`.
pub fn flushed_database(args: &mut Args<'_>) -> Result<Option<u8>> {
    _ = args.option("async") || args.option("sync");
    args.end()?;
    Ok(if args.name() == "flushall" { None } else { Some(args.database) })
}

/// The keys of one database, or of all.
pub fn flushed_spans(database: Option<u8>) -> Vec<Span> {
    match database {
        Some(database) => names::spans(database, b""),
        None => names::all_databases(),
    }
}
