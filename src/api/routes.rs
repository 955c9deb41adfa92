//! Routers for replicas and coordinators: which handler answers which operation.

use std::convert::Infallible;
use std::future::Future;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, Uri};
use axum::response::Response;
use axum::routing::{delete_service, get_service, post_service, put_service};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use sagedb_base::logs::{self, Limit, SlowLines};
use sagedb_base::runtime::boxed_in_place;
use sagedb_openapi::operations::{self as op, ApiOperation};
use sagedb_types::error::{Error, NotAllowed};
use sagedb_types::host;
use sagedb_types::http::PATH_STATUS;
use sagedb_users::Users;
use tower_service::Service;
use tracing::field::display;

use crate::api::commands;
use crate::api::console::{self, Console};
use crate::api::error::{RequestAccess, refuse, refuse_unknown_path};
use crate::api::handlers::upgrade;
use crate::api::handlers::upgrade::Rpc;
use crate::api::handlers::{
    backup, indexes, keys, kv, members, metrics, ring, search, settings, status, txn, users, watch,
};
use crate::api::headers::{prefers_page, request_id};
use crate::api::openapi;
use crate::api::query::ApiCall;
use crate::api::sender::{AdmitClient, LoginFailures, RequestSender};
use crate::api::state::Api;
use crate::backend::Options;
use crate::backend::RouterCounters;
use crate::backend::{CoordinatorApi, ReplicaApi};

/// At most five refused requests are logged in this window.
const REFUSALS_WINDOW: Duration = Duration::from_secs(1);

/// The HTTP API of a replica, with the RPC endpoint for other processes of the cluster.
pub fn replica_router<S: ReplicaApi, R: sagedb_rpc::Service>(
    shard: Arc<S>,
    options: Options,
    rpc: Rpc<R>,
) -> Router {
    let api = Api::new(shard, options);
    let kv = api.as_kv();
    let index = status::index_body("shard", &api.options.base, PATH_STATUS);
    kv_routes(&kv)
        .add(&op::INDEX, &Arc::new(index), status::index)
        .add(&op::HEALTH, &Arc::new("shard".to_owned()), status::health)
        .add(&op::STATUS, &api, status::status)
        .add(&op::LIST_MEMBERS, &kv, members::list)
        .add(&op::CHANGE_MEMBERS, &kv, members::change)
        .add(&op::STATS, &api, status::status)
        .add(&op::METRICS, &kv, metrics::metrics)
        .add(&op::RPC, &Arc::new(rpc), upgrade::upgrade)
        .add_docs(&api.options.base)
        .finish()
}

/// The HTTP API of a coordinator.
pub fn coordinator_router<C: CoordinatorApi>(coordinator: Arc<C>, options: Options) -> Router {
    let api = Api::new(coordinator, options);
    let kv = api.as_kv();
    kv_routes(&kv)
        .add(&op::COMMAND, &kv, commands::command)
        .add(&op::PIPELINE, &kv, commands::pipeline)
        .add(&op::MULTI_EXEC, &kv, commands::transaction)
        .add(&op::SEARCH, &kv, search::search)
        .add(&op::LIST_INDEXES, &kv, indexes::list)
        .add(&op::CONSOLE, &Arc::new(Console::new()), console::console)
        .add(&op::HEALTH, &Arc::new("coordinator".to_owned()), status::health)
        .add(&op::ROUTE, &api, status::route)
        .add(&op::CLUSTER, &api, status::cluster)
        .add(&op::TELEMETRY, &api, status::telemetry)
        .add(&op::LIST_MEMBERS, &kv, members::list)
        .add(&op::CHANGE_MEMBERS, &kv, members::change)
        .add(&op::STEP_TIME, &api, members::step_time)
        .add(&op::LIST_USERS, &kv, users::list)
        .add(&op::CHANGE_USERS, &kv, users::change)
        .add(&op::LIST_SETTINGS, &kv, settings::list)
        .add(&op::CHANGE_SETTINGS, &api, settings::change)
        .add(&op::SHOW_RING, &api, ring::show)
        .add(&op::CHANGE_RING, &api, ring::change)
        .add(&op::REPLACE_SHARDS, &api, ring::replace)
        .add(&op::METRICS, &kv, metrics::metrics)
        .add(&op::SLOW_LOG, &kv, status::slow_log)
        .add(&op::TARGETS, &api, metrics::targets)
        .add_docs(&api.options.base)
        .finish()
}

/// The RPC endpoint that the replicas of a node share.
pub(crate) fn peers_router<R: sagedb_rpc::Service>(rpc: Rpc<R>) -> Router {
    Routes::default().add(&op::RPC, &Arc::new(rpc), upgrade::upgrade).finish()
}

/// The HTTP API of a replica that can't serve yet: it is alive, but not ready, and refuses all
/// other requests with the current `reason`.
pub(crate) fn refusing_router(reason: impl Fn() -> String + Send + Sync + 'static) -> Router {
    let reason = Arc::new(reason);
    Routes::default()
        .add(&op::HEALTH, &Arc::new("shard".to_owned()), status::health)
        .add(&op::READY, &reason, status::not_ready)
        .finish()
        .fallback(async move |method: Method| {
            refuse(Error::unavailable(reason()), RequestAccess::of(&method))
        })
}

fn kv_routes(api: &Arc<Api>) -> Routes {
    let counters = api.options.counters.clone();
    let users = Some(Arc::clone(&api.options.users));
    Routes { counters, users, ..Routes::default() }
        .add(&op::GET_VALUE, api, kv::get)
        .add(&op::PUT_VALUE, api, kv::put)
        .add(&op::DELETE_VALUE, api, kv::delete)
        .add(&op::TOUCH, api, kv::touch)
        .add(&op::INCR, api, kv::incr)
        .add(&op::TXN, api, txn::txn)
        .add(&op::BATCH, api, txn::batch)
        .add(&op::LIST_KEYS, api, keys::list)
        .add(&op::DELETE_KEYS, api, keys::delete)
        .add(&op::COUNT, api, keys::count)
        .add(&op::WATCH, api, watch::watch)
        .add(&op::BACKUP, api, backup::backup)
        .add(&op::RESTORE, api, backup::restore)
        .add(&op::READY, api, status::ready)
}

/// Answers the requests of one operation.
type Handler = Arc<dyn Fn(ApiCall) -> BoxFuture<'static, Result<Response, Error>> + Send + Sync>;

/// A router, and the operations that it serves.
#[derive(Default)]
struct Routes {
    router: Router,
    served: Vec<&'static ApiOperation>,
    counters: RouterCounters,
    users: Option<Arc<Users>>,
    failures: Arc<LoginFailures>,
}

impl Routes {
    /// Registers `handler` for an operation. The handler is not a function pointer, so that its
    /// large future is created in place.
    fn add<S, F>(
        self,
        operation: &'static ApiOperation,
        state: &Arc<S>,
        handler: impl Fn(Arc<S>, ApiCall) -> F + Send + Sync + 'static,
    ) -> Self
    where
        S: Send + Sync + 'static,
        F: Future<Output = Result<Response, Error>> + Send + 'static,
    {
        let state = Arc::clone(state);
        self.serve(
            operation,
            Arc::new(move |call| {
                boxed_in_place(|| handler(Arc::clone(&state), call)) as BoxFuture<'static, _>
            }),
        )
    }

    /// Registers `handler` for an operation. This is not generic, so it is compiled once, not for
    /// each operation.
    fn serve(mut self, operation: &'static ApiOperation, handler: Handler) -> Self {
        let service = EndpointService(Arc::new(Endpoint {
            operation,
            handler,
            counters: self.counters.clone(),
            users: self.users.clone(),
            failures: Arc::clone(&self.failures),
        }));
        let method = match operation.method {
            "get" => get_service(service),
            "put" => put_service(service),
            "post" => post_service(service),
            "delete" => delete_service(service),
            other => panic!("{other} {} has no handler", operation.path),
        };
        self.router = self.router.route(operation.path, method);
        self.served.push(operation);
        self
    }

    /// Adds the description of all operations, including its own. They are served below `base`.
    fn add_docs(self, base: &str) -> Self {
        let own = [&op::OPENAPI, &op::DOCS];
        let docs = Arc::new(openapi::ApiDocs::new([&self.served[..], &own].concat(), base));
        self.add(&op::OPENAPI, &docs, openapi::json).add(&op::DOCS, &docs, openapi::page)
    }

    /// Answers unknown paths and methods in JSON, too.
    fn finish(self) -> Router {
        let not_found =
            async |method: Method, uri: Uri| refuse_unknown_path(&uri, RequestAccess::of(&method));
        let not_allowed =
            async |method: Method| refuse(Error::MethodNotAllowed, RequestAccess::of(&method));
        let router = self.router.fallback(not_found).method_not_allowed_fallback(not_allowed);
        // `with_state` makes axum prepare each handler once, instead of for each request.
        router.with_state(())
    }
}

/// One operation of a router.
struct Endpoint {
    operation: &'static ApiOperation,
    handler: Handler,
    counters: RouterCounters,
    users: Option<Arc<Users>>,
    failures: Arc<LoginFailures>,
}

/// An [`Endpoint`] for axum, which clones its service for each request.
#[derive(Clone)]
struct EndpointService(Arc<Endpoint>);

impl Service<Request> for EndpointService {
    type Response = Response;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let endpoint = Arc::clone(&self.0);
        match request_id(request.headers()) {
            Some(id) => Box::pin(logs::with_request_id(id, endpoint.respond(request))),
            None => boxed_in_place(|| endpoint.respond(request)),
        }
    }
}

impl Endpoint {
    /// Answers a request, and records it. Errors become responses here.
    async fn respond(self: Arc<Self>, request: Request) -> Result<Response, Infallible> {
        let Self { operation, counters, .. } = &*self;
        let access = RequestAccess::of(request.method());
        let uri = request.uri().clone();
        let begun = Instant::now();
        let mut sender = RequestSender::of(&request);

        let result = match ApiCall::of(request, operation) {
            Ok(call) => self.run_as_user(call, &mut sender).await,
            Err(error) => Err(error),
        };
        let response = match result {
            // Redis commands are counted and logged one by one.
            Ok(response) if operation.has_commands() => return Ok(response),
            Ok(response) => response,
            Err(error) => {
                counters.failed(error.code());
                log_refusal(operation, &sender, &error);
                refuse(error, access)
            }
        };

        let status = response.status().as_u16();
        let took = begun.elapsed();
        counters.requests.observe(operation.id, status, took);
        log_request(operation, &uri, &sender, status, took);
        Ok(response)
    }

    /// Authenticates the sender of a request, and runs the handler as that user.
    async fn run_as_user(
        &self,
        mut call: ApiCall,
        sender: &mut RequestSender,
    ) -> Result<Response, Error> {
        let Self { operation, handler, failures, .. } = self;
        let is_page = operation.has_page() && prefers_page(call.request.headers());
        let needs_user = (operation.needs_user() && !is_page) || sender.needs_password;
        let Some(users) = self.users.as_ref().filter(|_| needs_user) else {
            return handler(call).await;
        };

        // Inspection must work without a quorum, so it doesn't wait for the users.
        if !operation.only_inspects() && !users.is_loaded() {
            users.load(call.query.consistency()?, call.query.deadline).await?;
        }
        let login = sender.authenticate(users, failures, call.request.headers()).await?;

        // Provisional users may admit a client that the cluster would refuse.
        if users.is_loaded() || !operation.only_inspects() {
            AdmitClient::check(&mut call.request).await?;
        }
        sender.answer(login, handler(call)).await
    }
}

/// Logs a request if it was slow, or if requests are logged. Only the debug log has the URI,
/// because a key may be secret.
fn log_request(
    operation: &ApiOperation,
    uri: &Uri,
    sender: &RequestSender,
    status: u16,
    took: Duration,
) {
    static SLOW: SlowLines = SlowLines::unused();
    let user = sender.user.as_ref().map(|user| &*user.name);
    let from = sender.from.map(display);
    tracing::debug!(target: logs::REQUESTS, operation = operation.id, %uri, user, from, status, ?took, "request");

    if let Some(left_out) = SLOW.admit(took) {
        tracing::warn!(target: logs::REQUESTS, operation = operation.id, user, from, status, ?took, left_out, "slow request");
    }
}

/// Logs an unauthorized request, subject to a rate limit. The text of the error may name a key.
fn log_refusal(operation: &ApiOperation, sender: &RequestSender, error: &Error) {
    static LIMIT: Mutex<Limit> = Mutex::new(Limit::new(REFUSALS_WINDOW));
    if matches!(error, Error::NotAllowed(NotAllowed::Login | NotAllowed::Forbidden { .. }))
        && let Some(left_out) = LIMIT.lock().admit(host::now())
    {
        let user = sender.user.as_ref().map(|user| &*user.name);
        let from = sender.from.map(display);
        tracing::warn!(
            operation = operation.id,
            user,
            from,
            error = error.code(),
            left_out,
            "refused a request"
        );
    }
}
