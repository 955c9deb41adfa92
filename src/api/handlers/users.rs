//! `/users`: the users of the cluster, and changes of them.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use sagedb_types::error::Error;
use sagedb_types::http::users::{UserChangesBody, UsersBody};
use sagedb_types::kv::consistency::Consistency;
use sagedb_users::UserTable;

use crate::api::body;
use crate::api::query::ApiCall;
use crate::api::response::json;
use crate::api::sender::{acquire, current_login, log_change};
use crate::api::state::Api;
use crate::backend::rights;

/// The largest request, in bytes.
const CHANGES_BYTES_MAX: usize = 2 * 1024 * 1024;

pub(crate) async fn list(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    api.allow(|user| rights::admin(user).and_then(|()| user.check_command("acl|list")))?;

    let users = &api.options.users;
    users.refresh(Consistency::Linearizable, call.query.deadline).await?;
    let table = users.table();
    // The sender may have been revoked by a change that the refresh has just fetched.
    table.check_unchanged(current_login().as_ref()).map_err(Error::BadRequest)?;
    Ok(json(StatusCode::OK, &UsersBody { users: table.lines() }))
}

pub(crate) async fn change(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    api.allow(rights::admin)?;
    let _permit = acquire(&api.requests, 1)?;

    let deadline = call.query.deadline;
    let read =
        body::read(call.request.into_body(), CHANGES_BYTES_MAX, &api.options.received, deadline)
            .await?;
    let UserChangesBody { changes } = serde_json::from_slice(&read.data)
        .map_err(|error| Error::InvalidJson(error.to_string()))?;
    if changes.iter().any(|change| change.delete) {
        api.allow(|user| user.check_command("acl|deluser"))?;
    }

    let edit = |table: &mut UserTable| {
        // The sender may have been revoked while the body was on its way.
        table.check_unchanged(current_login().as_ref())?;
        changes.iter().try_for_each(|change| table.apply(change))?;
        Ok(UsersBody { users: table.lines() })
    };
    let users = api.options.users.change(read.deadline, edit).await?;

    log_change("users", &changes.iter().map(|change| &change.name).collect::<Vec<_>>());
    Ok(json(StatusCode::OK, &users))
}
