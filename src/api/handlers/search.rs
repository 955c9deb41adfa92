//! `/search`: translates a request into `FT.SEARCH`, and its hits into JSON.
//!
//! ```text
//! GET /search?index=users&query=@age:[$min 40]&param=min:30&limit=5
//! FT.SEARCH users "@age:[$min 40]" DIALECT 2 WITHSCORES LIMIT 0 5 PARAMS 2 min 30
//! ```
//!
//! This file checks the rights on commands. [`Search`] checks those on the prefixes of an index.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use keyspace::encoding::escaped;
use keyspace::redis::error::{Abort, CommandError};
use sagedb_base::limits::SCAN_LIMIT_MAX;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::search::{HitBody, SEARCH_LIMIT_DEFAULT, SearchBody};
use sagedb_types::kv::consistency::Consistency;
use serde_json::value::RawValue;

use crate::api::error::invalid;
use crate::api::query::{ApiCall, QueryParams};
use crate::api::response::{json, set_lag};
use crate::api::sender::{acquire, current_user, log_denial};
use crate::api::state::{Api, ask};
use crate::backend::{Search, SearchError, SearchHit, Searcher};

pub(crate) async fn search(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let query = &call.query;
    let args = &command(query)?;
    let database = query.database()?;
    let consistency = query.consistency()?;

    api.allow(|user| user.check_command("ft.search").and_then(|()| user.check_database(database)))?;
    let _permit = acquire(&api.requests, 1)?;

    let service = service(&api)?;
    let user = current_user();
    let found = ask(query.deadline, |deadline| async move {
        let searcher = Searcher { user: user.as_ref(), database, consistency, deadline };
        service.search(searcher, args).await.map_err(http_error)
    });
    let found = found.await?;

    let body = SearchBody { total: found.total, hits: found.hits.iter().map(hit_body).collect() };
    let mut response = json(StatusCode::OK, &body);
    set_lag(response.headers_mut(), consistency, None);
    Ok(response)
}

/// Adds the indexes of a backup to the cluster: all that it lacks, or none.
pub(super) async fn restore_indexes(
    api: &Api,
    catalog: &str,
    deadline: Deadline,
) -> Result<(), Error> {
    api.allow(|user| user.check_command("ft.create"))?;

    let service = service(api)?;
    let user = current_user();
    let restored = ask(deadline, |deadline| async move {
        let consistency = Consistency::Linearizable;
        let searcher = Searcher { user: user.as_ref(), database: 0, consistency, deadline };
        service.restore_catalog(searcher, catalog).await.map_err(http_error)
    });
    restored.await
}

/// The search indexes, which only a coordinator has.
pub(super) fn service(api: &Api) -> Result<&Arc<dyn Search>, Error> {
    let reason = "search indexes need the URL of a node or coordinator, not that of a replica";
    api.options.search.as_ref().ok_or_else(|| Error::BadRequest(reason.into()))
}

/// The arguments of `FT.SEARCH`, with its name.
fn command(query: &QueryParams) -> Result<Vec<Bytes>, Error> {
    let index = query.text("index").ok_or_else(|| invalid("index", "required"))?;
    let text = query.text("query").unwrap_or("*");
    let mut args = Vec::new();
    append(&mut args, &["FT.SEARCH", index, text, "DIALECT", "2", "WITHSCORES"]);

    let offset: u32 = query.number("offset")?.unwrap_or(0);
    let limit = query.number("limit")?.unwrap_or(SEARCH_LIMIT_DEFAULT);
    if limit > SCAN_LIMIT_MAX {
        return Err(invalid("limit", format!("out of range; 0 to {SCAN_LIMIT_MAX}")));
    }
    append(&mut args, &["LIMIT", &offset.to_string(), &limit.to_string()]);

    let reverse = query.flag("reverse")?;
    if let Some(field) = query.text("sort_by") {
        append(&mut args, &["SORTBY", field, if reverse { "DESC" } else { "ASC" }]);
    } else if reverse {
        return Err(invalid("reverse", "needs sort_by"));
    }

    let fields = query.all("field");
    if !fields.is_empty() {
        append(&mut args, &["RETURN", &fields.len().to_string()]);
        append(&mut args, &fields);
    }
    if query.flag("keys_only")? {
        if !fields.is_empty() {
            return Err(invalid("field", "can't be combined with keys_only"));
        }
        append(&mut args, &["NOCONTENT"]);
    }

    let mut pairs = parameters(query, "param", "TEXT", |text| Some(text.into()))?;
    pairs.extend(parameters(query, "vector", "[NUMBER,NUMBER,...]", float32_blob)?);
    pairs.extend(parameters(query, "blob", "BASE64", |text| BASE64_STANDARD.decode(text).ok())?);
    if !pairs.is_empty() {
        append(&mut args, &["PARAMS", &pairs.len().to_string()]);
        args.extend(pairs);
    }
    Ok(args)
}

fn append(args: &mut Vec<Bytes>, texts: &[&str]) {
    args.extend(texts.iter().map(|text| Bytes::copy_from_slice(text.as_bytes())));
}

/// The names and decoded values of each `kind=NAME:VALUE`. `form` describes a value for errors.
fn parameters(
    query: &QueryParams,
    kind: &str,
    form: &str,
    decode: fn(&str) -> Option<Vec<u8>>,
) -> Result<Vec<Bytes>, Error> {
    let malformed = || invalid(kind, format!("expected NAME:{form}"));
    let mut pairs = Vec::new();
    for given in query.all(kind) {
        let (name, value) = given.split_once(':').ok_or_else(malformed)?;
        append(&mut pairs, &[name]);
        pairs.push(Bytes::from(decode(value).ok_or_else(malformed)?));
    }
    Ok(pairs)
}

/// Encodes a JSON array of numbers as a vector of the type `FLOAT32`.
fn float32_blob(array: &str) -> Option<Vec<u8>> {
    let numbers: Vec<f32> = serde_json::from_str(array).ok()?;
    Some(numbers.into_iter().flat_map(f32::to_le_bytes).collect())
}

fn hit_body(hit: &SearchHit) -> HitBody {
    let mut value = None;
    let mut fields = BTreeMap::new();
    for (name, content) in &hit.fields {
        // JSON that common parsers refuse stays text, or the whole response would be unreadable.
        if name == "$"
            && keyspace::encoding::json::check(content).is_ok()
            && let Ok(document) = serde_json::from_slice::<Box<RawValue>>(content)
        {
            value = Some(document);
        } else {
            let text = escaped::to_text(content).into_owned();
            fields.insert(escaped::to_text(name).into_owned(), text);
        }
    }
    HitBody { key: hit.key.as_str().to_owned(), score: hit.score, value, fields }
}

pub(super) fn http_error(error: SearchError) -> Error {
    match error {
        SearchError::Denied(denial) => {
            log_denial(&denial);
            denial.into()
        }
        SearchError::NoIndex(_) => invalid("index", "no such index; FT.CREATE creates one"),
        SearchError::Store(error) => error,
        SearchError::Loading => Error::unavailable("the index is still being built; try again"),
        SearchError::Command(CommandError::Unavailable(reason)) => Error::unavailable(reason),
        SearchError::Command(CommandError::OutcomeUnknown(text)) => Error::outcome_unknown(text),
        SearchError::Command(CommandError::Aborted(Abort::Timeout)) => {
            Error::unavailable("the search took too long; narrow the query, or raise the timeout")
        }
        SearchError::Command(error @ (CommandError::Refused(_) | CommandError::Aborted(_))) => {
            Error::BadRequest(error.into_text().trim_start_matches("ERR ").to_owned())
        }
    }
}
