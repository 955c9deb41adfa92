//! Members of sorted sets in replies.

use crate::Keyspace;
use crate::collections::Score;
use crate::redis::error::Result;
use crate::redis::reply::Reply;

/// A member with its score.
pub(super) type ScoredMember<'a> = (&'a [u8], Score);

/// Each member and its score as replies.
pub(super) fn scored<'a>(
    db: &Keyspace<'_>,
    members: impl Iterator<Item = ScoredMember<'a>>,
) -> Result<Vec<(Reply, Reply)>> {
    let pair = |(member, score): ScoredMember<'_>| {
        db.budget.reserve_empty_reply()?;
        Ok((db.budget.bulk(member)?, Reply::Double(score.get())))
    };
    members.map(pair).collect()
}

/// The reply of a command that has the option `WITHSCORES`.
pub(super) fn reply<'a>(
    db: &Keyspace<'_>,
    members: impl Iterator<Item = ScoredMember<'a>>,
    with_scores: bool,
) -> Result<Reply> {
    if with_scores {
        return scored(db, members).map(Reply::Pairs);
    }
    members.map(|(member, _)| db.budget.bulk(member)).collect::<Result<_>>().map(Reply::Array)
}
