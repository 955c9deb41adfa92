//! Invalid requests are refused in JSON, with the reason, and change nothing.

use serde_json::{Value as Json, json};

use super::{FORM, Face, JSON, Subject, assert_refused, assert_write_refused};

pub(super) async fn check(subject: &Subject) {
    invalid_values_are_refused_and_change_nothing(subject).await;
    invalid_keys_are_refused(subject).await;
    invalid_parameters_are_refused_by_name(subject).await;
    headers_of_other_requests_are_refused(subject).await;
    cross_origin_writes_are_refused(subject).await;
    unknown_paths_and_methods_are_refused_in_json(subject).await;
}

async fn invalid_values_are_refused_and_change_nothing(subject: &Subject) {
    let version = subject.put("kept", &[], b"kept").await;
    let deep = "[".repeat(1_000_000);
    for bad in ["", "{", "{\"a\":1}x", "nul", "01", "\"\u{1}\"", &deep] {
        let response = subject.send("PUT", &subject.kv("kept"), &[JSON], bad.as_bytes()).await;
        assert_write_refused(&response, 400, "invalid_json");
        assert!(response.json()["error"].as_str().expect("text").starts_with("Invalid JSON"));
    }
    // Such values would hide all others from common parsers, whichever way they come.
    let too_deep = "[".repeat(121) + &"]".repeat(121);
    for odd in [&*too_deep, "1e999", "{\"a\":\"\\ud800\"}"] {
        let put = subject.send("PUT", &subject.kv("kept"), &[JSON], odd.as_bytes()).await;
        assert_write_refused(&put, 400, "invalid_json");
        let key = format!("{}kept", subject.prefix);
        let op = format!(r#"[{{"op":"put","key":"{key}","value":{odd}}}]"#);
        for (path, body) in [
            ("/batch", format!(r#"{{"ops":{op}}}"#)),
            ("/txn", format!(r#"{{"then":{op}}}"#)),
            ("/restore", format!(r#"{{"key":"{key}","value":{odd}}}"#)),
        ] {
            let response = subject.send("POST", path, &[], body.as_bytes()).await;
            assert_eq!(response.status, 400, "{path}: {response:?}");
            let error = response.json()["error"].to_string();
            assert!(error.contains("store it as text or bytes"), "{path}: {error}");
        }
    }
    for content_type in [&[][..], &[FORM], &[JSON]] {
        let response = subject.send("PUT", &subject.kv("kept"), content_type, b"\"\xff\"").await;
        assert_eq!((response.status, &response.json()["outcome"]), (400, &json!("not_applied")));
    }
    let utf8 = subject.send("PUT", &subject.kv("kept"), &[], b"\xff").await;
    assert_write_refused(&utf8, 400, "invalid_utf8");
    assert!(utf8.json()["error"].to_string().contains("application/octet-stream"), "{utf8:?}");
    for described in [
        ("content-encoding", "gzip"),
        ("content-type", "multipart/form-data; boundary=x"),
        ("content-type", "text/plain; charset=utf-16le"),
    ] {
        let response = subject.send("PUT", &subject.kv("kept"), &[described], b"x\0").await;
        assert_write_refused(&response, 415, "unsupported_media_type");
    }
    let got = subject.get(&subject.kv("kept")).await.json();
    assert_eq!((&got["value"], &got["version"]), (&json!("kept"), &json!(version)));
}

async fn invalid_keys_are_refused(subject: &Subject) {
    for method in ["GET", "PUT", "DELETE"] {
        for target in ["/kv", "/kv?", "/kv?key=", "/kv?key", "/kv?&&"] {
            let response = subject.send(method, target, &[], b"").await;
            assert_refused(&response, 400, "missing_key");
            assert_eq!(response.json()["error"], "missing key");
            let outcome = (method != "GET").then_some("not_applied");
            assert_eq!(response.json().get("outcome").and_then(Json::as_str), outcome);
        }
        for bad in ["%FF", "%C3", "%ED%A0%80", "%C0%AF"] {
            let response = subject.send(method, &subject.kv(bad), &[], b"").await;
            assert_refused(&response, 400, "invalid_utf8");
        }
        for bad in ["%", "%4", "%zz", "%+1"] {
            let response = subject.send(method, &subject.kv(bad), &[], b"").await;
            assert_refused(&response, 400, "bad_request");
        }
        let too_long = subject.kv(&"k".repeat(4097 - subject.prefix.len()));
        assert_refused(&subject.send(method, &too_long, &[], b"").await, 413, "key_too_large");
    }
}

async fn invalid_parameters_are_refused_by_name(subject: &Subject) {
    let cases = [
        ("GET", "consistency=eventual", "consistency"),
        ("GET", "consistency=", "consistency"),
        ("GET", "raw", "raw"),
        ("GET", "raw=", "raw"),
        ("GET", "raw=1", "raw"),
        ("GET", "Raw=true", "Raw"),
        ("GET", "raw=true&raw=true", "raw"),
        ("GET", "timeout=5", "timeout"),
        ("GET", "timeout=0s", "timeout"),
        ("GET", "timeout=-1s", "timeout"),
        ("GET", "timeout=3600s", "timeout"),
        ("GET", "pretty", "pretty"),
        ("GET", "key=b", "key"),
        ("PUT", "consistency=stale", "consistency"),
        ("PUT", "raw=true", "raw"),
        ("PUT", "ttl=0s", "ttl"),
        ("GET", "ttl=30s", "ttl"),
        ("DELETE", "prefix=a", "prefix"),
        ("DELETE", "timeout=2h", "timeout"),
    ];
    for (method, parameter, name) in cases {
        let target = format!("{}&{parameter}", subject.kv("parameter"));
        let response = subject.send(method, &target, &[], b"").await;
        assert_refused(&response, 400, "invalid_parameter");
        let sentence = response.json()["error"].as_str().expect("text").to_owned();
        assert!(sentence.contains(&format!("parameter {name}:")), "{parameter}: {sentence}");
        let outcome = (method != "GET").then_some("not_applied");
        assert_eq!(response.json().get("outcome").and_then(Json::as_str), outcome);
    }
    assert_eq!(subject.get(&subject.kv("parameter")).await.status, 404);
    for timeout in ["500ms", "2s", "1m"] {
        let target = format!("{}&timeout={timeout}", subject.kv("parameter"));
        assert_eq!(subject.send("PUT", &target, &[], b"x").await.status, 200);
        assert_eq!(subject.get(&target).await.status, 200);
        assert_eq!(subject.send("DELETE", &target, &[], b"").await.status, 200);
    }
}

async fn headers_of_other_requests_are_refused(subject: &Subject) {
    let version = subject.put("condition", &[], b"before").await;
    let cases = [
        ("GET", ("If-Match", "\"1\""), "not supported"),
        ("GET", ("Idempotency-Key", "a"), "not supported"),
        ("PUT", ("X-Sage-Min-Index", "g:1"), "not supported"),
        ("DELETE", ("X-Sage-Min-Index", "g:1"), "not supported"),
        ("PUT", ("If-Unmodified-Since", "Tue, 15 Nov 1994 12:45:26 GMT"), "not supported"),
        ("GET", ("If-Unmodified-Since", "Tue, 15 Nov 1994 12:45:26 GMT"), "not supported"),
        ("PUT", ("Content-Range", "bytes 3-7/8"), "not supported"),
    ];
    for (method, header, reason) in cases {
        let response = subject.send(method, &subject.kv("condition"), &[header], b"after").await;
        assert_refused(&response, 400, "invalid_parameter");
        let sentence = response.json()["error"].as_str().expect("text").to_owned();
        assert!(sentence.contains(&header.0.to_ascii_lowercase()), "{sentence}");
        assert!(sentence.contains(reason), "{sentence}");
    }
    let touch = format!("/kv/touch?key={}condition&ttl=1h", subject.prefix);
    for target in [&touch, &touch.replace("touch", "incr").replace("&ttl=1h", "")] {
        let response = subject.send("POST", target, &[FORM], b"by=10").await;
        assert_write_refused(&response, 400, "bad_request");
    }
    let packed = subject.send("POST", "/batch", &[("content-encoding", "gzip")], b"x").await;
    assert_write_refused(&packed, 415, "unsupported_media_type");
    let got = subject.get(&subject.kv("condition")).await.json();
    assert_eq!((&got["value"], &got["version"]), (&json!("before"), &json!(version)));
}

/// Browsers send such requests for `fetch` with `mode: 'no-cors'`, without a preflight.
async fn cross_origin_writes_are_refused(subject: &Subject) {
    let version = subject.put("own", &[JSON], b"1").await;
    let prefix = &subject.prefix;
    let text = ("content-type", "text/plain;charset=UTF-8");
    let delete = format!(r#"{{"ops":[{{"op":"delete","key":"{prefix}own"}}]}}"#);
    let foreign = [("origin", "http://evil.example"), ("sec-fetch-site", "cross-site")];
    for from in foreign {
        let response = subject.send("POST", "/batch", &[text, from], delete.as_bytes()).await;
        assert_write_refused(&response, 403, "cross_origin");
        let incr = format!("/kv/incr?key={prefix}own");
        assert_write_refused(&subject.send("POST", &incr, &[from], b"").await, 403, "cross_origin");
        let read = subject.send("GET", &subject.kv("own"), &[from], b"").await;
        assert_eq!((read.status, &read.json()["version"]), (200, &json!(version)), "{from:?}");
    }
    for host in ["rebound.example", "rebound.example:4000"] {
        let read = subject.send("GET", &subject.kv("own"), &[("host", host)], b"").await;
        assert_refused(&read, 403, "cross_origin");
        let write = subject.send("DELETE", &subject.kv("own"), &[("host", host)], b"").await;
        assert_write_refused(&write, 403, "cross_origin");
        let health = subject.send("GET", "/ready", &[("host", host)], b"").await;
        assert_eq!(health.status, 200, "a load balancer may use any name: {health:?}");
    }
    let two = [("host", "127.0.0.1"), ("host", "localhost")];
    let read = subject.send("GET", &subject.kv("own"), &two, b"").await;
    assert_refused(&read, 400, "invalid_parameter");
    let own = ("origin", &subject.base[..]);
    let response = subject.send("POST", "/batch", &[text, own], delete.as_bytes()).await;
    assert_eq!(response.status, 200, "{response:?}");
    assert_eq!(subject.get(&subject.kv("own")).await.status, 404);
}

async fn unknown_paths_and_methods_are_refused_in_json(subject: &Subject) {
    let (here, elsewhere) = match subject.face {
        Face::Shard => (["/status", "/stats"], ["/cluster", "/route"]),
        Face::Coordinator => (["/cluster", "/route"], ["/status", "/stats"]),
    };
    for path in ["/nowhere", "/kv/", "/KV"].into_iter().chain(elsewhere) {
        let response = subject.get(path).await;
        assert_refused(&response, 404, "not_found");
        assert_eq!(response.json()["error"], "no such path; /docs lists the paths", "{path}");
        let write = subject.send("PUT", path, &[], b"x").await;
        assert_write_refused(&write, 404, "not_found");
    }
    let wrong = [("POST", "/kv"), ("PATCH", "/kv"), ("OPTIONS", "/kv"), ("PUT", "/health")];
    let also = here.map(|path| ("DELETE", path));
    for (method, path) in wrong.into_iter().chain(also) {
        let response = subject.send(method, path, &[], b"").await;
        assert_refused(&response, 405, "method_not_allowed");
        assert_eq!(response.json()["error"], "method not allowed");
        let allow = response.header("allow").expect("an Allow header");
        assert!(allow.contains("GET") && allow.contains("HEAD"), "{allow}");
        assert_eq!(allow.contains("PUT"), path == "/kv", "{allow}");
    }
}
