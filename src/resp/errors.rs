//! The codes of error replies. Clients parse the first word of an error as its code.

use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Reply;
use sagedb_base::presence::ClientLeft;
use sagedb_protocol::redis::UnitResult;
use sagedb_types::code::Code;
use sagedb_types::error::Error;

/// Redis's reason for `-LOADING`. Some health checks compare the whole reply.
const STILL_LOADING: &str = "Redis is loading the dataset in memory";

/// Converts `-UNAVAILABLE` to `-LOADING`; `None` for other errors. On `-LOADING`, clients resend
/// their whole pipeline; see [`pipelining`](super::session::pipelining).
pub(super) fn as_loading(error: &CommandError) -> Option<Reply> {
    let CommandError::Unavailable(reason) = error else { return None };
    let prefix = if reason == STILL_LOADING { "" } else { "command not executed: " };
    Some(Reply::Error(format!("LOADING {prefix}{reason}")))
}

/// The error of `PING` at a node that has yet to finish its start.
pub(super) fn still_loading() -> CommandError {
    CommandError::Unavailable(STILL_LOADING.into())
}

/// The error of the commands of a client that has closed its connection during an outage. It may
/// have closed only its sending side.
pub(super) fn client_left() -> CommandError {
    Error::from(ClientLeft).into()
}

/// The error of the commands that a pause holds when their connection must be closed.
pub(super) fn closing() -> CommandError {
    Error::unavailable("this node is closing the connection; connect to another node").into()
}

/// Whether a command has failed because its group did not respond in time.
pub(super) fn is_timeout(error: &CommandError) -> bool {
    matches!(error, CommandError::Unavailable(_) | CommandError::OutcomeUnknown(_))
}

/// The code that an error has in metrics, as over HTTP. Error replies of commands and scripts have
/// only the Redis error code.
pub(super) fn code(result: &UnitResult) -> Option<Code> {
    let text = match result {
        Ok(Reply::Error(text))
        | Err(CommandError::Refused(text) | CommandError::Aborted(Abort::Failed(text))) => text,
        Ok(_) => return None,
        Err(CommandError::Unavailable(_)) => return Some(Code::Unavailable),
        Err(CommandError::OutcomeUnknown(_)) => return Some(Code::OutcomeUnknown),
        Err(CommandError::Aborted(_)) => return Some(Code::BadRequest),
    };

    Some(match text.split(' ').next() {
        Some("MISCONF") => Code::DiskFull,
        Some("NOAUTH" | "WRONGPASS") => Code::Unauthorized,
        Some("NOPERM") => Code::Forbidden,
        Some("OOM") => Code::OutOfMemoryBudget,
        _ => Code::BadRequest,
    })
}
