//! Decides what becomes of a Redis unit with an idempotency key, once it has been evaluated.

use keyspace::WriteSet;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Reply;
use sagedb_protocol::output::Output;
use sagedb_protocol::redis::Unit;
use sagedb_protocol::remembered;
use sagedb_types::error::Error;

use crate::executor::Inputs;

/// The fate of the unit.
pub(super) enum Verdict {
    /// Its effects are logged, and its reply is remembered.
    Commit,
    /// It has no effect, and each retry gets this error.
    Abort(Box<Abort>),
    /// It has no effect, but a retry can succeed once there is space.
    Refuse(Error),
    /// It has no effect. Its coordinator goes on with a cross-shard transaction.
    GoOn,
}

pub(super) fn judge(
    units: &[Unit],
    output: &Output,
    writes: &WriteSet,
    inputs: &Inputs,
) -> Verdict {
    let lack_of_space = |text: &str| {
        let spaces = inputs.full.into_iter().chain([inputs.headroom.space()]);
        let is_meant =
            |error: &Error| text.contains(&CommandError::from(error.clone()).into_text());
        spaces.map(Error::NoCapacity).find(is_meant).map(Verdict::Refuse)
    };

    match output {
        Output::Aborted(abort) => match **abort {
            Abort::Foreign(_) | Abort::ForeignSpan(_) => Verdict::GoOn,
            _ => lack_of_space(&abort.to_string()).unwrap_or_else(|| Verdict::Abort(abort.clone())),
        },
        Output::Replies(replies) => {
            if let [Reply::Error(text)] = &replies[..]
                && writes.effects().is_empty()
                && let Some(refusal) = lack_of_space(text)
            {
                return refusal;
            }

            let mut replies = units.iter().zip(replies.iter());
            match replies.try_for_each(|(unit, reply)| remembered::check_reply(unit, reply)) {
                Ok(()) => Verdict::Commit,
                Err(abort) => Verdict::Abort(Box::new(abort)),
            }
        }
        _ => Verdict::Commit,
    }
}
