//! Applies the [rule for transfers](sagedb_types::timeouts::progress) to a request without a
//! response.
//!
//! HTTP has no keep-alives, so the client polls `GET /health` on another connection. A server that
//! responds enforces the rule itself, and TCP ends a connection whose bytes are not acknowledged.

use std::time::Duration;

use reqwest::Method;
use tokio::time::{Instant, sleep, timeout_at};

use crate::Client;
use crate::proxy::Server;
use crate::response::HttpResponse;
use sagedb_types::http::{HealthBody, PATH_HEALTH};
use sagedb_types::timeouts::progress::{self, DELAY_MAX, LARGE_BYTES};

/// The pause before each poll.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Client {
    /// Returns once a request with a body of this size has shown no progress for `timeout`.
    pub(super) async fn until_stalled(&self, server: &Server, bytes: usize, timeout: Duration) {
        let mut due = Instant::now() + timeout;
        // Behind a load balancer, another server may answer the polls.
        let uploaded_by = Instant::now() + progress::slowest(bytes);
        let latest = uploaded_by + DELAY_MAX;

        while let Ok(health) = timeout_at(due, self.poll_health(server)).await {
            let may_be_uploading = bytes >= LARGE_BYTES && Instant::now() < uploaded_by;
            if health.is_some_and(|health| health.delayed || may_be_uploading) {
                due = latest.min(Instant::now() + POLL_INTERVAL + timeout);
            }
        }
    }

    async fn poll_health(&self, server: &Server) -> Option<HealthBody> {
        sleep(POLL_INTERVAL).await;
        let request = self.request(Method::GET, format!("{}{PATH_HEALTH}", server.url));
        let response = request.send().await.ok()?;
        HttpResponse::read(response, &server.name, false, self.timeout).await.ok()?.body().ok()
    }
}
