//! `XTRIM`, and the same options of `XADD`.
//!
//! Approximate trimming (`~`) removes all entries or whole nodes, as Redis does. A stream has no
//! such nodes here, so their length is estimated from the mean size of an entry.

use super::common::{id, syntax, valued};
use super::deleting::{Policy, drop_references, is_referenced};
use crate::Keyspace;
use crate::collections::stream::EntryId;
use crate::collections::{Stream, StreamMutation};
use crate::event::KeyEvent;
use crate::key::Key;
use crate::redis::args::Args;
use crate::redis::budget::Budget;
use crate::redis::error::{CommandError, Result};
use crate::redis::reply::Reply;

/// The default of `stream-node-max-entries` in Redis.
const NODE_ENTRIES: usize = 100;
/// The default of `stream-node-max-bytes`.
const NODE_BYTES: usize = 4096;
/// The default `LIMIT` of `~`, in entries, if the policy makes trimming visit each entry.
const LIMIT_DEFAULT: usize = 100 * NODE_ENTRIES;

/// `XTRIM key MAXLEN | MINID [= | ~] threshold [LIMIT count] [KEEPREF | DELREF | ACKED]`
pub(super) fn xtrim(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let mut trim = Trim::default();
    while trim.parse_option(args)? {
        db.budget.step(0)?;
    }
    args.end()?;
    if trim.threshold.is_none() && trim.limit.unwrap_or(0) == 0 {
        return Err(syntax("XTRIM must be called with a trimming strategy"));
    }
    trim.check(db)?;

    trim.run(db, &key).map(Reply::count)
}

/// The trimming options of `XADD` and `XTRIM`.
#[derive(Default)]
pub(super) struct Trim {
    threshold: Option<Threshold>,
    is_approximate: bool,
    policy: Option<Policy>,
    /// The most entries to remove; 0 for any number.
    limit: Option<usize>,
}

#[derive(Clone, Copy)]
enum Threshold {
    MaxLen(usize),
    MinId(EntryId),
}

impl Trim {
    /// Consumes a trimming option. Returns whether there was one.
    pub(super) fn parse_option(&mut self, args: &mut Args<'_>) -> Result<bool> {
        let count = |args: &mut Args<'_>, name: &str| {
            let negative = |_| CommandError::error(format!("The {name} argument must be >= 0."));
            usize::try_from(args.integer()?).map_err(negative)
        };

        let is_max_len = valued(args, "maxlen");
        if is_max_len || valued(args, "minid") {
            if self.threshold.is_some() {
                return Err(syntax("MAXLEN and MINID options at the same time are not compatible"));
            }
            self.is_approximate = !valued(args, "=") && valued(args, "~");
            self.threshold = Some(if is_max_len {
                Threshold::MaxLen(count(args, "MAXLEN")?)
            } else {
                Threshold::MinId(id(args.bytes()?)?)
            });
        } else if valued(args, "limit") {
            self.limit = Some(count(args, "LIMIT")?);
        } else if self.policy.is_none()
            && let Some(policy) = Policy::parse(args)
        {
            self.policy = Some(policy);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    pub(super) fn check(&self, db: &Keyspace<'_>) -> Result<()> {
        match self.limit {
            // Redis replicates `~` as `=` with the exact threshold, and leaves `LIMIT` in place.
            _ if db.context.is_importing => Ok(()),
            Some(1..) if self.threshold.is_none() => {
                Err(syntax("LIMIT cannot be used without specifying a trimming strategy"))
            }
            Some(_) if !self.is_approximate => {
                Err(syntax("LIMIT cannot be used without the special ~ option"))
            }
            _ => Ok(()),
        }
    }

    /// Trims a stream. Returns the number of removed entries.
    pub(super) fn run(&self, db: &mut Keyspace<'_>, key: &Key) -> Result<usize> {
        let Some(threshold) = self.threshold else { return Ok(0) };
        let Some(stream) = db.get::<Stream>(key)? else { return Ok(0) };

        let policy = self.policy.unwrap_or_default();
        let limit = self.limit.or((policy != Policy::KeepRef).then_some(LIMIT_DEFAULT));
        let limit = limit.filter(|limit| *limit > 0 && self.is_approximate).unwrap_or(usize::MAX);
        let count = match threshold {
            Threshold::MaxLen(kept) => stream.len().saturating_sub(kept).min(limit),
            Threshold::MinId(kept) => {
                (stream.len() - stream.range(kept..=EntryId::MAX).len()).min(limit)
            }
        };

        // `DELREF` and `ACKED` must look up each entry in the consumer groups.
        if policy != Policy::KeepRef && count > 0 {
            let ids = removable(&db.budget, stream, threshold, policy, count)?;
            return remove(db, key, policy, ids);
        }

        let node_len = (NODE_BYTES / stream.mean_entry_bytes().max(1)).clamp(1, NODE_ENTRIES);
        let is_rounded = self.is_approximate && count < stream.len();
        let count = count - if is_rounded { count % node_len } else { 0 };
        if count > 0 {
            db.mutate(key, StreamMutation::Trim(count), KeyEvent::Xtrim)?;
        }
        Ok(count)
    }
}

/// The oldest entries that the threshold and the policy allow to remove, at most `count`.
fn removable(
    budget: &Budget,
    stream: &Stream,
    threshold: Threshold,
    policy: Policy,
    count: usize,
) -> Result<Vec<EntryId>> {
    let mut last = match threshold {
        Threshold::MaxLen(_) => EntryId::MAX,
        Threshold::MinId(kept) => kept.previous().unwrap_or_default(),
    };
    if policy == Policy::Acked {
        // An unread backlog is not visited.
        for (_, group) in stream.groups() {
            budget.step(0)?;
            last = last.min(group.position().last_delivered);
        }
    }

    let mut ids = Vec::new();
    let mut entries = stream.range(EntryId::MIN..=last);
    while ids.len() < count
        && let Some((id, _)) = entries.next()
    {
        budget.step(0)?;
        if policy != Policy::Acked || !is_referenced(budget, stream, id)? {
            ids.push(id);
        }
    }
    Ok(ids)
}

/// Removes existing entries, whose ids are sorted. Returns their number.
fn remove(db: &mut Keyspace<'_>, key: &Key, policy: Policy, ids: Vec<EntryId>) -> Result<usize> {
    if policy == Policy::DelRef {
        drop_references(db, key, &ids)?;
    }

    let Some((stream, last)) = db.get::<Stream>(key)?.zip(ids.last()) else { return Ok(0) };
    let count = ids.len();
    if stream.range(EntryId::MIN..=*last).len() == count {
        db.mutate(key, StreamMutation::Trim(count), KeyEvent::Xtrim)?;
    } else {
        // Unlike deleting, trimming keeps the greatest deleted id.
        let metadata = stream.metadata();
        db.budget.afford(count)?;
        db.mutate(key, StreamMutation::Delete(ids), KeyEvent::Xtrim)?;
        db.mutate(key, StreamMutation::SetMetadata(metadata), None)?;
    }
    Ok(count)
}
