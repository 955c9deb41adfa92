//! Where servers listen, which URLs they advertise, and how coordinators find groups.

use std::net::Ipv4Addr;

use redis::RedisError;
use serde_json::json;
use tokio::net::TcpStream;

use crate::cluster::nodes::{node, sentinel_flag, sentinel_url};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};

/// Another loopback address, which Linux has.
const OTHER: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);

async fn listens(address: Ipv4Addr, url: &str) -> bool {
    TcpStream::connect((address, port_of(url))).await.is_ok()
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn a_server_listens_only_on_127_0_0_1_by_default() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let coordinator = world.start_coordinator([&group]).await;
    for url in [group.url(0), &coordinator.url] {
        assert!(listens(Ipv4Addr::LOCALHOST, url).await, "{url}");
        assert!(!listens(OTHER, url).await, "{url} is open to other machines");
    }
    let status = group.status(0).await.expect("a status");
    assert_eq!(status.url, group.url(0), "the default of --advertise");
    assert_eq!(status.name, Some(format!("shard-{}", port_of(group.url(0)))), "the default name");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn a_server_listens_on_the_address_of_its_flag() {
    let mut world = World::new();
    let listen = ["--listen", "127.0.0.2"];
    let mut group = world.group("group", 1, &listen);
    group.start_all();
    let shard = group.url(0).replace("127.0.0.1", "127.0.0.2");
    world.until_ready(&shard).await;
    let mut coordinator = world.coordinator([&shard]);
    coordinator.launch.args.extend(listen.map(String::from));
    coordinator.start().expect("the coordinator can be started");
    let router = coordinator.url.replace("127.0.0.1", "127.0.0.2");
    world.until_ready(&router).await;
    world.http.put(&router, "k", "v").await.expect(200);
    for url in [&shard, &router] {
        assert!(!listens(Ipv4Addr::LOCALHOST, url).await, "{url} listens on 127.0.0.1 too");
    }
}

/// Such a socket, like one on `::`, gets its clients with mapped addresses.
#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: listening on a mapped address")]
async fn a_socket_of_ipv6_serves_clients_of_ipv4_and_shows_their_plain_addresses() {
    let mut world = World::new();
    let port = world.port();
    let flags = format!("--listen ::ffff:127.0.0.1 --advertise 127.0.0.1:{port}");
    let args = format!("node --data data {flags}");
    let mut node = world.server(port, &args.split(' ').collect::<Vec<_>>());
    world.start(&mut node).await;
    let clients = connect(&node.url).call("CLIENT LIST");
    assert!(clients.contains(" addr=127.0.0.1:") && !clients.contains("ffff:"), "{clients}");
}

#[tokio::test]
async fn others_reach_a_replica_at_its_advertised_url() {
    let mut world = World::new();
    let mut group = world.group("group", 1, &[]);
    let url = group.url(0).replace("127.0.0.1", "localhost");
    group.nodes[0].launch.args.extend(["--advertise".into(), url.clone()]);
    group.start_all();
    group.until_ready().await;
    assert_eq!(group.status(0).await.expect("a status").url, url);
    let coordinator = world.start_coordinator([&group]).await;
    let route = world.http.json(&format!("{}/route?key=k", coordinator.url)).await;
    assert_eq!((&route["url"], &route["replicas"]), (&json!(url), &json!([url])));
}

#[tokio::test]
async fn a_coordinator_writes_no_files() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let mut coordinator = world.coordinator(group.urls());
    let own = world.directory().join("own");
    std::fs::create_dir(&own).expect("a directory can be created");
    coordinator.launch.directory.clone_from(&own);
    world.start(&mut coordinator).await;
    world.http.put(&coordinator.url, "k", "v").await.expect(200);
    coordinator.kill();
    let files = std::fs::read_dir(&own).expect("the directory exists");
    let files: Vec<_> = files.map(|entry| entry.expect("an entry").path()).collect();
    assert_eq!(files, [coordinator.launch.log()], "only the log of this test");
}

#[tokio::test]
async fn a_coordinator_starts_from_any_members_while_others_are_down() {
    let mut world = World::new();
    let mut red = world.start_group("red", 3, &["--id", "red"]).await;
    let green = world.start_group("green", 1, &["--id", "green"]).await;
    let [down, follower] = red.others(red.leader().await)[..] else { panic!("three replicas") };
    red.kill(down);
    let lists = [
        vec![red.url(down), red.url(follower), green.url(0)],
        vec![green.url(0), red.url(follower)],
    ];
    for shards in lists {
        let mut coordinator = world.coordinator(shards);
        world.start(&mut coordinator).await;
        until("both shards accept writes", async || {
            for number in 0..20 {
                let key = format!("key-{number}");
                world.http.put(&coordinator.url, &key, "v").await.check(200)?;
            }
            Ok(())
        })
        .await;
        let cluster = world.http.json(&format!("{}/cluster", coordinator.url)).await;
        let members = |at: usize| cluster["groups"][at]["members"].as_array().map(Vec::len);
        assert_eq!((members(0), members(1)), (Some(1), Some(3)), "{cluster}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn redis_clients_are_told_only_the_announced_addresses() {
    let mut world = World::new();
    let port = world.port();
    let cluster_port = world.port().to_string();
    let sentinel = sentinel_flag(&mut world);
    let join = [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}")).join(",");
    let mut nodes = [1, 2, 3].map(|host| {
        let announced = format!("m{host}.test:6379");
        let flags =
            ["--redis-announce", &announced, "--redis-cluster-port", &cluster_port, &sentinel];
        node(&world, host, port, &join, &flags)
    });
    for node in &mut nodes {
        node.start().expect("the node can be started");
    }
    for node in &nodes {
        world.until_ready(&node.url).await;
    }
    until("all replies name the announced addresses", async || {
        let mut redirects = 0;
        for node in &nodes {
            let mut main = connect(&node.url);
            let mut sentinel = connect(&sentinel_url(node));
            let cluster_url = node.url.replace(&port.to_string(), &cluster_port);
            let mut cluster = connect(&cluster_url);
            let mut replies = vec![
                (sentinel.call("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster"), "6379"),
                (sentinel.call("SENTINEL REPLICAS mymaster"), "6379"),
                (main.call("INFO replication"), "6379"),
                (cluster.call("CLUSTER NODES"), &cluster_port),
                (cluster.call("ROLE"), &cluster_port),
            ];
            let written = redis::cmd("SET").arg(&["k", "v"]).exec(&mut redis(&cluster_url));
            if let Some((address, _)) = written.as_ref().err().and_then(RedisError::redirect_node) {
                redirects += 1;
                replies.push((address.to_owned(), &cluster_port));
            }
            for (reply, port) in replies {
                if !reply.contains(".test") || !reply.contains(port) || reply.contains("127.0.0.") {
                    return Err(reply);
                }
            }
        }
        if redirects == 2 { Ok(()) } else { Err(format!("{redirects} redirections")) }
    })
    .await;
}
