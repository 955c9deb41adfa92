//! `/ring`: the groups of the ring, and changes of them.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;

use crate::api::error::invalid;
use crate::api::query::ApiCall;
use crate::api::response::json;
use crate::api::sender::{acquire, log_change};
use crate::api::state::{Api, ask};
use crate::backend::CoordinatorApi;
use crate::types::error::Error;
use crate::types::http::ring::RingChange;
use crate::types::kv::scan::Span;
use crate::types::url::base_url;
use crate::users::Right;

pub(crate) async fn show<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let _permit = acquire(&api.requests, 1)?;
    let kv = api.allow(|_any| Ok(()))?;
    let ring = ask(call.query.deadline, |deadline| kv.ring(deadline)).await?;
    Ok(json(StatusCode::OK, &ring))
}

pub(crate) async fn change<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let change = match (call.query.text("add"), call.query.text("remove")) {
        (Some(urls), None) => {
            let urls = urls.split(',').map(base_url).collect::<Result<_, _>>();
            RingChange::Add(urls.map_err(|error| invalid("add", error.to_string()))?)
        }
        // Probably a variable that was not set.
        (None, Some("")) => return Err(invalid("remove", "it must name a group")),
        (None, Some(name)) => RingChange::Remove(name.to_owned()),
        _ => {
            let reason = "name either groups to add, by their URLs, or a group to remove";
            return Err(Error::BadRequest(reason.into()));
        }
    };
    let kv = api.allow(|user| user.check_span(Right::Admin, &Span::default()))?;
    let _permit = acquire(&api.requests, 1)?;
    log_change("the ring", &change);
    let ring = ask(call.query.deadline, |deadline| kv.change_ring(change, deadline)).await?;
    Ok(json(StatusCode::OK, &ring))
}
