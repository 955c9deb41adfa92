//! `/settings`: the settings of the cluster, and changes of them.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use sagedb_types::error::Error;
use sagedb_types::http::settings::SettingChanges;

use crate::api::body;
use crate::api::query::ApiCall;
use crate::api::response::json;
use crate::api::sender::{acquire, current_login, log_change};
use crate::api::state::{Api, ask};
use crate::backend::CoordinatorApi;
use crate::backend::rights;

/// The largest request, in bytes.
const CHANGES_BYTES_MAX: usize = 64 * 1024;

pub(crate) async fn list(api: Arc<Api>, call: ApiCall) -> Result<Response, Error> {
    let kv = api.allow(|user| user.check_command("config|get"))?;
    let _permit = acquire(&api.requests, 1)?;
    let settings = ask(call.query.deadline, |deadline| kv.read_settings(deadline)).await?;
    Ok(json(StatusCode::OK, &settings.body()))
}

pub(crate) async fn change<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let kv =
        api.allow(|user| rights::admin(user).and_then(|()| user.check_command("config|set")))?;
    let _permit = acquire(&api.requests, 1)?;

    let deadline = call.query.deadline;
    let read =
        body::read(call.request.into_body(), CHANGES_BYTES_MAX, &api.options.received, deadline)
            .await?;
    let changes: SettingChanges = serde_json::from_slice(&read.data)
        .map_err(|error| Error::InvalidJson(error.to_string()))?;

    // The sender may have been revoked while the body was on its way.
    let users = api.options.users.table();
    users.check_unchanged(current_login().as_ref()).map_err(Error::BadRequest)?;

    let settings = ask(read.deadline, |deadline| kv.change_settings(&changes, deadline)).await?;
    log_change("settings", &changes.changes);
    Ok(json(StatusCode::OK, &settings.body()))
}
