//! What the commands of several collections share: counts, replies, random samples and scans.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::Keyspace;
use crate::args::Args;
use crate::collections::{Element, Kind};
use crate::error::{CommandError, Result};
use crate::glob::{Pattern, Steps};
use crate::number;
use crate::reply::Reply;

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

/// An element as a reply, or nil.
pub(super) fn optional(db: &Keyspace<'_>, element: Option<&Element>) -> Result<Reply> {
    match element {
        Some(element) => db.budget.bulk(element),
        None => db.budget.reserve(0).map(|()| Reply::Nil),
    }
}

/// Elements as replies.
pub(super) fn bulks<'a>(
    db: &Keyspace<'_>,
    elements: impl IntoIterator<Item = &'a Element>,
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
/// that many with repetitions. It iterates up to the last chosen item.
pub(super) fn sample<T: Copy>(
    db: &Keyspace<'_>,
    items: impl Iterator<Item = T>,
    len: usize,
    count: i64,
) -> Result<Vec<T>> {
    let draws = if count < 0 && len > 0 { magnitude(count) } else { magnitude(count).min(len) };
    db.budget.reserve(draws.saturating_mul(size_of::<(usize, T)>()))?;
    let mut ranks = Vec::new();
    if count < 0 {
        ranks.extend((0..draws).map(|_| db.random(len)));
        ranks.sort_unstable();
    } else {
        // Floyd's algorithm (Bentley, "A sample of brilliance", CACM 1987).
        let mut distinct = BTreeSet::new();
        for last in len - draws..len {
            db.budget.step(0)?;
            if !distinct.insert(db.random(last + 1)) {
                distinct.insert(last);
            }
        }
        ranks.extend(distinct);
    }
    let visited = ranks.last().map_or(0, |last| last + 1);
    let mut chosen = Vec::new();
    for (rank, item) in items.take(visited).enumerate() {
        db.budget.step(0)?;
        while ranks.get(chosen.len()) == Some(&rank) {
            chosen.push(item);
        }
    }
    if count < 0 {
        for last in 1..chosen.len() {
            db.budget.step(0)?;
            chosen.swap(last, db.random(last + 1));
        }
    }
    Ok(chosen)
}

/// Checks the cursor of `HSCAN` or `SSCAN`. One call returns everything, so its value is unused.
pub(super) fn scan_cursor(args: &mut Args<'_>) -> Result<()> {
    let text = std::str::from_utf8(args.bytes()?.trim_ascii_start()).ok();
    let cursor = text.and_then(|text| u64::try_from(text.parse::<i128>().ok()?).ok());
    cursor.map(drop).ok_or_else(|| CommandError::error("invalid cursor"))
}

/// Parses `[MATCH pattern] [COUNT count] [NOVALUES]`, and replies with the names that match and
/// their values. Like Redis, it ignores the options if the key doesn't exist.
pub(super) fn scan<'a>(
    db: &Keyspace<'_>,
    args: &mut Args<'_>,
    kind: Kind,
    items: Option<impl Iterator<Item = (&'a Element, Option<&'a Element>)>>,
) -> Result<Reply> {
    let (mut pattern, mut with_values) = (None, true);
    while items.is_some() && !args.is_empty() {
        if args.option("match") {
            pattern = Some(args.bytes()?);
        } else if args.option("novalues") {
            if kind != Kind::Hash {
                return Err(CommandError::error("NOVALUES option can only be used in HSCAN"));
            }
            with_values = false;
        } else if !args.option("count") || args.integer()? < 1 {
            return Err(CommandError::syntax());
        }
    }
    let pattern = pattern.map(|text| Pattern::new(text, &mut Steps::default())).transpose()?;
    let mut found = Vec::new();
    for (name, value) in items.into_iter().flatten() {
        if let Some(pattern) = &pattern {
            db.budget.step(pattern.steps_max(name.len()))?;
            if !pattern.matches(name, &mut Steps::default()) {
                continue;
            }
        }
        found.push(db.budget.bulk(name)?);
        if let Some(value) = value.filter(|_| with_values) {
            found.push(db.budget.bulk(value)?);
        }
    }
    Ok(Reply::Array(vec![Reply::bulk("0"), Reply::Array(found)]))
}
