//! `/txn` and `/batch`: several operations in one request.
//!
//! The result of each operation looks like the response to the same request on its own, with its
//! status in the body.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use keyspace::encoding::json::render_number;
use sagedb_base::limits::TXN_BODY_BYTES_MAX;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{BatchedOp, WriteRequest, Written};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::http::txn::{BatchBody, Object, TxnBody};
use sagedb_types::http::{CONTENT_JSON, GetBody};
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::txn::TxnOutcome;
use sagedb_types::kv::txn::{Op, OpResult, Txn};
use sagedb_types::kv::write::Write;
use sagedb_types::kv::write_id::WriteId;
use serde::de::DeserializeOwned;

use crate::api::body;
use crate::api::error::{RequestAccess, describe, error_body};
use crate::api::query::ApiCall;
use crate::api::response::{plain, set_index, to_json, write_body};
use crate::api::sender::{acquire, idempotency_key};
use crate::api::state::{Api, ask};
use crate::backend::Permit;
use crate::backend::rights;

/// A request with operations in its body.
struct OpsRequest<T> {
    body: T,
    write_id: Option<WriteId>,
    deadline: Deadline,
    _permits: [Permit; 2],
}

async fn parse<T: DeserializeOwned>(
    api: &Api,
    ApiCall { query, request }: ApiCall,
) -> Result<OpsRequest<T>, Error> {
    let deadline = query.deadline;
    let write_id = idempotency_key(request.headers())?.map(WriteId::Key);
    let permit = acquire(&api.requests, 1)?;

    let body = request.into_body();
    let read = body::read(body, TXN_BODY_BYTES_MAX, &api.options.received, deadline).await?;
    let parsed: Result<Object<T>, _> = serde_json::from_slice(&read.data);
    let Object(body) = parsed.map_err(|error| Error::InvalidJson(error.to_string()))?;
    Ok(OpsRequest { body, write_id, deadline: read.deadline, _permits: [permit, read.permit] })
}

pub(crate) async fn txn(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let parsed = parse::<TxnBody>(&api, call).await?;
    let txn = parsed.body.parse(api.options.max_value_bytes)?;

    let kv = api.allow(|user| match &txn {
        Txn::Batch { ops } => rights::check_ops(user, ops),
        Txn::Atomic { compare, then, otherwise } => {
            user.check_command("multi")?;
            // Comparisons reveal values, as reads do.
            for comparison in compare {
                rights::GET.on_key(user, &comparison.key)?;
            }
            rights::check_ops(user, then)?;
            rights::check_ops(user, otherwise)
        }
    })?;

    // The request consumes the transaction, so first record what the response needs of it.
    let writes = !txn.only_reads();
    let [then, otherwise] = match &txn {
        Txn::Atomic { then, otherwise, .. } => [OpKind::of(then), OpKind::of(otherwise)],
        Txn::Batch { ops } => [OpKind::of(ops), Vec::new()],
    };

    let request = WriteRequest { write: ClientWrite::Txn(txn), write_id: parsed.write_id };
    let reply = ask(parsed.deadline, |deadline| kv.write(&request, deadline)).await;
    let reply = reply.map_err(|error| settle(error, writes))?;
    let Written { at, ts, output: outcome, acks } = reply.typed::<Arc<TxnOutcome>>()?;

    let succeeded = outcome.succeeded;
    let version = at.index;
    let positions = [vec![at], outcome.elsewhere.clone()].concat();
    let kinds = if succeeded { then } else { otherwise };
    let results = render(kinds, BatchedOp::split(outcome, ts, acks).map(Ok));
    let start = format!(r#"{{"succeeded":{succeeded},"results":["#);
    let end = format!(r#"],"version":{version}}}"#);
    Ok(respond([start.as_bytes(), &results, end.as_bytes()].concat(), &positions))
}

pub(crate) async fn batch(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let parsed = parse::<BatchBody>(&api, call).await?;
    let ops = parsed.body.parse(api.options.max_value_bytes)?;
    let kv = api.allow(|user| rights::check_ops(user, &ops))?;

    let kinds = OpKind::of(&ops);
    let write_id = parsed.write_id.map(|write_id| write_id.for_parts_of(&ops));
    let writes = kinds.iter().any(|kind| *kind != OpKind::Read);

    let reply = ask(parsed.deadline, |deadline| kv.batch(ops, write_id, deadline)).await;
    let batched = reply.map_err(|error| settle(error, writes))?;

    let results = render(kinds, batched.results.into_iter());
    Ok(respond([br#"{"results":["#, &results[..], b"]}"].concat(), &batched.at))
}

/// Turns an unknown outcome into a plain failure, unless the request `writes`.
fn settle(error: Error, writes: bool) -> Error {
    match error {
        Error::OutcomeUnknown { reason } if !writes => Error::Unavailable { reason },
        error => error,
    }
}

/// Determines the fields of an operation's result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OpKind {
    Read,
    /// A put, a touch or an increment.
    Write,
    Delete,
}

impl OpKind {
    fn of(ops: &[Op]) -> Vec<Self> {
        let kind = |op: &Op| match op {
            Op::Get { .. } | Op::Top { .. } => Self::Read,
            Op::Write { write: Write::Delete, .. } => Self::Delete,
            Op::Write { .. } => Self::Write,
        };
        ops.iter().map(kind).collect()
    }
}

/// The results of operations, separated by commas.
fn render(kinds: Vec<OpKind>, results: impl Iterator<Item = Result<BatchedOp, Error>>) -> Vec<u8> {
    let mut rendered = Vec::new();
    for (kind, result) in kinds.into_iter().zip(results) {
        let access = if kind == OpKind::Read { RequestAccess::Read } else { RequestAccess::Write };
        let (status, json) = match result {
            Ok(BatchedOp { result, ts, acks, now: _ }) => match result {
                OpResult::Read(Some(item)) => (200, GetBody::render(&item, None)),
                OpResult::Read(None) => (404, GetBody::NOT_FOUND.into()),
                OpResult::Written(key) => {
                    (200, to_json(&write_body(ts, acks, key, kind == OpKind::Delete)))
                }
                OpResult::Failed(error) => {
                    let why = Decline::Impossible(error.into());
                    let outcome =
                        if access == RequestAccess::Write { Some(why.outcome()) } else { None };
                    let body = error_body(why.code().as_str(), why.to_string(), outcome);
                    (why.code().status(), to_json(&body))
                }
            },
            Err(error) => {
                let error = settle(error, access == RequestAccess::Write);
                (error.status(), to_json(&describe(&error, access)))
            }
        };

        if !rendered.is_empty() {
            rendered.push(b',');
        }
        rendered.extend_from_slice(br#"{"status":"#);
        render_number(status.into(), &mut rendered);
        rendered.push(b',');
        // Append the body without its `{`. Each body has a field, so the comma above is valid.
        rendered.extend_from_slice(&json[1..]);
    }
    rendered
}

fn respond(body: Vec<u8>, at: &[GroupIndex]) -> Response {
    let mut response = plain(StatusCode::OK, CONTENT_JSON, body);
    set_index(response.headers_mut(), at);
    response
}
