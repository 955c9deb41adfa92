//! Recovers the result of a write that was too long for its group to remember.
//!
//! The retry of such a write proves only that the write is committed. The replica that has executed
//! it keeps the result until it is acknowledged; see `docs/decisions/writes.md`.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use sagedb_base::limits::{
    ASK_TIMEOUT, IN_DOUBT_OUTAGE_MAX, REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX, ROUTE_PAUSE_MAX,
};
use sagedb_protocol::kv::Written;
use sagedb_protocol::output::Output;
use sagedb_protocol::peer::{Request, Response};
use sagedb_rpc::{CallError, RpcTarget};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::ids::Index;
use sagedb_types::kv::write_id::SessionWriteId;
use tokio::time::{Instant, sleep};

use crate::coordinator::connections::Connections;
use crate::coordinator::group_view::GroupView;

/// The log index of a write that was executed, but whose result the group has not kept.
pub(super) fn missing(result: &Result<Written, Error>) -> Option<Index> {
    match result {
        Ok(Written { output: Output::RepliesLost(_), at, .. })
        | Err(Error::Declined { why: Decline::AnswerNotKept, at }) => Some(at.index),
        _ => None,
    }
}

/// The whole result of a write. Returns `result` unchanged if it is whole, or no member has more.
pub(super) async fn recover(
    connections: &Connections,
    group: &GroupView,
    write: SessionWriteId,
    result: Result<Written, Error>,
    deadline: Deadline,
) -> Result<Written, Error> {
    let Some(index) = missing(&result) else { return result };
    let request = Request::LongResult { write, index };
    let deadline =
        if deadline.is_soft() { Deadline::sliding(REQUEST_TIMEOUT_MAX) } else { deadline };

    let mut answers = FuturesUnordered::new();
    for member in group.recent_members() {
        answers.push(ask(connections, group.target(&member), &request, deadline));
    }

    while let Some(answer) = answers.next().await {
        let Some(whole) = answer else { continue };

        // A former leader knows only of a majority, which may be less than `--quorum`.
        let acks = match &result {
            Ok(written) => written.acks,
            Err(_) => whole.acks,
        };
        if acks.acks >= acks.quorum {
            return Ok(Written { acks, ..whole });
        }
    }

    result
}

/// Asks one member for the result. The transfer may take until `deadline`.
///
/// A member whose calls fail at once has probably exited, and the client should soon learn of that.
/// One that is silent or busy may still have the result, and gets as long as a write in doubt.
async fn ask(
    connections: &Connections,
    member: RpcTarget,
    request: &Request,
    deadline: Deadline,
) -> Option<Written> {
    let mut first_failure = None;
    let mut retry_for = REQUEST_TIMEOUT_DEFAULT;

    loop {
        let sent = Instant::now();
        match connections.call(&member, request, deadline).await {
            Ok(Response::LongResult(Ok(found))) => return found,
            Err(CallError::NotSent(_) | CallError::Lost(_)) if sent.elapsed() < ASK_TIMEOUT => {}
            Ok(_) | Err(_) => retry_for = IN_DOUBT_OUTAGE_MAX,
        }

        let failing_for = first_failure.get_or_insert_with(Instant::now).elapsed();
        if failing_for >= retry_for || deadline.left() < ROUTE_PAUSE_MAX {
            return None;
        }
        sleep(ROUTE_PAUSE_MAX).await;
    }
}
