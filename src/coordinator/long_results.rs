//! Recovers the result of a write that was too long for its group to remember.
//!
//! The retry of such a write proves only that the write is committed. The replica that has executed
//! it keeps the result until it is acknowledged; see `docs/decisions/writes.md`.

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX, ROUTE_PAUSE_MAX};
use sagedb_protocol::kv::Written;
use sagedb_protocol::output::Output;
use sagedb_protocol::peer::{Request, Response};
use sagedb_rpc::RpcTarget;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::ids::Index;
use sagedb_types::kv::write_id::SessionWriteId;
use tokio::time::sleep;

use crate::coordinator::group_view::GroupView;
use crate::coordinator::peers::Peers;

/// The entry of a write, if its result says only that it was executed.
pub(super) fn missing(result: &Result<Written, Error>) -> Option<Index> {
    match result {
        Ok(Written { output: Output::RepliesLost(_), at, .. })
        | Err(Error::Declined { why: Decline::AnswerNotKept, at }) => Some(at.index),
        _ => None,
    }
}

/// The whole result of a write. Returns `result` unchanged if it is whole, or no member has more.
pub(super) async fn recover(
    peers: &impl Peers,
    group: &GroupView,
    write: SessionWriteId,
    result: Result<Written, Error>,
    deadline: Deadline,
) -> Result<Written, Error> {
    let Some(index) = missing(&result) else { return result };
    let request = Request::LongResult { write, index };
    let deadline = if deadline.is_soft() { Deadline::after(REQUEST_TIMEOUT_MAX) } else { deadline };

    let mut answers = FuturesUnordered::new();
    for member in group.recent_members() {
        answers.push(ask(peers, group.target(&member), &request, deadline));
    }
    while let Some(answer) = answers.next().await {
        let Some(whole) = answer else { continue };
        // A former leader knows only of a majority, which may be less than `--quorum`.
        let acks = result.as_ref().map_or(whole.acks, |written| written.acks);
        if acks.acks >= acks.quorum {
            return Ok(Written { acks, ..whole });
        }
    }
    result
}

/// Asks one member. The transfer may take until `deadline`, but a member that can't be reached is
/// given up much sooner: it has probably crashed, and the client should learn of that.
async fn ask(
    peers: &impl Peers,
    member: RpcTarget,
    request: &Request,
    deadline: Deadline,
) -> Option<Written> {
    let retry_until = deadline.at_most(REQUEST_TIMEOUT_DEFAULT);
    loop {
        match peers.call(&member, request, deadline).await {
            Ok(Response::LongResult(Ok(found))) => return found,
            _ if retry_until.left() < ROUTE_PAUSE_MAX => return None,
            _ => sleep(ROUTE_PAUSE_MAX).await,
        }
    }
}
