//! Sorted sets.

mod combining;
mod ranges;

use std::time::Duration;

use crate::resp::command::{Call, Command, Keys};
use crate::resp::commands::elements::{
    Pop, candidates, choose, count_option, name, names, numbered, patience, pop_count, scan,
    scored, show_chosen,
};
use crate::resp::commands::sets::Combination;
use crate::resp::commands::sorted_sets::combining::{combine, store, zintercard};
use crate::resp::commands::sorted_sets::ranges::{By, Order, lexical, range, scores, zrangestore};
use crate::resp::draft::Draft;
use crate::resp::fault::Fault;
use crate::resp::reply::{Reply, show_double};
use crate::resp::step::Step;
use crate::types::elements::{
    Edit, Elements, End, Kind, Part, Score, Scoring, Short, Step as Change,
};
use crate::types::key::Key;

pub(super) const COMMANDS: &[Command] = &[
    Command::write("bzmpop", -5, Keys::COUNTED, |call| zmpop(call, 2, patience(call, 1)?)),
    Command::write("bzpopmax", -3, Keys(1, -2, 1), |call| bzpop(call, End::Right)),
    Command::write("bzpopmin", -3, Keys(1, -2, 1), |call| bzpop(call, End::Left)),
    Command::write("zadd", -4, Keys::FIRST, zadd),
    Command::read("zcard", 2, Keys::FIRST, |call| {
        read(call, Part::COUNT, |set| Reply::count(set.count()))
    }),
    Command::read("zcount", 4, Keys::FIRST, |call| {
        read(call, Part::Number(scores(call, 2, 3)?), |set| Reply::count(set.rank()))
    }),
    Command::read("zdiff", -3, Keys::NUMBERED, |call| combine(call, Combination::Difference)),
    Command::write("zdiffstore", -4, Keys::STORED, |call| store(call, Combination::Difference)),
    Command::write("zincrby", 4, Keys::FIRST, |call| {
        let scoring = Scoring { add: true, ..Scoring::default() };
        increment(call, (name(call, 3)?, score(call, 2)?), scoring)
    }),
    Command::read("zinter", -3, Keys::NUMBERED, |call| combine(call, Combination::Intersection)),
    Command::read("zintercard", -3, Keys::NUMBERED, zintercard),
    Command::write("zinterstore", -4, Keys::STORED, |call| store(call, Combination::Intersection)),
    Command::read("zlexcount", 4, Keys::FIRST, |call| {
        read(call, Part::Number(lexical(call, 2, 3)?), |set| Reply::count(set.rank()))
    }),
    Command::write("zmpop", -4, Keys::NUMBERED, |call| zmpop(call, 1, Duration::ZERO)),
    Command::read("zmscore", -3, Keys::FIRST, |call| {
        let members = names(call, 2);
        read(call, Part::Names(members.clone()), move |set| {
            Reply::Array(members.iter().map(|member| number(set.score(member))).collect())
        })
    }),
    Command::write("zpopmax", -2, Keys::FIRST, |call| zpop(call, End::Right)),
    Command::write("zpopmin", -2, Keys::FIRST, |call| zpop(call, End::Left)),
    Command::read("zrandmember", -2, Keys::FIRST, |call| {
        let (count, with_scores) = choose(call, "withscores")?;
        read(call, candidates(count), move |set| {
            let members: Vec<_> = set.scored().map(scored).collect();
            show_chosen((members, set.count()), count, with_scores)
        })
    }),
    Command::read("zrange", -4, Keys::FIRST, |call| range(call, Order::of(call, 4)?)),
    Command::read("zrangebylex", -4, Keys::FIRST, |call| {
        range(call, Order { by: By::Name, ..Order::of(call, 4)? })
    }),
    Command::read("zrangebyscore", -4, Keys::FIRST, |call| {
        range(call, Order { by: By::Score, ..Order::of(call, 4)? })
    }),
    Command::write("zrangestore", -5, Keys::TWO, zrangestore),
    Command::read("zrank", -3, Keys::FIRST, |call| rank(call, false)),
    Command::write("zrem", -3, Keys::FIRST, |call| remove(call, Part::Names(names(call, 2)))),
    Command::write("zremrangebylex", 4, Keys::FIRST, |call| {
        remove(call, Part::Within { range: lexical(call, 2, 3)?, skip: 0, count: i64::MAX })
    }),
    Command::write("zremrangebyrank", 4, Keys::FIRST, |call| {
        remove(call, Part::Places(call.integer(2)?, call.integer(3)?))
    }),
    Command::write("zremrangebyscore", 4, Keys::FIRST, |call| {
        remove(call, Part::Within { range: scores(call, 2, 3)?, skip: 0, count: i64::MAX })
    }),
    Command::read("zrevrange", -4, Keys::FIRST, |call| {
        range(call, Order { reverse: true, ..Order::of(call, 4)? })
    }),
    Command::read("zrevrangebylex", -4, Keys::FIRST, |call| {
        range(call, Order { by: By::Name, reverse: true, ..Order::of(call, 4)? })
    }),
    Command::read("zrevrangebyscore", -4, Keys::FIRST, |call| {
        range(call, Order { by: By::Score, reverse: true, ..Order::of(call, 4)? })
    }),
    Command::read("zrevrank", -3, Keys::FIRST, |call| rank(call, true)),
    Command::read("zscan", -3, Keys::FIRST, |call| {
        scan(call, Kind::Zset, |set| {
            let scored = set.scored();
            scored.map(|(member, score)| (member, Some(Reply::bulk(show_double(score))))).collect()
        })
    }),
    Command::read("zscore", 3, Keys::FIRST, |call| {
        let member = name(call, 2)?;
        read(call, Part::Names(names(call, 2)), move |set| number(set.score(&member)))
    }),
    Command::read("zunion", -3, Keys::NUMBERED, |call| combine(call, Combination::Union)),
    Command::write("zunionstore", -4, Keys::STORED, |call| store(call, Combination::Union)),
];

fn number(score: Option<f64>) -> Reply {
    score.map_or(Reply::Nil, Reply::Double)
}

fn read(
    call: &Call<'_>,
    part: Part,
    show: impl Fn(Elements) -> Reply + Send + Sync + 'static,
) -> Result<Step, Fault> {
    Ok(Step::part(call.key(1)?, Kind::Zset, part, move |set| Ok(show(set))))
}

fn edit_of(step: Change) -> Edit {
    Edit { kind: Kind::Zset, step }
}

fn remove(call: &Call<'_>, part: Part) -> Result<Step, Fault> {
    Ok(Step::edit((call.key(1)?, None), edit_of(Change::Remove(part)), Reply::Integer))
}

fn score(call: &Call<'_>, at: usize) -> Result<Score, Fault> {
    Score::new(call.float(at)?).ok_or_else(|| Fault::error("value is not a valid float"))
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member [score member ...]`
fn zadd(call: &Call<'_>) -> Result<Step, Fault> {
    let (mut scoring, mut at) = (Scoring::default(), 2);
    let (mut only_new, mut only_existing) = (false, false);
    loop {
        match () {
            () if call.is(at, "nx") => only_new = true,
            () if call.is(at, "xx") => only_existing = true,
            () if call.is(at, "gt") => scoring.only_greater = true,
            () if call.is(at, "lt") => scoring.only_less = true,
            () if call.is(at, "ch") => scoring.count_changed = true,
            () if call.is(at, "incr") => scoring.add = true,
            () => break,
        }
        at += 1;
    }
    let Scoring { only_greater, only_less, add, .. } = scoring;
    if only_new && only_existing {
        return Err(Fault::error("XX and NX options at the same time are not compatible"));
    }
    if only_greater && only_less || only_new && (only_greater || only_less) {
        return Err(Fault::error("GT, LT, and/or NX options at the same time are not compatible"));
    }
    scoring.existing = if only_new { Some(false) } else { only_existing.then_some(true) };
    let pairs = call.words.len().saturating_sub(at);
    if pairs == 0 || !pairs.is_multiple_of(2) {
        return Err(Fault::syntax());
    }
    let scores = (at..call.words.len()).step_by(2);
    let scores = scores.map(|at| Ok((name(call, at + 1)?, score(call, at)?)));
    let scores = scores.collect::<Result<Vec<_>, Fault>>()?;
    if add {
        let [only] = &scores[..] else {
            return Err(Fault::error("INCR option supports a single increment-element pair"));
        };
        return increment(call, only.clone(), scoring);
    }
    let edit = edit_of(Change::Score { scores, scoring });
    Ok(Step::edit((call.key(1)?, None), edit, Reply::Integer))
}

/// Adds to a score. The reply is the new one.
fn increment(call: &Call<'_>, scored: (Short, Score), scoring: Scoring) -> Result<Step, Fault> {
    let edit = edit_of(Change::Score { scores: vec![scored], scoring });
    Ok(Step::edit((call.key(1)?, None), edit, |result| {
        Score::of_result(result).map_or(Reply::Nil, |score| Reply::Double(score.get()))
    }))
}

/// `ZPOPMIN key [count]`
fn zpop(call: &Call<'_>, at: End) -> Result<Step, Fault> {
    if call.words.len() > 3 {
        return Err(Fault::syntax());
    }
    let (wanted, count) = pop_count(call)?;
    Ok(Pop { kind: Kind::Zset, at, count }.take(&call.key(1)?, move |popped| {
        let popped = popped.unwrap_or_default();
        match wanted {
            Some(_) => Reply::Pairs(popped),
            None => Reply::Array(popped.into_iter().flat_map(<[Reply; 2]>::from).collect()),
        }
    }))
}

/// `BZPOPMIN key [key ...] timeout`
fn bzpop(call: &Call<'_>, at: End) -> Result<Step, Fault> {
    let last = call.words.len() - 1;
    let pop = Pop { kind: Kind::Zset, at, count: 1 };
    pop.take_first((call, 1..last), patience(call, last)?, |name, popped| {
        let popped = popped.into_iter().flat_map(<[Reply; 2]>::from);
        Reply::Array([Reply::Bulk(name)].into_iter().chain(popped).collect())
    })
}

/// `ZMPOP numkeys key [key ...] MIN | MAX [COUNT count]`
fn zmpop(call: &Call<'_>, at: usize, patience: Duration) -> Result<Step, Fault> {
    let (keys, place) = numbered(call, at)?;
    let at = match () {
        () if call.is(place, "min") => End::Left,
        () if call.is(place, "max") => End::Right,
        () => return Err(Fault::syntax()),
    };
    let (keys, count) = (place - keys.len()..place, count_option(call, place + 1)?);
    let pop = Pop { kind: Kind::Zset, at, count };
    pop.take_first((call, keys), patience, |name, popped| {
        let popped = popped.into_iter().map(|pair| Reply::Array(<[Reply; 2]>::from(pair).into()));
        Reply::Array(vec![Reply::Bulk(name), Reply::Array(popped.collect())])
    })
}

/// `ZRANK key member [WITHSCORE]`
fn rank(call: &Call<'_>, reverse: bool) -> Result<Step, Fault> {
    let member = name(call, 2)?;
    let with_score = match call.words.len() {
        3 => false,
        4 if call.is(3, "withscore") => true,
        _ => return Err(Fault::syntax()),
    };
    read(call, Part::Rank(member.clone()), move |set| {
        let Some(score) = set.score(&member) else {
            return if with_score { Reply::NilArray } else { Reply::Nil };
        };
        let rank = if reverse { set.count() - 1 - set.rank() } else { set.rank() };
        let rank = Reply::count(rank);
        if with_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank }
    })
}

/// Gives a key these members, and no others.
fn place(
    draft: &mut Draft,
    to: &Key,
    members: impl Iterator<Item = (Short, f64)>,
) -> Result<Reply, Fault> {
    let scores = members.filter_map(|(member, score)| Some((member, Score::new(score)?)));
    let scores: Vec<_> = scores.collect();
    let count = scores.len();
    draft.delete(to)?;
    if count > 0 {
        let scoring = Scoring::default();
        draft.edit(to, Kind::Zset, Change::Score { scores, scoring })?;
    }
    Ok(Reply::count(count))
}
