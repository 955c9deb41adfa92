//! The commands of sets.

use std::collections::BTreeSet;

use crate::Keyspace;
use crate::collections::{Element, Set, SetMutation};
use crate::command::{Command, Keys};
use crate::commands::common::{
    afford_members, at_least, bulks, distinct, optional, pop_count, sample, scan, signed_count,
};
use crate::event::KeyEvent;
use crate::redis::args::Args;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

pub(super) const COMMANDS: &[Command] = &[
    Command::grow("sadd", -3, Keys::FIRST, sadd),
    Command::read("scard", 2, Keys::FIRST, |db, args| {
        Ok(Reply::count(db.get(&args.key()?)?.map_or(0, Set::len)))
    }),
    Command::read("sdiff", -2, Keys::ALL, |db, args| combine(db, args, difference)),
    Command::grow("sdiffstore", -3, Keys::ALL, |db, args| {
        store(db, args, difference, KeyEvent::Sdiffstore)
    }),
    Command::read("sinter", -2, Keys::ALL, |db, args| combine(db, args, intersection)),
    Command::read("sintercard", -3, Keys::NUMBERED, sintercard),
    Command::grow("sinterstore", -3, Keys::ALL, |db, args| {
        store(db, args, intersection, KeyEvent::Sinterstore)
    }),
    Command::read("sismember", 3, Keys::FIRST, |db, args| {
        Ok(Reply::count(contains(db.get(&args.key()?)?, args.bytes()?)))
    }),
    Command::read("smembers", 2, Keys::FIRST, |db, args| {
        bulks(db, db.get(&args.key()?)?.into_iter().flat_map(Set::listed)).map(Reply::Set)
    }),
    Command::read("smismember", -3, Keys::FIRST, smismember),
    Command::write("smove", 4, Keys::TWO, smove),
    Command::write("spop", -2, Keys::FIRST, spop),
    Command::read("srandmember", -2, Keys::FIRST, srandmember),
    Command::write("srem", -3, Keys::FIRST, srem),
    Command::read("sscan", -3, Keys::FIRST, sscan),
    Command::read("sunion", -2, Keys::ALL, |db, args| combine(db, args, union)),
    Command::grow("sunionstore", -3, Keys::ALL, |db, args| {
        store(db, args, union, KeyEvent::Sunionstore)
    }),
];

/// Combines sets. An absent key is `None`.
type SetAlgebra = for<'a> fn(&Keyspace<'_>, &[Option<&'a Set>]) -> Result<Vec<&'a [u8]>>;

/// `SADD key member [member ...]`
fn sadd(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let set = db.get(&key)?;
    let added = distinct(db, args.rest(), |member| !contains(set, member))?;

    let count = added.len();
    if count > 0 {
        db.mutate(&key, SetMutation::Add(added), KeyEvent::Sadd)?;
    }
    Ok(Reply::count(count))
}

/// `SREM key member [member ...]`
fn srem(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let set = db.get(&key)?;
    let removed = distinct(db, args.rest(), |member| contains(set, member))?;

    let count = removed.len();
    if count > 0 {
        db.mutate(&key, SetMutation::Remove(removed), KeyEvent::Srem)?;
    }
    Ok(Reply::count(count))
}

/// `SMISMEMBER key member [member ...]`
fn smismember(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let set = db.get(&args.key()?)?;
    let replies = args.rest().iter().map(|member| {
        db.budget.reserve_empty_reply()?;
        Ok(Reply::count(contains(set, member)))
    });
    replies.collect::<Result<_>>().map(Reply::Array)
}

/// `SMOVE source destination member`
fn smove(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let source = args.key()?;
    let target = args.key()?;
    let member = args.bytes()?;

    let Some(set) = db.get::<Set>(&source)? else { return Ok(Reply::Integer(0)) };
    let is_in_source = set.contains(member);
    let is_in_target = contains(db.get(&target)?, member);

    if is_in_source && source != target {
        db.mutate(&source, SetMutation::Remove(vec![member.into()]), KeyEvent::Srem)?;
        if !is_in_target {
            db.mutate(&target, SetMutation::Add(vec![member.into()]), KeyEvent::Sadd)?;
        }
    }
    Ok(Reply::count(is_in_source))
}

/// `SPOP key [count]`
fn spop(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    if args.rest().len() > 1 {
        return Err(CommandError::syntax());
    }
    let count = pop_count(args)?;

    let set = db.get(&key)?;
    let len = set.map_or(0, Set::len);
    let chosen = random_members(db, set, count.unwrap_or(1).try_into().unwrap_or(i64::MAX))?;
    let reply = match count {
        None => optional(db, chosen.first().copied())?,
        Some(_) => Reply::Set(bulks(db, chosen.iter().copied())?),
    };

    if chosen.is_empty() {
        return Ok(reply);
    }
    if chosen.len() == len {
        // Deleting the key keeps the members out of the log.
        db.notify(&key, KeyEvent::Spop)?;
        db.delete(&key, KeyEvent::Del)?;
    } else {
        let removed = chosen.into_iter().map(Element::from).collect();
        db.mutate(&key, SetMutation::Remove(removed), KeyEvent::Spop)?;
    }
    Ok(reply)
}

/// `SRANDMEMBER key [count]`
fn srandmember(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let count = (args.rest().len() == 1).then(|| signed_count(args)).transpose()?;
    args.end()?;

    let set = db.get(&key)?;
    let chosen = random_members(db, set, count.unwrap_or(1))?;
    match count {
        None => optional(db, chosen.first().copied()),
        Some(_) => bulks(db, chosen).map(Reply::Array),
    }
}

/// `SSCAN key cursor [MATCH pattern] [COUNT count]`
fn sscan(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    scan(db, args, |set: &Set, cursor, count, visit| {
        set.scan(cursor, count, |member| visit(member, None))
    })
}

/// `SINTERCARD numkeys key [key ...] [LIMIT limit]`
fn sintercard(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let count = at_least(args, 1, "numkeys should be greater than 0")?;
    let too_many = |_| CommandError::error("Number of keys can't be greater than number of args");
    let mut keys = args.lookahead();
    args.take(count).map_err(too_many)?;

    let mut limit = 0;
    while args.option("limit") {
        limit = at_least(args, 0, "LIMIT can't be negative")?;
    }
    args.end()?;

    let sets = lookup(db, &mut keys, count)?;
    let limit = if limit == 0 { usize::MAX } else { limit };
    Ok(Reply::count(common_members(db, &sets, limit)?.len()))
}

/// `SINTER`, `SUNION` and `SDIFF`: `key [key ...]`
fn combine(db: &Keyspace<'_>, args: &mut Args<'_>, operation: SetAlgebra) -> Result<Reply> {
    let sets = lookup(db, args, args.rest().len())?;
    bulks(db, operation(db, &sets)?).map(Reply::Set)
}

/// Their `STORE` variants: `destination key [key ...]`
fn store(
    db: &mut Keyspace<'_>,
    args: &mut Args<'_>,
    operation: SetAlgebra,
    event: KeyEvent,
) -> Result<Reply> {
    let target = args.key()?;
    let members = operation(db, &lookup(db, args, args.rest().len())?)?;
    afford_members(db, members.iter().copied())?;
    let result = Set::of_distinct(&members);

    let count = result.len();
    db.store(&target, result, event)?;
    Ok(Reply::count(count))
}

/// The sets at the next `count` keys.
fn lookup<'a>(
    db: &'a Keyspace<'_>,
    args: &mut Args<'_>,
    count: usize,
) -> Result<Vec<Option<&'a Set>>> {
    (0..count).map(|_| db.get(&args.key()?)).collect()
}

fn intersection<'a>(db: &Keyspace<'_>, sets: &[Option<&'a Set>]) -> Result<Vec<&'a [u8]>> {
    common_members(db, sets, usize::MAX)
}

/// Up to `limit` members of the intersection. The smallest set probes the others.
fn common_members<'a>(
    db: &Keyspace<'_>,
    sets: &[Option<&'a Set>],
    limit: usize,
) -> Result<Vec<&'a [u8]>> {
    let mut sets = sets.to_vec();
    sets.sort_by_key(|set| set.map_or(0, Set::len));
    filter_first(db, &sets, limit, contains)
}

fn difference<'a>(db: &Keyspace<'_>, sets: &[Option<&'a Set>]) -> Result<Vec<&'a [u8]>> {
    filter_first(db, sets, usize::MAX, |other, member| !contains(other, member))
}

/// Up to `limit` members of the first set that pass `test` with every other set.
fn filter_first<'a>(
    db: &Keyspace<'_>,
    sets: &[Option<&'a Set>],
    limit: usize,
    test: fn(Option<&Set>, &[u8]) -> bool,
) -> Result<Vec<&'a [u8]>> {
    let mut passed = Vec::new();
    let Some((first, others)) = sets.split_first() else { return Ok(passed) };

    'members: for member in members(*first) {
        db.budget.step(0)?;
        for other in others {
            db.budget.step(member.len())?;
            if !test(*other, member) {
                continue 'members;
            }
        }

        passed.push(member);
        if passed.len() == limit {
            break;
        }
    }
    Ok(passed)
}

fn union<'a>(db: &Keyspace<'_>, sets: &[Option<&'a Set>]) -> Result<Vec<&'a [u8]>> {
    let mut all = BTreeSet::new();
    for member in sets.iter().copied().flat_map(members) {
        db.budget.step(member.len())?;
        if all.insert(member) {
            db.budget.reserve_empty_reply()?;
        }
    }
    Ok(Vec::from_iter(all))
}

fn random_members<'a>(
    db: &Keyspace<'_>,
    set: Option<&'a Set>,
    count: i64,
) -> Result<Vec<&'a [u8]>> {
    sample(db, set.map_or(0, Set::len), count, |rank| set?.range(rank..rank + 1).next())
}

fn members(set: Option<&Set>) -> impl Iterator<Item = &[u8]> {
    set.into_iter().flat_map(Set::iter)
}

fn contains(set: Option<&Set>, member: &[u8]) -> bool {
    set.is_some_and(|set| set.contains(member))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::effect::EffectOp;
    use crate::redis::error::Abort;
    use crate::testing::TestDb;

    #[test]
    fn only_members_that_change_are_logged() {
        let mut db = TestDb::new();
        db.run("sadd s a b");
        assert_eq!(db.run("sadd s a c c"), Reply::Integer(1));
        let added = SetMutation::Add(vec![b"c"[..].into()]);
        assert_eq!(db.effects[0].op, EffectOp::Mutate(added.into()));
        for command in ["sadd s a", "srem s x", "smove s s a", "smove s t x", "spop s 0"] {
            db.run(command);
            assert_eq!(db.effects, [], "{command}");
        }
        db.run("spop s 3");
        assert_eq!(db.events(), ["spop", "del"]);
    }

    #[test]
    fn a_huge_sample_fails_before_it_allocates() {
        let mut db = TestDb::new();
        db.run("sadd s a");
        assert_eq!(
            db.run("srandmember s -1000000000"),
            Reply::Error(Abort::ReplyLimit.to_string())
        );
        assert_eq!(db.run("srandmember absent -1000000000"), Reply::Array(vec![]));
    }

    #[test]
    fn every_member_is_equally_likely() {
        let mut db = TestDb::new();
        db.run("sadd s a b c d");
        for count in [2, -2] {
            let mut chosen = Vec::new();
            for _ in 0..1000 {
                let Reply::Array(two) = db.run(&format!("srandmember s {count}")) else { panic!() };
                assert!(count < 0 || two[0] != two[1]);
                chosen.extend(two);
            }
            for member in ["a", "b", "c", "d"].map(Reply::bulk) {
                let times = chosen.iter().filter(|it| **it == member).count();
                assert!((420..580).contains(&times), "{member:?}: {times}");
            }
        }
    }
}
