//! Splits a multi-key command that spans groups into commands of one group each, so that no value
//! has to leave its group.

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_base::small::SmallMap;
use sagedb_protocol::redis::{Invocation, UnitResult};
use sagedb_types::ids::GroupId;

use crate::coordinator::requests::redis::gather;
use crate::coordinator::ring_snapshot::RingSnapshot;

/// The single-group commands that replace one multi-key command.
pub(super) struct Split {
    pub(super) calls: Vec<Invocation>,
    pub(super) merge: ReplyMerge,
}

/// How their replies are combined.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ReplyMerge {
    Sum,
    /// Takes each element from the array of the command with this index.
    Interleave(Vec<usize>),
    /// Joins arrays, or maps of streams.
    Concat,
    /// The first reply that is not nil. The later commands must not be executed.
    First,
    Ok,
}

/// Splits a command, if it treats each key on its own and its arguments are valid. For example,
/// `BLPOP a b 5` becomes `BLPOP a 5` and `BLPOP b 5`.
pub(super) fn split(ring: &RingSnapshot, call: &Invocation) -> Option<Split> {
    let command = call.command().ok()?;
    let args = &call.args[..];
    let keys: Vec<&Bytes> = command.keys_of(args).collect();

    let call_of = |parts: &[&[Bytes]]| Invocation::new(call.database, parts.concat().into());
    let per_key = |before: &[Bytes], after: &[Bytes]| {
        keys.iter().map(|key| call_of(&[before, &[(*key).clone()], after])).collect()
    };

    let (calls, merge) = match command.name {
        "del" | "exists" | "touch" | "unlink" => (per_group(ring, call)?.0, ReplyMerge::Sum),
        "mget" => {
            let (calls, indexes) = per_group(ring, call)?;
            (calls, ReplyMerge::Interleave(indexes))
        }
        "json.mget" => (per_key(&args[..1], &args[args.len() - 1..]), ReplyMerge::Concat),
        "mset" if args.len() % 2 == 1 => {
            (args[1..].chunks(2).map(|pair| call_of(&[&args[..1], pair])).collect(), ReplyMerge::Ok)
        }
        "blpop" | "brpop" | "bzpopmax" | "bzpopmin" => {
            (per_key(&args[..1], &args[args.len() - 1..]), ReplyMerge::First)
        }
        "lmpop" | "zmpop" | "blmpop" | "bzmpop" if is_valid(call) => {
            // The number of keys becomes 1. In the blocking variants, it follows the timeout.
            let count_at = 1 + usize::from(command.timeout.is_some());
            let before = [&args[..count_at], &[Bytes::from("1")]].concat();
            (per_key(&before, &args[count_at + 1 + keys.len()..]), ReplyMerge::First)
        }
        "xread" | "xreadgroup" if is_valid(call) => {
            let (options, streams) = args.split_at(args.len() - 2 * keys.len());

            // `is_valid` has stopped at the missing consumer group, before it saw the ids.
            if command.name == "xreadgroup" && !streams[keys.len()..].iter().all(is_xreadgroup_id) {
                return None;
            }

            let pairs = streams.iter().zip(&streams[keys.len()..]);
            let calls = pairs.map(|(key, id)| call_of(&[options, &[key.clone(), id.clone()]]));
            (calls.collect(), ReplyMerge::Concat)
        }
        _ => return None,
    };

    Some(Split { calls, merge })
}

/// Divides a command whose arguments are all keys among their groups. Also returns the index of
/// each key's command.
fn per_group(ring: &RingSnapshot, call: &Invocation) -> Option<(Vec<Invocation>, Vec<usize>)> {
    let (name, keys) = call.args.split_first()?;
    let mut shares: Vec<Vec<Bytes>> = Vec::new();
    let mut index_of: SmallMap<GroupId, usize> = SmallMap::new();
    let mut indexes = Vec::with_capacity(keys.len());
    for key in keys {
        let group = ring.owner(&names::key(call.database, key).ok()?).id;
        let index = *index_of.entry(group).or_insert_with(|| {
            shares.push(vec![name.clone()]);
            shares.len() - 1
        });
        shares[index].push(key.clone());
        indexes.push(index);
    }

    let calls = shares.into_iter().map(|args| Invocation::new(call.database, args.into()));
    Some((calls.collect(), indexes))
}

/// Whether a command pops from the first of its keys that has an element.
pub(super) fn pops_first(call: &Invocation) -> bool {
    const NAMES: &[&str] =
        &["blmpop", "blpop", "brpop", "bzmpop", "bzpopmax", "bzpopmin", "lmpop", "zmpop"];
    call.args.command().is_some_and(|command| NAMES.contains(&command.name))
}

/// Whether an argument is `>`, or a stream id such as `5` or `5-1`.
fn is_xreadgroup_id(id: &Bytes) -> bool {
    let Ok(id) = str::from_utf8(id) else { return false };
    id == ">" || id.splitn(2, '-').all(|part| !part.starts_with('+') && part.parse::<u64>().is_ok())
}

/// Whether a command gets as far as looking at its keys.
fn is_valid(call: &Invocation) -> bool {
    match gather::without_keys(call) {
        Reply::Error(text) => text.starts_with("NOGROUP"),
        _ => true,
    }
}

impl ReplyMerge {
    /// The reply to the whole command: the first error, if there is one.
    pub(super) fn apply(self, results: Vec<UnitResult>) -> UnitResult {
        let checked = results.into_iter().map(|result| match result? {
            Reply::Error(text) => Err(CommandError::Refused(text)),
            reply => Ok(reply),
        });
        checked.collect::<Result<_, _>>().map(|replies| self.merge(replies))
    }

    fn merge(self, mut replies: Vec<Reply>) -> Reply {
        match self {
            Self::Sum => {
                let count = |reply| if let Reply::Integer(count) = reply { count } else { 0 };
                Reply::Integer(replies.into_iter().map(count).sum())
            }
            Self::Interleave(indexes) => {
                let elements = |reply| if let Reply::Array(all) = reply { all } else { Vec::new() };
                let mut arrays: Vec<_> =
                    replies.into_iter().map(elements).map(Vec::into_iter).collect();
                let next = |index: usize| arrays.get_mut(index)?.next();
                Reply::Array(indexes.into_iter().filter_map(next).collect())
            }
            Self::First => replies.pop().unwrap_or(Reply::NilArray),
            Self::Ok => Reply::OK,
            Self::Concat => {
                replies.into_iter().fold(Reply::NilArray, |all, next| match (all, next) {
                    (Reply::Array(mut all), Reply::Array(more)) => {
                        all.extend(more);
                        Reply::Array(all)
                    }
                    (Reply::Named(mut all), Reply::Named(more)) => {
                        all.extend(more);
                        Reply::Named(all)
                    }
                    (Reply::NilArray, only) | (only, _) => only,
                })
            }
        }
    }
}
