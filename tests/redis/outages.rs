//! The errors that Redis clients get while groups are down, or their node reaches no quorum.

use std::io::ErrorKind;

use redis::{Commands, cmd};
use rustix::process::Signal;

use crate::cluster::nodes::nodes;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::connections::Raw;

pub(super) async fn key_of(world: &World, url: &str, group: &str) -> u32 {
    keys_of(world, url, group, 1).await[0]
}

/// The lowest numbers that are keys of a group.
async fn keys_of(world: &World, url: &str, group: &str, count: usize) -> Vec<u32> {
    let mut keys = Vec::new();
    let mut key = 0;
    while keys.len() < count {
        if world.http.json(&format!("{url}/route?key={key}")).await["shard"] == group {
            keys.push(key);
        }
        key += 1;
    }
    keys
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_transaction_is_discarded_if_its_watch_has_failed() {
    let mut world = World::new();
    let ([_red, mut green], coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    let up = key_of(&world, url, "red").await;
    let down = key_of(&world, url, "green").await;
    let commit = |client: &mut Raw, reply| {
        client.send(format!("MULTI\r\nINCR {up}\r\nEXEC\r\n"));
        for reply in ["+OK", "+QUEUED", reply] {
            client.expect(reply);
        }
    };

    // The first is too long for a key, the second for any argument.
    for bytes in [5000, 65 << 20] {
        let key = "k".repeat(bytes);
        let mut client = Raw::sending(url, format!("*2\r\n$5\r\nWATCH\r\n${bytes}\r\n{key}\r\n"));
        client.expect("-ERR ");
        commit(&mut client, "-EXECABORT ");
        commit(&mut client, "*1");
    }

    green.kill_all();
    let watch = format!("WATCH {down}\r\n");
    let [mut careless, mut retrying] = [&watch; 2].map(|watch| Raw::sending(url, watch));
    careless.expect("-LOADING ");
    retrying.expect("-LOADING ");
    green.start_all();
    until("WATCH succeeds", async || {
        retrying.send(&watch);
        let reply = retrying.line();
        if reply.starts_with("+OK") { Ok(()) } else { Err(reply) }
    })
    .await;
    commit(&mut retrying, "*1");
    careless.send(format!("WATCH {up}\r\n"));
    careless.expect("+OK");
    commit(&mut careless, "-EXECABORT ");
    assert_eq!(redis(url).get(up), Ok(3));
}

/// On `-LOADING`, some clients resend their whole pipeline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn only_a_command_outside_a_pipeline_is_answered_with_loading() {
    let mut world = World::new();
    let ([_red, mut green], coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    let up = key_of(&world, url, "red").await;
    let down = key_of(&world, url, "green").await;
    redis(url).set::<_, _, ()>(up, "stays").expect("written");
    green.kill_all();

    let cases: [(String, &[&str]); 5] = [
        (format!("INCR {{{up}}}a\r\nINCR {down}\r\n"), &[":1", "-UNAVAILABLE "]),
        (format!("INCR {down}\r\nINCR {{{up}}}b\r\n"), &["-UNAVAILABLE ", ":1"]),
        (format!("INCR {down}\r\n"), &["-LOADING "]),
        (format!("MULTI\r\nINCR {down}\r\nEXEC\r\n"), &["+OK", "+QUEUED", "-LOADING "]),
        (format!("DEL {down} {up}\r\n"), &["-LOADING "]),
    ];
    let clients = cases.map(|(sent, replies)| (Raw::sending(url, sent), replies));
    for (mut client, replies) in clients {
        for reply in replies {
            client.expect(reply);
        }
        // One group works, so the node keeps its clients.
        client.send("PING\r\n");
        client.expect("+PONG");
    }
    assert_eq!(redis(url).get(up), Ok("stays".to_owned()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: pausing a listener"]
async fn a_node_without_a_quorum_sends_its_redis_clients_elsewhere() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "1"]).await;
    let url = nodes[0].url.clone();
    let mut idle = Raw::sending(&url, "SET k 1\r\n");
    idle.expect("+OK");
    let mut subscriber = Raw::sending(&url, "SUBSCRIBE news\r\n");
    subscriber.expect("*3");
    let workers: Vec<Raw> = (0..20).map(|_| Raw::sending(&url, "BLPOP jobs 0\r\n")).collect();
    until("the workers wait", async || {
        let clients: String = cmd("INFO").arg("clients").query(&mut redis(&url)).expect("a reply");
        if clients.contains("blocked_clients:20") { Ok(()) } else { Err(clients) }
    })
    .await;

    nodes[1].kill();
    nodes[2].kill();
    for mut client in workers.into_iter().chain([idle, subscriber]) {
        client.rest();
    }

    // Operators can still inspect it.
    let info: String = cmd("INFO").query(&mut redis(&url)).expect("a reply");
    assert!(info.contains("sagedb_isolated:1") && info.contains("loading:0"), "{info}");
    world.http.call("GET", &format!("{url}/metrics"), "").await.expect(200);

    // Only a refused connection makes a client try the next address.
    until("a client that reconnects is refused", async || {
        let mut client = Raw::connect(&url).map_err(|error| error.to_string())?;
        client.send("PING\r\n");
        client.expect("-LOADING ");
        match Raw::connect(&url) {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(()),
            _ => Err("it was accepted".into()),
        }
    })
    .await;

    world.start(&mut nodes[1]).await;
    world.until_ready(&url).await;
    assert_eq!(redis(&url).get("k"), Ok(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_transaction_is_atomic_at_a_node_that_has_yet_to_read_the_users() {
    let mut world = World::new();
    let ([mut group], mut coordinator) = world.cluster([1]).await;
    group.kill_all();
    coordinator.kill();
    coordinator.start().expect("the server can be started");
    let connect = async || Raw::connect(&coordinator.url).map_err(|error| error.to_string());
    let mut client = until("it listens", connect).await;
    client.send("MULTI\r\nDISCARD\r\nMULTI\r\nINCR k\r\nEXEC\r\nWATCH k\r\nMULTI\r\nEXEC\r\n");
    for reply in "+OK +OK +OK -UNAVAILABLE -EXECABORT -UNAVAILABLE +OK -EXECABORT".split(' ') {
        client.expect(reply);
    }
}

/// The refused part may have had a `MULTI` or a `SELECT`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_rest_of_a_refused_pipeline_is_refused_even_if_the_quorum_returns() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([1]).await;
    // An incomplete command keeps the connection open.
    let mut client = Raw::sending(&coordinator.url, "SET k 1\r\nPI");
    client.expect("+OK");
    let mut ping_until = async |what, earlier: &str| {
        until(what, async || {
            client.send("NG\r\nPI");
            let reply = client.line();
            if reply.starts_with(earlier) { Err(reply) } else { Ok(reply) }
        })
        .await
    };
    group.kill_all();
    ping_until("the node is isolated", "+PONG").await;
    group.start_all();
    assert_eq!(ping_until("the connection is closed", "-UNAVAILABLE ").await, "");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_error_of_a_script_that_has_written_is_never_turned_into_loading() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let script = "redis.call('incr', 'n') return {err = 'UNAVAILABLE command not executed: no'}";
    Raw::sending(&dev.url, format!("EVAL \"{script}\" 0\r\n")).expect("-UNAVAILABLE ");
}

/// An import is rolled back at any error. A leader executes steps on writes that may never commit,
/// so an error that such a write has caused must not reach the client.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_rolled_back_transaction_reveals_no_uncommitted_value() {
    let mut world = World::new();
    let ([mut red, _green], coordinator) = world.cluster([3, 1]).await;
    let url = &coordinator.url;
    let keys = keys_of(&world, url, "red", 2).await;
    let (counter, flag) = (keys[0], keys[1]);
    let keys = keys_of(&world, url, "green", 2).await;
    let (other, text) = (keys[0], keys[1]);
    redis(url).set::<_, _, ()>(counter, 1).expect("written");
    redis(url).set::<_, _, ()>(text, "text").expect("written");

    // The first fails in the shard with the uncommitted write, and the second in the other shard.
    let script = "if redis.call('GET', KEYS[1]) then redis.call('INCR', KEYS[2]) end";
    let transactions = [
        format!("INCR {counter}\r\nINCR {other}"),
        format!("PING\r\nEVAL \"{script}\" 2 {flag} {text}"),
    ];
    let mut importers = transactions.map(|commands| {
        let queued = format!("CLIENT IMPORT-SOURCE ON\r\nMULTI\r\n{commands}\r\n");
        let mut importer = Raw::sending(url, queued);
        for reply in ["+OK", "+OK", "+QUEUED", "+QUEUED"] {
            importer.expect(reply);
        }
        importer
    });

    let leader = red.leader().await;
    let logged = red.until_settled().await[leader].last_index;
    for follower in red.others(leader) {
        red.signal(follower, Signal::STOP);
    }
    let _writer = Raw::sending(url, format!("MSET {counter} text {flag} 1\r\n"));
    until("the leader has logged the write", async || {
        let status = red.status(leader).await?;
        if status.last_index > logged { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;

    for importer in &mut importers {
        importer.send("EXEC\r\n");
    }
    let replies = importers.map(|mut importer| importer.line());
    let is_honest = |reply: &String| reply.starts_with('-') && !reply.contains("not an integer");
    assert!(replies.iter().all(is_honest), "{replies:?}");
}
