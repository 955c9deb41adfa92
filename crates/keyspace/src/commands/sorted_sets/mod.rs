//! Sorted sets.

mod algebra;
mod members;
mod moves;
mod ranges;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use self::algebra::ZsetOp;
use self::members::{reply, scored};
use self::ranges::{By, Direction};
use crate::Keyspace;
use crate::collections::{Score, SortedSet, SortedSetMutation};
use crate::command::{Command, Keys};
use crate::commands::common::{
    at_least, distinct, last_timeout, optional, sample, scan, signed_count,
};
use crate::encoding::number;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::{Reply, show_double};

pub(super) const COMMANDS: &[Command] = &[
    Command::write("bzmpop", -5, Keys::COUNTED, |db, args| {
        MultiPop::parse_blocking(args)?.0.run(db, args)
    })
    .blocking(|args| Ok(Some(MultiPop::parse_blocking(args)?.1))),
    Command::write("bzpopmax", -3, Keys::ALL_BUT_LAST, |db, args| bzpop(db, args, ScoreEnd::Max))
        .blocking(last_timeout),
    Command::write("bzpopmin", -3, Keys::ALL_BUT_LAST, |db, args| bzpop(db, args, ScoreEnd::Min))
        .blocking(last_timeout),
    Command::grow("zadd", -4, Keys::FIRST, |db, args| zadd(db, args, false)),
    Command::read("zcard", 2, Keys::FIRST, |db, args| {
        Ok(Reply::count(db.get(&args.key()?)?.map_or(0, SortedSet::len)))
    }),
    Command::read("zcount", 4, Keys::FIRST, |db, args| ranges::count(db, args, By::Score)),
    Command::read("zdiff", -3, Keys::NUMBERED, |db, args| algebra::read(db, args, ZsetOp::Diff)),
    Command::grow("zdiffstore", -4, Keys::Stored, |db, args| {
        algebra::store(db, args, ZsetOp::Diff)
    }),
    Command::grow("zincrby", 4, Keys::FIRST, |db, args| zadd(db, args, true)),
    Command::read("zinter", -3, Keys::NUMBERED, |db, args| algebra::read(db, args, ZsetOp::Inter)),
    Command::read("zintercard", -3, Keys::NUMBERED, algebra::zintercard),
    Command::grow("zinterstore", -4, Keys::Stored, |db, args| {
        algebra::store(db, args, ZsetOp::Inter)
    }),
    Command::read("zlexcount", 4, Keys::FIRST, |db, args| ranges::count(db, args, By::Lex)),
    Command::grow("zmove", -4, Keys::TWO, moves::zmove),
    Command::grow("zmovemember", -6, Keys::TWO, moves::zmovemember),
    Command::write("zmpop", -4, Keys::NUMBERED, |db, args| MultiPop::parse(args)?.run(db, args)),
    Command::read("zmscore", -3, Keys::FIRST, |db, args| {
        let set = db.get(&args.key()?)?;
        let scores = args.rest().iter().map(|member| score(db, set, member));
        scores.collect::<Result<_>>().map(Reply::Array)
    }),
    Command::write("zpopmax", -2, Keys::FIRST, |db, args| zpop(db, args, ScoreEnd::Max)),
    Command::write("zpopmin", -2, Keys::FIRST, |db, args| zpop(db, args, ScoreEnd::Min)),
    Command::read("zrandmember", -2, Keys::FIRST, zrandmember),
    Command::read("zrange", -4, Keys::FIRST, |db, args| ranges::read(db, args, None)),
    Command::read("zrangebylex", -4, Keys::FIRST, |db, args| {
        ranges::read(db, args, Some((By::Lex, Direction::Ascending)))
    }),
    Command::read("zrangebyscore", -4, Keys::FIRST, |db, args| {
        ranges::read(db, args, Some((By::Score, Direction::Ascending)))
    }),
    Command::grow("zrangestore", -5, Keys::TWO, ranges::store),
    Command::read("zrank", -3, Keys::FIRST, |db, args| zrank(db, args, ScoreEnd::Min)),
    Command::write("zrem", -3, Keys::FIRST, zrem),
    Command::write("zremrangebylex", 4, Keys::FIRST, |db, args| ranges::remove(db, args, By::Lex)),
    Command::write("zremrangebyrank", 4, Keys::FIRST, |db, args| {
        ranges::remove(db, args, By::Rank)
    }),
    Command::write("zremrangebyscore", 4, Keys::FIRST, |db, args| {
        ranges::remove(db, args, By::Score)
    }),
    Command::read("zrevrange", -4, Keys::FIRST, |db, args| {
        ranges::read(db, args, Some((By::Rank, Direction::Descending)))
    }),
    Command::read("zrevrangebylex", -4, Keys::FIRST, |db, args| {
        ranges::read(db, args, Some((By::Lex, Direction::Descending)))
    }),
    Command::read("zrevrangebyscore", -4, Keys::FIRST, |db, args| {
        ranges::read(db, args, Some((By::Score, Direction::Descending)))
    }),
    Command::read("zrevrank", -3, Keys::FIRST, |db, args| zrank(db, args, ScoreEnd::Max)),
    Command::read("zscan", -3, Keys::FIRST, zscan),
    Command::read("zscore", 3, Keys::FIRST, |db, args| {
        score(db, db.get(&args.key()?)?, args.bytes()?)
    }),
    Command::read("zunion", -3, Keys::NUMBERED, |db, args| algebra::read(db, args, ZsetOp::Union)),
    Command::grow("zunionstore", -4, Keys::Stored, |db, args| {
        algebra::store(db, args, ZsetOp::Union)
    }),
];

/// One end of a sorted set.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScoreEnd {
    Min,
    Max,
}

fn score(db: &Keyspace<'_>, set: Option<&SortedSet>, member: &[u8]) -> Result<Reply> {
    db.budget.reserve_empty_reply()?;
    let score = set.and_then(|set| set.score(member));
    Ok(score.map_or(Reply::Nil, |score| Reply::Double(score.get())))
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member...`
pub(super) fn zadd(db: &mut Keyspace<'_>, args: &mut Args<'_>, increments: bool) -> Result<Reply> {
    let key = args.key()?;
    let [nx, xx, gt, lt, ch, incr] = args.flags(["nx", "xx", "gt", "lt", "ch", "incr"]);
    let incr = incr || increments;
    let (pairs @ [_, ..], []) = args.rest().as_chunks() else { return Err(CommandError::syntax()) };
    if nx && (xx || gt || lt) || gt && lt {
        let options = if nx && xx { "XX and NX" } else { "GT, LT, and/or NX" };
        return Err(CommandError::error(format!(
            "{options} options at the same time are not compatible"
        )));
    }
    if incr && pairs.len() > 1 {
        return Err(CommandError::error("INCR option supports a single increment-element pair"));
    }

    let parse =
        |[score, _]: &[Bytes; 2]| number::float(score).ok_or_else(CommandError::not_a_float);
    let numbers: Vec<f64> = pairs.iter().map(parse).collect::<Result<_>>()?;

    let set = db.get::<SortedSet>(&key)?;
    // A member can occur several times.
    let mut changed = BTreeMap::<&[u8], Score>::new();
    let mut count = 0;
    let mut result = Reply::Nil;
    for ([_, member], number) in pairs.iter().zip(numbers) {
        db.budget.step(member.len())?;
        let old = changed.get(&member[..]).copied().or_else(|| set?.score(member));
        if nx && old.is_some() || xx && old.is_none() {
            continue;
        }

        let number = old.filter(|_| incr).map_or(number, |old| old.get() + number);
        let not_a_number = || CommandError::error("resulting score is not a number (NaN)");
        let new = Score::new(number).ok_or_else(not_a_number)?;
        if old.is_some_and(|old| gt && new <= old || lt && new >= old) {
            continue;
        }

        result = Reply::Double(number);
        if old != Some(new) {
            changed.insert(member, new);
            count += i64::from(ch || old.is_none());
        }
    }

    if !changed.is_empty() {
        let members = changed.into_iter().map(|(member, score)| (member.into(), score)).collect();
        let event = if incr { KeyEvent::Zincr } else { KeyEvent::Zadd };
        db.mutate(&key, SortedSetMutation::Insert(members), event)?;
    }
    Ok(if incr { result } else { Reply::Integer(count) })
}

/// `ZREM key member [member ...]`
fn zrem(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let Some(set) = db.get::<SortedSet>(&key)? else { return Ok(Reply::Integer(0)) };
    let members = distinct(db, args.rest(), |member| set.score(member).is_some())?;

    let count = members.len();
    if count > 0 {
        db.mutate(&key, SortedSetMutation::Remove(members), KeyEvent::Zrem)?;
    }
    Ok(Reply::count(count))
}

/// `ZRANK key member [WITHSCORE]`
fn zrank(db: &Keyspace<'_>, args: &mut Args<'_>, from: ScoreEnd) -> Result<Reply> {
    let key = args.key()?;
    let member = args.bytes()?;
    if args.rest().len() > 1 {
        return Err(CommandError::arity(&args.name()));
    }
    let with_score = args.option("withscore");
    args.end()?;

    let found = db.get::<SortedSet>(&key)?.and_then(|set| Some((set, set.score(member)?)));
    let Some((set, score)) = found else {
        return Ok(if with_score { Reply::NilArray } else { Reply::Nil });
    };

    let rank = set.rank(score, member);
    let rank = Reply::count(if from == ScoreEnd::Min { rank } else { set.len() - 1 - rank });
    Ok(if with_score { Reply::Array(vec![rank, Reply::Double(score.get())]) } else { rank })
}

/// Removes up to `count` members, and returns them with their scores.
fn pop(
    db: &mut Keyspace<'_>,
    key: &Key,
    end: ScoreEnd,
    count: usize,
) -> Result<Vec<(Reply, Reply)>> {
    let Some(set) = db.get::<SortedSet>(key)? else { return Ok(Vec::new()) };
    let count = count.min(set.len());
    let popped = match end {
        ScoreEnd::Min => scored(db, set.iter().take(count))?,
        ScoreEnd::Max => scored(db, set.iter().rev().take(count))?,
    };

    if count > 0 {
        let first = if end == ScoreEnd::Min { 0 } else { set.len() - count };
        let event = if end == ScoreEnd::Min { KeyEvent::Zpopmin } else { KeyEvent::Zpopmax };
        db.mutate(key, SortedSetMutation::RemoveRange { first, count }, event)?;
    }
    Ok(popped)
}

/// `ZPOPMIN key [count]`
fn zpop(db: &mut Keyspace<'_>, args: &mut Args<'_>, end: ScoreEnd) -> Result<Reply> {
    let key = args.key()?;
    match args.rest().len() {
        0 => Ok(Reply::Array(pop(db, &key, end, 1)?.pop().map_or(vec![], |(a, b)| vec![a, b]))),
        1 => {
            let count = at_least(args, 0, "value is out of range, must be positive")?;
            pop(db, &key, end, count).map(Reply::Pairs)
        }
        _ => Err(CommandError::syntax()),
    }
}

/// `BZPOPMIN key... timeout`
fn bzpop(db: &mut Keyspace<'_>, args: &mut Args<'_>, end: ScoreEnd) -> Result<Reply> {
    let names = args.take(args.rest().len().saturating_sub(1))?;
    args.timeout()?;

    for name in names {
        if let Some((member, score)) = pop(db, &args.key_of(name)?, end, 1)?.pop() {
            return Ok(Reply::Array(vec![db.budget.bulk(name)?, member, score]));
        }
    }
    Ok(Reply::NilArray)
}

/// `ZMPOP numkeys key... MIN | MAX [COUNT count]`
struct MultiPop<'a> {
    names: &'a [Bytes],
    end: ScoreEnd,
    count: usize,
}

impl<'a> MultiPop<'a> {
    fn parse(args: &mut Args<'a>) -> Result<Self> {
        let keys = at_least(args, 1, "numkeys should be greater than 0")?;
        let names = args.take(keys)?;
        let end = args.choice([("min", ScoreEnd::Min), ("max", ScoreEnd::Max)]);
        let end = end.ok_or_else(CommandError::syntax)?;
        let has_count = args.option("count");
        let count =
            if has_count { at_least(args, 1, "count should be greater than 0")? } else { 1 };
        args.end().map(|()| Self { names, end, count })
    }

    /// The timeout of `BZMPOP` comes first, but Redis checks it last.
    fn parse_blocking(args: &mut Args<'a>) -> Result<(Self, Duration)> {
        let timeout = args.timeout();
        Ok((Self::parse(args)?, timeout?))
    }

    fn run(self, db: &mut Keyspace<'_>, args: &Args<'_>) -> Result<Reply> {
        for name in self.names {
            let popped = pop(db, &args.key_of(name)?, self.end, self.count)?;
            if !popped.is_empty() {
                let pairs =
                    popped.into_iter().map(|(member, score)| Reply::Array(vec![member, score]));
                let name = db.budget.bulk(name)?;
                return Ok(Reply::Array(vec![name, Reply::Array(pairs.collect())]));
            }
        }
        Ok(Reply::NilArray)
    }
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
fn zrandmember(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let count = (!args.is_empty()).then(|| signed_count(args)).transpose()?;
    let with_scores = args.option("withscores");
    args.end()?;
    if with_scores && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
        return Err(CommandError::error("value is out of range"));
    }

    let set = db.get::<SortedSet>(&key)?;
    let at = |rank| set?.range(rank..rank + 1).next();
    let chosen = sample(db, set.map_or(0, SortedSet::len), count.unwrap_or(1), at)?;

    match count {
        None => optional(db, chosen.first().map(|(member, _)| *member)),
        Some(_) => reply(db, chosen.into_iter(), with_scores),
    }
}

/// `ZSCAN key cursor [MATCH pattern] [COUNT count]`
fn zscan(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    scan(db, args, |set: &SortedSet, cursor, count, visit| {
        set.scan(cursor, count, |member, score| {
            visit(member, Some(show_double(score.get()).as_bytes()))
        })
    })
}

#[cfg(test)]
mod tests {
    use crate::redis::error::Abort;
    use crate::redis::reply::Reply;
    use crate::testing::TestDb;

    #[test]
    fn removing_many_members_has_a_small_effect() {
        let mut db = TestDb::new();
        for number in 0..400 {
            db.run(&format!("ZADD z {number} m{number}"));
        }
        assert_eq!(db.run("ZREVRANK z m300"), Reply::Integer(99));
        for (command, events, left) in [
            ("ZREMRANGEBYSCORE z (99 199", &["zremrangebyscore"][..], 300),
            ("ZREMRANGEBYRANK z -150 -51", &["zremrangebyrank"], 200),
            ("ZADD z GT 0 m1", &[], 200),
            ("ZPOPMAX z 1000", &["zpopmax", "del"], 0),
        ] {
            db.run(command);
            assert_eq!((&db.events()[..], db.effects.len()), (events, events.len()));
            assert!(db.effects.iter().all(|effect| effect.bytes() < 100), "{command}");
            assert_eq!(db.run("ZCARD z"), Reply::Integer(left));
        }
    }

    #[test]
    fn a_huge_sample_exceeds_the_budget() {
        let mut db = TestDb::new();
        db.run("ZADD z 1 a");
        assert_eq!(
            db.run("ZRANDMEMBER z -1000000000"),
            Reply::Error(Abort::ReplyLimit.to_string())
        );
        assert_eq!(db.run("ZRANDMEMBER z 1000000000"), Reply::Array(vec![Reply::bulk("a")]));
    }
}
