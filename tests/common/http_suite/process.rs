//! Health, readiness, metrics, status, routes, and the `OpenAPI` document.

use std::collections::BTreeSet;

use serde_json::json;

use super::{Face, Subject, assert_refused, names};

pub(super) async fn check(subject: &Subject) {
    head_is_get_without_a_body(subject).await;
    the_front_page_suits_browsers_and_programs(subject).await;
    health_readiness_and_metrics_are_served(subject).await;
    the_openapi_document_is_served(subject).await;
}

async fn head_is_get_without_a_body(subject: &Subject) {
    subject.put("head", &[], b"value").await;
    for (target, status) in
        [(subject.kv("head"), 200), (subject.kv("no-head"), 404), ("/kv".into(), 400)]
    {
        let got = subject.get(&target).await;
        let response = subject.send("HEAD", &target, &[], b"").await;
        assert_eq!((got.status, response.status), (status, status), "{target}");
        for name in ["content-type", "content-length", "etag"] {
            assert_eq!(response.header(name), got.header(name), "{target} {name}");
        }
    }
}

async fn the_front_page_suits_browsers_and_programs(subject: &Subject) {
    let index = subject.get("/").await.json();
    let role = if subject.face == Face::Shard { "shard" } else { "coordinator" };
    assert_eq!((&index["name"], &index["role"]), (&json!("SageDB"), &json!(role)));
    for path in index["paths"].as_array().expect("paths") {
        assert_eq!(subject.get(path.as_str().expect("a path")).await.status, 200, "{path}");
    }
    let page = subject.send("GET", "/", &[("accept", "text/html,*/*;q=0.8")], b"").await;
    if subject.face == Face::Shard {
        assert_eq!(page.json(), index);
        return;
    }
    assert_eq!(page.header("content-type"), Some("text/html; charset=utf-8"));
    let policy = page.header("content-security-policy").expect("a policy");
    for rule in ["default-src 'none'", "connect-src 'self'", "frame-ancestors 'none'"] {
        assert!(policy.contains(rule), "{rule} in {policy}");
    }
}

async fn health_readiness_and_metrics_are_served(subject: &Subject) {
    let health = subject.get("/health").await;
    let role = if subject.face == Face::Shard { "shard" } else { "coordinator" };
    assert_eq!((health.status, &health.json()["status"]), (200, &json!("ok")));
    assert_eq!(health.json()["role"], role);
    let ready = subject.get("/ready").await;
    assert_eq!((ready.status, ready.json()), (200, json!({"ready": true})));
    let metrics = subject.get("/metrics").await;
    assert_eq!(metrics.status, 200, "{metrics:?}");
    let content_type = "application/openmetrics-text; version=1.0.0; charset=utf-8";
    assert_eq!(metrics.header("content-type"), Some(content_type));
    assert_refused(&subject.get("/metrics?name=keys").await, 400, "invalid_parameter");
    let odd = subject.get("/health?verbose=1").await;
    assert_refused(&odd, 400, "invalid_parameter");
    match subject.face {
        Face::Shard => a_replica_serves_its_status(subject).await,
        Face::Coordinator => a_coordinator_serves_routes_and_the_cluster(subject).await,
    }
}

async fn the_openapi_document_is_served(subject: &Subject) {
    let response = subject.get("/openapi.json").await;
    assert_eq!((response.status, response.header("content-type")), (200, Some("application/json")));
    let document = response.json();
    assert_eq!(document["openapi"], "3.1.0");
    let paths: BTreeSet<_> =
        document["paths"].as_object().expect("paths").keys().cloned().collect();
    for path in ["/kv", "/keys", "/txn", "/openapi.json", "/docs"] {
        assert!(paths.contains(path), "{path} in {paths:?}");
    }
    for (path, face) in [("/cluster", Face::Coordinator), ("/status", Face::Shard)] {
        assert_eq!(paths.contains(path), subject.face == face, "{path} in {paths:?}");
    }
    let docs = subject.get("/docs").await;
    assert_eq!((docs.status, docs.header("content-type")), (200, Some("text/html; charset=utf-8")));
    let policy = docs.header("content-security-policy").expect("a policy");
    assert!(policy.starts_with("default-src 'none'; script-src 'sha256-"), "{policy}");
    assert!(!policy.contains("unsafe") && !policy.contains("http"), "{policy}");
    for path in ["/openapi.json?x=1", "/docs?x=1"] {
        assert_refused(&subject.get(path).await, 400, "invalid_parameter");
    }
}

async fn a_replica_serves_its_status(subject: &Subject) {
    for path in ["/status", "/stats", "/status?timeout=1s"] {
        let status = subject.get(path).await;
        assert_eq!(status.status, 200, "{status:?}");
        let body = status.json();
        for name in ["keys", "bytes", "role", "term", "leader", "last_index", "committed"] {
            assert!(body.get(name).is_some(), "{name} in {body}");
        }
        for name in ["applied", "members", "wal_bytes", "snapshot_bytes"] {
            assert!(body.get(name).is_some(), "{name} in {body}");
        }
    }
    let bare = subject.get("/rpc").await;
    assert_refused(&bare, 426, "upgrade_required");
    assert_eq!(bare.header("upgrade"), Some("sage-rpc/1"));
    let other = [("connection", "upgrade"), ("upgrade", "websocket")];
    assert_eq!(subject.send("GET", "/rpc", &other, b"").await.status, 426);
}

async fn a_coordinator_serves_routes_and_the_cluster(subject: &Subject) {
    let route = subject.get(&format!("/route?key={}%7Bu%7D:a", subject.prefix)).await;
    assert_eq!(route.status, 200, "{route:?}");
    let body = route.json();
    assert_eq!(names(&body), BTreeSet::from(["key", "shard", "url", "replicas", "hash", "epoch"]));
    assert_eq!(body["key"], format!("{}{{u}}:a", subject.prefix));
    let hash = body["hash"].as_str().expect("text");
    assert!(hash.len() == 16 && u64::from_str_radix(hash, 16).is_ok(), "{hash}");
    let sibling = subject.get(&format!("/route?key={}%7Bu%7D:b", subject.prefix)).await.json();
    assert_eq!(sibling["hash"], body["hash"], "only the hash tag is hashed");
    assert_refused(&subject.get("/route").await, 400, "missing_key");
    assert_refused(&subject.get("/route?key=%ff").await, 400, "invalid_utf8");
    assert_refused(&subject.get("/route?key=a&raw=true").await, 400, "invalid_parameter");

    let cluster = subject.get("/cluster?timeout=5s").await;
    assert_eq!(cluster.status, 200, "{cluster:?}");
    let body = cluster.json();
    let fields = ["cluster", "epoch", "vnodes", "transactions", "problems", "groups"];
    let mut always_present = names(&body);
    always_present.remove("recent_writes");
    assert_eq!(always_present, BTreeSet::from(fields));
    let shares = body["groups"].as_array().expect("groups").iter();
    let whole: f64 = shares.map(|group| group["share"].as_f64().expect("a share")).sum();
    assert!((whole - 1.0).abs() < 0.001, "{whole}");
    assert_refused(&subject.get("/cluster?timeout=0s").await, 400, "invalid_parameter");
}
