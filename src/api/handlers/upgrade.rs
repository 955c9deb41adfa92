//! `GET /rpc`: upgrades an HTTP connection to the cluster's RPC protocol.
//!
//! Peers and coordinators use the same port as clients and ask for an upgrade (RFC 9110 §7.8).

use std::sync::Arc;

use axum::http::header::{CONNECTION, UPGRADE};
use axum::http::{HeaderValue, Method, StatusCode};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use sagedb_base::limits::CONNECT_TIMEOUT;
use sagedb_base::panics::contained;
use sagedb_base::runtime;
use sagedb_rpc::is_upgrade;
use sagedb_types::code::Code;
use sagedb_types::error::Error;
use sagedb_types::http::UPGRADE_PROTOCOL;
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::api::error::error_body;
use crate::api::query::ApiCall;
use crate::api::response::{empty, json};

/// Serves upgraded connections.
pub struct Rpc<R> {
    /// Answers the calls.
    pub service: Arc<R>,
    /// Ends all connections.
    pub shutdown: CancellationToken,
    /// Tracks a task for each connection.
    pub tracker: TaskTracker,
    /// A permit for each connection.
    pub permits: Arc<Semaphore>,
}

pub(crate) async fn upgrade<R: sagedb_rpc::Service>(
    rpc: Arc<Rpc<R>>,
    call: ApiCall,
) -> Result<Response, Error> {
    let upgrades = is_upgrade(call.request.headers()) && call.request.method() == Method::GET;
    if upgrades && rpc.shutdown.is_cancelled() {
        return Err(Error::unavailable("the server is stopping"));
    }

    let mut response = if upgrades {
        let permit = Arc::clone(&rpc.permits).try_acquire_owned().map_err(|_| {
            Error::Overloaded { queue: "the list of connections from the cluster".into() }
        })?;

        // The upgrade completes only after this handler's response, so a task waits for it.
        let tracker = rpc.tracker.clone();
        runtime::spawn(tracker.track_future(contained(async move {
            serve(hyper::upgrade::on(call.request), &rpc).await;
            drop(permit);
        })));
        empty(StatusCode::SWITCHING_PROTOCOLS)
    } else {
        let error = format!(
            "this path is for other processes of the cluster; send Connection: upgrade and \
             Upgrade: {UPGRADE_PROTOCOL}"
        );
        let body = error_body(Code::UpgradeRequired.as_str(), error, None);
        json(StatusCode::UPGRADE_REQUIRED, &body)
    };

    // Both `101` and `426` must name the protocol.
    let headers = response.headers_mut();
    headers.insert(UPGRADE, HeaderValue::from_static(UPGRADE_PROTOCOL));
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    Ok(response)
}

async fn serve<R: sagedb_rpc::Service>(upgrade: OnUpgrade, rpc: &Rpc<R>) {
    // Resolves once the other side has the response, and never if the connection breaks first.
    match timeout(CONNECT_TIMEOUT, upgrade).await {
        Ok(Ok(io)) => {
            let service = Arc::clone(&rpc.service);
            sagedb_rpc::serve(TokioIo::new(io), service, rpc.shutdown.clone()).await;
        }
        Ok(Err(error)) => tracing::debug!(%error, "the connection broke during its upgrade"),
        Err(_) => tracing::debug!("the upgrade of a connection timed out"),
    }
}
