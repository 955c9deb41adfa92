//! What a group remembers of a result for a retry with the same idempotency key.
//!
//! A retry must learn what the write has done, but can read long values again. So only those are
//! left out. For example, the retry of a transaction that has read a cart of 5 KB learns which
//! branch has run, and the result of each operation but that read.
//!
//! The reply to a Redis command that writes can be the only copy of its data, as after a pop. If it
//! is too long to remember, the command is refused instead.

use keyspace::command::Access;
use keyspace::redis::error::Abort;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::{KEY_ANSWER_BYTES_MAX, KEY_REPLY_BYTES_MAX, KEY_SHORT_VALUE_BYTES_MAX};
use sagedb_types::kv::txn::{OpError, OpResult, TxnOutcome};

use crate::output::Output;
use crate::redis::{Invocation, Unit};

const DROPPED: &str =
    "ERR the command was executed, but its reply was dropped: it was too long to remember";

/// An output without its long values. A transaction of the REST API keeps `bytes_max` of them.
pub fn shorten(output: &Output, bytes_max: u64) -> Output {
    match output {
        Output::Txn(outcome) => Output::Txn(shorten_txn(outcome, bytes_max).into()),
        Output::Replies(replies) => {
            Output::Replies(replies.iter().map(shorten_reply).collect::<Vec<_>>().into())
        }
        other => other.clone(),
    }
}

/// Checks that [`shorten`] would keep all that a unit's writes have returned.
///
/// # Errors
/// The unit must be rolled back.
pub fn check_reply(unit: &Unit, reply: &Reply) -> Result<(), Abort> {
    if reply.held_bytes() <= KEY_REPLY_BYTES_MAX {
        return Ok(());
    }

    let only_reads =
        |call: &Invocation| call.command().is_ok_and(|command| command.access == Access::Read);
    if let (Unit::Exec(exec), Reply::Array(replies)) = (unit, reply)
        && exec.calls.iter().zip(replies).all(|(call, reply)| only_reads(call) || !is_long(reply))
        && shorten_reply(reply).held_bytes() <= KEY_REPLY_BYTES_MAX
    {
        return Ok(());
    }

    Err(Abort::Failed(format!(
        "ERR nothing was changed, because a reply of over {} KiB can't be remembered for an \
         Idempotency-Key",
        KEY_REPLY_BYTES_MAX / 1024
    )))
}

fn shorten_txn(outcome: &TxnOutcome, mut bytes_left: u64) -> TxnOutcome {
    let mut outcome = outcome.clone();
    for result in &mut outcome.results {
        let bytes = result.item().map_or(0, |item| item.value.data.len() as u64);
        if bytes <= KEY_SHORT_VALUE_BYTES_MAX {
            continue;
        }
        match bytes_left.checked_sub(bytes) {
            Some(left) => bytes_left = left,
            None => *result = OpResult::Failed(OpError::NotKept),
        }
    }
    outcome
}

fn shorten_reply(reply: &Reply) -> Reply {
    match reply {
        Reply::Array(replies) if reply.held_bytes() > KEY_REPLY_BYTES_MAX => {
            let kept = |reply: &Reply| {
                if is_long(reply) { Reply::Error(DROPPED.into()) } else { reply.clone() }
            };
            Reply::Array(replies.iter().map(kept).collect())
        }
        whole => whole.clone(),
    }
}

fn is_long(reply: &Reply) -> bool {
    reply.held_bytes() as u64 > KEY_ANSWER_BYTES_MAX
}
