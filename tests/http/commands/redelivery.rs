//! With `redeliver-keys`, a pop over HTTP returns unless its client has read the response.

use std::net::TcpStream;

use rustix::process::Signal;
use serde_json::json;

use super::{assert_error, post, request};
use crate::common::command::stop;
use crate::common::resp::{Client, connect, log_in, until_secure};
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::connections::Raw;
use crate::redis::execution::dev;

/// Outlasts the 5 s after which a leader returns a pop that no node has confirmed.
const OUTLAST_REDELIVERY: &str = "BLPOP time 7";

async fn until_reply(client: &mut Client<TcpStream>, command: &str, expected: &str) {
    until(command, async || {
        let reply = client.call(command);
        if reply == expected { Ok(()) } else { Err(reply) }
    })
    .await;
}

fn queues(url: &str, names: &[&str]) -> Client<TcpStream> {
    let mut client = connect(url);
    assert_eq!(client.call("CONFIG SET redeliver-keys *"), "OK");
    for name in names {
        assert_eq!(client.call(&format!("RPUSH {name} 1 2 3")), ":3");
    }
    client
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pop_returns_if_its_response_is_unread_or_lacks_it() {
    let mut world = World::new();
    let dev = dev(&mut world, 3).await;
    let url = &dev.url;
    let mut client = queues(url, &["jobs"]);

    let pop = request("/", "", &json!(["LPOP", "jobs"]));
    let closing = request("/", "connection: close\r\n", &json!(["LPOP", "jobs"]));
    let pipeline = request("/pipeline", "", &json!([["LPOP", "jobs"], ["LPOP", "jobs"]]));
    // The second of two requests that are sent together doesn't confirm the first.
    for (sent, left) in
        [(pop.clone(), ":2"), (closing, ":2"), (pipeline, ":1"), (pop.repeat(2), ":1")]
    {
        let worker = Raw::sending(url, sent);
        until_reply(&mut client, "LLEN jobs", left).await;
        drop(worker);
        until_reply(&mut client, "LRANGE jobs 0 -1", "[1 2 3]").await;
    }

    redis::cmd("RPUSH").arg("binary").arg(b"\xff").exec(&mut redis(url)).expect("pushed");
    let alone = post(&world, url, "/", json!(["LPOP", "binary"])).await.expect(422).json();
    assert_error(&alone, "the command was executed");
    until_reply(&mut client, "LLEN binary", ":1").await;

    // The other pops of its pipeline are consumed.
    let pops = json!([["LPOP", "jobs"], ["LPOP", "binary"], ["LPOP", "jobs"]]);
    let results = post(&world, url, "/pipeline", pops).await.json();
    assert_error(&results[1], "the command was executed");
    until_reply(&mut client, "LLEN binary", ":1").await;
    assert_eq!(client.call("LRANGE jobs 0 -1"), "[3]");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; needs curl"]
async fn a_pop_is_consumed_once_its_client_has_read_the_response() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let mut stopped = world.start_coordinator([&group]).await;
    let url = &coordinator.url;
    let names = ["curl", "closing", "http-1.0", "pooled", "reset-later", "stopped"];
    let mut client = queues(url, &names);

    let pop = |name: &str| json!(["LPOP", name]);
    for (flags, name) in [("", "curl"), ("-H 'connection: close'", "closing"), ("-0", "http-1.0")] {
        let curl = format!("curl -s {flags} {url} -d '{}'", pop(name));
        assert_eq!(world.shell(url, &curl).await.exited(0), r#"{"result":"1"}"#);
    }
    post(&world, url, "/", pop("pooled")).await.expect(200);

    // A later request confirms the pop, although the response to that stays unread. The first one
    // may not count: if it arrives at once, the node can't tell it from a pipelined request.
    let mut worker = Raw::sending(url, request("/", "", &pop("reset-later")));
    while !worker.line().is_empty() {}
    for value in ["1", "2"] {
        worker.send(request("/", "", &json!(["SET", "next", value])));
        until_reply(&mut client, "GET next", value).await;
    }
    drop(worker);

    let curl = format!("curl -s {} -d '{}'", stopped.url, pop("stopped"));
    world.shell(url, &curl).await.exited(0);
    assert_eq!(stop(&mut stopped, Signal::TERM).await, Some(0));

    assert_eq!(client.call(OUTLAST_REDELIVERY), "nil");
    for name in names {
        assert_eq!(client.call(&format!("LRANGE {name} 0 -1")), "[2 3]", "{name}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; needs curl"]
async fn the_end_of_a_tls_connection_does_not_return_a_pop_that_was_read() {
    let mut world = World::new();
    world.sage("", &["cert", "new", "certs", "--hosts", "127.0.0.1"]).await.exited(0);
    let port = world.port();
    let address = format!("http://127.0.0.1:{port}");
    let mut node = world.server(port, &["node", "--join", &address, "--data", "data"]);
    node.secure("certs", "127.0.0.1", None);
    node.start().expect("started");
    until_secure(&world, &node.url).await;

    let mut client = log_in(&world, &node.url, "any");
    assert_eq!(client.call("CONFIG SET redeliver-keys *"), "OK");
    assert_eq!(client.call("RPUSH jobs 1 2 3"), ":3");
    for flags in ["", "-H 'connection: close'"] {
        let pop = json!(["LPOP", "jobs"]);
        let curl = format!("curl -sf --cacert certs/ca.pem {flags} {} -d '{pop}'", node.url);
        world.shell("", &curl).await.exited(0);
    }

    assert_eq!(client.call(OUTLAST_REDELIVERY), "nil");
    assert_eq!(client.call("LRANGE jobs 0 -1"), "[3]");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_leader_returns_a_pop_whose_node_dies_while_it_sends_the_response() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let mut doomed = world.start_coordinator([&group]).await;
    let mut client = queues(&coordinator.url, &["jobs"]);

    // The response fits into no buffer of a socket, and its client doesn't read it.
    client.call("SETRANGE large 8000000 x");
    let commands = json!([["GET", "large"], ["LPOP", "jobs"]]);
    let _worker = Raw::sending(&doomed.url, request("/pipeline", "", &commands));
    until_reply(&mut client, "LLEN jobs", ":2").await;
    assert_eq!(client.call(OUTLAST_REDELIVERY), "nil");
    assert_eq!(client.call("LLEN jobs"), ":2", "a slow client keeps its job");

    doomed.kill();
    until_reply(&mut client, "LRANGE jobs 0 -1", "[1 2 3]").await;
}
