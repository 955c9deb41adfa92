//! `POST /`, `/pipeline` and `/multi-exec`: Redis commands, in the protocol of Upstash's clients
//! (<https://upstash.com/docs/redis/features/restapi>).
//!
//! ```text
//! POST /           ["INCR","n"]                 {"result":1}
//! POST /pipeline   [["INCR","n"],["LPOP","n"]]  [{"result":2},{"error":"WRONGTYPE …"}]
//! ```
//!
//! This module only translates. [`Commands`](crate::backend::Commands) checks the rights, and
//! executes.

mod parse;
mod render;

use std::sync::Arc;

use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::response::Response;
use keyspace::redis::error::CommandError;
use sagedb_base::limits::TXN_BODY_BYTES_MAX;
use sagedb_types::code::Code;
use sagedb_types::error::{Decline, Error, WriteOutcome};
use sagedb_types::http::CONTENT_JSON;

use self::render::{Encoding, Failure, Results};
use crate::api::body;
use crate::api::error::{error_body, invalid};
use crate::api::headers::single;
use crate::api::query::ApiCall;
use crate::api::response::{json, plain};
use crate::api::sender::{acquire, current_login, idempotency_key};
use crate::api::state::Api;
use crate::backend::{ClientSocket, CommandRequest};

static HEADER_ENCODING: HeaderName = HeaderName::from_static("upstash-encoding");
static HEADER_FORMAT: HeaderName = HeaderName::from_static("upstash-response-format");

/// What the body of a request has.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    Command,
    Pipeline,
    Transaction,
}

pub(super) async fn command(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    execute(&api, call, Form::Command).await
}

pub(super) async fn pipeline(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    execute(&api, call, Form::Pipeline).await
}

pub(super) async fn transaction(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    execute(&api, call, Form::Transaction).await
}

/// Returns an error only before any command has executed.
async fn execute(api: &Api, call: ApiCall, form: Form) -> Result<Response, Error> {
    let ApiCall { query, request } = call;
    let database = query.database()?;
    let encoding = encoding(request.headers())?;
    let idempotency_key = idempotency_key(request.headers())?;
    let socket = request.extensions().get::<Arc<ClientSocket>>().cloned();
    let (Some(executor), Some(socket)) = (api.options.commands.clone(), socket) else {
        return Err(Error::unavailable("this process executes no Redis commands"));
    };
    let _permit = acquire(&api.requests, 1)?;

    let body_max = TXN_BODY_BYTES_MAX + api.options.max_value_bytes;
    let body =
        body::read(request.into_body(), body_max, &api.options.received, query.deadline).await?;
    let commands = match form {
        Form::Command => vec![parse::command(&body.data)?],
        Form::Pipeline | Form::Transaction => parse::commands(&body.data)?,
    };
    drop(body);

    // Each result is rendered as it comes, so that no more than the response is held.
    let response = api.options.responses.begin();
    let is_array = form != Form::Command;
    let mut results = Results::new(encoding, is_array, Arc::clone(&response), &api.options);
    let mut failure = None;
    let mut render = |result| {
        failure = results.push(result).err();
        failure.is_none()
    };

    let is_transaction = form == Form::Transaction;
    let login = current_login();
    let request = CommandRequest {
        commands,
        is_transaction,
        idempotency_key,
        database,
        login,
        socket,
        response,
    };
    let delivery = match executor.execute(request, &mut render).await {
        Ok(delivery) => delivery,
        Err(error) => return Ok(refuse(&Failure::Command(error))),
    };
    if let (Form::Command, Some(failure)) = (form, failure) {
        return Ok(refuse(&failure));
    }

    let mut response = plain(StatusCode::OK, CONTENT_JSON, results.finish());
    if let Some(delivery) = delivery {
        response.extensions_mut().insert(delivery);
    }
    Ok(response)
}

/// How the client wants the strings of its replies.
fn encoding(headers: &HeaderMap) -> Result<Encoding, Error> {
    if single(headers, &HEADER_FORMAT)?.is_some_and(|format| !format.eq_ignore_ascii_case("json")) {
        return Err(invalid(HEADER_FORMAT.as_str(), "must be json; for RESP, use a Redis client"));
    }

    match single(headers, &HEADER_ENCODING)? {
        None => Ok(Encoding::Text),
        Some(name) if name.eq_ignore_ascii_case("base64") => Ok(Encoding::Base64),
        Some(_) => Err(invalid(HEADER_ENCODING.as_str(), "must be base64")),
    }
}

/// The response to a command or transaction that has failed.
///
/// An error reply has no `outcome`: as in Redis, a script may fail after it has written.
fn refuse(failure: &Failure) -> Response {
    let reused = CommandError::error(Decline::IdempotencyKeyReused);
    let (code, outcome) = match failure {
        Failure::Command(error) if *error == reused => (Code::IdempotencyKeyReused, None),
        Failure::Command(CommandError::Unavailable(_)) => {
            (Code::Unavailable, Some(WriteOutcome::NotApplied))
        }
        Failure::Command(CommandError::OutcomeUnknown(_)) => {
            (Code::OutcomeUnknown, Some(WriteOutcome::Unknown))
        }
        Failure::Command(CommandError::Refused(_) | CommandError::Aborted(_)) => {
            (Code::CommandFailed, None)
        }
        Failure::ReplyDropped(_) => (Code::ReplyDropped, None),
    };

    let status = StatusCode::from_u16(code.status()).unwrap_or(StatusCode::BAD_REQUEST);
    json(status, &error_body(code.as_str(), failure.text(), outcome))
}
