//! Read-only requests. They run on an applied state, without the executor or a log entry.

use std::borrow::Borrow;

use keyspace::command::{Access, Run};
use keyspace::redis::error::Abort;
use keyspace::redis::reply::Reply;
use keyspace::{Keyspace, WriteSet};
use sagedb_protocol::redis::{Invocation, RedisClient, Unit};
use sagedb_types::error::Decline;
use sagedb_types::kv::txn::{Txn, TxnOutcome};

use crate::executor::redis::UnitRunner;
use crate::executor::view::{View, ViewRole};
use crate::executor::{Inputs, http};
use crate::store::state::State;

pub(crate) use crate::executor::view::check_rights;

/// Executes the first units of a Redis pipeline that only reads, at least one.
///
/// # Errors
/// If the first unit aborts. [`Abort::Locked`] means that a prepared transaction may write a key,
/// and [`Abort::NeedsExecutor`] that a key is about to expire.
pub(crate) fn units(
    state: &State,
    client: &RedisClient,
    units: &[impl Borrow<Unit>],
    inputs: &Inputs,
) -> Result<Vec<Reply>, Abort> {
    run(state, Some(client), inputs, |db| {
        let runner = UnitRunner::new(client, inputs, &[]);
        runner.pipeline(
            db,
            units,
            Access::Read,
            Vec::with_capacity(units.len()),
            |_| false,
            |_, _| Ok(()),
        )
    })
}

/// Executes an HTTP transaction or batch that only reads. It aborts as [`units`] does.
pub(crate) fn txn(
    state: &State,
    txn: &Txn,
    inputs: &Inputs,
) -> Result<Result<TxnOutcome, Decline>, Abort> {
    if let Err(wrong) = txn.keys().try_for_each(|key| state.check_owned(key)) {
        return Ok(Err(wrong.into()));
    }
    run(state, None, inputs, |db| Ok(http::txn(db, txn)?.map_err(Decline::Impossible)))
}

/// Runs `read` on a read-only view of the state, at the group's time.
fn run<T>(
    state: &State,
    client: Option<&RedisClient>,
    inputs: &Inputs,
    read: impl FnOnce(&mut Keyspace<'_>) -> Result<T, Abort>,
) -> Result<T, Abort> {
    let now_us = inputs.group_ms.max(state.clock).saturating_mul(1000);
    let view = View { state, tip: None, role: ViewRole::Reader, client, now_us };
    view.run(WriteSet::default(), (0, inputs), read).0
}

/// Executes a command that uses no keys, such as `ECHO`, at the time `now_us`.
pub(crate) fn without_state(call: &Invocation, now_us: u64) -> Reply {
    let state = State::default();
    let view = View { state: &state, tip: None, role: ViewRole::Reader, client: None, now_us };
    let (reply, ..) = view.run(WriteSet::default(), (0, &Inputs::default()), |db| {
        match call.command().map(|command| command.run) {
            Ok(Run::Function(function)) => db.call(function, call.cursor()),
            _ => Ok(Reply::Nil),
        }
    });
    reply.unwrap_or_else(|abort| Reply::Error(abort.to_string()))
}
