//! `/keys` and `/count`: lists, counts and deletes the keys of a span.
//!
//! The cursor of a page is all that the next page needs. The server remembers nothing of a scan, so
//! a client can ask for the next page at any process.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use keyspace::encoding::escaped;
use keyspace::redis::glob::Steps;
use keyspace::redis::names;
use keyspace::redis::scan::KeyPattern;
use sagedb_base::limits::{SCAN_LIMIT_DEFAULT, SCAN_LIMIT_MAX, SCAN_PAGE_BYTES_MAX};
use sagedb_protocol::command::ClientWrite;
use sagedb_types::error::Error;
use sagedb_types::http::{CONTENT_JSON, CountBody, DeletedBody, PageBody};
use sagedb_types::kv::scan::{Cursor, Found, Scan, Scanned, Span, Want, query_hash};

use crate::api::error::invalid;
use crate::api::query::{ApiCall, QueryParams};
use crate::api::response::{json, plain, set_index, set_lag};
use crate::api::sender::{current_user, log_change};
use crate::api::state::{Api, ask};
use crate::backend::Kv;
use crate::backend::rights;

pub(crate) async fn list(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    api.check_scope(call.request.headers())?;

    let query = &call.query;
    let limit = query.number("limit")?.unwrap_or(SCAN_LIMIT_DEFAULT);
    if !(1..=SCAN_LIMIT_MAX).contains(&limit) {
        return Err(invalid("limit", format!("out of range; 1 to {SCAN_LIMIT_MAX}")));
    }
    let reverse = query.flag("reverse")?;
    let keys_only = query.flag("keys_only")?;
    let database = query.database()?;

    let bound = |name| {
        let text = query.bound(name)?;
        if text.is_empty() {
            return Ok(String::new());
        }
        Ok::<_, Error>(names::in_database(database, text))
    };
    let prefix = bound("prefix")?;
    let start = bound("start")?;
    let end = bound("end")?;

    // A cursor contains the hash of its query, so that another query can't use the cursor.
    let hash = query_hash(&(
        &prefix,
        &start,
        &end,
        reverse,
        keys_only,
        query.text("db"),
        query.text("match"),
    ));
    let mut span = Span::of_prefix(prefix.as_bytes()).within(Span::new(&start, &end));
    if let Some(last) = query.cursor(hash)? {
        span = span.behind(&last, reverse);
    }

    // Narrow the span to the keys that the pattern can match.
    let pattern = pattern(query, database)?;
    if let Some(pattern) = &pattern {
        // Database 0 has two spans, and the other databases are between them.
        let spans: Vec<_> =
            pattern.spans().into_iter().map(|matching| matching.within(span.clone())).collect();
        span = spans
            .iter()
            .filter(|matching| !matching.is_empty())
            .cloned()
            .reduce(Span::around)
            .unwrap_or_else(|| spans[0].clone());
    }

    let bytes = u32::try_from(SCAN_PAGE_BYTES_MAX).unwrap_or(u32::MAX);
    let needs = if keys_only { rights::LIST_KEYS } else { rights::LIST_VALUES };
    let kv = api.allow(|user| needs.on_span(user, &span))?;
    let scanned =
        scan(&api, kv, query, span, Want::Page { limit, bytes, reverse, keys_only }).await?;
    let Found::Page { items, more } = &scanned.found else { return Err(mismatch()) };

    // The cursor names the last key that was scanned, even if the filter below hides that key. So a
    // page may be empty and still have a cursor.
    let cursor = match items.last() {
        Some(last) if *more => Some(Cursor::new(hash, last.key.clone()).text()),
        _ => None,
    };

    let mut steps = Steps::default();
    let shown = items.iter().filter(|item| {
        if names::is_internal(&item.key) {
            return false;
        }
        match &pattern {
            Some(pattern) => pattern.name_of(&item.key, &mut steps).is_some(),
            None => true,
        }
    });

    let page = PageBody::render(&shown.cloned().collect::<Vec<_>>(), cursor.as_deref());
    with_position(plain(StatusCode::OK, CONTENT_JSON, page), query, &scanned)
}

/// The filter of `db` and `match`, if one of them is given.
fn pattern(query: &QueryParams, database: u8) -> Result<Option<KeyPattern>, Error> {
    let text = match query.text("match") {
        Some(text) => text,
        None if query.has("db") => "*",
        None => return Ok(None),
    };

    let pattern = KeyPattern::new(database, &escaped::to_bytes(text));
    pattern.map(Some).map_err(|_| invalid("match", "too long"))
}

pub(crate) async fn count(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    api.check_scope(call.request.headers())?;

    let query = &call.query;
    let span = Span::of_prefix(query.bound("prefix")?.as_bytes());
    let kv = api.allow(|user| rights::LIST_KEYS.on_span(user, &span))?;

    let hidden = count_internal(&api, kv, query, &span).await?;
    let scanned = scan(&api, kv, query, span, Want::Count).await?;
    let Found::Count(all) = scanned.found else { return Err(mismatch()) };

    let body = CountBody { count: all.saturating_sub(hidden) };
    with_position(json(StatusCode::OK, &body), query, &scanned)
}

/// Counts the internal keys in a span, such as stored scripts. Counts for clients exclude them.
async fn count_internal(
    api: &Api,
    kv: &dyn Kv,
    query: &QueryParams,
    span: &Span,
) -> Result<u64, Error> {
    let internal = names::internal_keys().within(span.clone());
    if internal.is_empty() {
        return Ok(0);
    }
    match scan(api, kv, query, internal, Want::Count).await?.found {
        Found::Count(count) => Ok(count),
        _ => Err(mismatch()),
    }
}

async fn scan(
    api: &Api,
    kv: &dyn Kv,
    query: &QueryParams,
    span: Span,
    want: Want,
) -> Result<Scanned, Error> {
    let request = Scan { span, want, consistency: query.consistency()? };
    let _permit = api.options.scans.acquire(current_user().as_deref(), query.deadline).await?;
    ask(query.deadline, |deadline| kv.scan(request, deadline)).await
}

/// Adds `X-Sage-Index` to the response of a scan, and `X-Sage-Lag` if the scan was stale.
fn with_position(
    mut response: Response,
    query: &QueryParams,
    scanned: &Scanned,
) -> Result<Response, Error> {
    set_index(response.headers_mut(), &scanned.at);
    set_lag(response.headers_mut(), query.consistency()?, scanned.lag_ms);
    Ok(response)
}

fn mismatch() -> Error {
    Error::unavailable("the reply does not match the request")
}

pub(crate) async fn delete(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    api.check_scope(call.request.headers())?;

    let prefix = call.query.bound("prefix")?;
    match (prefix.is_empty(), call.query.flag("all")?) {
        // An empty prefix would delete all keys, but usually comes from a variable that was not
        // set.
        (true, false) => return Err(invalid("prefix", "empty; send all=true to delete all keys")),
        (false, true) => return Err(invalid("all", "can't be combined with a prefix")),
        (true, true) | (false, false) => {}
    }

    let span = Span::of_prefix(prefix.as_bytes());
    let kv = api.allow(|user| rights::DELETE_KEYS.on_span(user, &span))?;

    let hidden = count_internal(&api, kv, &call.query, &span).await?;
    let delete = ClientWrite::delete(span);
    let _permit = api.options.scans.acquire(current_user().as_deref(), call.query.deadline).await?;
    // The prefix may be a secret, like any key.
    log_change("many keys", &"deletion");
    let deleted = ask(call.query.deadline, |deadline| kv.write_all(delete, deadline)).await?;

    let body = DeletedBody { ok: true, deleted: deleted.keys.saturating_sub(hidden) };
    let mut response = json(StatusCode::OK, &body);
    set_index(response.headers_mut(), &deleted.at);
    Ok(response)
}
