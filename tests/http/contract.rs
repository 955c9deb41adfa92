//! Real servers keep the HTTP contract, and the API reports every failure of its store honestly.

use std::time::{Duration, Instant};

use sagedb_types::error::{Decline, Error, Space};
use sagedb_types::ids::NodeId;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::txn::OpError;
use sagedb_types::ring::topology::{Member, WrongShard};
use serde_json::{Value as Json, json};

use super::fake_kv::{Fake, Server};
use crate::common::group::Group;
use crate::common::http::{Http, fetch};
use crate::common::http_suite::raw_http::{Connection, head};
use crate::common::http_suite::{Face, Subject, every_promise};
use crate::common::world::World;

const MIB: usize = 1024 * 1024;

fn subject(url: &str, face: Face, max_value_bytes: usize) -> Subject {
    Subject { base: url.into(), face, max_value_bytes, prefix: "suite:".into() }
}

#[tokio::test]
async fn a_leader_keeps_the_contract() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &["--max-value-size", "8MiB"]).await;
    every_promise(&subject(group.url(0), Face::Shard, 8 * MIB)).await;
}

#[tokio::test]
async fn a_follower_keeps_the_contract() {
    let mut world = World::new();
    let group = world.start_group("group", 3, &["--max-value-size", "1MiB"]).await;
    let follower = group.follower().await;
    every_promise(&subject(group.url(follower), Face::Shard, MIB)).await;
}

#[tokio::test]
async fn a_coordinator_keeps_the_contract() {
    let mut world = World::new();
    let (groups, _) = world.cluster([1, 1]).await;
    let mut coordinator = world.coordinator(groups.iter().flat_map(Group::urls));
    coordinator.launch.args.extend(["--max-value-size", "1MiB"].map(String::from));
    world.start(&mut coordinator).await;
    every_promise(&subject(&coordinator.url, Face::Coordinator, MIB)).await;
}

#[tokio::test]
async fn malformed_http_is_refused() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let url = group.url(0);
    let names: Vec<String> = (0..200).map(|number| format!("x-{number}")).collect();
    let many: Vec<_> = names.iter().map(|name| (name.as_str(), "x")).collect();
    let cases = [
        // The status depends on how much of the request arrives at once.
        (head(url, "GET", &format!("/kv?key={}", "k".repeat(65_600)), &[]), &[414, 431][..]),
        (head(url, "GET", "/health", &many), &[431]),
        (head(url, "PUT", "/kv?key=k", &[("content-length", "many")]), &[400]),
        ("GET /health HTTP/9.9\r\n".to_owned(), &[400]),
        ("\u{16}\u{3} a TLS hello\r\n".to_owned(), &[400]),
    ];
    let valid = format!("{}\r\n", head(url, "GET", "/health", &[]));
    for (request, expected) in cases {
        let mut connection = Connection::open(url).await;
        connection.send(format!("{valid}{request}\r\n").as_bytes()).await;
        connection.response(false).await.expect(200);
        let refused = connection.response(false).await;
        assert!(expected.contains(&refused.status), "{refused:?}");
        assert_eq!(refused.header("connection"), Some("close"), "{refused:?}");
    }
}

/// Every error of a store, with its HTTP status and code.
fn every_error() -> Vec<(Error, u16, &'static str)> {
    let leader = Some(Member { node: NodeId(1), url: "http://127.0.0.1:1".into() });
    let text = || "why".to_owned();
    let declined = |why| Error::Declined { why, at: GroupIndex { group: "g1".into(), index: 9 } };
    vec![
        (Error::MissingKey, 400, "missing_key"),
        (Error::InvalidJson(text()), 400, "invalid_json"),
        (Error::InvalidUtf8(text()), 400, "invalid_utf8"),
        (Error::UnsupportedMediaType(text()), 415, "unsupported_media_type"),
        (Error::InvalidParameter { name: text(), reason: text() }, 400, "invalid_parameter"),
        (Error::BadRequest(text()), 400, "bad_request"),
        (Error::UnknownPath, 404, "not_found"),
        (Error::MethodNotAllowed, 405, "method_not_allowed"),
        (Error::KeyTooLarge { bytes: 5000 }, 413, "key_too_large"),
        (Error::ValueTooLarge { max: 5000 }, 413, "value_too_large"),
        (WrongShard { epoch: 3, successor: None }.into(), 421, "wrong_shard"),
        (Error::NotLeader { leader }, 503, "no_leader"),
        (Error::unavailable("why"), 503, "unavailable"),
        (Error::Overloaded { queue: text() }, 503, "overloaded"),
        (Error::outcome_unknown("why"), 504, "outcome_unknown"),
        (Error::NoCapacity(Space::Memory { max: 5000 }), 507, "out_of_memory_budget"),
        (Error::NoCapacity(Space::Disk), 507, "disk_full"),
        (declined(Decline::VersionMismatch { version: Some(3) }), 412, "version_mismatch"),
        (declined(Decline::IdempotencyKeyReused), 422, "idempotency_key_reused"),
        (declined(Decline::Impossible(OpError::NoValue.into())), 404, "key_not_found"),
        (declined(Decline::Impossible(OpError::NotAnInteger.into())), 409, "not_an_integer"),
        (declined(Decline::Impossible(OpError::TooLong.into())), 413, "answer_too_large"),
        (declined(Decline::AnswerNotKept), 504, "answer_not_kept"),
        (Error::NoSession, 503, "unavailable"),
    ]
}

#[tokio::test]
async fn every_error_states_the_outcome_of_a_write_and_none_of_a_read() {
    let http = Http::new();
    for (error, status, code) in every_error() {
        let server = Server::shard(Fake::Fails(error.clone())).await;
        for method in ["PUT", "DELETE"] {
            let refused = http.call(method, &format!("{}/kv?key=a", server.url), "").await;
            let body = refused.json();
            assert_eq!((refused.status, &body["code"]), (status, &json!(code)));
            assert_eq!(body["error"], error.to_string());
            let outcome = if status == 504 { "unknown" } else { "not_applied" };
            assert_eq!(body["outcome"], outcome, "{error:?}");
            assert_eq!(refused.header("retry-after"), (status == 503).then_some("1"));
            let index = matches!(error, Error::Declined { .. }).then_some("g1:9");
            assert_eq!(refused.header("x-sage-index"), index, "{error:?}");
            assert_eq!(body.get("epoch").and_then(Json::as_u64), (status == 421).then_some(3));
        }
        // Only writes have idempotency keys, and so this error.
        if code == "answer_not_kept" {
            continue;
        }
        let (status, code) = if status == 504 { (503, "unavailable") } else { (status, code) };
        let refused = http.get(&server.url, "a").await.expect(status);
        assert_eq!((&refused.json()["code"], refused.json().get("outcome")), (&json!(code), None));
        assert_eq!(refused.header("retry-after"), (status == 503).then_some("1"));
    }
}

/// Sends requests to stores that hang. Each must end between `least` and `most`.
async fn time_out(timeout: &str, [least, most]: [Duration; 2]) {
    let shard = Server::shard(Fake::Hangs).await;
    let coordinator = Server::coordinator(Fake::Hangs).await;
    let http = Http::new();
    let cases = [
        (&shard, "PUT", "/kv?key=a", 504),
        (&shard, "GET", "/kv?key=a", 503),
        (&shard, "GET", "/keys?prefix=a", 503),
        (&shard, "DELETE", "/keys?prefix=a", 504),
        (&coordinator, "DELETE", "/kv?key=a", 504),
        (&coordinator, "POST", "/kv/incr?key=a", 504),
        (&coordinator, "GET", "/count?prefix=a", 503),
        (&coordinator, "GET", "/cluster?", 503),
    ];
    let requests = cases.map(|(server, method, target, status)| {
        let url = format!("{}{target}{timeout}", server.url);
        let http = &http;
        async move {
            let start = Instant::now();
            let response = http.call(method, &url, "").await.expect(status);
            let outcome = (status == 504).then_some("unknown");
            assert_eq!(response.json().get("outcome").and_then(Json::as_str), outcome);
            let took = start.elapsed();
            assert!((least..most).contains(&took), "{method} {target}: {took:?}");
        }
    });
    futures::future::join_all(requests).await;
}

#[tokio::test]
async fn a_request_ends_at_its_timeout_even_if_the_store_hangs() {
    time_out("&timeout=200ms", [Duration::from_millis(200), Duration::from_secs(4)]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_default_timeout_is_four_seconds() {
    time_out("", [Duration::from_millis(3900), Duration::from_secs(8)]).await;
}

#[tokio::test]
async fn an_event_source_comes_back_after_an_outage() {
    let http = Http::new();
    let watch = async |error: Error, last: Option<&str>| {
        let server = Server::shard(Fake::Fails(error)).await;
        let request = http.client.get(format!("{}/watch?key=a", server.url));
        let request = last.into_iter().fold(request, |it, id| it.header("last-event-id", id));
        fetch(request).await.expect("a response")
    };
    // A refusal would be the end.
    let ended = watch(Error::unavailable("why"), Some("g:1")).await.expect(200);
    assert_eq!(ended.header("content-type"), Some("text/event-stream"));
    assert!(ended.text().starts_with(':'), "only a comment: {ended:?}");
    watch(Error::unavailable("why"), None).await.expect(503);
    watch(Error::Compacted { oldest: "g:7".into() }, Some("g:1")).await.expect(410);
}

#[tokio::test]
async fn a_reply_of_the_wrong_kind_is_an_error() {
    let http = Http::new();
    let server = Server::shard(Fake::Confused).await;
    let write = http.put(&server.url, "a", "x").await.expect(504);
    assert_eq!(write.json()["outcome"], "unknown");
    for read in ["/keys", "/count"] {
        http.call("GET", &format!("{}{read}", server.url), "").await.expect(503);
    }
}

#[tokio::test]
async fn a_server_that_is_not_ready_gives_the_reason() {
    let fake = Fake::Fails(Error::unavailable("the shard has not formed"));
    let http = Http::new();
    let coordinator = Server::coordinator(fake.clone()).await;
    for url in [&Server::shard(fake).await.url, &coordinator.url] {
        let ready = http.call("GET", &format!("{url}/ready"), "").await.expect(503);
        assert_eq!(ready.json(), json!({"ready": false, "reason": "the shard has not formed"}));
        assert_eq!(ready.header("retry-after"), Some("1"));
        http.call("GET", &format!("{url}/health"), "").await.expect(200);
    }
    for path in ["/route?key=a", "/cluster"] {
        let refused = http.call("GET", &format!("{}{path}", coordinator.url), "").await.expect(503);
        assert_eq!(refused.json()["code"], "unavailable");
    }
}
