//! `/indexes`: `FT._LIST`, and the main entries of `FT.INFO` for each index, as JSON.
//!
//! This file checks the rights on commands. [`Search`] omits the indexes that the user may not
//! read.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use futures::future::try_join_all;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::{Protocol, Reply};
use sagedb_types::error::Error;
use sagedb_types::escaped;
use sagedb_types::http::search::{IndexFailure, IndexField, IndexInfo, IndexesBody, ListedIndex};
use sagedb_types::kv::consistency::Consistency;

use crate::api::handlers::search::{http_error, service};
use crate::api::query::ApiCall;
use crate::api::response::json;
use crate::api::sender::{acquire, current_user};
use crate::api::state::{Api, ask};
use crate::backend::{Search, SearchError, Searcher};

/// The most calls of `FT.INFO` that one request makes at a time. They share a queue with searches.
const CALLS_IN_FLIGHT_MAX: usize = 16;

pub(crate) async fn list(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let database = call.query.database()?;
    api.allow(|user| {
        user.check_command("ft._list")?;
        user.check_command("ft.info")?;
        user.check_database(database)
    })?;
    let _permit = acquire(&api.requests, 1)?;

    let service = service(&api)?.as_ref();
    let user = current_user();
    let indexes = ask(call.query.deadline, |deadline| async move {
        let consistency = Consistency::Linearizable;
        let searcher = Searcher { user: user.as_ref(), database, consistency, deadline };
        describe_all(service, searcher).await.map_err(http_error)
    });
    Ok(json(StatusCode::OK, &IndexesBody { indexes: indexes.await? }))
}

async fn describe_all(
    service: &dyn Search,
    searcher: Searcher<'_>,
) -> Result<Vec<ListedIndex>, SearchError> {
    let mut names = service.indexes(searcher).await?;
    names.sort();

    let mut indexes = Vec::new();
    for chunk in names.chunks(CALLS_IN_FLIGHT_MAX) {
        let calls = try_join_all(chunk.iter().map(|name| describe(service, searcher, name)));
        indexes.extend(calls.await?.into_iter().flatten());
    }
    Ok(indexes)
}

/// Calls `FT.INFO`. Returns `None` if the index was dropped since it was listed, or if the user
/// may not call that command on it.
async fn describe(
    service: &dyn Search,
    searcher: Searcher<'_>,
    name: &str,
) -> Result<Option<ListedIndex>, SearchError> {
    let args = [Bytes::from("FT.INFO"), Bytes::copy_from_slice(name.as_bytes())];
    let mut index = ListedIndex { name: name.to_owned(), info: None, error: None };

    match service.command(searcher, &args, Protocol::Resp3).await {
        Ok(reply) => index.info = Some(index_info(&reply, searcher.database)),
        Err(SearchError::NoIndex(_) | SearchError::Denied(_)) => return Ok(None),
        Err(error @ SearchError::Store(_)) => return Err(error),
        // One disabled index must not hide the others.
        Err(error @ (SearchError::Command(_) | SearchError::Loading)) => {
            index.error = Some(CommandError::from(error).into_text());
        }
    }
    Ok(Some(index))
}

/// Converts the reply to `FT.INFO` in RESP3.
fn index_info(info: &Reply, database: u8) -> IndexInfo {
    let definition = entry(info, "index_definition");
    let filter = text(entry(definition, "filter"));
    let mebibytes = number(entry(info, "total_index_memory_sz_mb"));
    let errors = entry(info, "Index Errors");
    let failures = rounded(number(entry(errors, "indexing failures")));

    IndexInfo {
        on: text(entry(definition, "key_type")),
        prefixes: elements(entry(definition, "prefixes")).iter().map(text).collect(),
        filter: if filter.is_empty() { None } else { Some(filter) },
        fields: elements(entry(info, "attributes")).iter().map(index_field).collect(),
        documents: rounded(number(entry(info, "num_docs"))),
        memory: rounded(mebibytes * f64::from(1 << 20)),
        progress: number(entry(info, "percent_indexed")),
        failures,
        last_failure: if failures > 0 { last_failure(errors, database) } else { None },
    }
}

fn index_field(field: &Reply) -> IndexField {
    let mut options = BTreeMap::new();
    for (name, value) in entries(field) {
        let name = text(name).to_lowercase();
        if !["attribute", "identifier", "type", "flags"].contains(&name.as_str()) {
            options.insert(name, text(value));
        }
    }

    IndexField {
        name: text(entry(field, "attribute")),
        identifier: text(entry(field, "identifier")),
        kind: text(entry(field, "type")),
        options,
        flags: elements(entry(field, "flags")).iter().map(text).collect(),
    }
}

fn last_failure(errors: &Reply, database: u8) -> Option<IndexFailure> {
    let Reply::Bulk(name) = entry(errors, "last indexing error key") else { return None };
    let key = names::key(database, name).ok()?;
    let error = text(entry(errors, "last indexing error"));
    Some(IndexFailure { key: key.as_str().to_owned(), error })
}

/// The value of a map under this name, or `Nil`.
fn entry<'a>(map: &'a Reply, wanted: &str) -> &'a Reply {
    let found = entries(map).iter().find(|(name, _)| text(name) == wanted);
    found.map_or(&Reply::Nil, |(_, value)| value)
}

fn entries(reply: &Reply) -> &[(Reply, Reply)] {
    if let Reply::Map(entries) = reply { entries } else { &[] }
}

fn elements(reply: &Reply) -> &[Reply] {
    if let Reply::Array(elements) = reply { elements } else { &[] }
}

/// A string or a number as text. Empty for other replies.
fn text(reply: &Reply) -> String {
    match reply {
        Reply::Status(text) => text.to_string(),
        Reply::Bulk(bytes) => escaped::to_text(bytes).into_owned(),
        Reply::Integer(number) => number.to_string(),
        Reply::Double(number) => number.to_string(),
        _ => String::new(),
    }
}

/// A figure of `FT.INFO`, whether it is an integer, a double or a string.
fn number(reply: &Reply) -> f64 {
    text(reply).parse().unwrap_or_default()
}

#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn rounded(number: f64) -> u64 {
    number.round() as u64
}
