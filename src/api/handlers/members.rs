//! `/members` lists and changes the members of the groups. `/time/step` steps their time.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use sagedb_types::error::Error;
use sagedb_types::http::members::{ChangeBody, MemberChange, MembersBody};
use sagedb_types::url::base_url;

use crate::api::error::invalid;
use crate::api::query::{ApiCall, QueryParams};
use crate::api::response::json;
use crate::api::sender::{acquire, log_change};
use crate::api::state::{Api, ask};
use crate::backend::CoordinatorApi;
use crate::backend::rights;

pub(crate) async fn list(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let _permit = acquire(&api.requests, 1)?;
    let kv = api.allow(|_any| Ok(()))?;
    let members = ask(call.query.deadline, |deadline| kv.members(deadline)).await?;
    Ok(json(StatusCode::OK, &MembersBody { members }))
}

pub(crate) async fn change(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let change = parse(&call.query)?;
    let group = call.query.text("group").map(str::to_owned);
    let kv = api.allow(rights::admin)?;
    let _permit = acquire(&api.requests, 1)?;

    log_change("the members", &change);
    let changing = ask(call.query.deadline, |deadline| kv.change_members(change, group, deadline));
    let groups = changing.await?;

    let done = groups.iter().all(|group| group.waiting.is_none());
    Ok(json(StatusCode::OK, &ChangeBody { done, groups }))
}

pub(crate) async fn step_time<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let kv = api.allow(rights::admin)?;
    let _permit = acquire(&api.requests, 1)?;

    log_change("the time", &"step");
    let groups = ask(call.query.deadline, |deadline| kv.step_time(deadline)).await?;

    let done = groups.iter().all(|group| group.waiting.is_none());
    Ok(json(StatusCode::OK, &ChangeBody { done, groups }))
}

fn parse(query: &QueryParams) -> Result<MemberChange, Error> {
    let url = |name| {
        let url = query.text(name).map(base_url).transpose();
        url.map_err(|error| invalid(name, error.to_string()))
    };
    let add = url("add")?;
    let remove = url("remove")?;
    let lead = url("lead")?;
    let force = query.flag("force")?;
    if force && remove.is_none() {
        return Err(invalid("force", "needs remove"));
    }

    match (add, remove, lead, query.flag("finalize")?) {
        (None, None, None, true) => Ok(MemberChange::Finalize),
        (None, None, Some(leader), false) => Ok(MemberChange::Lead(leader)),
        (add, remove, None, false) if add != remove => {
            Ok(MemberChange::Voters { add, remove, force })
        }
        _ => Err(Error::BadRequest(
            "name the replica to add, the one to remove, or both; or the one to lead; or send \
             finalize=true"
                .into(),
        )),
    }
}
