//! `/ring`: the groups of the ring, and changes of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use sagedb_types::error::Error;
use sagedb_types::http::replace::{LostShard, ReplaceRequest};
use sagedb_types::http::ring::{RingBody, RingChange};
use sagedb_types::url::base_url;

use crate::api::body;
use crate::api::error::invalid;
use crate::api::query::ApiCall;
use crate::api::response::json;
use crate::api::sender::{acquire, current_user, log_change};
use crate::api::state::{Api, ask};
use crate::backend::CoordinatorApi;
use crate::backend::rights;

/// The largest request to replace shards, in bytes. It lists their open transactions.
const REPLACE_BYTES_MAX: usize = 16 * 1024 * 1024;

pub(crate) async fn show<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let _permit = acquire(&api.requests, 1)?;
    let kv = api.allow(|_any| Ok(()))?;
    Ok(response(ask(call.query.deadline, |deadline| kv.ring(deadline)).await?))
}

fn response(mut ring: RingBody) -> Response {
    // Suggested rules contain prefixes of keys, which a restricted user must not see.
    if ring.advice.is_some() && current_user().is_some_and(|user| !user.reads_all_keys()) {
        ring.advice = None;
    }
    json(StatusCode::OK, &ring)
}

pub(crate) async fn change<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let change = requested_change(&call)?;
    let kv = api.allow(rights::admin)?;
    let _permit = acquire(&api.requests, 1)?;

    log_change("the ring", &change);
    let ring = ask(call.query.deadline, |deadline| kv.change_ring(change, deadline)).await?;
    Ok(response(ring))
}

pub(crate) async fn replace<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    api.allow(rights::admin)?;
    let _permit = acquire(&api.requests, 1)?;

    let deadline = call.query.deadline;
    let read =
        body::read(call.request.into_body(), REPLACE_BYTES_MAX, &api.options.received, deadline)
            .await?;
    let mut request: ReplaceRequest = serde_json::from_slice(&read.data)
        .map_err(|error| Error::InvalidJson(error.to_string()))?;

    if let ReplaceRequest::Check { shards } | ReplaceRequest::Fence { shards, .. } = &mut request {
        check_shards(shards)?;
    }
    if let ReplaceRequest::Fence { shards, .. } = &request {
        log_change("the ring", shards);
    }

    // The sender may have been revoked while the body was on its way.
    let kv = api.allow(rights::admin)?;
    let body = ask(read.deadline, |deadline| kv.replace_shards(&request, deadline)).await?;
    Ok(json(StatusCode::OK, &body))
}

/// Checks that each shard is named once, and normalizes the URLs.
fn check_shards(shards: &mut [LostShard]) -> Result<(), Error> {
    let names: BTreeSet<&str> = shards.iter().map(|shard| &*shard.name).collect();
    if names.is_empty() || names.len() < shards.len() {
        return Err(Error::BadRequest("name each lost shard once".into()));
    }

    for url in shards.iter_mut().filter_map(|shard| shard.url.as_mut()) {
        *url = base_url(url).map_err(|error| Error::BadRequest(error.to_string()))?;
    }
    Ok(())
}

fn requested_change(call: &ApiCall) -> Result<RingChange, Error> {
    let names = ["add", "remove", "partitioner", "colocate", "uncolocate"];
    let mut given = names.into_iter().filter_map(|name| Some((name, call.query.text(name)?)));
    let (Some((name, value)), None) = (given.next(), given.next()) else {
        return Err(Error::BadRequest(format!("give exactly one of {}", names.join(", "))));
    };

    let force = call.query.flag("force")?;
    if force && name != "add" {
        return Err(invalid("force", "needs add"));
    }

    let change = match name {
        "add" => {
            let urls = value.split(',').map(base_url).collect::<Result<_, _>>();
            urls.map(|urls| RingChange::Add { urls, force }).map_err(|error| error.to_string())
        }
        // Probably a variable that was not set.
        "remove" if value.is_empty() => Err("it must name a shard".into()),
        "remove" => Ok(RingChange::Remove(value.to_owned())),
        "partitioner" if value == "slots" => Ok(RingChange::UseSlots),
        "partitioner" => Err("a ring can switch only to slots".into()),
        "colocate" => value.parse().map(RingChange::Colocate),
        _ => value.parse().map(RingChange::Uncolocate),
    };
    change.map_err(|reason| invalid(name, reason))
}
