//! Read-only requests. They run on an applied state, without the executor or a log entry.

use std::sync::Arc;

use keyspace::WriteSet;
use keyspace::command::Run;
use keyspace::redis::error::Abort;
use keyspace::redis::reply::Reply;

use crate::executor::tip::Overlay;
use crate::executor::view::{View, ViewRole};
use crate::executor::writes::{check_owned, conclude};
use crate::executor::{Inputs, http, redis};
use crate::protocol::command::ClientWrite;
use crate::protocol::output::Output;
use crate::protocol::redis::Invocation;
use crate::store::state::State;
use crate::types::error::Decline;

pub(crate) use crate::executor::view::check_rights;

/// Executes a transaction, batch or pipeline that only reads.
///
/// # Errors
/// [`Abort::Locked`] if a prepared transaction may write a key, or a key is about to
/// expire, and [`Abort::Timeout`] if an inline
/// limit is over.
pub(crate) fn read(
    state: &State,
    request: &ClientWrite,
    inputs: &Inputs,
) -> Result<Result<Output, Decline>, Abort> {
    if let Err(wrong) = check_owned(state, request) {
        return Ok(Err(wrong.into()));
    }
    let client =
        if let ClientWrite::Redis(pipeline) = request { Some(&*pipeline.client) } else { None };
    let now_us = inputs.group_ms.max(state.clock).saturating_mul(1000);
    let view = View { state, overlay: &Overlay::new(), role: ViewRole::Reader, client, now_us };
    let (result, ..) = view.run(WriteSet::default(), (0, inputs), |db| match request {
        ClientWrite::Redis(pipeline) => redis::pipeline(db, pipeline, inputs).map(Ok),
        ClientWrite::Txn(txn) => {
            let outcome = http::txn(db, txn)?.map_err(Decline::Impossible);
            Ok(outcome.map(|outcome| Output::Txn(Arc::new(outcome))))
        }
        ClientWrite::Key(_) | ClientWrite::DeleteSpan { .. } | ClientWrite::RaiseVersions(_) => {
            Ok(Err(Decline::Abandoned))
        }
    });
    conclude(result, request, inputs)
}

/// Executes a command that uses no keys, such as `ECHO`, at the time `now_us`.
pub(crate) fn without_state(call: &Invocation, now_us: u64) -> Reply {
    let state = State::default();
    let view = View {
        state: &state,
        overlay: &Overlay::new(),
        role: ViewRole::Reader,
        client: None,
        now_us,
    };
    let (reply, ..) = view.run(WriteSet::default(), (0, &Inputs::default()), |db| {
        match call.command().map(|command| command.run) {
            Ok(Run::Function(function)) => db.call(function, call.cursor()),
            _ => Ok(Reply::Nil),
        }
    });
    reply.unwrap_or_else(|abort| Reply::Error(abort.to_string()))
}
