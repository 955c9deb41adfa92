//! State shared by the handlers of one router: the backend, and limits on requests in flight.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use sagedb_base::limits::REQUESTS_IN_FLIGHT_MAX;
use sagedb_rpc::within;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Error, NotAllowed};
use sagedb_types::http::{ALL_SHARDS, HEADER_SHARD, ReadyBody};
use sagedb_users::{Denial, User};

use crate::api::headers::single;
use crate::api::sender::{current_login, log_denial};
use crate::backend::Kv;
use crate::backend::Options;
use crate::backend::Pool;
use crate::metrics::{Measured, MetricsReport};

/// The HTTP server's deadline for a store is this much earlier than the client's, so that the
/// store's own error, which says more, arrives in time.
const DEADLINE_MARGIN: Duration = Duration::from_millis(50);

/// The state of one router. `B` is its backend.
pub(super) struct Api<B: ?Sized = dyn Kv> {
    backend: Arc<B>,
    pub(super) options: Options,
    pub(super) requests: Pool,
    /// The watches of this router.
    pub(super) watches: Pool,
}

impl<B> Api<B> {
    pub(super) fn new(backend: Arc<B>, options: Options) -> Arc<Self> {
        Arc::new(Self {
            backend,
            requests: Pool::new("the list of requests in flight", REQUESTS_IN_FLIGHT_MAX),
            watches: Pool::new("", usize::MAX),
            options,
        })
    }

    /// The same state, for the handlers that serve any store.
    pub(super) fn as_kv(&self) -> Arc<Api>
    where
        B: Kv,
    {
        Arc::new(Api {
            backend: Arc::clone(&self.backend) as Arc<dyn Kv>,
            options: self.options.clone(),
            requests: self.requests.clone(),
            watches: self.watches.clone(),
        })
    }
}

impl<B: ?Sized> Api<B> {
    /// The backend, if the user of the current request passes `check`. Handlers have no other way
    /// to it, so none can forget the check. Without users, every request passes.
    pub(super) fn allow(
        &self,
        check: impl FnOnce(&User) -> Result<(), Denial>,
    ) -> Result<&B, Error> {
        // Without a login, a request has only the rights of a client without credentials.
        let login = current_login().or_else(|| self.options.users.table().anonymous());
        let login = login.ok_or(Error::NotAllowed(NotAllowed::Login))?;
        if let Some(user) = login.user() {
            check(user).inspect_err(log_denial)?;
        }
        Ok(&self.backend)
    }
}

impl Api {
    /// Refuses a request for a span if its `X-Sage-Shard` expects other shards than are served.
    pub(super) fn check_scope(&self, headers: &HeaderMap) -> Result<(), Error> {
        match single(headers, &HEADER_SHARD)? {
            None => Ok(()),
            Some(ALL_SHARDS) => self.backend.check_scope(None),
            Some(group) => self.backend.check_scope(Some(group)),
        }
    }

    /// Whether requests can succeed. This needs no authentication.
    pub(super) fn ready(&self) -> ReadyBody {
        let body = self.backend.ready_for_writes();
        let Some(incomplete) = (self.options.incomplete)() else { return body };
        let reasons = body.reason.into_iter().chain([incomplete]).collect::<Vec<_>>();
        ReadyBody { ready: false, reason: Some(reasons.join("; ")) }
    }
}

/// Calls the backend. Returns by the deadline even if the backend does not: then the outcome is
/// unknown.
pub(super) async fn ask<T, F: Future<Output = Result<T, Error>>>(
    deadline: Deadline,
    ask: impl FnOnce(Deadline) -> F,
) -> Result<T, Error> {
    if deadline.has_passed() {
        return Err(Error::unavailable("the deadline passed before the request was sent"));
    }

    // Pinned here, because the future is large and must not be moved.
    let reply = pin!(ask(deadline.earlier_by(DEADLINE_MARGIN)));
    within(deadline, reply)
        .await
        .unwrap_or_else(|_| Err(Error::outcome_unknown("no reply before the deadline")))
}

impl Measured for Api {
    fn report(&self, report: &mut MetricsReport) {
        self.options.counters.report(report);
        let help = "HTTP requests about keys that have no response yet";
        report.gauge("sage_requests_in_flight", help, self.requests.held());
        report.gauge("sage_watchers", "Clients that watch keys", self.watches.held());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::sender::acquire;

    #[test]
    fn one_request_too_many_is_refused_at_once() {
        let api = Api::new(Arc::new(()), Options::default());
        let permits: Vec<_> =
            (0..REQUESTS_IN_FLIGHT_MAX).map(|_| acquire(&api.requests, 1)).collect();
        assert!(permits.iter().all(Result::is_ok));
        assert!(matches!(acquire(&api.requests, 1), Err(Error::Overloaded { .. })));
        drop(permits);
        assert!(acquire(&api.requests, 1).is_ok());
    }
}
