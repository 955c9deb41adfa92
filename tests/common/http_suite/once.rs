//! Idempotency keys, and `304` for readers that have the current version.

use serde_json::json;

use super::{Subject, assert_refused, assert_write_refused};
use crate::common::http::Response;

pub(super) async fn check(subject: &Subject) {
    a_write_with_an_idempotency_key_takes_effect_once(subject).await;
    a_repeated_write_gets_the_same_version_mismatch(subject).await;
    invalid_idempotency_keys_are_refused(subject).await;
    a_reader_with_the_current_version_gets_304(subject).await;
}

/// Sends a write with an idempotency key.
async fn send(subject: &Subject, method: &str, key: &str, value: &str) -> Response {
    let key = format!("{}{key}", subject.prefix);
    let header = ("Idempotency-Key", key.as_str());
    subject.send(method, &subject.kv("once"), &[header], value.as_bytes()).await
}

async fn a_write_with_an_idempotency_key_takes_effect_once(subject: &Subject) {
    let first = send(subject, "PUT", "a", "one").await;
    assert_eq!(first.status, 200, "{first:?}");
    let between = subject.put("once", &[], b"between").await;
    let again = send(subject, "PUT", "a", "one").await;
    let of = |response: &Response| {
        let body = response.json();
        let index = response.header("x-sage-index").map(str::to_owned);
        (response.status, body["version"].clone(), body["ts"].clone(), index)
    };
    assert_eq!(of(&again), of(&first), "the response to the first write");
    let got = subject.get(&subject.kv("once")).await.json();
    assert_eq!((&got["value"], &got["version"]), (&json!("between"), &json!(between)));

    // The key can't be used for another write.
    for response in [send(subject, "PUT", "a", "two").await, send(subject, "DELETE", "a", "").await]
    {
        assert_write_refused(&response, 422, "idempotency_key_reused");
    }

    let deleted = send(subject, "DELETE", "b", "").await;
    assert_eq!((deleted.status, &deleted.json()["existed"]), (200, &json!(true)));
    subject.put("once", &[], b"back").await;
    let again = send(subject, "DELETE", "b", "").await;
    assert_eq!((again.status, &again.json()["existed"]), (200, &json!(true)));
    assert_eq!(subject.get(&subject.kv("once")).await.json()["value"], "back");
}

async fn a_repeated_write_gets_the_same_version_mismatch(subject: &Subject) {
    let key = format!("{}c", subject.prefix);
    let headers = [("Idempotency-Key", key.as_str()), ("If-None-Match", "*")];
    let target = subject.kv("once-conditional");
    let version = subject.put("once-conditional", &[], b"there").await;
    for _ in 0..2 {
        let refused = subject.send("PUT", &target, &headers, b"new").await;
        assert_write_refused(&refused, 412, "version_mismatch");
        assert_eq!(refused.json()["version"], json!(version));
        subject.send("DELETE", &target, &[], b"").await;
    }
    assert_eq!(subject.get(&target).await.status, 404);
}

async fn invalid_idempotency_keys_are_refused(subject: &Subject) {
    let longest = "x".repeat(64);
    let headers = [("Idempotency-Key", longest.as_str())];
    let response = subject.send("DELETE", &subject.kv("unnamed"), &headers, b"").await;
    assert_eq!(response.status, 200, "{response:?}");
    let long = "x".repeat(65);
    for bad in ["", "two words", long.as_str()] {
        let headers = [("Idempotency-Key", bad)];
        let response = subject.send("PUT", &subject.kv("unnamed"), &headers, b"x").await;
        assert_write_refused(&response, 400, "invalid_parameter");
    }
    let twice = [("Idempotency-Key", "a"), ("Idempotency-Key", "a")];
    let response = subject.send("DELETE", &subject.kv("unnamed"), &twice, b"").await;
    assert_write_refused(&response, 400, "invalid_parameter");
    assert_eq!(subject.get(&subject.kv("unnamed")).await.status, 404);
}

async fn a_reader_with_the_current_version_gets_304(subject: &Subject) {
    let version = subject.put("cached", &[], b"value").await;
    let tag = format!("\"{version}\"");
    let other = format!("\"{}\"", version + 1);
    let either = format!("{other}, {tag}");
    for target in [subject.kv("cached"), subject.kv("cached") + "&raw=true"] {
        for has in [tag.as_str(), either.as_str(), "*"] {
            let response = subject.send("GET", &target, &[("If-None-Match", has)], b"").await;
            assert_eq!((response.status, response.body.len()), (304, 0), "{has}: {response:?}");
            assert_eq!(response.header("etag"), Some(tag.as_str()));
            assert!(response.header("x-sage-index").is_some());
        }
        let response = subject.send("GET", &target, &[("If-None-Match", &other)], b"").await;
        assert_eq!((response.status, response.header("etag")), (200, Some(tag.as_str())));
    }
    // `If-None-Match: *` does not hide that a key is absent.
    let missing = subject.kv("not-cached");
    let response = subject.send("GET", &missing, &[("If-None-Match", "*")], b"").await;
    assert_eq!(response.status, 404);
    let response = subject.send("GET", &missing, &[("If-None-Match", "17")], b"").await;
    assert_refused(&response, 400, "invalid_parameter");
}
