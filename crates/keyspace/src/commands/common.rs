//! What the commands of several collections share: counts, replies, random samples and scans.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;

use crate::Keyspace;
use crate::collections::{CollectionType, Element};
use crate::encoding::number;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::glob::{Pattern, Steps};
use crate::redis::reply::Reply;
use crate::redis::scan::{parse_cursor, parse_option};

/// The next argument as an integer of at least `min`. Anything else fails with `error`.
pub(super) fn at_least(args: &mut Args<'_>, min: usize, error: &str) -> Result<usize> {
    let count = number::integer(args.bytes()?).and_then(|count| usize::try_from(count).ok());
    count.filter(|count| *count >= min).ok_or_else(|| CommandError::error(error))
}

/// The optional count of `LPOP` and `SPOP`.
pub(super) fn pop_count(args: &mut Args<'_>) -> Result<Option<usize>> {
    let error = "value is out of range, must be positive";
    (!args.is_empty()).then(|| at_least(args, 0, error)).transpose()
}

/// The timeout of a blocking command that has it as its last argument.
pub(super) fn last_timeout(args: &mut Args<'_>) -> Result<Option<Duration>> {
    args.take(args.rest().len().saturating_sub(1))?;
    args.timeout().map(Some)
}

/// The next argument as a count whose sign has a meaning, so that it must have an absolute value.
pub(super) fn signed_count(args: &mut Args<'_>) -> Result<i64> {
    let count = args.integer()?;
    if count == i64::MIN {
        let most = i64::MAX;
        let text = format!("value is out of range, value must between -{most} and {most}");
        return Err(CommandError::error(text));
    }
    Ok(count)
}

/// The absolute value of a count.
pub(super) fn magnitude(count: i64) -> usize {
    usize::try_from(count.unsigned_abs()).unwrap_or(usize::MAX)
}

/// The existing indexes from `start` to `stop`, both included.
pub(super) fn resolve_range(start: i64, stop: i64, len: usize) -> Range<usize> {
    let start = if start < 0 { len.saturating_sub(magnitude(start)) } else { magnitude(start) };
    let end = if stop < 0 { len.saturating_sub(magnitude(stop + 1)) } else { magnitude(stop) + 1 };
    let end = end.min(len);
    start.min(end)..end
}

/// An element as a reply, or nil.
pub(super) fn optional(db: &Keyspace<'_>, element: Option<&[u8]>) -> Result<Reply> {
    match element {
        Some(element) => db.budget.bulk(element),
        None => db.budget.reserve_empty_reply().map(|()| Reply::Nil),
    }
}

/// Elements as replies.
pub(super) fn bulks<'a>(
    db: &Keyspace<'_>,
    elements: impl IntoIterator<Item = &'a [u8]>,
) -> Result<Vec<Reply>> {
    elements.into_iter().map(|element| db.budget.bulk(element)).collect()
}

/// Copies the arguments that pass `filter`, each only once.
pub(super) fn distinct(
    db: &Keyspace<'_>,
    names: &[Bytes],
    filter: impl Fn(&[u8]) -> bool,
) -> Result<Vec<Element>> {
    let mut elements = Vec::new();
    for name in names {
        db.budget.step(name.len())?;
        if filter(name) {
            elements.push(Element::from(name));
        }
    }

    elements.sort_unstable();
    elements.dedup();
    Ok(elements)
}

/// Chooses uniformly among `len` items: up to `count` distinct ones or, if `count` is negative,
/// that many with repetitions. `at` returns the item with a rank.
pub(super) fn sample<T>(
    db: &Keyspace<'_>,
    len: usize,
    count: i64,
    at: impl Fn(usize) -> Option<T>,
) -> Result<Vec<T>> {
    let draws = if count < 0 && len > 0 { magnitude(count) } else { magnitude(count).min(len) };
    db.budget.reserve(draws.saturating_mul(size_of::<(usize, T)>()))?;

    let pick = |rank| db.budget.step(0).map(|()| at(rank)).transpose();
    if count < 0 {
        return (0..draws).map(|_| db.random(len)).filter_map(pick).collect();
    }

    // Floyd's algorithm (Bentley, "A sample of brilliance", CACM 1987).
    let mut ranks = BTreeSet::new();
    for last in len - draws..len {
        db.budget.step(0)?;
        if !ranks.insert(db.random(last + 1)) {
            ranks.insert(last);
        }
    }
    ranks.into_iter().filter_map(pick).collect()
}

/// Adds a name and perhaps its value to the reply of a scan, if the name matches.
pub(super) type Visit<'a> = &'a mut dyn FnMut(&[u8], Option<&[u8]>) -> Result<()>;

/// `key cursor [MATCH pattern] [COUNT count] [NOVALUES]`. `page` visits the elements, given the
/// cursor and the count. Like Redis, it ignores the options if the key doesn't exist.
pub(super) fn scan<T: CollectionType>(
    db: &Keyspace<'_>,
    args: &mut Args<'_>,
    page: impl FnOnce(&T, u64, usize, Visit<'_>) -> Result<u64>,
) -> Result<Reply> {
    let key = args.key()?;
    let cursor = parse_cursor(args)?;
    let Some(collection) = db.get::<T>(&key)? else { return Ok(scan_reply(0, Vec::new())) };

    let mut pattern = &b"*"[..];
    let mut count = 10;
    let mut with_values = true;
    while !args.is_empty() {
        if args.name() == "hscan" && args.option("novalues")
            || args.name() == "zscan" && args.option("noscores")
        {
            with_values = false;
        } else {
            parse_option(args, &mut pattern, &mut count)?;
        }
    }
    let pattern = Pattern::new(pattern, &mut Steps::default())?;

    let mut found = Vec::new();
    let cursor = page(collection, cursor, count, &mut |name, value| {
        db.budget.step(pattern.steps_max(name.len()))?;
        if pattern.matches(name, &mut Steps::default()) {
            found.push(db.budget.bulk(name)?);
            if with_values && let Some(value) = value {
                found.push(db.budget.bulk(value)?);
            }
        }
        Ok(())
    })?;
    Ok(scan_reply(cursor, found))
}

/// One page of a scan, and the cursor of the next one. The cursor 0 ends the scan.
pub(super) fn scan_reply(cursor: u64, found: Vec<Reply>) -> Reply {
    Reply::Array(vec![Reply::bulk(cursor.to_string()), Reply::Array(found)])
}

/// Checks that a collection of these members can be built in time. That can't be interrupted.
pub(super) fn afford_members<'a>(
    db: &Keyspace<'_>,
    members: impl Iterator<Item = &'a [u8]>,
) -> Result<()> {
    const BYTES_PER_MICROSECOND: usize = 256;

    let mut micros = 0;
    for member in members {
        db.budget.step(0)?;
        micros += 1 + member.len() / BYTES_PER_MICROSECOND;
    }
    db.budget.afford(micros)
}
