//! Authentication: checks a request's token, and keeps its user until the response.
//!
//! A client sends `Authorization: Bearer [NAME:]TOKEN`, or a name and a token as `Basic`.
//! [`RequestSender`] finds the user, and runs the handler as that user. So handlers need not pass
//! the user around, and call [`current_user`] instead. [`LoginFailures`] counts the wrong tokens of
//! each address.

use std::collections::HashMap;
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::Request;
use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use sagedb_types::error::{Error, NotAllowed};
use sagedb_types::host;
use sagedb_types::http::HEADER_IDEMPOTENCY_KEY;
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_users::denials::DenialReason;
use sagedb_users::{DEFAULT_USER, Denial, Login, User, Users};

use crate::api::error::invalid;
use crate::api::headers::single;
use crate::backend::{ClientSocket, Permit, Pool};

/// The requests with a wrong token that one address may send in [`FAILURES_WINDOW`].
const FAILURES_MAX: u32 = 10;
const FAILURES_WINDOW: Duration = Duration::from_secs(60);
/// The most addresses whose failures are counted.
const ADDRESSES_MAX: usize = 4096;

tokio::task_local! {
    static USER: (Login, Option<IpAddr>);
}

/// In the extensions of a request that only a user with a password may send.
#[derive(Clone, Copy)]
pub(super) struct NeedsPassword;

/// A callback that acquires a client slot, and returns whether the request may be served. The
/// server adds the callback to the extensions of a request whose connection has no slot yet.
#[derive(Clone)]
pub(crate) struct AdmitClient(pub(crate) Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>);

impl AdmitClient {
    /// Admits the connection of an authenticated request.
    pub(crate) async fn check(request: &mut Request) -> Result<(), Error> {
        let Some(Self(admit)) = request.extensions_mut().remove() else { return Ok(()) };
        if admit().await {
            return Ok(());
        }
        Err(Error::Overloaded { queue: "the list of client connections".into() })
    }
}

/// The sender of a request, for the log. Empty if authentication is off.
#[derive(Debug)]
pub(super) struct RequestSender {
    /// The user. If the request had no valid token, this is only the user that it claimed.
    pub(super) user: Option<Arc<User>>,
    pub(super) from: Option<IpAddr>,
    /// See [`NeedsPassword`].
    pub(super) needs_password: bool,
}

/// For each address, how many requests had a wrong token, and when the first of them came.
#[derive(Default)]
pub(super) struct LoginFailures(Mutex<HashMap<IpAddr, (u32, Instant)>>);

impl RequestSender {
    pub(super) fn of(request: &Request) -> Self {
        let from = request.extensions().get::<Arc<ClientSocket>>().map(|socket| socket.remote.ip());
        let needs_password = request.extensions().get::<NeedsPassword>().is_some();
        Self { user: None, from, needs_password }
    }

    /// Finds the user of a request. Returns `None` if the request has no credentials, and anonymous
    /// clients have all rights.
    pub(super) async fn authenticate(
        &mut self,
        users: &Users,
        failures: &LoginFailures,
        headers: &HeaderMap,
    ) -> Result<Option<Login>, Error> {
        let table = users.table();
        let given = authorization(headers).and_then(credentials);

        let anonymous = if self.needs_password { None } else { table.anonymous() };
        // If no credentials are needed, those of an unknown user are meant for a proxy.
        let given = given.filter(|(name, _)| anonymous.is_none() || table.get(name).is_some());
        let Some((name, token)) = given else {
            let login = anonymous.ok_or(Error::NotAllowed(NotAllowed::Login))?;
            let is_restricted = login.user().is_some();
            return Ok(if is_restricted { Some(login) } else { None });
        };

        if let Some(login) = users.log_in(&name, token.as_bytes()).await?
            && (login.account.requires_password() || !self.needs_password)
        {
            return Ok(Some(login));
        }

        // Unknown names are not logged, because they may be tokens in the wrong place.
        self.user = table.get(&name).map(|account| Arc::clone(&account.user));
        let name = self.user.as_ref().map_or("", |user| &user.name);
        log_denial_of(self.from, &Denial::new(name, DenialReason::Auth, b"AUTH"));
        Err(failures.record(self.from))
    }

    /// Answers a request as its user.
    pub(super) async fn answer<F: Future>(
        &mut self,
        login: Option<Login>,
        handler: F,
    ) -> F::Output {
        let Some(login) = login else { return handler.await };
        self.user = Some(Arc::clone(&login.account.user));
        USER.scope((login, self.from), handler).await
    }
}

impl LoginFailures {
    /// Counts a wrong token, and returns the error for the client.
    fn record(&self, from: Option<IpAddr>) -> Error {
        let Some(from) = from else { return Error::NotAllowed(NotAllowed::Login) };
        let mut failures = self.0.lock();

        // Bound the table: forget expired windows, and count nothing if the table is still full.
        if failures.len() >= ADDRESSES_MAX {
            failures.retain(|_, (_, since)| since.elapsed() < FAILURES_WINDOW);
            if failures.len() >= ADDRESSES_MAX {
                return Error::NotAllowed(NotAllowed::TooManyAttempts);
            }
        }

        let (count, since) = failures.entry(from).or_insert_with(|| (0, host::now()));
        if since.elapsed() >= FAILURES_WINDOW {
            *count = 0;
            *since = host::now();
        }
        *count += 1;

        if *count > FAILURES_MAX {
            return Error::NotAllowed(NotAllowed::TooManyAttempts);
        }
        Error::NotAllowed(NotAllowed::Login)
    }
}

/// The header with the credentials. Unlike other headers, a password need not be ASCII.
fn authorization(headers: &HeaderMap) -> Option<&str> {
    let mut values = headers.get_all(AUTHORIZATION).iter();
    // A request with two headers has no valid token: a proxy may have checked only one of them.
    let (Some(value), None) = (values.next(), values.next()) else { return None };
    str::from_utf8(value.as_bytes()).ok()
}

/// The user's name and the token of `Bearer [NAME:]TOKEN` or `Basic NAME:TOKEN`.
fn credentials(authorization: &str) -> Option<(String, String)> {
    let (scheme, text) = authorization.split_once(' ')?;
    let text = text.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        let (name, token) = text.split_once(':').unwrap_or((DEFAULT_USER, text));
        return Some((name.to_owned(), token.to_owned()));
    }

    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = BASE64_STANDARD.decode(text).ok()?;
    let decoded = String::from_utf8(decoded).ok()?;
    let (name, token) = decoded.split_once(':')?;
    let name = if name.is_empty() { DEFAULT_USER } else { name };
    Some((name.to_owned(), token.to_owned()))
}

/// The user of the current request.
pub(super) fn current_user() -> Option<Arc<User>> {
    current_login()?.user().cloned()
}

/// The login of the current request; `None` for an unrestricted one without credentials.
pub(super) fn current_login() -> Option<Login> {
    USER.try_with(|(login, _)| login.clone()).ok()
}

/// Adds a refusal of the current request to `ACL LOG`.
pub(super) fn log_denial(denial: &Denial) {
    log_denial_of(USER.try_with(|(_, from)| *from).ok().flatten(), denial);
}

fn log_denial_of(from: Option<IpAddr>, denial: &Denial) {
    denial.log("http", from.map(|from| format!("addr={from}")).unwrap_or_default());
}

/// Takes permits of a pool for the user of the current request.
pub(super) fn acquire(pool: &Pool, permits: usize) -> Result<Permit, Error> {
    pool.take_for(current_user().as_deref(), permits)
}

/// Logs which user changes the cluster or many keys. Requests without a login are not logged.
pub(super) fn log_change(what: &str, change: &impl Debug) {
    if let Ok((login, from)) = USER.try_with(Clone::clone) {
        tracing::info!(user = login.account.user.name, ?from, ?change, "a change of {what}");
    }
}

/// The idempotency key of a write. Each user has a separate namespace.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Option<IdempotencyKey>, Error> {
    let name = &HEADER_IDEMPOTENCY_KEY;
    let key = single(headers, name)?.map(IdempotencyKey::new).transpose();
    let key = key.map_err(|error| invalid(name.as_str(), error.to_string()))?;
    Ok(match current_user() {
        Some(user) => key.and_then(|key| user.own(&key)),
        None => key,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_tokens_are_counted_for_each_address() {
        let failures = LoginFailures::default();
        let fail = |host| failures.record(Some([127, 0, 0, host].into())).code();
        (0..FAILURES_MAX).for_each(|_| assert_eq!(fail(1), "unauthorized"));
        assert_eq!([fail(1), fail(2)], ["too_many_attempts", "unauthorized"]);
    }

    #[test]
    fn credentials_are_a_bearer_token_or_a_name_with_a_password() {
        assert_eq!(credentials("bearer t"), Some(("default".into(), "t".into())));
        assert_eq!(credentials("Basic YTpiOmM="), Some(("a".into(), "b:c".into())));
        for malformed in ["", "Bearer", "Basic !", "Digest YTpi"] {
            assert_eq!(credentials(malformed), None, "{malformed}");
        }
    }
}
