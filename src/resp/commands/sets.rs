//! Sets.

use std::collections::BTreeSet;

use rand::random;

use crate::resp::command::{Call, Command, Keys};
use crate::resp::commands::elements::{
    bulk, candidates, choose, name, names, numbered, pop_count, scan, show_chosen,
};
use crate::resp::draft::Draft;
use crate::resp::fault::Fault;
use crate::resp::reply::Reply;
use crate::resp::step::Step;
use crate::types::elements::{Edit, Elements, Kind, Part, Short, Step as Change};
use crate::types::key::Key;

pub(super) const COMMANDS: &[Command] = &[
    Command::write("sadd", -3, Keys::FIRST, |call| {
        edit(call, Change::Set { pairs: pairs(names(call, 2)), only_new: false })
    }),
    Command::read("scard", 2, Keys::FIRST, |call| {
        read(call, Part::COUNT, |set| Reply::count(set.count()))
    }),
    Command::read("sdiff", -2, Keys::ALL, |call| combine(call, Combination::Difference)),
    Command::write("sdiffstore", -3, Keys::ALL, |call| store(call, Combination::Difference)),
    Command::read("sinter", -2, Keys::ALL, |call| combine(call, Combination::Intersection)),
    Command::read("sintercard", -3, Keys::NUMBERED, sintercard),
    Command::write("sinterstore", -3, Keys::ALL, |call| store(call, Combination::Intersection)),
    Command::read("sismember", 3, Keys::FIRST, |call| {
        read(call, Part::Names(names(call, 2)), |set| Reply::count(set.len()))
    }),
    Command::read("smembers", 2, Keys::FIRST, |call| {
        read(call, Part::All, |set| Reply::Set(set.members().map(bulk).collect()))
    }),
    Command::read("smismember", -3, Keys::FIRST, |call| {
        let members = names(call, 2);
        read(call, Part::Names(members.clone()), move |set| {
            let is_in = |member: &Short| Reply::Integer(set.get(member).is_some().into());
            Reply::Array(members.iter().map(is_in).collect())
        })
    }),
    Command::write("smove", 4, Keys::TWO, smove),
    Command::write("spop", -2, Keys::FIRST, spop),
    Command::read("srandmember", -2, Keys::FIRST, |call| {
        let (count, _) = choose(call, "")?;
        read(call, candidates(count), move |set| {
            let members: Vec<_> = set.members().map(|member| (bulk(member), Reply::Nil)).collect();
            show_chosen((members, set.count()), count, false)
        })
    }),
    Command::write("srem", -3, Keys::FIRST, |call| {
        edit(call, Change::Remove(Part::Names(names(call, 2))))
    }),
    Command::read("sscan", -3, Keys::FIRST, |call| {
        scan(call, Kind::Set, |set| set.members().map(|member| (member, None)).collect())
    }),
    Command::read("sunion", -2, Keys::ALL, |call| combine(call, Combination::Union)),
    Command::write("sunionstore", -3, Keys::ALL, |call| store(call, Combination::Union)),
];

fn pairs(members: impl IntoIterator<Item = Short>) -> Vec<(Short, Short)> {
    members.into_iter().map(|member| (member, Short::default())).collect()
}

fn read(
    call: &Call<'_>,
    part: Part,
    show: impl Fn(Elements) -> Reply + Send + Sync + 'static,
) -> Result<Step, Fault> {
    Ok(Step::part(call.key(1)?, Kind::Set, part, move |set| Ok(show(set))))
}

fn edit(call: &Call<'_>, step: Change) -> Result<Step, Fault> {
    Ok(Step::edit((call.key(1)?, None), Edit { kind: Kind::Set, step }, Reply::Integer))
}

/// How several sets become one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Combination {
    Difference,
    Intersection,
    Union,
}

fn combined(
    draft: &Draft,
    keys: &[Key],
    combination: Combination,
) -> Result<BTreeSet<Short>, Fault> {
    draft.need(keys)?;
    let mut result: Option<BTreeSet<Short>> = None;
    for key in keys {
        let set = draft.elements(key, Kind::Set)?;
        let Some(result) = &mut result else {
            result = Some(set.members().cloned().collect());
            continue;
        };
        match combination {
            Combination::Difference => result.retain(|member| set.get(member).is_none()),
            Combination::Intersection => result.retain(|member| set.get(member).is_some()),
            Combination::Union => result.extend(set.members().cloned()),
        }
    }
    Ok(result.unwrap_or_default())
}

fn combine(call: &Call<'_>, combination: Combination) -> Result<Step, Fault> {
    let keys = call.keys(1)?;
    Ok(Step::draft(move |draft| {
        let members = combined(draft, &keys, combination)?;
        Ok(Reply::Set(members.iter().map(bulk).collect()))
    }))
}

fn store(call: &Call<'_>, combination: Combination) -> Result<Step, Fault> {
    let (to, keys) = (call.key(1)?, call.keys(2)?);
    Ok(Step::draft(move |draft| {
        let members = combined(draft, &keys, combination)?;
        let count = members.len();
        draft.delete(&to)?;
        if count > 0 {
            draft.edit(&to, Kind::Set, Change::Set { pairs: pairs(members), only_new: false })?;
        }
        Ok(Reply::count(count))
    }))
}

/// `LIMIT number` at the end of a command; 0 means none.
pub(super) fn limit(call: &Call<'_>, at: usize) -> Result<usize, Fault> {
    match call.words.len() - at {
        0 => Ok(usize::MAX),
        2 if call.is(at, "limit") => {
            let limit = call.integer(at + 1).ok().and_then(|limit| usize::try_from(limit).ok());
            let limit = limit.ok_or_else(|| Fault::error("LIMIT can't be negative"))?;
            Ok(if limit == 0 { usize::MAX } else { limit })
        }
        _ => Err(Fault::syntax()),
    }
}

fn sintercard(call: &Call<'_>) -> Result<Step, Fault> {
    let (keys, at) = numbered(call, 1)?;
    let limit = limit(call, at)?;
    Ok(Step::draft(move |draft| {
        let members = combined(draft, &keys, Combination::Intersection)?;
        Ok(Reply::count(members.len().min(limit)))
    }))
}

fn smove(call: &Call<'_>) -> Result<Step, Fault> {
    let (from, to, member) = (call.key(1)?, call.key(2)?, name(call, 3)?);
    Ok(Step::draft(move |draft| {
        draft.need([&from, &to])?;
        let source = draft.part(&from, Kind::Set, Part::Names(vec![member.clone()]))?;
        if source.count() > 0 {
            // The other key must be a set, too.
            draft.part(&to, Kind::Set, Part::COUNT)?;
        }
        if source.is_empty() {
            return Ok(Reply::Integer(0));
        }
        if from != to {
            draft.edit(&from, Kind::Set, Change::Remove(Part::Names(vec![member.clone()])))?;
            let pairs = pairs([member.clone()]);
            draft.edit(&to, Kind::Set, Change::Set { pairs, only_new: false })?;
        }
        Ok(Reply::Integer(1))
    }))
}

/// `SPOP key [count]`
fn spop(call: &Call<'_>) -> Result<Step, Fault> {
    if call.words.len() > 3 {
        return Err(Fault::syntax());
    }
    let (key, (wanted, count)) = (call.key(1)?, pop_count(call)?);
    let sample = Part::Sample { seed: random(), count };
    Ok(Step::draft(move |draft| {
        let chosen = draft.part(&key, Kind::Set, sample.clone())?;
        let chosen: Vec<Short> = chosen.members().cloned().collect();
        let mut replies: Vec<Reply> = chosen.iter().map(bulk).collect();
        if !chosen.is_empty() {
            draft.edit(&key, Kind::Set, Change::Remove(Part::Names(chosen)))?;
        }
        Ok(match wanted {
            None => replies.pop().unwrap_or(Reply::Nil),
            Some(_) => Reply::Set(replies),
        })
    }))
}
