//! `XDELEX` and `XACKDEL`: deleting entries that consumer groups may still refer to.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::common::{GroupRef, charge_owner, id, valued};
use crate::Keyspace;
use crate::collections::stream::{EntryId, FieldsRef, GroupMutation};
use crate::collections::{Stream, StreamMutation};
use crate::commands::common::at_least;
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::budget::Budget;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// The replies for one id.
const NOT_FOUND: Reply = Reply::Integer(-1);
const DELETED: Reply = Reply::Integer(1);
const STILL_REFERENCED: Reply = Reply::Integer(2);

/// How a deletion treats the consumer groups.
#[derive(Clone, Copy, PartialEq, Default)]
pub(super) enum Policy {
    /// The entry stays pending.
    #[default]
    KeepRef,
    /// All groups drop the pending entry.
    DelRef,
    /// The entry is deleted only if all groups have read and acknowledged it.
    Acked,
}

impl Policy {
    /// Consumes the next argument if it is a policy.
    pub(super) fn parse(args: &mut Args<'_>) -> Option<Self> {
        args.choice([("keepref", Self::KeepRef), ("delref", Self::DelRef), ("acked", Self::Acked)])
    }
}

/// `XDELEX key [KEEPREF | DELREF | ACKED] IDS count id...`
pub(super) fn xdelex(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let stream = db.get::<Stream>(&key)?;
    let (policy, ids) = parse_options(&db.budget, args)?;
    let Some(stream) = stream else { return Ok(Reply::Array(vec![NOT_FOUND; ids.len()])) };

    let mut deleted = BTreeSet::new();
    let mut replies = Vec::new();
    for arg in ids {
        db.budget.step(arg.len())?;
        let id = id(arg)?;
        replies.push(if policy == Policy::Acked && is_referenced(&db.budget, stream, id)? {
            STILL_REFERENCED
        } else if deleted.insert(id) && stream.get(id).is_some() {
            DELETED
        } else {
            NOT_FOUND
        });
    }

    delete(db, &key, policy, &Vec::from_iter(deleted))?;
    Ok(Reply::Array(replies))
}

/// `XACKDEL key group [KEEPREF | DELREF | ACKED] IDS count id...`
pub(super) fn xackdel(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let target = GroupRef::parse(args)?;
    let found = target.find(db)?;
    let (policy, ids) = parse_options(&db.budget, args)?;
    let mut replies = vec![NOT_FOUND; ids.len()];
    let Some((_, group)) = found else { return Ok(Reply::Array(replies)) };

    // If an id is repeated, only its first mention finds the entry.
    let mut pending = BTreeMap::new();
    for (arg, reply) in ids.iter().zip(&mut replies) {
        let id = id(arg)?;
        charge_owner(&db.budget, group, id)?;
        if group.pending_entry(id).is_some() {
            pending.entry(id).or_insert(reply);
        }
    }
    if !pending.is_empty() {
        target.mutate(db, GroupMutation::Acknowledge(pending.keys().copied().collect()), None)?;
    }

    // `ACKED` is checked after the acknowledgement, so this group's pending entries don't count.
    let (stream, _) = target.get(db)?;
    let mut deleted = Vec::new();
    for (id, reply) in pending {
        if policy == Policy::Acked && is_referenced(&db.budget, stream, id)? {
            *reply = STILL_REFERENCED;
        } else {
            *reply = DELETED;
            deleted.push(id);
        }
    }
    delete(db, &target.key, policy, &deleted)?;
    Ok(Reply::Array(replies))
}

/// Returns the policy and the ids, and reserves a reply for each id.
fn parse_options<'a>(budget: &Budget, args: &mut Args<'a>) -> Result<(Policy, &'a [Bytes])> {
    let mut policy = None;
    let mut ids = None;
    while !args.is_empty() {
        budget.step(0)?;
        if valued(args, "ids") {
            let count = at_least(args, 1, "Number of IDs must be a positive integer")?;
            let too_few = "The `numids` parameter must match the number of arguments";
            ids = Some(args.take(count).map_err(|_| CommandError::error(too_few))?);
        } else if policy.is_none()
            && let Some(given) = Policy::parse(args)
        {
            policy = Some(given);
        } else {
            return Err(CommandError::syntax());
        }
    }

    let ids = ids.ok_or_else(|| CommandError::error("IDS option is required"))?;
    budget.reserve(ids.len() * size_of::<Reply>())?;
    Ok((policy.unwrap_or_default(), ids))
}

/// Deletes those of the entries that exist. Returns their number.
pub(super) fn delete(
    db: &mut Keyspace<'_>,
    key: &Key,
    policy: Policy,
    ids: &[EntryId],
) -> Result<usize> {
    if policy == Policy::DelRef {
        drop_references(db, key, ids)?;
    }

    let Some(stream) = db.get::<Stream>(key)? else { return Ok(0) };
    let mut existing = Vec::new();
    for id in ids {
        let fields = stream.get(*id);
        db.budget.step(fields.map_or(0, FieldsRef::bytes))?;
        if fields.is_some() {
            existing.push(*id);
        }
    }

    let count = existing.len();
    if count > 0 {
        db.mutate(key, StreamMutation::Delete(existing), KeyEvent::Xdel)?;
    }
    Ok(count)
}

/// Whether any group has yet to read or to acknowledge an id.
pub(super) fn is_referenced(budget: &Budget, stream: &Stream, id: EntryId) -> Result<bool> {
    for (_, group) in stream.groups() {
        budget.step(0)?;
        if id > group.position().last_delivered || group.pending_entry(id).is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Acknowledges entries in all groups.
pub(super) fn drop_references(db: &mut Keyspace<'_>, key: &Key, ids: &[EntryId]) -> Result<()> {
    let mut mutations = Vec::new();
    for (name, group) in db.get::<Stream>(key)?.into_iter().flat_map(Stream::groups) {
        db.budget.step(0)?;
        let mut pending = Vec::new();
        for id in ids {
            charge_owner(&db.budget, group, *id)?;
            pending.extend(group.pending_entry(*id).map(|_| *id));
        }
        if !pending.is_empty() {
            mutations
                .push(StreamMutation::Group(name.clone(), GroupMutation::Acknowledge(pending)));
        }
    }

    mutations.into_iter().try_for_each(|mutation| db.mutate(key, mutation, None).map(drop))
}
