//! Successful responses, and the headers that they share.

use std::convert::Infallible;

use axum::body::{Body, Bytes};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE, ETAG, RETRY_AFTER};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::Response;
use futures::stream;
use keyspace::encoding::json::render_number;
use sagedb_protocol::kv::Acks;
use sagedb_types::clock::TimestampMs;
use sagedb_types::http::{CONTENT_JSON, HEADER_INDEX, HEADER_LAG, WriteBody};
use sagedb_types::item::Version;
use sagedb_types::kv::consistency::{Consistency, GroupIndex};
use sagedb_types::kv::write::KeyWritten;
use serde::Serialize;

/// The longest `X-Sage-Index`, in bytes. Clients refuse responses with long headers.
const INDEX_HEADER_BYTES_MAX: usize = 4 * 1024;
/// Enough for an `ETag`, and for the position of one shard with a usual name, in bytes.
const SHORT_HEADER_BYTES: usize = 32;

/// A response in JSON. A `503` says when to try again.
pub(super) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    let mut response = plain(status, CONTENT_JSON, to_json(body));
    if status == StatusCode::SERVICE_UNAVAILABLE {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// A response of any content type. Caches must not keep it: they would serve stale reads.
pub(super) fn plain(
    status: StatusCode,
    content_type: &'static str,
    body: impl Into<Body>,
) -> Response {
    let mut response = empty(status);
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    *response.body_mut() = body.into();
    response
}

/// A response without a body.
pub(super) fn empty(status: StatusCode) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    // Capacity for all headers of most responses.
    *response.headers_mut() = HeaderMap::with_capacity(8);
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

pub(super) fn to_json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("the bodies of responses can be encoded")
}

/// The body of a successful write. If the write `deletes`, the body says whether the key existed.
pub(super) fn write_body(ts: TimestampMs, acks: Acks, key: KeyWritten, deletes: bool) -> WriteBody {
    let KeyWritten { version, existed, expires, value, score } = key;
    let Acks { acks, quorum } = acks;
    let existed = if deletes { Some(existed) } else { None };

    WriteBody {
        ok: true,
        acks,
        quorum,
        ts,
        version,
        expires,
        value,
        score: score.and_then(|score| serde_json::Number::from_f64(score.get())),
        existed,
        index: None,
    }
}

/// The body of a `HEAD` whose `GET` streams. Unlike an empty one, it has no length.
pub(super) fn no_body() -> Body {
    Body::from_stream(stream::empty::<Result<Bytes, Infallible>>())
}

/// Sets a header. Text that is not allowed in headers is left out.
pub(super) fn set(headers: &mut HeaderMap, name: &HeaderName, text: impl AsRef<[u8]>) {
    if let Ok(value) = HeaderValue::from_bytes(text.as_ref()) {
        headers.insert(name, value);
    }
}

pub(super) fn set_etag(headers: &mut HeaderMap, version: Version) {
    let mut tag = Vec::with_capacity(SHORT_HEADER_BYTES);
    tag.push(b'"');
    render_number(version, &mut tag);
    tag.push(b'"');
    set(headers, &ETAG, tag);
}

/// Shows which state of each group was read or written, unless the list is too long for a header.
pub(super) fn set_index(headers: &mut HeaderMap, at: &[GroupIndex]) {
    let mut text = Vec::with_capacity(SHORT_HEADER_BYTES);
    for GroupIndex { group, index } in at {
        if !text.is_empty() {
            text.extend_from_slice(b", ");
        }
        text.extend_from_slice(group.as_bytes());
        text.push(b':');
        render_number(*index, &mut text);
    }

    if (1..=INDEX_HEADER_BYTES_MAX).contains(&text.len()) {
        set(headers, &HEADER_INDEX, text);
    }
}

/// Shows how far the state behind a stale read may lag.
pub(super) fn set_lag(headers: &mut HeaderMap, consistency: Consistency, lag_ms: Option<u64>) {
    if consistency == Consistency::Stale {
        let lag = match lag_ms {
            Some(ms) => ms.to_string(),
            None => "unknown".to_owned(),
        };
        set(headers, &HEADER_LAG, lag);
    }
}
