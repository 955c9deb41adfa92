//! `/kv`, `/kv/touch` and `/kv/incr`: reads and writes of one key.

use std::slice;
use std::sync::Arc;

use axum::http::header::X_CONTENT_TYPE_OPTIONS;
use axum::http::{HeaderValue, StatusCode};
use axum::response::Response;
use keyspace::collections::{PageBounds, Score};
use sagedb_base::limits::SCAN_LIMIT_MAX;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{Get, Read, WriteRequest, Written};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::escaped;
use sagedb_types::http::txn::{TypeName, lifetime_of_put, value_of};
use sagedb_types::http::{
    CONTENT_BYTES, CONTENT_JSON, CONTENT_TEXT, GetBody, HEADER_EXPIRES, HEADER_PAGE, HEADER_TS,
    HEADER_TYPE, WriteBody,
};
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::txn::TxnOutcome;
use sagedb_types::kv::txn::{Op, OpResult, Txn};
use sagedb_types::kv::write::{Condition, KeyWrite, Write};
use sagedb_types::kv::write_id::WriteId;
use sagedb_types::value::{Value, ValueKind};
use tokio::time::timeout;

use crate::api::body;
use crate::api::headers::{condition, if_none_match, min_indexes, value_kind};
use crate::api::query::ApiCall;
use crate::api::response::{empty, json, plain, set_etag, set_index, set_lag, write_body};
use crate::api::sender::{acquire, idempotency_key};
use crate::api::state::{Api, ask};
use crate::backend::Kv;
use crate::backend::rights;
use crate::backend::{Permit, Reservation};

/// What all writes of one key have in common, after parsing and authorization.
struct KeyWriteRequest<'a> {
    kv: &'a dyn Kv,
    key: Key,
    condition: Option<Condition>,
    write_id: Option<WriteId>,
    deadline: Deadline,
    _permit: Permit,
}

impl<'a> KeyWriteRequest<'a> {
    fn of(api: &'a Api, call: &ApiCall, needs: rights::Needs) -> Result<Self, Error> {
        let key = call.query.key()?;
        let headers = call.request.headers();
        Ok(Self {
            kv: api.allow(|user| needs.on_key(user, &key))?,
            key,
            condition: condition(headers)?,
            write_id: idempotency_key(headers)?.map(WriteId::Key),
            deadline: call.query.deadline,
            _permit: acquire(&api.requests, 1)?,
        })
    }

    async fn write(self, write: Write) -> Result<Response, Error> {
        let deletes = matches!(write, Write::Delete);
        let (at, body) = self.call(write, deletes).await?;
        Ok(written(&at, &body))
    }

    /// Adds to the score of a member of a sorted set.
    async fn add_to_score(self, member: &str, by: Score) -> Result<Response, Error> {
        let member = escaped::to_bytes(member).into();
        let deletes = false;
        let (at, body) = self.call(Write::AddScore { member, by }, deletes).await?;
        Ok(written(&at, &body))
    }

    async fn call(self, write: Write, deletes: bool) -> Result<(GroupIndex, WriteBody), Error> {
        let Self { kv, key, condition, write_id, deadline, _permit } = self;
        let write = ClientWrite::Key(KeyWrite { key, condition, write });
        let request = WriteRequest { write, write_id };
        let reply = ask(deadline, |deadline| kv.write(&request, deadline)).await?;
        let Written { at, ts, output: key, acks } = reply.typed()?;
        Ok((at, write_body(ts, acks, key, deletes)))
    }
}

/// The response to a write. A delete leaves no value that an `ETag` could name.
fn written(at: &GroupIndex, body: &WriteBody) -> Response {
    let mut response = json(StatusCode::OK, body);
    set_index(response.headers_mut(), slice::from_ref(at));
    if body.existed.is_none() {
        set_etag(response.headers_mut(), body.version);
    }
    response
}

pub(crate) async fn put(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let lifetime = lifetime_of_put(call.query.text("ttl"))?;
    let kind = value_kind(call.request.headers())?;
    let is_document = match call.query.text("type") {
        None => false,
        Some("document") => true,
        Some(_) => return Err(invalid("type", "must be document")),
    };
    let mut target = KeyWriteRequest::of(&api, &call, rights::PUT)?;

    let max = api.options.max_value_bytes;
    let body =
        body::read(call.request.into_body(), max, &api.options.received, target.deadline).await?;
    target.deadline = body.deadline;

    let value = if is_document {
        let json = serde_json::from_slice(&body.data);
        let json = json.map_err(|error| Error::InvalidJson(error.to_string()))?;
        value_of(json, Some(TypeName::Document), max)?
    } else {
        Value::new(kind, body.data)?
    };
    target.write(Write::Put { value, lifetime }).await
}

pub(crate) async fn touch(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let write = Write::Touch { lifetime: call.query.new_ttl_ms()?.into() };
    KeyWriteRequest::of(&api, &call, rights::TOUCH)?.write(write).await
}

pub(crate) async fn incr(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    if let Some(member) = call.query.text("member") {
        if call.query.has("ttl") {
            return Err(invalid("ttl", "not possible with `member`; use /kv/touch"));
        }
        let by = call.query.number("by")?.unwrap_or(1.0);
        let by = Score::new(by).filter(|by| by.get().is_finite());
        let by = by.ok_or_else(|| invalid("by", "expected a finite number"))?;
        return KeyWriteRequest::of(&api, &call, rights::ADD_SCORE)?.add_to_score(member, by).await;
    }

    let by = call.query.increment()?;
    let write = Write::Add { by, ttl_ms: call.query.ttl_ms()? };
    KeyWriteRequest::of(&api, &call, rights::ADD)?.write(write).await
}

pub(crate) async fn delete(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    KeyWriteRequest::of(&api, &call, rights::DELETE)?.write(Write::Delete).await
}

pub(crate) async fn get(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let query = &call.query;
    let headers = call.request.headers();
    let key = query.key()?;
    let raw = query.flag("raw")?;
    let consistency = query.consistency()?;
    let known = if_none_match(headers)?;
    let at_least = min_indexes(headers)?;

    let needs = if query.has("top") { rights::TOP } else { rights::GET };
    let kv = api.allow(|user| needs.on_key(user, &key))?;

    let from = query.number("from")?.unwrap_or(0);
    if let Some(count) = query.number("top")? {
        if raw || from > 0 {
            let conflicting = if raw { "raw" } else { "from" };
            return Err(invalid(conflicting, "not possible together with top"));
        }
        return top(&api, kv, key, count, query.deadline).await;
    }

    let get = Get { key, consistency, at_least, from };
    let _permit = acquire(&api.requests, 1)?;
    let (read, _reserved) = read_within_limit(&api, kv, &get, query.deadline).await?;

    // A client that already has the current version gets no body.
    let is_known =
        |item: &Item| known.as_ref().is_some_and(|versions| versions.holds(Some(item.version)));
    let mut response = match &read.item {
        None => plain(StatusCode::NOT_FOUND, CONTENT_JSON, GetBody::NOT_FOUND),
        Some(item) if is_known(item) => empty(StatusCode::NOT_MODIFIED),
        Some(item) if raw => raw_value(item, read.page),
        Some(item) => plain(StatusCode::OK, CONTENT_JSON, GetBody::render(item, read.page)),
    };

    let headers = response.headers_mut();
    set_index(headers, slice::from_ref(&read.at));
    if let Some(item) = &read.item {
        set_etag(headers, item.version);
        // A JSON body contains the expiry, but a raw value doesn't. A `304` needs the header, too,
        // because a touch changes the expiry without changing the version.
        if let Some(expires) = item.expires.at()
            && (raw || is_known(item))
        {
            headers.insert(&HEADER_EXPIRES, expires.into());
        }
    }
    set_lag(headers, consistency, read.lag_ms);
    Ok(response)
}

/// Reads a key, and reserves the memory for the response.
async fn read_within_limit(
    api: &Api,
    kv: &dyn Kv,
    get: &Get,
    deadline: Deadline,
) -> Result<(Read, Reservation), Error> {
    let read = ask(deadline, |deadline| kv.get(get, deadline)).await?;
    let bytes = read.item.as_ref().map_or(0, |item| item.value.data.len());
    if let Some(reserved) = api.options.unsent.try_reserve(bytes) {
        return Ok((read, reserved));
    }

    // Other responses have used up the memory. Free the value while waiting for a reservation, and
    // keep a quarter of the time for reading the key again.
    drop(read);
    let reserved = timeout(deadline.left() * 3 / 4, Box::pin(api.options.unsent.reserve(bytes)));
    let reserved = reserved
        .await
        .map_err(|_| Error::Overloaded { queue: "the memory for responses".into() })?;
    Ok((Box::pin(ask(deadline, |deadline| kv.get(get, deadline))).await?, reserved))
}

/// The members of a sorted set with the highest scores.
async fn top(
    api: &Api,
    kv: &dyn Kv,
    key: Key,
    count: u32,
    deadline: Deadline,
) -> Result<Response, Error> {
    if !(1..=SCAN_LIMIT_MAX).contains(&count) {
        return Err(invalid("top", &format!("out of range; 1 to {SCAN_LIMIT_MAX}")));
    }

    let _permit = acquire(&api.requests, 1)?;
    let request = Txn::Batch { ops: [Op::Top { key, count }].into() }.into();
    let reply = ask(deadline, |deadline| kv.write(&request, deadline)).await?;
    let Written { at, output: outcome, .. } = &reply.typed::<Arc<TxnOutcome>>()?;

    let mut response = match &outcome.results[..] {
        [OpResult::Failed(error)] => {
            return Err(Decline::Impossible((*error).into()).at(at.clone()));
        }
        [OpResult::Read(Some(item))] => {
            let mut response = plain(StatusCode::OK, CONTENT_JSON, GetBody::render(item, None));
            set_etag(response.headers_mut(), item.version);
            response
        }
        _ => plain(StatusCode::NOT_FOUND, CONTENT_JSON, GetBody::NOT_FOUND),
    };
    set_index(response.headers_mut(), slice::from_ref(at));
    Ok(response)
}

fn invalid(name: &str, reason: &str) -> Error {
    Error::InvalidParameter { name: name.into(), reason: reason.into() }
}

/// The bare value with its content type. Browsers must not guess another.
fn raw_value(item: &Item, page: Option<PageBounds>) -> Response {
    let content_type = match item.value.kind {
        ValueKind::Text => CONTENT_TEXT,
        ValueKind::Json | ValueKind::Collection => CONTENT_JSON,
        ValueKind::Bytes => CONTENT_BYTES,
    };
    let mut response = plain(StatusCode::OK, content_type, item.value.content());

    let headers = response.headers_mut();
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(&HEADER_TS, item.ts.into());
    if let Some(elements) = item.value.as_collection() {
        headers.insert(&HEADER_TYPE, HeaderValue::from_static(elements.kind().name()));
    }
    if let Some(PageBounds { from, to, of }) = page
        && let Ok(bounds) = format!("{from}-{to}/{of}").parse::<HeaderValue>()
    {
        headers.insert(&HEADER_PAGE, bounds);
    }
    response
}
