//! Unions, intersections and differences. An input may also be a set, whose scores are all 1.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use bytes::Bytes;

use super::members::reply;
use crate::Keyspace;
use crate::collections::{Collection, Score, Set, SortedSet};
use crate::commands::common::{afford_members, at_least};
use crate::event::KeyEvent;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// How the inputs are combined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ZsetOp {
    Union,
    Inter,
    Diff,
}

/// Combines two scores of a member.
type Aggregate = fn(f64, f64) -> f64;

/// Distinct members in the order of a sorted set.
type Ranking<'a> = Vec<(&'a [u8], Score)>;

/// The collection at one key, if any, and the factor of its scores.
struct WeightedSet<'a> {
    sorted: Option<&'a SortedSet>,
    plain: Option<&'a Set>,
    weight: f64,
    /// Whether every member has the score 1, as in a set.
    is_counted: bool,
}

impl<'a> WeightedSet<'a> {
    fn len(&self) -> usize {
        self.sorted.map_or(0, SortedSet::len) + self.plain.map_or(0, Set::len)
    }

    fn iter(&self) -> impl Iterator<Item = (&'a [u8], f64)> {
        let sorted = self.sorted.into_iter().flat_map(SortedSet::iter);
        let plain = self.plain.into_iter().flat_map(Set::iter).map(|member| (member, 1.0));
        let all = sorted.map(|(member, score)| (member, score.get())).chain(plain);
        all.map(|(member, score)| (member, or_zero(self.weighted(score))))
    }

    fn weighted(&self, score: f64) -> f64 {
        if self.is_counted { self.weight } else { score * self.weight }
    }

    fn score(&self, db: &Keyspace<'_>, member: &[u8]) -> Result<Option<f64>> {
        db.budget.step(member.len())?;
        let plain = self.plain.filter(|set| set.contains(member)).map(|_| 1.0);
        let score = self.sorted.and_then(|set| set.score(member)).map(Score::get).or(plain);
        Ok(score.map(|score| self.weighted(score)))
    }
}

/// Redis takes 0 for `inf * 0` and `inf - inf`.
fn or_zero(number: f64) -> f64 {
    if number.is_nan() { 0.0 } else { number }
}

fn sum(one: f64, other: f64) -> f64 {
    or_zero(one + other)
}

/// Parses `numkeys key...`, and looks the keys up. There is at least one.
fn inputs<'a>(db: &'a Keyspace<'_>, args: &mut Args<'_>) -> Result<Vec<WeightedSet<'a>>> {
    let Ok(count @ 1..) = usize::try_from(args.integer()?) else {
        let name = args.name();
        return Err(CommandError::error(format!(
            "at least 1 input key is needed for '{name}' command"
        )));
    };
    let names = args.take(count)?;

    let input = |name: &Bytes| {
        let item = db.item(&args.key_of(name)?)?;
        let (sorted, plain) = match item.map(|item| item.value.as_collection()) {
            None => (None, None),
            Some(Some(Collection::SortedSet(set))) => (Some(set), None),
            Some(Some(Collection::Set(set))) => (None, Some(set)),
            Some(_) => return Err(CommandError::wrong_type()),
        };
        Ok(WeightedSet { sorted, plain, weight: 1.0, is_counted: false })
    };
    names.iter().map(input).collect()
}

/// The aggregated score of a member that all `others` contain.
fn common_score(
    db: &Keyspace<'_>,
    others: &[WeightedSet<'_>],
    member: &[u8],
    mut score: f64,
    aggregate: Aggregate,
) -> Result<Option<f64>> {
    db.budget.step(member.len())?;
    for other in others {
        let Some(other) = other.score(db, member)? else { return Ok(None) };
        score = aggregate(score, other);
    }
    Ok(Some(score))
}

/// Parses `numkeys key... [WEIGHTS weight...] [AGGREGATE SUM | MIN | MAX | COUNT] [WITHSCORES]`.
/// Returns the result, and whether its scores are wanted.
fn evaluate<'a>(
    db: &'a Keyspace<'_>,
    args: &mut Args<'_>,
    operator: ZsetOp,
    stores: bool,
) -> Result<(Ranking<'a>, bool)> {
    let mut inputs = inputs(db, args)?;

    let mut aggregate = sum as Aggregate;
    let mut with_scores = false;
    while !args.is_empty() {
        if operator != ZsetOp::Diff && args.rest().len() > inputs.len() && args.option("weights") {
            for input in &mut inputs {
                let invalid = |_| CommandError::error("weight value is not a float");
                input.weight = args.float().map_err(invalid)?;
            }
        } else if operator != ZsetOp::Diff && args.option("aggregate") {
            let name = args.one_of(["sum", "min", "max", "count"]);
            aggregate = match name.ok_or_else(CommandError::syntax)? {
                "min" => f64::min,
                "max" => f64::max,
                _ => sum,
            };
            for input in &mut inputs {
                input.is_counted = name == Some("count");
            }
        } else if !stores && args.option("withscores") {
            with_scores = true;
        } else {
            return Err(CommandError::syntax());
        }
    }

    if operator != ZsetOp::Diff {
        // The order also decides how sums are rounded.
        inputs.sort_by_key(WeightedSet::len);
    }
    Ok((combine(db, &inputs, operator, aggregate)?, with_scores))
}

fn combine<'a>(
    db: &Keyspace<'_>,
    inputs: &[WeightedSet<'a>],
    operator: ZsetOp,
    aggregate: Aggregate,
) -> Result<Ranking<'a>> {
    let mut result = Vec::new();
    let mut insert = |member: &'a [u8], score: Option<f64>| {
        if let Some(score) = score.and_then(Score::new) {
            result.push((member, score));
        }
        db.budget.step(member.len())
    };

    let (first, others) = inputs.split_first().ok_or_else(CommandError::syntax)?;
    match operator {
        ZsetOp::Union => {
            let mut scores = BTreeMap::new();
            for (member, score) in inputs.iter().flat_map(WeightedSet::iter) {
                db.budget.step(member.len())?;
                match scores.entry(member) {
                    Entry::Occupied(mut old) => _ = old.insert(aggregate(*old.get(), score)),
                    Entry::Vacant(new) => {
                        db.budget.reserve_empty_reply()?;
                        new.insert(score);
                    }
                }
            }
            scores.into_iter().try_for_each(|(member, score)| insert(member, Some(score)))?;
        }
        ZsetOp::Inter => {
            for (member, score) in first.iter() {
                insert(member, common_score(db, others, member, score, aggregate)?)?;
            }
        }
        ZsetOp::Diff => {
            for (member, score) in first.iter() {
                let found = others.iter().find_map(|other| other.score(db, member).transpose());
                insert(member, found.transpose()?.is_none().then_some(score))?;
            }
        }
    }

    afford_members(db, result.iter().map(|(member, _)| *member))?;
    result.sort_unstable_by_key(|(member, score)| (*score, *member));
    Ok(result)
}

/// `ZUNION`, `ZINTER` and `ZDIFF`
pub(super) fn read(db: &Keyspace<'_>, args: &mut Args<'_>, operator: ZsetOp) -> Result<Reply> {
    let (result, with_scores) = evaluate(db, args, operator, false)?;
    reply(db, result.into_iter(), with_scores)
}

/// `ZUNIONSTORE`, `ZINTERSTORE` and `ZDIFFSTORE`
pub(super) fn store(db: &mut Keyspace<'_>, args: &mut Args<'_>, operator: ZsetOp) -> Result<Reply> {
    let target = args.key()?;
    let (result, _) = evaluate(db, args, operator, true)?;
    let result = SortedSet::of_sorted(result.into_iter());

    let count = result.len();
    let event = match operator {
        ZsetOp::Union => KeyEvent::Zunionstore,
        ZsetOp::Inter => KeyEvent::Zinterstore,
        ZsetOp::Diff => KeyEvent::Zdiffstore,
    };
    db.store(&target, result, event)?;
    Ok(Reply::count(count))
}

/// `ZINTERCARD numkeys key... [LIMIT limit]`
pub(super) fn zintercard(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let mut inputs = inputs(db, args)?;
    let mut limit = 0;
    while args.option("limit") {
        limit = at_least(args, 0, "LIMIT can't be negative")?;
    }
    args.end()?;

    // The smallest set probes the others.
    inputs.sort_by_key(WeightedSet::len);
    let (first, others) = inputs.split_first().ok_or_else(CommandError::syntax)?;
    let mut count = 0;
    for (member, score) in first.iter() {
        count += usize::from(common_score(db, others, member, score, sum)?.is_some());
        if count == limit && limit > 0 {
            break;
        }
    }
    Ok(Reply::count(count))
}
