//! Authentication: checks a request's token, and keeps its user until the response.

use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use axum::response::Response;

use crate::api::error::invalid;
use crate::api::headers::single;
use crate::backend::{Permit, Pool};
use crate::types::error::Error;
use crate::types::http::HEADER_IDEMPOTENCY_KEY;
use crate::types::kv::write_id::{IdempotencyKey, WriteId};
use crate::users::{User, Users};

tokio::task_local! {
    static USER: (Arc<User>, Option<IpAddr>);
}

/// The address of a client, in the extensions of its requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientAddress(pub(crate) IpAddr);

/// The sender of a request, for the log. Empty if authentication is off.
#[derive(Debug)]
pub(super) struct RequestSender {
    /// The user. If the request had no valid token, this is only the user that it claimed.
    pub(super) user: Option<Arc<User>>,
    pub(super) from: Option<IpAddr>,
}

/// Answers a request as its user, if there are users.
pub(super) async fn answer<F: Future<Output = Result<Response, Error>>>(
    users: Option<&Users>,
    request: Request,
    handler: impl FnOnce(Request) -> F,
) -> (RequestSender, F::Output) {
    let from = request.extensions().get::<ClientAddress>().map(|address| address.0);
    let Some(users) = users else {
        return (RequestSender { user: None, from }, handler(request).await);
    };
    // A request with two headers has no valid token: a proxy may have checked only one of them.
    let authorization = single(request.headers(), &AUTHORIZATION).ok().flatten();
    match users.authenticate(authorization, from) {
        Ok(user) => {
            let answering = USER.scope((Arc::clone(&user), from), handler(request));
            (RequestSender { user: Some(user), from }, Box::pin(answering).await)
        }
        Err(error) => (RequestSender { user: users.named(authorization), from }, Err(error)),
    }
}

/// The user of the current request.
pub(super) fn current_user() -> Option<Arc<User>> {
    USER.try_with(|(user, _)| Arc::clone(user)).ok()
}

/// Takes permits of a pool for the user of the current request.
pub(super) fn acquire(pool: &Pool, permits: usize) -> Result<Permit, Error> {
    pool.take_for(current_user().as_deref(), permits)
}

/// Logs a change of more than single keys, if there are users.
pub(super) fn log_change(what: &str, change: &impl Debug) {
    if let Ok((user, from)) = USER.try_with(Clone::clone) {
        tracing::info!(user = user.name, ?from, ?change, "a change of {what}");
    }
}

/// The idempotency key of a write. Each user has a separate namespace.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<WriteId>, Error> {
    let name = &HEADER_IDEMPOTENCY_KEY;
    let key = single(headers, name)?.map(IdempotencyKey::new).transpose();
    let key = key.map_err(|error| invalid(name.as_str(), error.to_string()))?;
    let key = match current_user() {
        Some(user) => key.and_then(|key| user.own(&key)),
        None => key,
    };
    Ok(key.map(WriteId::Key))
}
