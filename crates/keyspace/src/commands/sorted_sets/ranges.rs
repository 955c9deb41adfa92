//! Ranges of sorted sets. Each kind of range is resolved to ranks, in O(log n).

use std::iter::from_fn;
use std::ops;

use bytes::Bytes;

use super::members::{ScoredMember, reply};
use crate::Keyspace;
use crate::collections::{Element, Score, SortedSet, SortedSetMutation};
use crate::commands::common::{afford_members, resolve_range};
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// What the limits of a range are.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Lex,
}

/// The order of a reply.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Direction {
    Ascending,
    Descending,
}

/// Ranks are inclusive. Otherwise the start is inclusive, and the end exclusive.
enum Range {
    Rank(i64, i64),
    Score(Score, Score),
    Lex(LexLimit, LexLimit),
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum LexLimit {
    Before(Element),
    AfterAll,
}

/// The lowest string above a member.
fn successor(member: &[u8]) -> Element {
    [member, &[0]].concat()[..].into()
}

impl LexLimit {
    /// `after` is the bracket that puts the limit after its string.
    fn parse(arg: &[u8], after: u8) -> Option<Self> {
        match arg {
            b"-" => Some(Self::Before(Element::default())),
            b"+" => Some(Self::AfterAll),
            [bracket, member @ ..] if *bracket == after => Some(Self::Before(successor(member))),
            [b'(' | b'[', member @ ..] => Some(Self::Before(member.into())),
            _ => None,
        }
    }

    fn is_after(&self, member: &[u8]) -> bool {
        if let Self::Before(limit) = self { member < &**limit } else { true }
    }

    /// The rank of the limit in a set whose members all have this score.
    fn rank(&self, set: &SortedSet, score: Score) -> usize {
        if let Self::Before(member) = self { set.rank(score, member) } else { set.len() }
    }
}

/// A score, and whether it is exclusive. Unlike other numbers, it may be empty or overflow.
fn parse_score(arg: &[u8]) -> Option<(Score, bool)> {
    let text = arg.strip_prefix(b"(").unwrap_or(arg);
    let number =
        if text.is_empty() { 0.0 } else { number::saturating_float(text.trim_ascii_start())? };
    Some((Score::new(number)?, arg.starts_with(b"(")))
}

impl Range {
    fn parse(by: By, min: &Bytes, max: &Bytes) -> Result<Self> {
        match by {
            By::Rank => {
                let min = number::integer(min).ok_or_else(CommandError::not_an_integer)?;
                let max = number::integer(max).ok_or_else(CommandError::not_an_integer)?;
                Ok(Self::Rank(min, max))
            }
            By::Score => {
                let invalid = || CommandError::error("min or max is not a float");
                let (min, excludes_min) = parse_score(min).ok_or_else(invalid)?;
                let (max, excludes_max) = parse_score(max).ok_or_else(invalid)?;

                let start = if excludes_min { min.next() } else { min };
                Ok(Self::Score(start, if excludes_max { max } else { max.next() }))
            }
            By::Lex => LexLimit::parse(min, b'(')
                .zip(LexLimit::parse(max, b'['))
                .map(|(start, end)| Self::Lex(start, end))
                .ok_or_else(|| CommandError::error("min or max not valid string range item")),
        }
    }

    /// The ranks of the members in the range, counted from the lowest. The end may precede the
    /// start.
    fn resolve(
        &self,
        db: &Keyspace<'_>,
        set: &SortedSet,
        direction: Direction,
    ) -> Result<ops::Range<usize>> {
        // Counted in the direction.
        let ranks = match self {
            Self::Score(start, end) => return Ok(set.rank(*start, &[])..set.rank(*end, &[])),
            Self::Rank(start, stop) => resolve_range(*start, *stop, set.len()),
            Self::Lex(start, end) => match set.iter().next().zip(set.iter().next_back()) {
                // All scores are equal, so the members are in lexicographic order.
                Some(((_, low), (_, high))) if low == high => {
                    return Ok(start.rank(set, low)..end.rank(set, low));
                }
                Some(((low, _), (high, _))) if end.is_after(low) && !start.is_after(high) => {
                    let precedes = |member: &_| start.is_after(member);
                    let follows = |member: &_| !end.is_after(member);
                    match direction {
                        Direction::Ascending => first_run(db, set.iter(), precedes, follows)?,
                        Direction::Descending => {
                            first_run(db, set.iter().rev(), follows, precedes)?
                        }
                    }
                }
                _ => 0..0,
            },
        };

        Ok(match direction {
            Direction::Ascending => ranks,
            Direction::Descending => set.len() - ranks.end..set.len() - ranks.start,
        })
    }
}

/// The indexes of a lexicographic range among different scores. Redis leaves that case
/// unspecified; in a small set it searches linearly, as this does.
fn first_run<'a>(
    db: &Keyspace<'_>,
    members: impl Iterator<Item = ScoredMember<'a>>,
    is_skipped: impl Fn(&[u8]) -> bool,
    ends_run: impl Fn(&[u8]) -> bool,
) -> Result<ops::Range<usize>> {
    let mut run = 0..0;
    for (member, _) in members {
        db.budget.step(member.len())?;
        if run.is_empty() && is_skipped(member) {
            run.start += 1;
        } else if ends_run(member) {
            break;
        }
        run.end += 1;
    }
    Ok(run)
}

/// `min max [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`
struct ZrangeQuery {
    range: Range,
    direction: Direction,
    offset: usize,
    count: usize,
    with_scores: bool,
}

impl ZrangeQuery {
    /// The names of the older commands imply an `order`.
    fn parse(args: &mut Args<'_>, order: Option<(By, Direction)>, stores: bool) -> Result<Self> {
        let mut min = args.bytes()?;
        let mut max = args.bytes()?;

        let (mut by, mut direction) = order.unzip();
        let mut with_scores = false;
        let mut offset = 0;
        let mut count = -1;
        while !args.is_empty() {
            if !stores && args.option("withscores") {
                with_scores = true;
            } else if args.rest().len() > 2 && args.option("limit") {
                offset = args.integer()?;
                count = args.integer()?;
            } else if direction.is_none() && args.option("rev") {
                direction = Some(Direction::Descending);
            } else if by.is_none() && args.option("bylex") {
                by = Some(By::Lex);
            } else if by.is_none() && args.option("byscore") {
                by = Some(By::Score);
            } else {
                return Err(CommandError::syntax());
            }
        }

        let by = by.unwrap_or(By::Rank);
        let direction = direction.unwrap_or(Direction::Ascending);
        match by {
            By::Rank if count != -1 => {
                return Err(CommandError::error(
                    "syntax error, LIMIT is only supported in combination with either BYSCORE or \
                     BYLEX",
                ));
            }
            By::Lex if with_scores => {
                let text = "syntax error, WITHSCORES not supported in combination with BYLEX";
                return Err(CommandError::error(text));
            }
            By::Rank => offset = 0,
            _ if direction == Direction::Descending => (min, max) = (max, min),
            _ => {}
        }

        // A negative offset skips everything, and a negative count takes everything.
        let offset = usize::try_from(offset).unwrap_or(usize::MAX);
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        Ok(Self { range: Range::parse(by, min, max)?, direction, offset, count, with_scores })
    }

    fn members<'a>(
        &self,
        db: &Keyspace<'_>,
        set: Option<&'a SortedSet>,
    ) -> Result<impl Iterator<Item = ScoredMember<'a>> + use<'a>> {
        let direction = self.direction;
        let ranks = set.map(|set| self.range.resolve(db, set, direction)).transpose()?;
        let mut members = set.zip(ranks).map(|(set, ranks)| match direction {
            Direction::Ascending => set.range(ranks.start.saturating_add(self.offset)..ranks.end),
            Direction::Descending => set.range(ranks.start..ranks.end.saturating_sub(self.offset)),
        });

        let next = move || match direction {
            Direction::Ascending => members.as_mut()?.next(),
            Direction::Descending => members.as_mut()?.next_back(),
        };
        Ok(from_fn(next).take(self.count))
    }
}

/// `ZRANGE`, `ZREVRANGE`, `ZRANGEBYSCORE` and their relatives.
pub(super) fn read(
    db: &Keyspace<'_>,
    args: &mut Args<'_>,
    order: Option<(By, Direction)>,
) -> Result<Reply> {
    let key = args.key()?;
    let query = ZrangeQuery::parse(args, order, false)?;
    reply(db, query.members(db, db.get(&key)?)?, query.with_scores)
}

/// `ZRANGESTORE`
pub(super) fn store(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = args.key()?;
    let source = args.key()?;
    let query = ZrangeQuery::parse(args, None, true)?;

    let mut members = Vec::new();
    for scored in query.members(db, db.get(&source)?)? {
        db.budget.step(0)?;
        members.push(scored);
    }

    // With `REV`, they descend.
    afford_members(db, members.iter().map(|(member, _)| *member))?;
    members.sort_unstable_by_key(|(member, score)| (*score, *member));
    let result = SortedSet::of_sorted(members.into_iter());

    let count = result.len();
    db.store(&target, result, KeyEvent::Zrangestore)?;
    Ok(Reply::count(count))
}

/// Parses `min max`, and returns the ranks in that range.
pub(super) fn ranks(
    db: &Keyspace<'_>,
    key: &Key,
    args: &mut Args<'_>,
    by: By,
) -> Result<ops::Range<usize>> {
    let range = Range::parse(by, args.bytes()?, args.bytes()?)?;
    db.get(key)?.map_or(Ok(0..0), |set| range.resolve(db, set, Direction::Ascending))
}

/// `ZCOUNT` and `ZLEXCOUNT`
pub(super) fn count(db: &Keyspace<'_>, args: &mut Args<'_>, by: By) -> Result<Reply> {
    Ok(Reply::count(ranks(db, &args.key()?, args, by)?.len()))
}

/// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`
pub(super) fn remove(db: &mut Keyspace<'_>, args: &mut Args<'_>, by: By) -> Result<Reply> {
    let key = args.key()?;
    let ranks = ranks(db, &key, args, by)?;
    let count = ranks.len();
    if count == 0 {
        return Ok(Reply::Integer(0));
    }

    let event = match by {
        By::Rank => KeyEvent::Zremrangebyrank,
        By::Score => KeyEvent::Zremrangebyscore,
        By::Lex => KeyEvent::Zremrangebylex,
    };
    db.mutate(&key, SortedSetMutation::RemoveRange { first: ranks.start, count }, event)?;
    Ok(Reply::count(count))
}
