//! The Rust client: typed values, typed errors, and no write that is sent twice.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::TryStreamExt;
use sagedb_client::{Client, ClientError, OpAnswer, ReadOptions, ScanOptions, WriteOptions};
use sagedb_types::error::{Error, WriteOutcome};
use sagedb_types::http::Role;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::Listed;
use sagedb_types::kv::txn::{Compare, Op, Predicate};
use sagedb_types::kv::write::{Condition, Lifetime, Write};
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_types::value::{Value, ValueKind};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::fake_kv::{Fake, Server};
use crate::common::group::Group;
use crate::common::until::in_time;
use crate::common::world::World;

/// A server that reads each request, sends fixed bytes and closes the connection, or sends nothing.
struct Rude {
    base: String,
    requests: Arc<AtomicUsize>,
}

impl Rude {
    async fn start(reply: Option<&'static str>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let base = format!("http://{}", listener.local_addr().expect("an address"));
        let requests = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&requests);
        tokio::spawn(async move {
            let mut silent = Vec::new();
            while let Ok((mut socket, _)) = listener.accept().await {
                let mut request = Vec::new();
                while !request.windows(4).any(|window| window == b"\r\n\r\n") {
                    if socket.read_buf(&mut request).await.expect("readable") == 0 {
                        break;
                    }
                }
                seen.fetch_add(1, Ordering::SeqCst);
                match reply {
                    Some(reply) => socket.write_all(reply.as_bytes()).await.expect("writable"),
                    None => silent.push(socket),
                }
            }
        });
        Self { base, requests }
    }
}

/// A URL where no server listens.
async fn dead_url() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    format!("http://{}", listener.local_addr().expect("an address"))
}

/// A replica and its client.
async fn replica() -> (World, Group, Client) {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let client = client([group.url(0)]);
    (world, group, client)
}

fn client<const N: usize>(urls: [&str; N]) -> Client {
    Client::new(urls).expect("valid URLs")
}

#[tokio::test]
async fn values_of_every_kind_come_back_as_they_were_stored() {
    let (_world, _group, client) = replica().await;
    let json = Value::new(ValueKind::Json, r#"{"b":12345678901234567890123,"a":"x"}"#.into());
    let values = [
        Value::text("text"),
        Value::text(""),
        Value::text("\"quoted\""),
        Value::new(ValueKind::Json, "\"quoted\"".into()).expect("JSON"),
        json.expect("JSON"),
        Value::bytes(&b"\x00\xff"[..]),
    ];
    for value in values {
        let written = client.put("{a} &=+%\u{e9}", value.clone()).await.expect("written");
        let item = client.get("{a} &=+%\u{e9}").await.expect("read").expect("found");
        assert_eq!((item.value, item.version, item.ts), (value, written.version, written.ts));
    }
    let stale = ReadOptions { consistency: Consistency::Stale, ..ReadOptions::default() };
    let stale = client.get_with("{a} &=+%\u{e9}", &stale).await.expect("read");
    assert!(stale.is_some());
    assert_eq!(client.delete("{a} &=+%\u{e9}").await.expect("deleted").existed, Some(true));
    assert_eq!(client.delete("{a} &=+%\u{e9}").await.expect("deleted").existed, Some(false));
    assert_eq!(client.get("{a} &=+%\u{e9}").await, Ok(None));
}

#[tokio::test]
async fn keys_are_listed_a_page_at_a_time_or_all_in_one_stream() {
    let (_world, _group, client) = replica().await;
    let json = Value::new(ValueKind::Json, "[1, 2]".into()).expect("JSON");
    let values = [Value::text("say \"a\""), json, Value::bytes(&b"\x00\xff"[..]), Value::text("")];
    for (at, value) in values.iter().enumerate() {
        client.put(&format!("key+{at}"), value.clone()).await.expect("written");
    }
    client.put("other", Value::text("x")).await.expect("written");
    let options = ScanOptions { prefix: "key+".into(), limit: 3, ..ScanOptions::default() };
    let first = client.scan(&options, None).await.expect("a page");
    let second = client.scan(&options, first.cursor.as_deref()).await.expect("a page");
    assert_eq!((first.items.len(), second.items.len(), &second.cursor), (3, 1, &None));
    let paged: Vec<Listed> = first.items.into_iter().chain(second.items).collect();
    let streamed: Vec<Listed> =
        client.scan_all(options.clone()).try_collect().await.expect("all of them");
    assert_eq!(paged, streamed);
    let listed: Vec<_> = paged.into_iter().map(|item| item.value.expect("a value")).collect();
    assert_eq!(listed, values);
    let bare = ScanOptions { keys_only: true, reverse: true, ..options };
    let bare = client.scan(&bare, None).await.expect("a page");
    assert_eq!((bare.items[0].key.as_str(), &bare.items[0].value), ("key+3", &None));
    assert_eq!((client.count("key+").await, client.count("").await), (Ok(4), Ok(5)));
    assert_eq!(client.delete_prefix("key+0").await, Ok(1));
    assert_eq!((client.count("key+").await, client.count("").await), (Ok(3), Ok(4)));
    let unequal = client.scan(&ScanOptions::default(), bare.cursor.as_deref()).await;
    assert!(matches!(unequal, Err(ClientError::Api { status: 400, .. })), "{unequal:?}");
}

fn key(text: &str) -> Key {
    Key::new(text).expect("a key")
}

fn put_op(at: &str, value: Value) -> Op {
    Op::write(key(at), Write::Put { value, lifetime: Lifetime::Forever })
}

#[tokio::test]
async fn transactions_and_batches_come_back_as_they_were_asked_for() {
    let (_world, _group, client) = replica().await;
    let null = Value::new(ValueKind::Json, "null".into()).expect("JSON");
    let values = [Value::text("text"), Value::bytes(&b"\x00\xff"[..]), null];
    let puts: Vec<Op> =
        (0..).zip(&values).map(|(at, value)| put_op(&format!("{at}"), value.clone())).collect();
    let gets: Vec<Op> = (0..4).map(|at| Op::Get { key: key(&format!("{at}")) }).collect();
    let written = client.batch(&puts, None).await.expect("a batch");
    assert!(
        written.iter().all(|one| matches!(one, OpAnswer::Written(body) if body.ok)),
        "{written:?}"
    );
    let read = client.batch(&gets, None).await.expect("a batch");
    for (value, answer) in values.iter().zip(&read) {
        let OpAnswer::Read(Some(item)) = answer else { panic!("{answer:?}") };
        assert_eq!(item.value, *value);
    }
    assert_eq!(read[3], OpAnswer::Read(None));

    let compare = [
        Compare { key: key("0"), predicate: Predicate::Value(values[0].clone()) },
        Compare { key: key("1"), predicate: Predicate::Value(values[1].clone()) },
        Compare { key: key("3"), predicate: Predicate::Exists(false) },
        Compare { key: key("0"), predicate: Predicate::Version(1) },
    ];
    let lasting = Write::Put { value: Value::text("x"), lifetime: Lifetime::Ms(60_000) };
    let then = [
        Op::write(key("3"), lasting),
        Op::write(key("3"), Write::Touch { lifetime: Lifetime::Forever }),
        Op::write(key("n"), Write::Add { by: -7, ttl_ms: Some(9000) }),
        Op::write(key("0"), Write::Delete),
    ];
    let name = IdempotencyKey::new("once").expect("a key");
    let first = client.txn((&compare, &then, &[]), Some(&name)).await.expect("a transaction");
    assert!(first.succeeded && first.version > 0);
    let [
        OpAnswer::Written(put),
        OpAnswer::Written(touched),
        OpAnswer::Written(counted),
        OpAnswer::Written(deleted),
    ] = &first.results[..]
    else {
        panic!("{first:?}")
    };
    assert!(put.expires.is_some() && touched.expires.is_none());
    assert_eq!((counted.value, deleted.existed), (Some(-7), Some(true)));
    assert_eq!(client.txn((&compare, &then, &[]), Some(&name)).await, Ok(first));
    let refused = client.txn((&compare, &then, &gets[..1]), None).await.expect("a transaction");
    assert_eq!((refused.succeeded, &refused.results[..]), (false, &[OpAnswer::Read(None)][..]));
    let bad = [Op::write(key("1"), Write::Add { by: 1, ttl_ms: None })];
    let failed = client.batch(&bad, None).await.expect("a batch");
    assert!(
        matches!(&failed[0], OpAnswer::Failed { status: 409, code, .. } if code == "not_an_integer")
    );
    let failed = client.txn((&[], &bad, &[]), None).await;
    assert!(matches!(failed, Err(ClientError::Api { status: 409, .. })), "{failed:?}");
}

#[tokio::test]
async fn values_end_and_counters_count() {
    let (_world, _group, client) = replica().await;
    let options = WriteOptions { ttl: Some(Duration::from_secs(60)), ..WriteOptions::default() };
    let put = client.put_with("a", Value::text("x"), &options).await.expect("written");
    let item = client.get("a").await.expect("read").expect("found");
    assert_eq!((put.expires.is_some(), item.expires.at()), (true, put.expires));
    let for_ever = client.touch("a", None, &WriteOptions::default()).await.expect("touched");
    assert_eq!((for_ever.expires, for_ever.version), (None, put.version));
    let missing = client.touch("b", Some(Duration::from_secs(1)), &WriteOptions::default()).await;
    assert!(matches!(missing, Err(ClientError::Api { status: 404, .. })), "{missing:?}");
    for expected in [5, 10] {
        let counted = client.incr("n", 5, &WriteOptions::default()).await.expect("counted");
        assert_eq!(counted.value, Some(expected));
    }
}

#[tokio::test]
async fn a_session_never_reads_an_older_state() {
    let mut world = World::new();
    let mut first = world.start_group("first", 1, &["--id", "g"]).await;
    // It stands for a replica of the same group that lags behind.
    let behind = world.start_group("behind", 1, &["--id", "g"]).await;
    let client = client([first.url(0), behind.url(0)]).with_timeout(Duration::from_secs(1));
    for _ in 0..20 {
        client.put("other", Value::text("x")).await.expect("written");
    }
    let [writer, refused] = [(); 2].map(|()| client.clone().with_session());
    let written = writer.put("a", Value::text("new")).await.expect("written");
    let absent = WriteOptions { condition: Some(Condition::Absent), ..WriteOptions::default() };
    let mismatch = refused.put_with("a", Value::text("mine"), &absent).await;
    let Err(ClientError::Api { status: 412, version: Some(1), .. }) = mismatch else {
        panic!("not refused: {mismatch:?}");
    };
    let stale = ReadOptions { consistency: Consistency::Stale, ..ReadOptions::default() };
    assert!(writer.get_with("a", &stale).await.expect("read").is_some());

    first.kill(0);
    assert_eq!(client.get_with("a", &stale).await, Ok(None), "without a session");
    let at_least = vec![written.index.expect("an index").parse().expect("an index")];
    let minimum = ReadOptions { at_least, ..stale.clone() };
    for (client, options) in [(&writer, &stale), (&refused, &stale), (&client, &minimum)] {
        let read = client.get_with("a", options).await;
        assert!(read.is_err(), "{read:?}");
    }
}

#[tokio::test]
async fn each_kind_of_server_has_its_own_calls() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let shard = client([group.url(0)]);
    let coordinator = client([&coordinator.url]);
    assert_eq!(coordinator.route("a").await.expect("a route").key, "a");
    assert_eq!(coordinator.cluster().await.expect("a cluster").vnodes, Some(100));
    assert_eq!(shard.status().await.expect("a status").role, Role::Leader);
    assert_eq!(shard.health().await.expect("health").role, "shard");
    assert!(shard.ready().await.expect("readiness").ready);
    let wrong = coordinator.status().await.expect_err("a coordinator has no /status");
    assert!(matches!(wrong, ClientError::Api { status: 404, .. }), "{wrong:?}");
    let failing = Server::shard(Fake::Fails(Error::unavailable("no leader yet"))).await;
    let ready = client([&failing.url]).ready().await.expect("a response");
    assert_eq!((ready.ready, ready.reason.as_deref()), (false, Some("no leader yet")));
}

#[tokio::test]
async fn a_refusal_is_typed() {
    let server = Server::shard(Fake::Hangs).await;
    let error = client([&server.url]).put("", Value::text("x")).await.expect_err("no key");
    let expected = ClientError::Api {
        status: 400,
        code: "missing_key".into(),
        error: "missing key".into(),
        outcome: WriteOutcome::NotApplied,
        version: None,
    };
    assert_eq!(error, expected);
}

#[tokio::test]
async fn a_write_goes_to_the_next_server_only_if_it_was_not_applied() {
    let (_world, group, _) = replica().await;
    let refusing = Server::shard(Fake::Fails(Error::unavailable("no leader"))).await;
    let dead_url = dead_url().await;
    let error =
        client([&dead_url]).put("a", Value::text("x")).await.expect_err("no server listens");
    assert!(matches!(error, ClientError::Connect { .. }), "{error:?}");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied);
    let all = client([&dead_url, &refusing.url, group.url(0)]);
    all.put("a", Value::text("x")).await.expect("the third server accepts it");

    let unknown = Server::shard(Fake::Fails(Error::outcome_unknown("the leader died"))).await;
    let both = client([&unknown.url, group.url(0)]);
    let error = both.put("b", Value::text("x")).await.expect_err("the outcome is unknown");
    assert_eq!(error, ClientError::OutcomeUnknown { reason: "the leader died".into() });
    assert_eq!(both.get("b").await, Ok(None), "the write was sent to the other server");
}

#[tokio::test]
async fn a_write_that_may_have_been_applied_is_never_sent_again() {
    let (_world, group, _) = replica().await;
    let proxy = "HTTP/1.1 502 Bad Gateway\r\ncontent-length: 4\r\n\r\noops";
    let moved = "HTTP/1.1 307 Moved\r\nlocation: /kv?key=a\r\ncontent-length: 0\r\n\r\n";
    let foreign =
        "HTTP/1.1 503 No\r\ncontent-length: 26\r\n\r\n{\"error\":\"x\",\"code\":\"busy\"}";
    let torn = "HTTP/1.1 200 OK\r\ncontent-length: 100\r\n\r\n{\"ok\":true";
    let replies = ["", "HTTP/1.1 2", proxy, moved, foreign, torn].map(Some);
    for (key, reply) in replies.into_iter().chain([None]).enumerate() {
        let key = key.to_string();
        let rude = Rude::start(reply).await;
        let client = client([&rude.base, group.url(0)]).with_timeout(Duration::from_secs(1));
        let error = in_time(client.put(&key, Value::text("x"))).await.expect_err("no response");
        assert_eq!(error.outcome(), WriteOutcome::Unknown, "{reply:?} {error:?}");
        assert_eq!(rude.requests.load(Ordering::SeqCst), 1, "{reply:?}");
        // Reads go to the next server, which has not received the write.
        for _ in 0..2 {
            assert_eq!(in_time(client.get(&key)).await, Ok(None), "{reply:?}");
        }
    }
}

#[tokio::test]
async fn a_value_is_read_through_a_proxy_that_changes_its_headers() {
    let proxy = "HTTP/1.1 200 OK\r\ncontent-type: application/json;charset=UTF-8\r\n\
                 etag: W/\"17-gzip\"\r\nx-sage-ts: 5\r\ncontent-length: 1\r\n\r\n1";
    let rude = Rude::start(Some(proxy)).await;
    let item = client([&rude.base]).get("a").await.expect("a value").expect("found");
    assert_eq!((item.value, item.version, item.ts), (Value::integer(1), 17, 5));
}

#[tokio::test]
async fn every_call_ends_within_its_timeout() {
    let rude = Rude::start(None).await;
    let silent = client([&rude.base]).with_timeout(Duration::from_millis(300));
    let begun = Instant::now();
    let write = in_time(silent.put("a", Value::text("x"))).await.expect_err("no response");
    let read = in_time(silent.get("a")).await.expect_err("no response");
    assert!(begun.elapsed() < Duration::from_secs(5), "{:?}", begun.elapsed());
    let is_timeout = |error: &ClientError| matches!(error, ClientError::Timeout { .. });
    assert!(is_timeout(&write) && is_timeout(&read), "{write:?} {read:?}");
    assert_eq!(write.outcome(), WriteOutcome::Unknown);
    assert_eq!(read.outcome(), WriteOutcome::NotApplied);

    // The server's own response arrives before the client's timeout.
    let server = Server::shard(Fake::Hangs).await;
    let hanging = client([&server.url]).with_timeout(Duration::from_secs(1));
    let write = hanging.put("a", Value::text("x")).await.expect_err("the store hangs");
    assert!(matches!(write, ClientError::OutcomeUnknown { .. }), "{write:?}");
    let read = hanging.get("a").await.expect_err("the store hangs");
    assert!(matches!(read, ClientError::Api { status: 503, .. }), "{read:?}");
}

#[test]
fn urls_are_checked_before_anything_is_sent() {
    for urls in [&[][..], &["https://a:1"], &["http://a:1", "b:2"]] {
        let error = Client::new(urls).expect_err("bad URLs");
        assert!(matches!(error, ClientError::Config { .. }), "{error:?}");
    }
}
