//! The commands that move members to another sorted set, with their scores.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::members::{ScoredMember, scored};
use super::ranges::{self, By};
use crate::Keyspace;
use crate::collections::{Element, Score, SortedSet, SortedSetMutation};
use crate::commands::common::at_least;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// `ZMOVE source destination MIN | MAX | BYSCORE min max [COUNT count]`
pub(super) fn zmove(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let source = args.key()?;
    let target = args.key()?;
    let events =
        [("min", KeyEvent::Zpopmin), ("max", KeyEvent::Zpopmax), ("byscore", KeyEvent::Zrem)];
    let event = args.choice(events).ok_or_else(CommandError::syntax)?;

    let mut ranks = None;
    let mut count = 1;
    if event == KeyEvent::Zrem {
        if args.rest().len() < 2 {
            return Err(CommandError::arity(&args.name()));
        }
        ranks = Some(ranges::ranks(db, &source, args, By::Score)?);
        count = usize::MAX;
    }
    if args.rest().len() == 2 && args.option("count") {
        count = at_least(args, 1, "count should be greater than 0")?;
    }
    args.end()?;

    let Some(set) = db.get::<SortedSet>(&source)? else { return Ok(Reply::NilArray) };
    let members = set.range(ranks.unwrap_or(0..set.len()));
    let moved = if event == KeyEvent::Zpopmax {
        MovedMembers::collect(db, members.rev().take(count))?
    } else {
        MovedMembers::collect(db, members.take(count))?
    };
    moved.apply(db, &source, &target, event)
}

/// `ZMOVEMEMBER source destination [NX | XX] MEMBERS count member [member ...]`
pub(super) fn zmovemember(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let source = args.key()?;
    let target = args.key()?;

    let [nx_before, xx_before] = args.flags(["nx", "xx"]);
    let names = parse_members(args)?;
    let [nx_after, xx_after] = args.flags(["nx", "xx"]);
    args.end()?;
    let only_new = nx_before || nx_after;
    let only_existing = xx_before || xx_after;
    if only_new && only_existing {
        return Err(CommandError::error("XX and NX options at the same time are not compatible"));
    }

    let Some(set) = db.get::<SortedSet>(&source)? else { return Ok(Reply::NilArray) };
    let other = db.get::<SortedSet>(&target)?;

    // The reply has the members in the order of the arguments.
    let mut seen = BTreeSet::new();
    let mut members = Vec::new();
    for name in names {
        db.budget.step(name.len())?;
        let exists = other.is_some_and(|other| other.score(name).is_some());
        let may_move = if exists { !only_new } else { !only_existing };
        if let Some(score) = set.score(name).filter(|_| may_move && seen.insert(name)) {
            members.push((&name[..], score));
        }
    }
    MovedMembers::collect(db, members.into_iter())?.apply(db, &source, &target, KeyEvent::Zrem)
}

fn parse_members<'a>(args: &mut Args<'a>) -> Result<&'a [Bytes]> {
    if !args.option("members") {
        return Err(CommandError::syntax());
    }
    let count = at_least(args, 1, "Number of members must be a positive integer")?;
    args.take(count).map_err(|_| {
        CommandError::error("The `num-members` parameter must match the number of arguments")
    })
}

/// Distinct members of the source, in the order of the reply.
struct MovedMembers {
    members: Vec<(Element, Score)>,
    replies: Vec<Reply>,
}

impl MovedMembers {
    fn collect<'a>(
        db: &Keyspace<'_>,
        selected: impl Iterator<Item = ScoredMember<'a>>,
    ) -> Result<Self> {
        let mut members = Vec::new();
        let pairs = scored(
            db,
            selected.inspect(|(member, score)| members.push(((*member).into(), *score))),
        )?;
        let replies = pairs.into_iter().map(|(member, score)| Reply::Array(vec![member, score]));
        Ok(Self { members, replies: replies.collect() })
    }

    /// Moves the members. `event` is that of the source.
    fn apply(
        self,
        db: &mut Keyspace<'_>,
        source: &Key,
        target: &Key,
        event: KeyEvent,
    ) -> Result<Reply> {
        let Self { mut members, replies } = self;
        let other = db.get::<SortedSet>(target)?;
        if members.is_empty() || source == target {
            return Ok(Reply::NilArray);
        }

        let removed = members.iter().map(|(member, _)| member.clone()).collect();
        members.retain(|(member, score)| other.and_then(|set| set.score(member)) != Some(*score));

        db.mutate(source, SortedSetMutation::Remove(removed), event)?;
        if !members.is_empty() {
            db.mutate(target, SortedSetMutation::Insert(members), KeyEvent::Zadd)?;
        }
        Ok(Reply::Array(replies))
    }
}
