//! All main ports are one server: a client sees and affects the clients of every node.

mod differential;
mod failures;

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::common::node::{Node, url_of};
use crate::common::resp::{Client, connect, log_in, until_secure};
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::security::tls::certificates;

const PUBLISH: &str = "return redis.call('publish', 'news', 'x')";
const NUMSUB: &str = "return redis.call('pubsub', 'numsub', 'news')";

/// Nodes that are not started.
fn nodes<const N: usize>(world: &mut World, flags: &[&str]) -> [Node; N] {
    let urls = [(); N].map(|()| url_of(world.port()));
    let join = urls.join(",");
    urls.map(|url| {
        let data = port_of(&url).to_string();
        let args = ["node", "--join", &join, "--advertise", &url, "--data", &data];
        world.server(port_of(&url), &[&args, flags].concat())
    })
}

async fn start_nodes(world: &mut World, flags: &[&str]) -> [Node; 3] {
    let mut nodes = nodes(world, flags);
    for node in &mut nodes {
        node.start().expect("the node can be started");
    }
    for node in &nodes {
        world.until_ready(&node.url).await;
    }
    nodes
}

fn id_of(client: &mut Client<impl Read + Write>) -> String {
    client.call("CLIENT ID").strip_prefix(':').expect("an integer").to_owned()
}

/// A client that has subscribed to `news`, and its id.
fn subscriber(url: &str) -> (Client<TcpStream>, String) {
    let mut client = connect(url);
    let id = id_of(&mut client);
    assert_eq!(client.call("SUBSCRIBE news"), "[subscribe news :1]");
    (client, id)
}

async fn until_reply(client: &mut Client<impl Read + Write>, command: &str, expected: &str) {
    until(&format!("{command} returns {expected}"), async || {
        let reply = client.call(command);
        if reply == expected { Ok(()) } else { Err(reply) }
    })
    .await;
}

async fn until_blocked(client: &mut Client<impl Read + Write>, id: &str) {
    until("the client is blocked", async || {
        let line = client.call(&format!("CLIENT LIST ID {id}"));
        let is_blocked = line.split(' ').any(|field| matches!(field, "flags=b" | "flags=Pb"));
        if is_blocked { Ok(()) } else { Err(line) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_main_port_counts_the_subscribers_of_all_nodes() {
    let mut world = World::new();
    let nodes = start_nodes(&mut world, &[]).await;
    let mut subscribers = [0, 1].map(|at| subscriber(&nodes[at].url).0);
    for subscriber in &mut subscribers {
        subscriber.call("PSUBSCRIBE n*s");
        subscriber.call("PSUBSCRIBE n*x");
    }
    subscribers[0].call("SSUBSCRIBE news");

    let mut clients = nodes.each_ref().map(|node| connect(&node.url));
    for client in &mut clients {
        assert_eq!(client.call("PUBSUB NUMSUB news other"), "[news :2 other :0]");
        assert_eq!(client.call("PUBSUB SHARDNUMSUB news"), "[news :1]");
        assert_eq!(client.call("PUBSUB CHANNELS n*"), "[news]");
        assert_eq!(client.call("PUBSUB NUMPAT"), ":2");
        until_reply(client, "PUBLISH news x", ":4").await;
        until_reply(client, "SPUBLISH news x", ":1").await;
    }

    let client = &mut clients[2];
    let transaction = ["MULTI", "PUBLISH news x", "PUBSUB NUMSUB news", "EXEC"];
    assert_eq!(transaction.map(|command| client.call(command))[3], "[:4 [news :2]]");
    assert_eq!(client.eval(PUBLISH, &[]), ":4");
    assert_eq!(client.eval(NUMSUB, &[]), "[news :2]");

    // A separate coordinator stays a server of its own.
    let replicas = nodes.iter().map(|node| format!("{}/shards/shard-1", node.url));
    let mut coordinator = world.coordinator(replicas);
    world.start(&mut coordinator).await;
    let _separate = subscriber(&coordinator.url);
    assert_eq!(connect(&coordinator.url).call("PUBLISH news x"), ":1");

    drop(subscribers);
    until_reply(client, "PUBLISH news x", ":0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_in_sage_dev_counts_each_subscriber_once() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let _subscribers = [0, 1, 2].map(|node| subscriber(&url_of(port_of(&dev.url) + node)));

    let mut client = connect(&dev.url);
    assert_eq!(client.eval(PUBLISH, &[]), ":3");
    until_reply(&mut client, "PUBLISH news x", ":3").await;
    assert_eq!(client.eval(NUMSUB, &[]), "[news :3]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_lists_unblocks_and_kills_the_clients_of_other_nodes() {
    let mut world = World::new();
    let nodes = start_nodes(&mut world, &[]).await;
    let [mut admin, mut worker, mut other] = nodes.each_ref().map(|node| connect(&node.url));
    let id = id_of(&mut worker);
    assert_ne!(id_of(&mut other), id);
    assert_eq!(admin.call("CLIENT LIST").lines().count(), 3);

    assert_eq!(admin.call(&format!("CLIENT UNBLOCK {id}")), ":0");
    worker.send("BLPOP jobs 0");
    until_blocked(&mut admin, &id).await;
    assert_eq!(admin.call(&format!("CLIENT UNBLOCK {id} ERROR")), ":1");
    assert_eq!(worker.next(), "UNBLOCKED");

    // Invalidations can't be redirected to another node, and a pause concerns one port.
    let mut tracking = redis::cmd("CLIENT");
    tracking.arg(("TRACKING", "ON", "REDIRECT", &id));
    let mut cache = redis(&nodes[0].url);
    let refusal = tracking.exec(&mut cache).expect_err("it is refused");
    assert!(refusal.to_string().contains("at another node"), "{refusal}");
    assert_eq!(admin.call("CLIENT PAUSE 600000 WRITE"), "OK");
    assert_eq!(worker.call("SET k v"), "OK");

    let address = worker.socket().local_addr().expect("an address");
    assert_eq!(admin.call(&format!("CLIENT KILL {address}")), "OK");
    assert_eq!(worker.next(), "closed");
    assert_eq!(admin.call(&format!("CLIENT KILL ID {id}")), ":0");
    assert_eq!(admin.call("CLIENT KILL TYPE normal SKIPME no"), ":3");
    assert_eq!([admin.next(), other.next()], ["closed"; 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_node_runs_a_flushed_function_after_the_reply_to_a_concurrent_change() {
    let mut world = World::new();
    let nodes = start_nodes(&mut world, &[]).await;
    let [mut first, mut second, mut caller] = nodes.each_ref().map(|node| connect(&node.url));
    let load = |reply: &str| {
        let function = format!("redis.register_function('f', function() return '{reply}' end)");
        format!(r##"FUNCTION LOAD REPLACE "#!lua name=lib\n{function}""##)
    };

    let mut stale = Vec::new();
    for change in ["FUNCTION FLUSH", "FUNCTION DELETE lib", &load("new")].repeat(3) {
        first.send_pipeline(&[load("old")]).expect("sent");
        assert_eq!(first.next(), "lib");
        assert_eq!(caller.call("FCALL f 0"), "old");

        // The flush is stored long before its reply.
        first.send("FUNCTION FLUSH");
        assert!((0..100_000).any(|_| second.call("FUNCTION LIST") == "[]"));
        second.send_pipeline(&[change]).expect("sent");
        second.next();
        if caller.call("FCALL f 0") == "old" {
            stale.push(change.to_owned());
        }
        assert_eq!(first.next(), "OK");
    }
    assert!(stale.is_empty(), "the old code ran after {stale:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_node_kills_and_flushes_the_scripts_of_all() {
    let mut world = World::new();
    let nodes = start_nodes(&mut world, &[]).await;
    let mut runner = connect(&nodes[0].url);
    for node in &nodes {
        let mut admin = connect(&node.url);
        until_reply(&mut admin, "SCRIPT KILL", "NOTBUSY").await;
        runner.send_pipeline(&["EVAL 'while true do end' 0"]).expect("sent");
        until_reply(&mut admin, "SCRIPT KILL", "OK").await;
        assert_eq!(runner.next(), "ERR");
    }

    let code = "#!lua name=lib\nredis.register_function('spin', function() while true do end end)";
    let mut loader = redis(&nodes[0].url);
    redis::cmd("FUNCTION").arg(("LOAD", code)).exec(&mut loader).expect("loaded");
    for node in &nodes {
        let mut admin = connect(&node.url);
        runner.send("FCALL spin 0");
        until("the function is shown", async || {
            let stats = admin.call("FUNCTION STATS");
            if stats.contains("name spin") { Ok(()) } else { Err(stats) }
        })
        .await;
        admin.call("FUNCTION KILL");
        assert_eq!(runner.next(), "ERR");
    }

    let exists = format!("SCRIPT EXISTS {}", redis::Script::new(PUBLISH).get_hash());
    runner.eval(PUBLISH, &[]);
    assert_eq!(runner.call(&exists), "[:1]");
    assert_eq!(connect(&nodes[1].url).call("SCRIPT FLUSH"), "OK");
    assert_eq!(runner.call(&exists), "[:0]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn a_user_sees_no_more_at_other_nodes_than_at_its_own() {
    let mut world = World::new();
    let [root, shop] = ["root", "shop"].map(|name| name.repeat(8));
    let users = format!(
        "user default off\nuser root on >{root} ~* &* +@all\n\
         user shop on >{shop} ~* &shop:* +@all -client|kill\n"
    );
    std::fs::write(world.directory().join("users.acl"), users).expect("written");
    certificates(&world, "certs", "a").await;
    let mut nodes: [Node; 2] = nodes(&mut world, &[]);
    for node in &mut nodes {
        node.secure("certs", "a", Some("users.acl"));
        node.start().expect("the node can be started");
    }
    for node in &nodes {
        until_secure(&world, &node.url).await;
    }

    let [mut admin, mut far_admin] = nodes.each_ref().map(|node| log_in(&world, &node.url, &root));
    let [mut user, mut far_user] = nodes.each_ref().map(|node| log_in(&world, &node.url, &shop));
    let id = id_of(&mut far_admin);
    far_user.call("SUBSCRIBE shop:orders");
    far_admin.call("SUBSCRIBE secret");
    far_admin.send("BLPOP jobs 0");
    until_blocked(&mut admin, &id).await;

    assert_eq!(user.call("PUBSUB CHANNELS"), "[shop:orders]");
    assert_eq!(user.call("PUBSUB NUMSUB secret shop:orders"), "[secret :0 shop:orders :1]");
    assert_eq!(user.eval("return redis.call('pubsub', 'channels', 'se*')", &[]), "[]");
    assert_eq!(user.call("CLIENT LIST").lines().count(), 2);
    assert_eq!(user.call("CLIENT LIST USER root"), "");
    assert_eq!(user.call(&format!("CLIENT UNBLOCK {id}")), ":0");
    assert_eq!(user.call(&format!("CLIENT KILL ID {id}")), "NOPERM");
    assert_eq!(admin.call("CLIENT KILL USER shop"), ":2");

    // No client can pose as a node.
    let upgrade = format!(
        "curl -s -m 20 -o /dev/null -w '%{{http_code}}' --cacert certs/ca.pem --http1.1 \
         -H 'Connection: Upgrade' -H 'Upgrade: {}' {}/clients/rpc",
        sagedb_types::http::UPGRADE_PROTOCOL,
        nodes[0].url
    );
    let status = world.shell("", &upgrade).await.stdout;
    assert!(["401", "403"].contains(&&*status), "{status}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_the_user_that_another_node_has_just_added() {
    let mut world = World::new();
    let nodes = start_nodes(&mut world, &[]).await;
    for name in ["ann", "bob", "eve"] {
        assert_eq!(connect(&nodes[0].url).call(&format!("ACL SETUSER {name} on")), "OK");
        let backup = world.http.call("GET", &format!("{}/backup", nodes[1].url), "").await;
        assert!(backup.text().contains(&format!("user {name} ")), "{name}");
    }
}
