//! What a port serves: a router at `/`, and others below paths such as `/shards/shard-1`.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::extract::Request;
use axum::http::Uri;
use axum::http::uri::PathAndQuery;
use parking_lot::RwLock;
use sagedb_base::small::SmallMap;

use crate::resp::RespServer;

/// What a port serves. Clones share it.
#[derive(Clone, Default)]
pub(super) struct Site {
    /// The routers by their paths. A router can be replaced while the port serves.
    routers: Arc<RwLock<SmallMap<String, Router>>>,
    redis: Arc<OnceLock<Arc<RespServer>>>,
    /// For a cluster port, the URL of its replica.
    pub(super) replica: Option<Arc<str>>,
    pub(super) is_sentinel: bool,
}

impl Site {
    /// The cluster port of a replica. It serves only Redis clients.
    pub(super) fn cluster_port(&self, replica: &str) -> Self {
        Self { redis: Arc::clone(&self.redis), replica: Some(replica.into()), ..Self::default() }
    }

    /// The Sentinel port. It serves only Redis clients.
    pub(super) fn sentinel_port(&self) -> Self {
        Self { redis: Arc::clone(&self.redis), is_sentinel: true, ..Self::default() }
    }

    /// Serves `router` at `path`, which is empty for `/`, instead of what was served there.
    pub(super) fn mount(&self, path: &str, router: Router) {
        self.routers.write().insert(path.to_owned(), router);
    }

    /// Serves Redis clients, too.
    pub(super) fn add_redis(&self, redis: Arc<RespServer>) {
        drop(self.redis.set(redis));
    }

    /// The server for Redis clients. Only a port with a coordinator has one.
    pub(super) fn redis(&self) -> Option<Arc<RespServer>> {
        let main = self.redis.get()?;
        match &self.replica {
            Some(replica) => main.cluster_port(replica),
            None if self.is_sentinel => main.sentinel_port(),
            None => Some(Arc::clone(main)),
        }
    }

    /// Finds the router for a request, and strips the router's path from the request. For example,
    /// a replica's router gets `/shards/shard-1/kv` as `/kv`.
    pub(super) fn route<B>(&self, request: &mut Request<B>) -> Router {
        let routers = self.routers.read();
        let path = request.uri().path();

        // In reverse order, a path comes before its prefixes, so the longest match wins.
        let below = routers.iter().rev().find(|(mounted, _)| {
            let Some(rest) = path.strip_prefix(mounted.as_str()) else { return false };
            rest.is_empty() || rest.starts_with('/') || mounted.is_empty()
        });
        let Some((mounted, router)) = below else { return Router::new() };

        if !mounted.is_empty() {
            *request.uri_mut() = without_prefix(request.uri(), mounted.len());
        }
        router.clone()
    }
}

/// A URI without the first bytes of its path.
fn without_prefix(uri: &Uri, bytes: usize) -> Uri {
    let rest = uri.path_and_query().map_or("", |target| &target.as_str()[bytes..]);
    let slash = if rest.starts_with('/') { "" } else { "/" };
    let target = PathAndQuery::try_from(format!("{slash}{rest}"));
    target.map(Uri::from).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use axum::routing::any;
    use http_body_util::BodyExt;
    use tower_service::Service;

    use super::*;

    async fn ask(site: &Site, uri: &str) -> String {
        let mut request = Request::builder().uri(uri).body(Body::empty()).expect("a request");
        let response = site.route(&mut request).call(request).await.expect("a response");
        let body = response.into_body().collect().await.expect("a body").to_bytes();
        String::from_utf8_lossy(&body).into_owned()
    }

    #[tokio::test]
    async fn each_path_has_a_router_that_does_not_see_it() {
        let site = Site::default();
        for path in ["", "/shards/a", "/shards/ab"] {
            let name = path.to_owned();
            let echo = async move |uri: Uri| format!("{name}>{uri}");
            site.mount(path, Router::new().fallback(any(echo)));
        }
        for (uri, seen) in [
            ("/kv?key=1", ">/kv?key=1"),
            ("/shards/a/kv?key=%2F", "/shards/a>/kv?key=%2F"),
            ("/shards/ab", "/shards/ab>/"),
            ("/shards/a?x=1", "/shards/a>/?x=1"),
            ("/shards/abc/kv", ">/shards/abc/kv"),
            ("http://h:1/shards/a/rpc", "/shards/a>/rpc"),
        ] {
            assert_eq!(ask(&site, uri).await, seen, "{uri}");
        }
        site.mount("/shards/a", Router::new().fallback(any("replaced")));
        assert_eq!(ask(&site, "/shards/a/kv").await, "replaced");
    }
}
