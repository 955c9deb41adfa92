//! `/`, `/health`, `/ready`, `/status`, `/stats`, `/route`, `/cluster` and `/telemetry`: the state
//! of the process and its cluster.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use sagedb_base::program;
use sagedb_types::error::Error;
use sagedb_types::http::slowlog::{SlowEntryBody, SlowLogBody};
use sagedb_types::http::telemetry::ClusterEventKind;
use sagedb_types::http::{HealthBody, IndexBody, PATH_DOCS, PATH_METRICS, PATH_OPENAPI, ReadyBody};
use sagedb_types::kv::scan::Span;
use sagedb_types::timeouts::{progress, slow_disks};

use crate::api::query::ApiCall;
use crate::api::response::json;
use crate::api::sender::{acquire, current_user};
use crate::api::state::{Api, ask};
use crate::backend::rights;
use crate::backend::{CoordinatorApi, ReplicaApi};

/// `/` of a replica.
pub(crate) async fn index(body: Arc<IndexBody>, _: ApiCall) -> Result<Response, Error> {
    Ok(json(StatusCode::OK, &*body))
}

/// The body of `/`, which is served below `base`. `status` is the path that shows the state.
pub(crate) fn index_body(role: &str, base: &str, status: &str) -> IndexBody {
    let paths = [status, PATH_METRICS, PATH_DOCS, PATH_OPENAPI];
    let paths = paths.map(|path| format!("{base}{path}")).to_vec();
    let version = program::version().into();
    IndexBody { name: "SageDB".into(), version, role: role.into(), paths, user: None }
}

pub(crate) async fn health(role: Arc<String>, _: ApiCall) -> Result<Response, Error> {
    let body = HealthBody {
        status: "ok".into(),
        role: role.to_string(),
        version: program::version().into(),
        delayed: progress::is_delayed() || !slow_disks::allowance().is_zero(),
    };
    Ok(json(StatusCode::OK, &body))
}

pub(crate) async fn ready(api: Arc<Api>, _: ApiCall) -> Result<Response, Error> {
    Ok(readiness(&api.ready()))
}

/// `/ready` of a process that can't serve, for `reason`.
pub(crate) async fn not_ready(
    reason: Arc<impl Fn() -> String>,
    _: ApiCall,
) -> Result<Response, Error> {
    Ok(readiness(&ReadyBody { ready: false, reason: Some(reason()) }))
}

fn readiness(body: &ReadyBody) -> Response {
    let status = if body.ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    json(status, body)
}

pub(crate) async fn status<S: ReplicaApi>(api: Arc<Api<S>>, _: ApiCall) -> Result<Response, Error> {
    Ok(json(StatusCode::OK, &api.allow(|_any| Ok(()))?.status()))
}

pub(crate) async fn route<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let key = call.query.key()?;
    Ok(json(StatusCode::OK, &api.allow(|_any| Ok(()))?.route(&key)?))
}

pub(crate) async fn cluster<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let _permit = acquire(&api.requests, 1)?;
    let kv = api.allow(|_any| Ok(()))?;
    let mut cluster = ask(call.query.deadline, |deadline| kv.cluster(deadline)).await?;

    if let (Some(writes), Some(user)) = (&mut cluster.recent_writes, current_user()) {
        writes.prefixes.retain(|prefix, _| {
            rights::LIST_KEYS.on_span(&user, &Span::of_prefix(prefix.as_bytes())).is_ok()
        });
    }
    Ok(json(StatusCode::OK, &cluster))
}

pub(crate) async fn telemetry<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let _permit = acquire(&api.requests, 1)?;
    let last = call.query.last()?;
    let mut body = api.allow(|_any| Ok(()))?.telemetry(last, call.query.deadline).await;

    // Only users who may read the settings see their changes.
    if current_user().is_some_and(|user| user.check_command("config|get").is_err()) {
        body.events.retain(|event| event.kind != ClusterEventKind::Settings);
    }
    Ok(json(StatusCode::OK, &body))
}

pub(crate) async fn slow_log(api: Arc<Api>, _: ApiCall) -> Result<Response, Error> {
    api.allow(|user| user.check_command("slowlog|get"))?;
    let commands = api.options.slow_log.of_all_ports(current_user().as_deref());
    let entries = commands.iter().take(10).map(|command| SlowEntryBody {
        ts: command.ended,
        micros: command.took.as_micros().try_into().unwrap_or(u64::MAX),
        args: command.args.iter().map(|arg| arg.escape_ascii().to_string()).collect(),
    });
    Ok(json(StatusCode::OK, &SlowLogBody { entries: entries.collect() }))
}
