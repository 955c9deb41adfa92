//! The codes of error replies. Clients parse the first word of an error as its code.

use keyspace::redis::reply::Reply;

use crate::protocol::redis::UNAVAILABLE;
use crate::types::code::Code;

/// For `-UNAVAILABLE`, the same error as `-LOADING`. On that, clients resend their whole pipeline;
/// see [`pipelining`](super::pipelining).
pub(super) fn as_loading(reply: &Reply) -> Option<Reply> {
    let Reply::Error(text) = reply else { return None };
    let reason = text.strip_prefix(UNAVAILABLE)?;
    Some(Reply::Error(format!("LOADING command not executed:{reason}")))
}

/// Whether a command has failed because its group did not respond in time.
pub(super) fn is_timeout(reply: &Reply) -> bool {
    matches!(reply, Reply::Error(text) if matches!(code(text), Code::Unavailable | Code::OutcomeUnknown))
}

/// The code that an error has in metrics, as over HTTP.
pub(super) fn code(text: &str) -> Code {
    match text.split(' ').next() {
        Some("LOADING" | "UNAVAILABLE") => Code::Unavailable,
        Some("MISCONF") => Code::DiskFull,
        Some("NOAUTH" | "WRONGPASS") => Code::Unauthorized,
        Some("NOPERM") => Code::Forbidden,
        Some("OOM") => Code::OutOfMemoryBudget,
        _ if text.starts_with("ERR the outcome of the write is unknown") => Code::OutcomeUnknown,
        _ => Code::BadRequest,
    }
}
