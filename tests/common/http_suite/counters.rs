//! Counters: `/kv/incr` adds to a JSON integer.

use serde_json::json;

use super::{Subject, assert_refused, assert_write_refused, names};
use crate::common::http::Response;

pub(super) async fn check(subject: &Subject) {
    a_counter_starts_at_zero_and_is_a_json_integer(subject).await;
    values_that_are_not_integers_cannot_be_incremented(subject).await;
}

async fn incr(subject: &Subject, rest: &str, headers: &[(&str, &str)]) -> Response {
    let target = format!("/kv/incr?key={}{rest}", subject.prefix);
    subject.send("POST", &target, headers, b"").await
}

#[track_caller]
fn value(response: &Response) -> i64 {
    assert_eq!(response.status, 200, "{response:?}");
    response.json()["value"].as_i64().unwrap_or_else(|| panic!("no value: {response:?}"))
}

async fn a_counter_starts_at_zero_and_is_a_json_integer(subject: &Subject) {
    let first = incr(subject, "visits", &[]).await;
    assert_eq!(value(&first), 1);
    assert_eq!(names(&first.json()), ["ok", "acks", "quorum", "ts", "version", "value"].into());
    let second = incr(subject, "visits&by=41", &[]).await;
    assert_eq!((value(&second), &second.json()["ok"]), (42, &json!(true)));
    assert!(second.json()["version"].as_u64() > first.json()["version"].as_u64());
    assert!(second.header("etag").is_some() && second.header("x-sage-index").is_some());
    assert_eq!(value(&incr(subject, "visits&by=-50", &[]).await), -8);
    assert_eq!(value(&incr(subject, "visits&by=0", &[]).await), -8);
    assert_eq!(value(&incr(subject, "floats&by=10.0", &[]).await), 10);
    let got = subject.get(&subject.kv("visits")).await.json();
    assert_eq!(got["value"], json!(-8));

    // A stored JSON integer can be incremented, and keeps its TTL.
    let headers = [("Content-Type", "application/json")];
    let put = subject.kv("lasting&ttl=1h");
    let put = subject.send("PUT", &put, &headers, b" 9223372036854775806 ").await;
    let expires = put.json()["expires"].clone();
    let counted = incr(subject, "lasting", &[]).await;
    assert_eq!((value(&counted), &counted.json()["expires"]), (i64::MAX, &expires));
    assert_write_refused(&incr(subject, "lasting", &[]).await, 409, "not_an_integer");

    let named = [("Idempotency-Key", "visit-1")];
    for _ in 0..2 {
        assert_eq!(value(&incr(subject, "visits&by=8", &named).await), 0);
    }
    let wrong = [("If-Match", "\"999999\"")];
    assert_write_refused(&incr(subject, "visits", &wrong).await, 412, "version_mismatch");
}

async fn values_that_are_not_integers_cannot_be_incremented(subject: &Subject) {
    subject.put("digits", &[], b"5").await;
    let json = [("Content-Type", "application/json")];
    for (key, body) in [("float", &b"1.5"[..]), ("object", b"{}"), ("wide", b"9223372036854775808")]
    {
        subject.put(key, &json, body).await;
    }
    for key in ["digits", "float", "object", "wide"] {
        assert_write_refused(&incr(subject, key, &[]).await, 409, "not_an_integer");
    }
    for bad in ["", "x", "1.5", "%2b1", "9223372036854775808", "1&by=1"] {
        let response = incr(subject, &format!("digits&by={bad}"), &[]).await;
        assert_refused(&response, 400, "invalid_parameter");
    }
    assert_refused(&subject.send("POST", "/kv/incr", &[], b"").await, 400, "missing_key");
    let got = subject.get(&format!("/kv/incr?key={}digits", subject.prefix)).await;
    assert_refused(&got, 405, "method_not_allowed");
    assert_eq!(subject.get(&subject.kv("digits")).await.json()["value"], "5");
}
