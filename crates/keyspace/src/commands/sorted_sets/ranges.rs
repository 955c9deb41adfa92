//! Ranges of sorted sets. Each kind of range is resolved to two positions in the set's order.

use std::iter::from_fn;

use bytes::Bytes;

use super::members::{Member, nth, reply};
use crate::args::Args;
use crate::collections::sorted_set::Position;
use crate::collections::{Element, Score, SortedSet, SortedSetMutation};
use crate::error::{CommandError, Result};
use crate::event::KeyEvent;
use crate::key::Key;
use crate::reply::Reply;
use crate::{Keyspace, number};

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

    fn is_after(&self, member: &Element) -> bool {
        if let Self::Before(limit) = self { member < limit } else { true }
    }

    fn position(&self, score: Score) -> Position {
        match self {
            Self::Before(member) => (score, member.clone()),
            Self::AfterAll => (score.next(), Element::default()),
        }
    }
}

/// A score, and whether it is exclusive. Unlike other numbers, it may be empty or overflow.
fn parse_score(arg: &[u8]) -> Option<(Score, bool)> {
    let text = std::str::from_utf8(arg.strip_prefix(b"(").unwrap_or(arg)).ok()?;
    let parse = |text: &str| text.parse().ok().or_else(|| number::float(text.as_bytes()));
    let number = if text.is_empty() { 0.0 } else { parse(text.trim_ascii_start())? };
    Some((Score::new(number)?, arg.starts_with(b"(")))
}

impl Range {
    fn parse(by: By, min: &Bytes, max: &Bytes) -> Result<Self> {
        match by {
            By::Rank => {
                let ranks = number::integer(min).zip(number::integer(max));
                ranks
                    .map(|(min, max)| Self::Rank(min, max))
                    .ok_or_else(CommandError::not_an_integer)
            }
            By::Score => {
                let ((min, excludes_min), (max, excludes_max)) = parse_score(min)
                    .zip(parse_score(max))
                    .ok_or_else(|| CommandError::error("min or max is not a float"))?;
                let start = if excludes_min { min.next() } else { min };
                Ok(Self::Score(start, if excludes_max { max } else { max.next() }))
            }
            By::Lex => LexLimit::parse(min, b'(')
                .zip(LexLimit::parse(max, b'['))
                .map(|(start, end)| Self::Lex(start, end))
                .ok_or_else(|| CommandError::error("min or max not valid string range item")),
        }
    }

    /// The start and the exclusive end, unless the range is known to be empty.
    fn resolve(
        &self,
        db: &Keyspace<'_>,
        set: &SortedSet,
        direction: Direction,
    ) -> Result<Option<(Position, Position)>> {
        let (first, last) = match self {
            Self::Score(start, end) => {
                return Ok(Some(((*start, Element::default()), (*end, Element::default()))));
            }
            Self::Rank(start, stop) => {
                let length = i64::try_from(set.len()).unwrap_or(i64::MAX);
                let [start, stop] = [*start, *stop].map(|at| if at < 0 { at + length } else { at });
                let (start, stop) = (start.max(0), stop.min(length - 1));
                if start > stop {
                    return Ok(None);
                }
                let [first, last] = match direction {
                    Direction::Ascending => [start, stop],
                    Direction::Descending => [length - 1 - stop, length - 1 - start],
                }
                .map(|rank| nth(db, set, usize::try_from(rank).unwrap_or(0)));
                (first?, last?)
            }
            Self::Lex(start, end) => match set.iter().next().zip(set.iter().next_back()) {
                Some(((_, low), (_, high))) if low == high => {
                    return Ok(Some((start.position(low), end.position(low))));
                }
                Some(((low, _), (high, _))) if end.is_after(low) && !start.is_after(high) => {
                    let (precedes, follows) =
                        (|it: &_| start.is_after(it), |it: &_| !end.is_after(it));
                    if direction == Direction::Ascending {
                        first_run(db, set.iter(), precedes, follows)?
                    } else {
                        let (last, first) = first_run(db, set.iter().rev(), follows, precedes)?;
                        (first, last)
                    }
                }
                _ => return Ok(None),
            },
        };
        Ok(first
            .zip(last)
            .map(|((first, low), (last, high))| ((low, first.clone()), (high, successor(last)))))
    }

    fn members<'a>(
        &self,
        db: &Keyspace<'_>,
        set: Option<&'a SortedSet>,
        direction: Direction,
    ) -> Result<impl Iterator<Item = Member<'a>> + use<'a>> {
        let positions = set.map(|set| self.resolve(db, set, direction)).transpose()?.flatten();
        let mut members = set.zip(positions).map(|(set, (start, end))| set.range(start, end));
        Ok(from_fn(move || match direction {
            Direction::Ascending => members.as_mut()?.next(),
            Direction::Descending => members.as_mut()?.next_back(),
        }))
    }
}

/// The ends of a lexicographic range among different scores. Redis leaves that case unspecified;
/// in a small set it searches linearly, as this does.
fn first_run<'a>(
    db: &Keyspace<'_>,
    members: impl Iterator<Item = Member<'a>>,
    is_skipped: impl Fn(&Element) -> bool,
    ends_run: impl Fn(&Element) -> bool,
) -> Result<(Option<Member<'a>>, Option<Member<'a>>)> {
    let (mut first, mut last) = (None, None);
    for member in members {
        db.budget.step(member.0.len())?;
        if first.is_some() || !is_skipped(member.0) {
            if ends_run(member.0) {
                break;
            }
            (first, last) = (first.or(Some(member)), Some(member));
        }
    }
    Ok((first, last))
}

/// `min max [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`
struct Query {
    range: Range,
    direction: Direction,
    offset: usize,
    count: usize,
    with_scores: bool,
}

impl Query {
    /// The names of the older commands imply an `order`.
    fn parse(args: &mut Args<'_>, order: Option<(By, Direction)>, stores: bool) -> Result<Self> {
        let (mut min, mut max) = (args.bytes()?, args.bytes()?);
        let ((mut by, mut direction), mut with_scores) = (order.unzip(), false);
        let (mut offset, mut count) = (0, -1);
        while !args.is_empty() {
            match () {
                () if !stores && args.option("withscores") => with_scores = true,
                () if args.rest().len() > 2 && args.option("limit") => {
                    (offset, count) = (args.integer()?, args.integer()?);
                }
                () if direction.is_none() && args.option("rev") => {
                    direction = Some(Direction::Descending);
                }
                () if by.is_none() && args.option("bylex") => by = Some(By::Lex),
                () if by.is_none() && args.option("byscore") => by = Some(By::Score),
                () => return Err(CommandError::syntax()),
            }
        }
        let (by, direction) = (by.unwrap_or(By::Rank), direction.unwrap_or(Direction::Ascending));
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
        let [offset, count] = [offset, count].map(|it| usize::try_from(it).unwrap_or(usize::MAX));
        Ok(Self { range: Range::parse(by, min, max)?, direction, offset, count, with_scores })
    }

    fn members<'a>(
        &self,
        db: &Keyspace<'_>,
        set: Option<&'a SortedSet>,
    ) -> Result<impl Iterator<Item = Member<'a>> + use<'a>> {
        let mut members = self.range.members(db, set, self.direction)?;
        members.by_ref().take(self.offset).try_for_each(|_| db.budget.step(0))?;
        Ok(members.take(self.count))
    }
}

/// `ZRANGE`, `ZREVRANGE`, `ZRANGEBYSCORE` and their relatives.
pub(super) fn read(
    db: &Keyspace<'_>,
    args: &mut Args<'_>,
    order: Option<(By, Direction)>,
) -> Result<Reply> {
    let (key, query) = (args.key()?, Query::parse(args, order, false)?);
    reply(db, query.members(db, db.get(&key)?)?, query.with_scores)
}

/// `ZRANGESTORE`
pub(super) fn store(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let (target, source, query) = (args.key()?, args.key()?, Query::parse(args, None, true)?);
    let mut result = SortedSet::default();
    for (member, score) in query.members(db, db.get(&source)?)? {
        db.budget.step(member.len())?;
        result.insert(member, score);
    }
    let count = result.len();
    db.store(&target, result, KeyEvent::Zrangestore)?;
    Ok(Reply::count(count))
}

/// Parses `min max`, and returns the lowest position in that range and the number of members.
fn measure(
    db: &Keyspace<'_>,
    key: &Key,
    args: &mut Args<'_>,
    by: By,
) -> Result<(Option<Position>, usize)> {
    let range = Range::parse(by, args.bytes()?, args.bytes()?)?;
    let mut members = range.members(db, db.get(key)?, Direction::Ascending)?.peekable();
    let first = members.peek().map(|(member, score)| (*score, Element::clone(member)));
    Ok((first, members.try_fold(0, |count, _| db.budget.step(0).map(|()| count + 1))?))
}

/// `ZCOUNT` and `ZLEXCOUNT`
pub(super) fn count(db: &Keyspace<'_>, args: &mut Args<'_>, by: By) -> Result<Reply> {
    Ok(Reply::count(measure(db, &args.key()?, args, by)?.1))
}

/// `ZREMRANGEBYRANK`, `ZREMRANGEBYSCORE` and `ZREMRANGEBYLEX`
pub(super) fn remove(db: &mut Keyspace<'_>, args: &mut Args<'_>, by: By) -> Result<Reply> {
    let key = args.key()?;
    let (Some(first), count) = measure(db, &key, args, by)? else { return Ok(Reply::Integer(0)) };
    let event = match by {
        By::Rank => KeyEvent::Zremrangebyrank,
        By::Score => KeyEvent::Zremrangebyscore,
        By::Lex => KeyEvent::Zremrangebylex,
    };
    db.mutate(&key, SortedSetMutation::RemoveRange { first, count }, event)?;
    Ok(Reply::count(count))
}
