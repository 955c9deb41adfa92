//! Redis commands over HTTP. The differential test compares their replies with those of Redis.

mod once;
mod redelivery;
mod rights;

use sagedb_base::presence::GAP_MIN;
use serde_json::{Value as Json, json};
use tokio::time::sleep;

use crate::cluster::nodes::nodes;
use crate::common::http::{Response, fetch};
use crate::common::metrics::Metrics;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::connections::Raw;
use crate::redis::execution::dev;

async fn post(world: &World, url: &str, path: &str, body: Json) -> Response {
    world.http.call("POST", &format!("{url}{path}"), body.to_string()).await
}

/// A request as it is sent.
fn request(path: &str, headers: &str, body: &Json) -> String {
    let body = body.to_string();
    let length = body.len();
    format!(
        "POST {path} HTTP/1.1\r\nhost: localhost\r\n{headers}content-length: {length}\r\n\r\n{body}"
    )
}

#[track_caller]
fn assert_error(result: &Json, part: &str) {
    assert!(result["error"].as_str().is_some_and(|error| error.contains(part)), "{result}");
}

#[tokio::test(flavor = "multi_thread")]
async fn arguments_and_replies_arrive_unchanged() {
    let mut world = World::new();
    let dev = dev(&mut world, 3).await;
    let url = &dev.url;

    let set = r#"["MSET","big",9007199254740993,"price",1.50,"flag",true,"text","ë\u0000"]"#;
    assert_eq!(world.http.call("POST", url, set).await.expect(200).text(), r#"{"result":"OK"}"#);
    let read =
        post(&world, url, "/", json!(["MGET", "big", "price", "flag", "text", "none"])).await;
    assert_eq!(read.json(), json!({"result": ["9007199254740993", "1.50", "true", "ë\0", null]}));
    let sum = post(&world, url, "/", json!(["INCRBY", "big", 2])).await;
    assert_eq!(sum.text(), r#"{"result":9007199254740995}"#);

    // A binary reply needs base64.
    redis::cmd("SET").arg("binary").arg(b"\xff\xfe").exec(&mut redis(url)).expect("set");
    let dropped = post(&world, url, "/", json!(["GET", "binary"])).await.expect(422).json();
    assert_error(&dropped, "Upstash-Encoding");
    post(&world, url, "/", json!(["EVAL", r"return {ok = '\255'}", 0])).await.expect(422);
    let commands = json!([["SET", "k", "OK"], ["GET", "k"], ["MGET", "binary"], ["PING"]]);
    let pipeline = world.http.client.post(format!("{url}/pipeline")).json(&commands);
    let encoded = fetch(pipeline.header("Upstash-Encoding", "base64")).await.expect("a response");
    let expected = ["OK".into(), "T0s=".into(), json!(["//4="]), "UE9ORw==".into()];
    assert_eq!(encoded.json(), json!(expected.map(|result| json!({"result": result}))));

    post(&world, url, "/?db=3", json!(["SET", "k", "three"])).await.expect(200);
    let mut client = connect(url);
    assert_eq!(["GET k", "SELECT 3", "GET k"].map(|line| client.call(line)), ["OK", "OK", "three"]);

    let flagged = json!(["EVAL", "#!lua flags=allow-key-locking\nreturn 1", 0]);
    assert_eq!(post(&world, url, "/", flagged).await.json(), json!({"result": 1}));
}

/// Commands that no request may have, and some that no Redis client may send either.
fn refused_commands() -> Vec<Json> {
    let lines = [
        "EXEC",
        "MULTI",
        "DISCARD",
        "WATCH n",
        "SELECT 1",
        "AUTH x",
        "HELLO 3",
        "RESET",
        "QUIT",
        "SUBSCRIBE news",
        "MONITOR",
        "SYNC",
        "CLIENT REPLY OFF",
        "CLIENT TRACKING ON",
        "BLPOP jobs 0",
        "XREAD BLOCK 0 STREAMS events $",
        "WAIT 5 0",
        "NO-SUCH-COMMAND",
        "GET",
    ];
    let split = lines.into_iter().map(|line| json!(line.split(' ').collect::<Vec<_>>()));
    split.chain([json!(["SET", "k", null]), json!(["SET", "k", "x".repeat(20_000)])]).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_command_fails_alone_in_a_pipeline_and_aborts_a_transaction() {
    let mut world = World::new();
    let ([group], _) = world.cluster([1]).await;
    let mut coordinator = world.coordinator(group.urls());
    coordinator.launch.args.push("--max-value-size=1000".into());
    world.start(&mut coordinator).await;
    let url = &coordinator.url;

    for (count, refused) in (0..).step_by(2).zip(refused_commands()) {
        let alone = post(&world, url, "/", refused.clone()).await.expect(400).json();
        assert_eq!(alone["code"], "command_failed", "{refused}");

        let commands = json!([["INCR", "n"], refused, ["INCR", "n"]]);
        let aborted = post(&world, url, "/multi-exec", commands.clone()).await.expect(400).json();
        assert_error(&aborted, "EXECABORT");
        assert_error(&aborted, alone["error"].as_str().expect("an error"));

        let results = post(&world, url, "/pipeline", commands).await.expect(200).json();
        let error = json!({"error": alone["error"]});
        assert_eq!(results, json!([{"result": count + 1}, error, {"result": count + 2}]));
    }

    // As in Redis, an error during the execution aborts nothing.
    let commands =
        json!([["SET", "a", 1], ["LPOP", "a"], ["XREAD", "STREAMS", "s", 0], ["INCR", "a"]]);
    let results = post(&world, url, "/multi-exec", commands).await.expect(200).json();
    assert_error(&results[1], "WRONGTYPE");
    assert_eq!([&results[2], &results[3]], [&json!({"result": null}), &json!({"result": 2})]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_is_refused_as_a_whole_executes_nothing() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let url = &dev.url;
    let write = r#"[["SET","k","v"]]"#;

    for (path, header, body, status) in [
        ("/pipeline", ("accept", "*/*"), r#"[["SET","k","v"],["GET",{}]]"#, 400),
        ("/pipeline", ("accept", "*/*"), r#"[["SET","k","v"],["GET","#, 400),
        ("/", ("accept", "*/*"), write, 400),
        ("/pipeline", ("idempotency-key", "once"), write, 400),
        ("/pipeline", ("upstash-encoding", "hex"), write, 400),
        ("/pipeline", ("upstash-response-format", "resp2"), write, 400),
        ("/pipeline?db=16", ("accept", "*/*"), write, 400),
        ("/pipeline", ("origin", "http://evil.example"), write, 403),
        ("/multi-exec", ("sec-fetch-site", "cross-site"), write, 403),
        ("/", ("host", "rebound.example"), r#"["SET","k","v"]"#, 403),
        ("/set/k/v", ("accept", "*/*"), "", 404),
    ] {
        let request = world.http.client.post(format!("{url}{path}")).header(header.0, header.1);
        let refused = fetch(request.body(body)).await.expect("a response").expect(status).json();
        assert_eq!(refused["outcome"], "not_applied", "{path} {header:?}");
    }
    world.http.call("GET", &format!("{url}/set/k/v"), "").await.expect(404);
    assert_eq!(connect(url).call("DBSIZE"), ":0");
}

/// No step of this pipeline is slow, so the node sees no outage.
#[tokio::test(flavor = "multi_thread")]
async fn a_long_pipeline_ends_when_its_client_has_timed_out() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let mut client = connect(&dev.url);

    let mut commands = vec![[json!(["INCR", "steps"]), json!(["ROLE"])]; 49_000].concat();
    commands.push(json!(["SET", "k", "old"]));
    let impatient = Raw::sending(&dev.url, request("/pipeline", "", &json!(commands)));
    until("the pipeline executes", async || match &*client.call("GET steps") {
        "nil" => Err("no step has executed".to_owned()),
        _ => Ok(()),
    })
    .await;

    sleep(GAP_MIN).await;
    drop(impatient);
    assert_eq!(client.call("SET k new"), "OK");
    until("the request has ended", async || {
        let clients = client.call("CLIENT LIST");
        if clients.matches("id=").count() == 1 { Ok(()) } else { Err(clients) }
    })
    .await;
    assert_eq!(client.call("GET k"), "new");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_reply_that_does_not_fit_fails_alone_and_says_that_its_command_was_executed() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let url = &dev.url;

    // In JSON, each of these bytes takes six.
    let mut client = connect(url);
    client.call("SETRANGE large 8000000 x");
    let commands = json!([
        ["GET", "large"],
        ["GET", "large"],
        ["GETDEL", "large"],
        ["SET", "k", 1],
        ["GET", "k"]
    ]);
    let results = post(&world, url, "/pipeline", commands).await.expect(200).json();

    assert_eq!(results[1]["result"].as_str().map(str::len), Some(8_000_001));
    assert_error(&results[2], "the command was executed");
    assert_eq!([&results[3], &results[4]], [&json!({"result": "OK"}), &json!({"result": "1"})]);
    assert_eq!(client.call("EXISTS large"), ":0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_counted_monitored_and_paused_like_a_connection() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let url = &dev.url;
    let mut operator = connect(url);
    let mut monitor = connect(url);
    assert_eq!(monitor.call("MONITOR"), "OK");

    post(&world, url, "/pipeline", json!([["INCR", "n"], ["INCR", "n"], ["LPOP", "n"]])).await;
    assert!(monitor.next().ends_with(r#""INCR" "n""#));
    let info = operator.call("INFO everything");
    for line in ["cmdstat_incr:calls=2,", "errorstat_WRONGTYPE:count=1\r", "connected_clients:2\r"]
    {
        assert!(info.contains(line), "{line} is not in {info}");
    }

    // One client waits for the end of the pause, one times out, and one is killed.
    assert_eq!(operator.call("CLIENT PAUSE 600000 WRITE"), "OK");
    let write = |key| Raw::sending(url, request("/", "", &json!(["INCR", key])));
    let until_waiting = async |count| {
        until("the requests wait", async || {
            let list = connect(url).call("CLIENT LIST");
            if list.matches("cmd=incr").count() == count { Ok(list) } else { Err(list) }
        })
        .await
    };
    let mut killed = write("killed");
    let list = until_waiting(1).await;
    let id =
        list.lines().find(|line| line.contains("cmd=incr")).and_then(|line| line.split(' ').next());
    let id = id.expect("a client").trim_start_matches("id=");
    assert_eq!(operator.call(&format!("CLIENT KILL ID {id}")), ":1");
    killed.expect("HTTP/1.1 504");

    let mut patient = write("patient");
    write("departed").time_out();
    until_waiting(1).await;
    assert_eq!(operator.call("CLIENT UNPAUSE"), "OK");
    patient.expect("HTTP/1.1 200");
    assert_eq!(operator.call("MGET patient departed killed"), "[1 nil nil]");
    let dropped = Metrics::of(&world.http, url).await.value("sage_abandoned_writes_total");
    assert_eq!(dropped, Some(1.0));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn without_a_quorum_each_command_gets_an_error_that_is_true() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &[]).await;
    let url = nodes[0].url.clone();

    // A node must have read the users before it answers any command.
    post(&world, &url, "/", json!(["PING"])).await.expect(200);
    nodes[1].kill();
    nodes[2].kill();
    until("the node is isolated", async || {
        let info = post(&world, &url, "/", json!(["INFO", "cluster"])).await.text();
        if info.contains("sagedb_isolated:1") { Ok(()) } else { Err(info) }
    })
    .await;

    let commands = json!([["INCR", "n"], ["INCR", "n"]]);
    for (path, body) in [("/", json!(["INCR", "n"])), ("/multi-exec", commands.clone())] {
        let refused = post(&world, &url, path, body).await.expect(503).json();
        assert_eq!(refused["outcome"], "not_applied");
    }
    let results = post(&world, &url, "/pipeline", commands).await.expect(200).json();
    assert_eq!(results.as_array().map(Vec::len), Some(2));
    for result in [&results[0], &results[1]] {
        assert_error(result, "UNAVAILABLE command not executed");
    }

    world.start(&mut nodes[1]).await;
    let read = async || post(&world, &url, "/", json!(["GET", "n"])).await.check(200);
    assert_eq!(until("the node serves again", read).await.json(), json!({"result": null}));
}
