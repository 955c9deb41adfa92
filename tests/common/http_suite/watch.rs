//! `GET /watch`: changes as server-sent events.

use sagedb_client::http;
use serde_json::{Value as Json, json};

use super::{BYTES, JSON, Subject, assert_refused};
use crate::common::until::in_time;

pub(super) async fn check(subject: &Subject) {
    a_watch_streams_changes(subject).await;
    a_watch_resumes_after_any_event_id(subject).await;
    a_watch_can_start_after_a_read(subject).await;
    a_watch_reports_expired_values(subject).await;
    one_watch_has_several_keys_and_prefixes(subject).await;
    invalid_watches_are_refused(subject).await;
}

/// One block of an event stream: an event, or only an id.
#[derive(Clone, PartialEq, Debug)]
struct Block {
    id: String,
    event: Option<(String, Json)>,
}

/// An event stream.
struct Stream {
    response: reqwest::Response,
    text: String,
}

impl Stream {
    async fn open(subject: &Subject, query: &str, last: Option<&str>) -> Self {
        let mut request = http(None)
            .expect("no file")
            .no_proxy()
            .build()
            .expect("a client")
            .get(format!("{}/watch?{query}", subject.base));
        if let Some(last) = last {
            request = request.header("last-event-id", last);
        }
        let response = in_time(request.send()).await.expect("a response");
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        assert_eq!(response.headers()["cache-control"], "no-store, no-transform");
        Self { response, text: String::new() }
    }

    fn index(&self) -> String {
        self.response.headers()["x-sage-index"].to_str().expect("text").to_owned()
    }

    async fn block(&mut self) -> Block {
        loop {
            if let Some((block, rest)) = self.text.split_once("\n\n") {
                let block = block.to_owned();
                let rest = rest.to_owned();
                self.text = rest;
                return parse(&block);
            }
            let chunk = in_time(self.response.chunk()).await.expect("a readable stream");
            let chunk = chunk.expect("the stream continues");
            self.text.push_str(std::str::from_utf8(&chunk).expect("UTF-8"));
        }
    }

    /// The next change: its id, kind and data.
    async fn change(&mut self) -> (String, String, Json) {
        loop {
            let Block { id, event } = self.block().await;
            if let Some((name, data)) = event {
                return (id, name, data);
            }
        }
    }
}

fn parse(block: &str) -> Block {
    let field = |name: &str| {
        let mut lines = block.lines();
        lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).map(str::to_owned)
    };
    let data = field("data").map(|data| serde_json::from_str(&data).expect("JSON"));
    let known = block
        .lines()
        .all(|line| ["id: ", "event: ", "data: "].iter().any(|name| line.starts_with(name)));
    assert!(known, "{block:?}");
    let event = field("event").zip(data);
    let is_position = event == Some(("position".to_owned(), json!({})));
    Block { id: field("id").expect("an id"), event: event.filter(|_| !is_position) }
}

async fn a_watch_streams_changes(subject: &Subject) {
    let prefix = format!("{}watch:", subject.prefix);
    let mut stream = Stream::open(subject, &format!("prefix={prefix}"), None).await;
    let first = stream.block().await;
    assert!(first.event.is_none() && !first.id.is_empty(), "{first:?}");
    subject.put("watch:text", &[], b"say \"hi\"\nand go").await;
    subject.put("watch", &[], b"another key").await;
    subject.put("watch:json", &[JSON], b"{\"a\": 1,\r\n \"b\": [2]}").await;
    subject.put("watch:bytes", &[BYTES], b"\xff\x00").await;
    subject.send("PUT", &format!("{}&ttl=1h", subject.kv("watch:while")), &[], b"w").await;
    subject.send("POST", &format!("/kv/incr?key={prefix}count&by=7"), &[], b"").await;
    subject.send("DELETE", &subject.kv("watch:text"), &[], b"").await;
    subject.send("DELETE", &subject.kv("watch:absent"), &[], b"").await;
    subject.put("watch:text", &[], b"again").await;
    // Events of different groups have no order.
    let mut told = Vec::new();
    for _ in 0..7 {
        let (_, name, data) = stream.change().await;
        let key = data["key"].as_str().and_then(|key| key.strip_prefix(&prefix));
        told.push((key.expect("only these").to_owned(), name, data));
    }
    let of = |key: &str| {
        let of = told.iter().filter(|(told, ..)| told == key);
        of.map(|(_, name, data)| (name.as_str(), data)).collect::<Vec<_>>()
    };
    let text = of("text");
    let names: Vec<&str> = text.iter().map(|(name, _)| *name).collect();
    assert_eq!(names, ["put", "delete", "put"]);
    assert_eq!(text[0].1["value"], "say \"hi\"\nand go");
    assert_eq!(super::names(text[0].1), ["key", "value", "ts", "version"].into());
    assert_eq!(super::names(text[1].1), ["key", "ts", "version"].into());
    let versions: Vec<u64> =
        text.iter().map(|(_, data)| data["version"].as_u64().expect("a version")).collect();
    assert!(versions.is_sorted_by(|one, next| one < next), "{versions:?}");
    assert!(text.iter().all(|(_, data)| data["ts"].as_u64() > Some(1_700_000_000_000)));
    assert_eq!(of("json")[0].1["value"], json!({"a": 1, "b": [2]}));
    assert_eq!(
        (&of("bytes")[0].1["value"], &of("bytes")[0].1["type"]),
        (&json!("/wA="), &json!("bytes"))
    );
    assert_eq!(of("count")[0].1["value"], 7);
    let lasting = of("while")[0].1;
    assert!(lasting["expires"].as_u64() > lasting["ts"].as_u64(), "{lasting}");
}

async fn a_watch_resumes_after_any_event_id(subject: &Subject) {
    let query = format!("key={}resumed", subject.prefix);
    let mut stream = Stream::open(subject, &query, None).await;
    let mut ids = vec![(stream.block().await.id, 0)];
    for number in 1..=5 {
        subject.put("resumed", &[], number.to_string().as_bytes()).await;
    }
    for number in 1..=5 {
        let (id, _, data) = stream.change().await;
        assert_eq!(data["value"], number.to_string());
        ids.push((id, number));
    }
    drop(stream);
    for (id, seen) in ids {
        // Browsers send `Last-Event-ID`. Other clients may use `since`.
        let query_with = format!("{query}&since={id}");
        for (query, last) in
            [(&query, Some(id.as_str())), (&query_with, None), (&query_with, Some(&id))]
        {
            let mut again = Stream::open(subject, query, last).await;
            assert_eq!(again.block().await, Block { id: id.clone(), event: None });
            for number in seen + 1..=5 {
                assert_eq!(again.change().await.2["value"], number.to_string());
            }
        }
    }
}

async fn a_watch_can_start_after_a_read(subject: &Subject) {
    let key = format!("{}followed", subject.prefix);
    subject.put("followed", &[], b"1").await;
    let read = subject.get(&subject.kv("followed")).await;
    let index = read.header("x-sage-index").expect("a position").to_owned();
    subject.put("followed", &[], b"2").await;
    let mut stream = Stream::open(subject, &format!("key={key}&since={index}"), None).await;
    assert_eq!(stream.index(), index);
    assert_eq!(stream.change().await.2["value"], "2");
    // The response to a list contains the indexes of all groups.
    let listed = subject.get(&format!("/keys?prefix={key}")).await;
    let index = listed.header("x-sage-index").expect("positions").replace(' ', "+");
    subject.put("followed", &[], b"3").await;
    let mut stream = Stream::open(subject, &format!("prefix={key}&since={index}"), None).await;
    assert_eq!(stream.change().await.2["value"], "3");
}

async fn a_watch_reports_expired_values(subject: &Subject) {
    let key = format!("{}over", subject.prefix);
    let mut stream = Stream::open(subject, &format!("key={key}"), None).await;
    let put = subject.send("PUT", &format!("{}&ttl=1ms", subject.kv("over")), &[], b"v").await;
    assert_eq!(put.status, 200, "{put:?}");
    assert_eq!(stream.change().await.1, "put");
    let (_, name, data) = stream.change().await;
    assert_eq!((name.as_str(), data.get("value")), ("expire", None));
    assert!(data["version"].as_u64() > put.json()["version"].as_u64(), "{data}");
}

async fn one_watch_has_several_keys_and_prefixes(subject: &Subject) {
    let prefix = format!("{}several:", subject.prefix);
    let query = format!("key={prefix}a&key={prefix}b&prefix={prefix}c&prefix={prefix}c:");
    let mut stream = Stream::open(subject, &query, None).await;
    let mut last = stream.block().await.id;
    for round in 0..2 {
        for key in ["other", "a", "c:1", "ab", "b", "c"] {
            subject.put(&format!("several:{key}"), &[], b"v").await;
        }
        let mut seen = Vec::new();
        for _ in 0..4 {
            let (id, _, data) = stream.change().await;
            let key = data["key"].as_str().and_then(|key| key.strip_prefix(&prefix));
            seen.push(key.expect("only these").to_owned());
            last = id;
        }
        // Events of different groups have no order.
        seen.sort();
        assert_eq!(seen, ["a", "b", "c", "c:1"], "round {round}");
        // All of them have one position.
        stream = Stream::open(subject, &query, Some(&last)).await;
    }
}

async fn invalid_watches_are_refused(subject: &Subject) {
    let many = "key=a&".repeat(65);
    for (query, code) in [
        ("", "invalid_parameter"),
        (&*many, "invalid_parameter"),
        ("key=", "missing_key"),
        ("prefix=a&since=a:1&since=a:1", "invalid_parameter"),
        ("prefix=a&limit=1", "invalid_parameter"),
        ("prefix=%ff", "invalid_utf8"),
        ("prefix=a&since=nonsense", "invalid_parameter"),
        ("prefix=a&since=unknown:1", "invalid_parameter"),
        ("prefix=a&since=g:1,g:2", "invalid_parameter"),
        ("prefix=a&timeout=0s", "invalid_parameter"),
    ] {
        let response = subject.get(&format!("/watch?{query}")).await;
        assert_refused(&response, 400, code);
    }
    let long = subject.get(&format!("/watch?prefix={}", "k".repeat(4097))).await;
    assert_refused(&long, 413, "key_too_large");
    let headers = [("if-none-match", "\"1\""), ("x-sage-min-index", "g:1"), ("last-event-id", "?")];
    for header in headers {
        let response = subject.send("GET", "/watch?prefix=a", &[header], b"").await;
        assert_refused(&response, 400, "invalid_parameter");
    }
    let response = subject.send("POST", "/watch?prefix=a", &[], b"").await;
    assert_eq!(response.status, 405, "{response:?}");
    let head = subject.send("HEAD", "/watch?prefix=a", &[], b"").await;
    assert_eq!((head.status, head.header("content-type")), (200, Some("text/event-stream")));
    // An index that the group has not reached.
    let read = subject.get(&subject.kv("read")).await;
    let group =
        read.header("x-sage-index").and_then(|at| at.rsplit_once(':')).expect("a position").0;
    let of_one = format!("key={}read", subject.prefix);
    // The second one is a position in another ring.
    for (keys, since) in [(&*of_one, &*format!("{group}:999999999")), ("prefix=a", "AQEBAA")] {
        let refused = subject.get(&format!("/watch?{keys}&since={since}")).await;
        assert_refused(&refused, 410, "compacted");
        let oldest = refused.json()["oldest"].as_str().expect("a position").replace(' ', "+");
        drop(Stream::open(subject, &format!("{keys}&since={oldest}"), None).await);
    }
}
