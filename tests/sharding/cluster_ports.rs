//! What Redis Cluster clients see.

use crate::common::node::{Node, url_of};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of};
use crate::redis::connections::Raw;

const STABLE: [&str; 4] = ["--election-timeout-min", "15s", "--election-timeout-max", "20s"];

/// Three nodes with three groups. Node `n` leads group `n`, and has the cluster ports `ports[n]`.
/// The keys `b`, `c` and `a` belong to the groups 0, 1 and 2.
pub(super) async fn start(world: &mut World, flags: &[&str]) -> (Vec<Node>, [[u16; 3]; 3]) {
    let urls = [(); 3].map(|()| url_of(world.port()));
    let ports = [(); 3].map(|()| [(); 3].map(|()| world.port()));
    let join = urls.join(",");
    let mut nodes = Vec::new();
    for (url, [first, ..]) in urls.iter().zip(ports) {
        let line = format!(
            "node --shards 3 --join {join} --advertise {url} --data {first} --redis-cluster-port {first}"
        );
        let args: Vec<&str> = line.split(' ').collect();
        let mut node = world.server(port_of(url), &[&args, flags, &STABLE].concat());
        node.start().expect("started");
        nodes.push(node);
    }
    for url in &urls {
        world.until_ready(url).await;
    }
    // This layout is balanced, so it stays. A node may spread its leaders on the way to it.
    until("node n leads group n", async || {
        let cluster = world.http.json(&format!("{}/cluster", urls[0])).await;
        for (group, url) in urls.iter().enumerate() {
            let replica = format!("{url}/shards/shard-{}", group + 1);
            if cluster["groups"][group]["leader"] != *replica {
                world.sage(url, &["member", "lead", &replica]).await;
                return Err(cluster.to_string());
            }
        }
        Ok(())
    })
    .await;
    for [port, ..] in ports {
        for (group, slots) in [":0 :5461", ":5462 :10922", ":10923 :16383"].iter().enumerate() {
            let primary = format!("{slots} [127.0.0.1 :{}", ports[group][group]);
            until_reply(port, "CLUSTER SLOTS", &primary).await;
        }
    }
    (nodes, ports)
}

pub(super) async fn until_reply(port: u16, command: &str, expected: &str) {
    until(expected, async || {
        let reply = connect(&url_of(port)).call(command);
        if reply.contains(expected) { Ok(()) } else { Err(reply) }
    })
    .await;
}

/// A connection that was redirected for the key `b`. A busy leader may confirm too late for that.
async fn redirected(from: u16, to: u16) -> Raw {
    until("the port redirects", async || {
        let mut client = Raw::sending(&url_of(from), "EXISTS b\r\n");
        let reply = client.line();
        if reply == format!("-MOVED 3300 127.0.0.1:{to}") { Ok(client) } else { Err(reply) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs redis-cli"]
async fn a_cluster_port_looks_like_an_instance_of_redis_cluster() {
    let mut world = World::new();
    let (nodes, ports) = start(&mut world, &[]).await;
    let leader = ports[0][0];
    let follower = ports[1][0];
    let mut client = connect(&url_of(follower));
    assert_eq!(client.call("MSET a 1 b 2 c 3"), "OK", "several slots are served");
    assert_eq!(
        [client.call("SCAN 0"), client.call("KEYS *"), client.call("DBSIZE")],
        ["[0 [b]]", "[b]", ":1"]
    );
    assert!(client.call("ROLE").starts_with(&format!("[slave 127.0.0.1 :{leader}")));
    assert!(client.call("INFO").contains("cluster_enabled:1"));
    until_reply(leader, "INFO replication", &format!("port={follower},state=online")).await;
    let mut main = connect(&nodes[1].url);
    assert_eq!([main.call("GET b"), main.call("DBSIZE")], ["2", ":3"]);
    assert!(main.call("INFO").contains("role:master"));
    assert_eq!(client.call("CLUSTER KEYSLOT {foo}.bar"), ":12182");
    assert_eq!(client.call("SENTINEL MASTERS"), "ERR");

    let mut raw = redirected(follower, leader).await;
    raw.send("MSET b 0 c 0\r\n");
    raw.expect("-MOVED 3300");
    raw.send("MULTI\r\nINCR b\r\nINCR c\r\nEXEC\r\nSPUBLISH b hello\r\n");
    for start in ["+OK", "-MOVED 3300", "", "-EXECABORT", "-MOVED 3300"] {
        raw.expect(start);
    }
    let mut at_leader = connect(&url_of(leader));
    assert_eq!(["MULTI", "INCR b", "INCR c", "EXEC"].map(|it| at_leader.call(it))[3], "[:3 :4]");
    raw.send("WATCH a b\r\nEXISTS b\r\nUNWATCH\r\n");
    for start in ["+OK", ":1", "+OK"] {
        raw.expect(start);
    }
    raw.send("READONLY\r\nEXISTS b\r\nINCR b\r\n");
    for start in ["+OK", ":", "-MOVED 3300"] {
        raw.expect(start);
    }

    assert_eq!(client.call("FLUSHALL"), "OK");
    assert_eq!(main.call("KEYS *"), "[a c]");
    let check = format!("redis-cli --cluster check 127.0.0.1:{leader}");
    assert!(world.shell("", &check).await.exited(0).contains("2 keys in 3 masters"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_redirected_slot_is_not_forwarded_while_its_leader_is_replaced() {
    let mut world = World::new();
    let (mut nodes, ports) = start(&mut world, &[]).await;
    let mut client = redirected(ports[1][1], ports[0][0]).await;
    nodes[0].kill();
    let successors = [1, 2].map(|node| format!("-MOVED 3300 127.0.0.1:{}", ports[node][0]));
    until("the port names the new leader", async || {
        client.send("INCR b\r\n");
        let reply = client.line();
        assert!(reply.starts_with('-'), "it has overtaken the redirected command: {reply}");
        if successors.contains(&reply) { Ok(()) } else { Err(reply) }
    })
    .await;
    assert_eq!(connect(&nodes[1].url).call("EXISTS b"), ":0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_differ_in_their_roles_their_client_ids_and_their_load() {
    let mut world = World::new();
    let (nodes, _) = start(&mut world, &["--redis-replica-role"]).await;
    for (node, role) in nodes.iter().zip(["role:master", "role:slave", "role:slave"]) {
        until_reply(port_of(&node.url), "INFO replication", role).await;
    }
    let mut clients = [1, 2].map(|at| [(); 20].map(|()| connect(&nodes[at].url)));
    let [ids, _] = clients.each_mut().map(|all| all.each_mut().map(|it| it.call("CLIENT ID")));
    for id in ids {
        let id = id.strip_prefix(':').expect("an integer");
        assert_eq!(clients[1][0].call(&format!("CLIENT TRACKING ON REDIRECT {id}")), "ERR");
    }
    until("the busy shard is called hot", async || {
        (0..500).for_each(|_| clients[0][0].send("INCR c"));
        (0..500).for_each(|_| drop(clients[0][0].next()));
        let status = world.sage(&nodes[0].url, &["status"]).await.stdout;
        if status.contains("shard-2 is hot") { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sha256_ring_of_several_groups_refuses_cluster_ports() {
    let mut world = World::new();
    let port = world.port();
    let mut groups = Vec::new();
    for name in ["shard-1", "shard-2"] {
        let port = world.port();
        let line = format!("shard --port {port} --id {name} --data node/{name}");
        let mut replica = world.server(port, &line.split(' ').collect::<Vec<_>>());
        world.start(&mut replica).await;
        groups.push(replica);
    }
    let mut coordinator = world.coordinator(groups.iter().map(|it| it.url.clone()));
    world.start(&mut coordinator).await;
    drop((coordinator, groups));
    let [first, _] = [world.port(), world.port()];
    let node = format!(
        "exec sage node --port {port} --data node --shards 2 --moved --redis-cluster-port {first}"
    );
    world.shell("", &node).await.refused(&["--redis-cluster-port needs slots", "2 shards"]);
}
