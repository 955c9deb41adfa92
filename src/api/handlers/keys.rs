//! `/keys` and `/count`: lists, counts and deletes the keys of a span.
//!
//! The cursor of a page is all that the next page needs. The server remembers nothing of a scan, so
//! a client can ask for the next page at any process.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;

use crate::api::error::invalid;
use crate::api::query::{ApiCall, QueryParams};
use crate::api::response::{json, plain, set_index, set_lag};
use crate::api::rights;
use crate::api::sender::{current_user, log_change};
use crate::api::state::{Api, ask};
use crate::backend::Kv;
use crate::limits::{SCAN_LIMIT_DEFAULT, SCAN_LIMIT_MAX, SCAN_PAGE_BYTES_MAX};
use crate::protocol::command::ClientWrite;
use crate::types::error::Error;
use crate::types::http::{CONTENT_JSON, CountBody, DeletedBody, PageBody};
use crate::types::kv::scan::{Cursor, Found, Scan, Span, Want, query_hash};
use crate::users::Right;

pub(crate) async fn list<K: Kv>(api: Arc<Api<K>>, call: ApiCall) -> Result<Response, Error> {
    let query = &call.query;
    let limit = query.number("limit")?.unwrap_or(SCAN_LIMIT_DEFAULT);
    if !(1..=SCAN_LIMIT_MAX).contains(&limit) {
        return Err(invalid("limit", format!("out of range; 1 to {SCAN_LIMIT_MAX}")));
    }
    let (reverse, keys_only) = (query.flag("reverse")?, query.flag("keys_only")?);
    let (prefix, start, end) = (query.bound("prefix")?, query.bound("start")?, query.bound("end")?);
    let hash = query_hash(&(prefix, start, end, reverse, keys_only));
    let mut span = Span::of_prefix(prefix.as_bytes()).within(Span::new(start, end));
    if let Some(last) = query.cursor(hash)? {
        span = span.behind(&last, reverse);
    }
    let bytes = u32::try_from(SCAN_PAGE_BYTES_MAX).unwrap_or(u32::MAX);
    scan(&api, query, span, Want::Page { limit, bytes, reverse, keys_only }, hash).await
}

pub(crate) async fn count<K: Kv>(api: Arc<Api<K>>, call: ApiCall) -> Result<Response, Error> {
    let span = Span::of_prefix(call.query.bound("prefix")?.as_bytes());
    scan(&api, &call.query, span, Want::Count, 0).await
}

/// Scans a span. `hash` identifies the query in the cursor.
async fn scan<K: Kv>(
    api: &Api<K>,
    query: &QueryParams,
    span: Span,
    want: Want,
    hash: u64,
) -> Result<Response, Error> {
    let consistency = query.consistency()?;
    let has_values = matches!(want, Want::Page { keys_only: false, .. });
    let needs = if has_values { rights::LIST_VALUES } else { rights::LIST_KEYS };
    let kv = api.allow(|user| needs.on_span(user, &span))?;
    let request = Scan { span, want, consistency };
    let _permit = api.options.scans.acquire(current_user().as_deref(), query.deadline).await?;
    let scanned = ask(query.deadline, |deadline| kv.scan(request, deadline)).await?;
    let mut response = match (want, scanned.found) {
        (Want::Count, Found::Count(count)) => json(StatusCode::OK, &CountBody { count }),
        (Want::Page { .. }, Found::Page { items, more }) => {
            let last = items.last().filter(|_| more);
            let cursor = last.map(|last| Cursor::new(hash, last.key.clone()).text());
            let page = PageBody::render(&items, cursor.as_deref());
            plain(StatusCode::OK, CONTENT_JSON, page)
        }
        _ => {
            return Err(Error::unavailable("the reply does not match the request"));
        }
    };
    set_index(response.headers_mut(), &scanned.at);
    set_lag(response.headers_mut(), consistency, scanned.lag_ms);
    Ok(response)
}

pub(crate) async fn delete<K: Kv>(api: Arc<Api<K>>, call: ApiCall) -> Result<Response, Error> {
    let prefix = call.query.bound("prefix")?;
    match (prefix.is_empty(), call.query.flag("all")?) {
        // An empty prefix is usually a variable that was not set.
        (true, false) => return Err(invalid("prefix", "empty; send all=true to delete all keys")),
        (false, true) => return Err(invalid("all", "can't be combined with a prefix")),
        (true, true) | (false, false) => {}
    }
    let span = Span::of_prefix(prefix.as_bytes());
    let kv = api.allow(|user| rights::DELETE_KEYS.on_span(user, &span))?;
    let delete = ClientWrite::delete(span);
    let _permit = api.options.scans.acquire(current_user().as_deref(), call.query.deadline).await?;
    log_change("many keys", &delete);
    let deleted = ask(call.query.deadline, |deadline| kv.write_all(delete, deadline)).await?;
    let mut response = json(StatusCode::OK, &DeletedBody { ok: true, deleted: deleted.keys });
    set_index(response.headers_mut(), &deleted.at);
    Ok(response)
}
