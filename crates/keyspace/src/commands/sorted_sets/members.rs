//! Members of sorted sets: finding them by rank, and returning them in replies.

use crate::Keyspace;
use crate::collections::{Element, Score, SortedSet};
use crate::error::Result;
use crate::reply::Reply;

/// A member with its score.
pub(super) type Member<'a> = (&'a Element, Score);

/// The member with a rank. The search starts at the nearer end.
pub(super) fn nth<'a>(
    db: &Keyspace<'_>,
    set: &'a SortedSet,
    rank: usize,
) -> Result<Option<Member<'a>>> {
    let Some(from_end) = set.len().checked_sub(rank + 1) else { return Ok(None) };
    let mut members = set.iter();
    let mut next = || if rank <= from_end { members.next() } else { members.next_back() };
    for _ in 0..rank.min(from_end) {
        db.budget.step(0)?;
        next();
    }
    Ok(next())
}

/// Each member and its score as replies.
pub(super) fn scored<'a>(
    db: &Keyspace<'_>,
    members: impl Iterator<Item = Member<'a>>,
) -> Result<Vec<(Reply, Reply)>> {
    let pair = |(member, score): Member<'_>| {
        db.budget.reserve(0)?;
        Ok((db.budget.bulk(member)?, Reply::Double(score.get())))
    };
    members.map(pair).collect()
}

/// The reply of a command that has the option `WITHSCORES`.
pub(super) fn reply<'a>(
    db: &Keyspace<'_>,
    members: impl Iterator<Item = Member<'a>>,
    with_scores: bool,
) -> Result<Reply> {
    if with_scores {
        return scored(db, members).map(Reply::Pairs);
    }
    members.map(|(member, _)| db.budget.bulk(member)).collect::<Result<_>>().map(Reply::Array)
}
