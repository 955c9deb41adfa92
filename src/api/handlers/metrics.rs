//! `GET /metrics`: what the server, its HTTP API and its store measure; and `GET /metrics/targets`:
//! where Prometheus finds the metrics of all processes.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use sagedb_types::error::Error;
use sagedb_types::http::{CONTENT_METRICS, PATH_METRICS, Target, TargetLabels, TargetsBody};
use sagedb_types::url::{node_of, path_of};

use crate::api::query::ApiCall;
use crate::api::response::{json, plain};
use crate::api::state::Api;
use crate::backend::CoordinatorApi;
use crate::metrics::{Measured, MetricsReport};

pub(crate) async fn metrics(api: Arc<Api>, _: ApiCall) -> Result<Response, Error> {
    let kv = api.allow(|_any| Ok(()))?;
    let mut report = MetricsReport::default();
    report.gauge(
        "sage_ready",
        "Whether requests can succeed",
        u64::from(kv.ready_for_writes().ready),
    );
    api.report(&mut report);
    api.options.server.report(&mut report);
    kv.report(&mut report);
    Ok(plain(StatusCode::OK, CONTENT_METRICS, report.text()))
}

pub(crate) async fn targets<C: CoordinatorApi>(
    api: Arc<Api<C>>,
    _: ApiCall,
) -> Result<Response, Error> {
    let replicas = api.allow(|_any| Ok(()))?.replicas()?;
    let urls: BTreeSet<&str> = replicas.iter().flat_map(|url| [node_of(url), url]).collect();
    let body = TargetsBody(urls.into_iter().filter_map(target).collect());
    Ok(json(StatusCode::OK, &body))
}

/// The Prometheus target for the node or the replica at `url`.
fn target(url: &str) -> Option<Target> {
    let (scheme, instance) = url.split_once("://")?;
    let host = instance.strip_suffix(path_of(url))?;
    let path = format!("{}{PATH_METRICS}", path_of(url));
    let labels = TargetLabels { scheme: scheme.to_owned(), path, instance: instance.to_owned() };
    Some(Target { targets: [host.to_owned()], labels })
}
