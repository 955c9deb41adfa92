//! Each port is one kind of Redis: standalone or cluster, master or replica.

use crate::common::node::url_of;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of};
use crate::redis::connections::Raw;
use crate::sharding::cluster_ports::{start, until_reply};

/// Enough pairs of a write and a read that a follower misses some writes.
const ROUNDS: usize = 100;

/// `JuiceFS` puts `{0}` before its keys if the first command succeeds. If the others do, rueidis
/// becomes a cluster client, which refuses `MGET a b`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_main_port_refuses_the_probes_of_cluster_clients_and_names_their_port_once() {
    let mut world = World::new();
    let (nodes, ports) = start(&mut world, &[]).await;
    let mut client = Raw::connect(&nodes[0].url).expect("a connection");
    for probe in ["CLUSTER INFO", "CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER KEYSLOT a", "ASKING"]
    {
        client.send(format!("{probe}\r\n"));
        assert_eq!(client.line(), "-ERR This instance has cluster support disabled", "{probe}");
    }
    assert_eq!(connect(&nodes[0].url).call("MGET a b"), "[nil nil]");
    let hints = until("the log has the hint", async || {
        let log = std::fs::read_to_string(nodes[0].launch.log()).expect("a log");
        let hints = log.lines().filter(|line| line.contains("need --redis-cluster-port"));
        Some(hints.map(str::to_owned).collect::<Vec<_>>()).filter(|it| !it.is_empty()).ok_or(log)
    })
    .await;
    assert!(
        matches!(&hints[..], [hint] if hint.contains(&format!("={}", ports[0][0]))),
        "{hints:?}"
    );
}

/// redis-rs sends `READONLY` to every node, and keeps its connections through a handover.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_of_a_master_reads_its_writes_also_after_readonly_and_a_handover() {
    let mut world = World::new();
    let (nodes, ports) = start(&mut world, &[]).await;
    let mut writer = connect(&nodes[2].url);
    // The main port of a follower, the master of another shard, and the master of the key `b`.
    let mut readers = [
        (port_of(&nodes[1].url), "MGET b b"),
        (ports[1][1], "MGET b c"),
        (ports[0][0], "MGET b b"),
    ]
    .map(|(port, read)| (connect(&url_of(port)), read));
    for (reader, _) in &mut readers {
        assert_eq!(reader.call("READONLY"), "OK");
    }
    for hands_over in [false, true] {
        if hands_over {
            // The layout stays balanced, so no leader moves back.
            let [first, third] = [(2, 1), (0, 3)]
                .map(|(node, shard)| format!("{}/shards/shard-{shard}", nodes[node].url));
            until("the first port is a replica", async || {
                for replica in [&first, &third] {
                    world.sage(&nodes[0].url, &["member", "lead", replica]).await;
                }
                let role = connect(&url_of(ports[0][0])).call("ROLE");
                if role.starts_with("[slave") { Ok(()) } else { Err(role) }
            })
            .await;
        }
        for _ in 0..ROUNDS {
            for (reader, read) in &mut readers {
                let written = writer.call("INCR b");
                let seen = reader.call(read);
                assert!(seen.starts_with(&format!("[{} ", &written[1..])), "{written}: {seen}");
            }
        }
    }
}

/// While cluster ports are added node by node, a leader may have none.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_stands_in_for_its_master_serves_no_stale_reads() {
    let mut world = World::new();
    let (mut nodes, ports) = start(&mut world, &[]).await;
    nodes[0].kill();
    let args = &mut nodes[0].launch.args;
    let flag = args.iter().position(|it| it == "--redis-cluster-port").expect("the flag");
    args.drain(flag..flag + 2);
    nodes[0].start().expect("started");
    let leader = format!("{}/shards/shard-1", nodes[0].url);
    let followers = [ports[1][0], ports[2][0]];
    until("the followers list one of them as the master", async || {
        world.sage(&nodes[1].url, &["member", "lead", &leader]).await;
        let cluster = world.http.json(&format!("{}/cluster", nodes[1].url)).await;
        let maps = followers.map(|port| connect(&url_of(port)).call("CLUSTER SLOTS"));
        let masters = followers.map(|port| format!(":0 :5461 [127.0.0.1 :{port}"));
        let are_listed = maps.iter().all(|map| masters.iter().any(|it| map.contains(it)));
        if are_listed && cluster["groups"][0]["leader"] == *leader {
            Ok(())
        } else {
            Err(maps.concat())
        }
    })
    .await;
    let mut writer = connect(&nodes[0].url);
    for port in followers {
        let mut reader = connect(&url_of(port));
        assert_eq!(reader.call("READONLY"), "OK");
        for _ in 0..ROUNDS {
            let written = writer.call("INCR b");
            assert_eq!(reader.call("GET b"), written[1..]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_replicas_that_wait_counts_serve_the_write() {
    let mut world = World::new();
    let (nodes, ports) = start(&mut world, &[]).await;
    let mut replicas = [1, 2].map(|node| connect(&url_of(ports[node][0])));
    for replica in &mut replicas {
        assert_eq!(replica.call("READONLY"), "OK");
    }
    for url in [url_of(ports[0][0]), nodes[1].url.clone()] {
        let mut writer = connect(&url);
        for _ in 0..ROUNDS {
            let written = writer.call("INCR b");
            assert_eq!(writer.call("WAIT 2 0"), ":2");
            assert_eq!(replicas.each_mut().map(|it| it.call("GET b")), [&written[1..]; 2]);
        }
    }

    // The key of `STORE` belongs to another shard than the port.
    let mut writer = connect(&url_of(ports[2][2]));
    for _ in 0..ROUNDS {
        writer.call("RPUSH a 1");
        let stored = writer.call("SORT a STORE b");
        assert_eq!(writer.call("WAIT 2 0"), ":2");
        assert_eq!(replicas.each_mut().map(|it| it.call("LLEN b")), [&*stored; 2]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_blocks_while_replicas_are_missing() {
    let mut world = World::new();
    let (mut nodes, ports) = start(&mut world, &[]).await;
    let port = ports[0][0];
    let mut client = connect(&url_of(port));
    let id = client.call("CLIENT ID");
    for (command, reply) in [("WAIT 3 0", "UNBLOCKED"), ("WAITAOF 1 3 0", "UNBLOCKED")] {
        client.send(command);
        until_reply(port, "INFO clients", "blocked_clients:1").await;
        connect(&url_of(port)).call(&format!("CLIENT UNBLOCK {} ERROR", &id[1..]));
        assert_eq!(client.next(), reply);
    }
    assert!(["MULTI", "WAIT 3 0", "EXEC"].map(|it| client.call(it))[2].starts_with("[:"));

    nodes[2].kill();
    client.call("INCR b");
    until_reply(port, "WAIT 2 500", ":1").await;
    client.send("WAIT 2 0");
    until_reply(port, "INFO clients", "blocked_clients:1").await;
    nodes[2].start().expect("started");
    assert_eq!(client.next(), ":2");

    client.send("WAIT 3 0");
    until_reply(port, "INFO clients", "blocked_clients:1").await;
    drop(client);
    until_reply(port, "INFO clients", "blocked_clients:0").await;
}
