//! Splits a multi-key command that spans groups into single-key commands, so that no value has to
//! leave its group.

use bytes::Bytes;
use keyspace::command::Access;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_protocol::redis::{Invocation, UnitResult};

use crate::coordinator::requests::redis::gather;

/// The single-key commands that replace one multi-key command.
pub(super) struct Split {
    pub(super) calls: Vec<Invocation>,
    pub(super) merge: ReplyMerge,
}

/// How the replies to the single-key commands are combined.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ReplyMerge {
    Sum,
    /// Joins arrays, or maps of streams.
    Concat,
    /// The first reply that is not nil. The later commands must not be executed.
    First,
    Ok,
}

/// Splits a command, if it treats each key on its own and its arguments are valid. For example,
/// `BLPOP a b 5` becomes `BLPOP a 5` and `BLPOP b 5`.
pub(super) fn split(call: &Invocation) -> Option<Split> {
    let command = call.command().ok()?;
    let args = &call.args[..];
    let keys: Vec<&Bytes> = command.keys_of(args).collect();

    let call_of = |parts: &[&[Bytes]]| Invocation::new(call.database, parts.concat().into());
    let per_key = |before: &[Bytes], after: &[Bytes]| {
        keys.iter().map(|key| call_of(&[before, &[(*key).clone()], after])).collect()
    };

    let (calls, merge) = match command.name {
        "del" | "exists" | "touch" | "unlink" => (per_key(&args[..1], &[]), ReplyMerge::Sum),
        "mget" => (per_key(&args[..1], &[]), ReplyMerge::Concat),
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
    /// The reply to the whole command, which has this access.
    pub(super) fn apply(self, results: Vec<UnitResult>, access: Access) -> UnitResult {
        let mut replies = Vec::new();
        let mut errors = Vec::new();
        for result in results {
            match result {
                Ok(Reply::Error(text)) => errors.push(CommandError::Refused(text)),
                Ok(reply) => replies.push(reply),
                Err(error) => errors.push(error),
            }
        }

        // `Unavailable` promises that nothing was executed, which must hold for all keys. So any
        // other error takes precedence.
        match errors.into_iter().min_by_key(|error| matches!(error, CommandError::Unavailable(_))) {
            Some(error) if access > Access::Read && replies.contains(&Reply::Integer(1)) => {
                let text = format!("command partially applied: {}", error.into_text());
                Err(CommandError::OutcomeUnknown(text))
            }
            Some(error) => Err(error),
            None => Ok(self.merge(replies)),
        }
    }

    fn merge(self, mut replies: Vec<Reply>) -> Reply {
        match self {
            Self::Sum => {
                Reply::count(replies.iter().filter(|reply| **reply == Reply::Integer(1)).count())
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
