//! What a read needs from other replicas: a confirmation by default, and nothing under the leader's
//! lease, or at a follower after `READONLY`.
//!
//! A busy machine can lose a lease at any time, so these tests wait for an attempt that had one.

use std::time::Duration;

use redis::{Commands, cmd};
use rustix::process::Signal;
use sagedb_types::http::{ReplicaStatus, Role};

use crate::cluster::nodes::nodes;
use crate::common::metrics::Metrics;
use crate::common::node::{Node, status};
use crate::common::resp::connect;
use crate::common::until::{TIMEOUT, until};
use crate::common::world::{World, redis};
use crate::redis::connections::Raw;

const STABLE: [&str; 4] = ["--election-timeout-min", "15s", "--election-timeout-max", "20s"];

fn replica(node: &Node) -> String {
    format!("{}/shards/shard-1", node.url)
}

async fn status_of(world: &World, node: &Node) -> ReplicaStatus {
    status(&world.http.client, &replica(node)).await.expect("a status")
}

/// The number of requests that a node's replica has answered.
async fn requests_of(world: &World, node: &Node) -> f64 {
    let name = "sage_replica_request_duration_seconds_count";
    Metrics::of(&world.http, &replica(node)).await.value(name).expect("the metric")
}

/// Three nodes with the key `k`. The first one leads.
async fn leader_first(world: &mut World, flags: &[&str]) -> Vec<Node> {
    let mut nodes = nodes(world, 3, &[&STABLE, flags].concat()).await;
    redis(&nodes[0].url).set::<_, _, ()>("k", "v").expect("written");
    for at in 1..3 {
        if status_of(world, &nodes[at]).await.role == Role::Leader {
            nodes.swap(0, at);
        }
    }
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_default_a_leader_never_reads_without_its_followers() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &STABLE).await;
    let leader = group.leader().await;
    let url = group.url(leader).to_owned();

    // A leader whose clock was frozen is in this state: its lease seems new, but it is on its own.
    for _ in 0..5 {
        group.others(leader).into_iter().for_each(|at| group.signal(at, Signal::CONT));
        world.http.put(&url, "k", "committed").await.expect(200);
        group.others(leader).into_iter().for_each(|at| group.signal(at, Signal::STOP));
        world.http.get(&url, "k&timeout=100ms").await.expect(503);
    }

    group.signal(group.others(leader)[0], Signal::CONT);
    assert_eq!(world.http.get(&url, "k").await.expect(200).json()["value"], "committed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn a_leader_without_its_followers_answers_no_redis_command_from_its_own_state() {
    let mut world = World::new();
    let mut nodes = leader_first(&mut world, &[]).await;
    let url = nodes[0].url.clone();
    let mut signal = |signal| {
        for node in &mut nodes[1..] {
            node.process.as_mut().expect("it runs").signal(signal);
        }
    };

    for (command, reply) in [("STRLEN k", ":1"), ("LPOP empty", "nil")] {
        let mut client = connect(&url);
        assert_eq!(client.call(command), reply);
        signal(Signal::STOP);
        client.send(command);
        client.socket().set_read_timeout(Some(Duration::from_millis(300))).expect("a timeout");
        assert!(client.socket().peek(&mut [0]).is_err(), "{command} was answered");
        signal(Signal::CONT);
        client.socket().set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        assert_eq!(client.next(), reply);
    }

    world.http.get(&url, "k").await.expect(200);
    signal(Signal::STOP);
    world.http.get(&url, "k&timeout=300ms").await.expect(503);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn either_follower_confirms_the_reads_of_the_leaders_node() {
    let mut world = World::new();
    let mut nodes = leader_first(&mut world, &[]).await;
    let url = nodes[0].url.clone();
    for silent in [1, 2, 1] {
        nodes[silent].process.as_mut().expect("it runs").signal(Signal::STOP);
        for _ in 0..40 {
            assert_eq!(world.http.get(&url, "k").await.expect(200).json()["value"], "v");
        }
        nodes[silent].process.as_mut().expect("it runs").signal(Signal::CONT);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn each_call_of_a_function_confirms_its_code() {
    const CALLS: u32 = 50;
    let mut world = World::new();
    let nodes = leader_first(&mut world, &[]).await;
    let mut client = redis(&nodes[1].url);
    let library = "#!lua name=l\nredis.register_function('f', function() return 1 end)";
    cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut client).expect("loaded");

    let before = requests_of(&world, &nodes[0]).await;
    for _ in 0..CALLS {
        assert_eq!(cmd("FCALL").arg("f").arg(0).query(&mut client), Ok(1));
    }
    let requests = requests_of(&world, &nodes[0]).await - before;
    assert!(requests >= f64::from(2 * CALLS), "{requests} requests");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_lease_reads_a_leader_reads_alone_only_while_its_lease_lasts() {
    let mut world = World::new();
    let mut group =
        world.start_group("group", 3, &[&STABLE[..], &["--lease-reads"]].concat()).await;
    let leader = group.leader().await;
    let url = group.url(leader).to_owned();
    until("the leader reads alone", async || {
        group.others(leader).into_iter().for_each(|at| group.signal(at, Signal::CONT));
        world.http.put(&url, "k", "committed").await.expect(200);
        group.others(leader).into_iter().for_each(|at| group.signal(at, Signal::STOP));
        world.http.put(&url, "k&timeout=100ms", "pending").await.check(504)?;
        let read = world.http.get(&url, "k&timeout=100ms").await.check(200)?;
        if read.json()["value"] == "committed" { Ok(()) } else { Err("stopped too late".into()) }
    })
    .await;
    until("the lease ends", async || world.http.get(&url, "k&timeout=1s").await.check(503)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn commands_without_effects_are_not_logged() {
    for flags in [&[][..], &["--lease-reads"], &["--no-lease-reads"]] {
        let mut world = World::new();
        let nodes = leader_first(&mut world, flags).await;
        let entries = async || status_of(&world, &nodes[0]).await.last_index.expect("a log");
        until("the log stays as it is", async || {
            let before = entries().await;
            for node in &nodes {
                Raw::sending(&node.url, "LPOP empty\r\n").expect("$-1");
                Raw::sending(&node.url, "SETNX k w\r\n").expect(":0");
                let script = "EVAL \"return redis.call('strlen', 'k')\" 0\r\n";
                Raw::sending(&node.url, script).expect(":1");
            }
            let added = entries().await - before;
            if added == 0 { Ok(()) } else { Err(format!("{added} entries")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_follower_reads_locally_after_readonly_while_it_is_in_contact() {
    let mut world = World::new();
    let mut nodes = leader_first(&mut world, &["--zone", "east", "--redis-replica-role"]).await;
    let url = nodes[1].url.clone();
    let info: String = cmd("INFO").query(&mut redis(&url)).expect("a reply");
    assert!(info.contains("availability_zone:east\r\n"), "{info}");

    let requests = async || requests_of(&world, &nodes[0]).await;
    let is_forwarded = async |setup: &[&str]| {
        let mut client = Raw::connect(&url).expect("a connection");
        for command in setup {
            client.send(format!("{command}\r\n"));
            client.expect("+");
        }
        let before = requests().await;
        client.send("STRLEN k\r\n");
        client.expect(":");
        requests().await > before
    };
    until("the follower reads", async || {
        if is_forwarded(&["READONLY"]).await { Err("forwarded".into()) } else { Ok(()) }
    })
    .await;
    assert!(is_forwarded(&[]).await);
    for command in ["READWRITE", "RESET", "WATCH k", "CLIENT TRACKING ON"] {
        assert!(is_forwarded(&["READONLY", command]).await, "{command}");
    }

    let mut client = redis(&url);
    cmd("READONLY").exec(&mut client).expect("accepted");
    nodes[0].kill();
    nodes[2].kill();
    let lag_ms = async || status_of(&world, &nodes[1]).await.lag_ms;
    until("the follower is out of contact", async || {
        if lag_ms().await.is_none_or(|lag| lag > 1000) { Ok(()) } else { Err("fresh".into()) }
    })
    .await;
    assert!(client.get::<_, Option<String>>("k").is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Linux, and processors that are not saturated"]
async fn long_run_replica_reads_rarely_miss_a_write_that_was_just_acknowledged() {
    let mut world = World::new();
    let nodes = leader_first(&mut world, &["--redis-replica-role"]).await;
    let mut writer = redis(&nodes[0].url);
    until("at most a fifth of the reads miss their write", async || {
        let mut reader = redis(&nodes[1].url);
        let info: String = cmd("INFO").arg("replication").query(&mut reader).expect("a reply");
        if !info.contains("role:slave") {
            return Err(info);
        }
        cmd("READONLY").exec(&mut reader).expect("accepted");

        let mut misses = 0;
        for _ in 0..200 {
            let written: usize = writer.append("k", "v").expect("written");
            let read: usize = reader.strlen("k").expect("read");
            misses += u32::from(read != written);
        }
        if misses <= 40 { Ok(()) } else { Err(format!("{misses} of 200")) }
    })
    .await;
}
