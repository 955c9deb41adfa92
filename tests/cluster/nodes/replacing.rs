//! An empty node replaces any machine, whatever its address and its flags are.

use std::fs;

use redis::Commands;
use rustix::process::Signal;

use crate::archive::until_archived;
use crate::cluster::nodes::{documented, node, nodes};
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};

const KEYS: u32 = 100;

fn addresses(hosts: &[u8], port: u16) -> String {
    hosts.iter().map(|host| format!("127.0.0.{host}:{port}")).collect::<Vec<_>>().join(",")
}

/// A node at host 1 with [`KEYS`] keys, and three more at hosts 4 to 6, which bring two shards.
async fn grown_cluster(world: &mut World) -> (Node, Vec<Node>) {
    let first = nodes(world, 1, &[]).await.remove(0);
    let port = port_of(&first.url);
    let mut client = redis(&first.url);
    for key in 0..KEYS {
        client.set::<_, _, ()>(key, key).expect("written");
    }

    let flags = ["--shards", "2", "--into", &addresses(&[1], port)];
    let mut added = Vec::from(
        [4, 5, 6].map(|host| node(world, host, port, &addresses(&[4, 5, 6], port), &flags)),
    );
    for node in &mut added {
        node.start().expect("the node can be started");
    }

    until("the new shards have their share", async || {
        let ring = world.http.json(&format!("{}/ring", first.url)).await;
        let groups = ring["groups"].as_array().map_or(0, Vec::len);
        if groups == 3 && ring["done"] == true { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
    (first, added)
}

async fn check_keys(node: &Node) {
    let keys: Vec<u32> = (0..KEYS).collect();
    until("all keys can be read", async || {
        let values: Vec<u32> = redis(&node.url).mget(&keys).map_err(|error| error.to_string())?;
        assert_eq!(values, keys);
        Ok(())
    })
    .await;
}

/// Waits until a node knows the ring, and returns why it is not ready.
async fn reason_with_ring(world: &World, node: &Node) -> String {
    let call = async |path: &str| {
        let response = world.http.client.get(format!("{}{path}", node.url)).send().await;
        response.map_err(|error| error.to_string())
    };

    until("the node knows the ring", async || {
        call("/route?key=k").await?.error_for_status().map_err(|error| error.to_string())?;
        let ready = call("/ready").await?;
        assert_eq!(ready.status(), 503, "it has no copy");
        ready.text().await.map_err(|error| error.to_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn an_empty_node_learns_its_shards_from_the_other_members() {
    let mut world = World::new();
    let (first, mut added) = grown_cluster(&mut world).await;
    let port = port_of(&first.url);
    let into = addresses(&[1], port);

    // The shards are named after the first lost machine, and the address of its successor sorts
    // before all others. The second successor has neither --into nor --shards.
    let successors: [(u8, &[u8], &[&str]); 2] =
        [(10, &[5, 6], &["--shards", "2", "--into", &into]), (7, &[6, 10], &[])];
    for (host, members, flags) in successors {
        let mut lost = added.remove(0);
        lost.kill();

        let own = addresses(&[host], port);
        let flags = [&["--advertise", &own], flags].concat();
        let mut new = node(&world, host, port, &addresses(members, port), &flags);
        new.start().expect("the node can be started");
        reason_with_ring(&world, &new).await;

        let replace = ["member", "replace", &lost.url, &new.url];
        let done = world.sage(&first.url, &replace).await.exited(0);
        assert_eq!(done.matches(&format!("127.0.0.4-{port}-")).count(), 2, "{done}");
        world.until_ready(&new.url).await;
        added.push(new);
    }

    // Only the successors are left, and they have to remember what they have learned.
    added.iter_mut().for_each(Node::kill);
    for node in &mut added[1..] {
        node.start().expect("the node can be started");
    }
    check_keys(&first).await;

    let files = fs::read_dir(world.directory().join("node-10")).expect("a directory").flatten();
    let mut names = files.map(|file| file.file_name().to_string_lossy().into_owned());
    assert_eq!(names.find(|name| name.starts_with("127.0.0.10")), None, "a guess is left");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_node_without_a_replica_that_the_ring_expects_is_not_ready() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "2"]).await;
    let port = port_of(&nodes[0].url);
    let data = world.directory().join("node-3");

    // With some of its data, the node is not empty, and so believes its flags.
    nodes[2].kill();
    fs::remove_dir_all(data.join("shard-2")).expect("removed");
    nodes[2] = node(&world, 3, port, &addresses(&[1, 2, 3], port), &[]);
    nodes[2].start().expect("the node can be started");
    until("the node names the missing replica", async || {
        let reason = reason_with_ring(&world, &nodes[2]).await;
        if reason.contains("no replica of shard-2") { Ok(()) } else { Err(reason) }
    })
    .await;

    // Without any, it learns the number, and gets both copies by itself.
    nodes[2].kill();
    fs::remove_dir_all(&data).expect("removed");
    nodes[2].start().expect("the node can be started");
    world.until_ready(&nodes[2].url).await;
    world.until_ready(&format!("{}/shards/shard-2", nodes[2].url)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn a_node_founds_no_ring_of_shards_that_wait_to_join_another_one() {
    let mut world = World::new();
    let port = world.port();
    let join = addresses(&[4, 5, 6], port);
    let shard = |node: &Node| format!("{}/shards/127.0.0.4-{port}-1", node.url);

    // The node of --into is down.
    let flags = ["--into", &addresses(&[1], port)];
    let mut nodes = [4, 5, 6].map(|host| node(&world, host, port, &join, &flags));
    for node in &mut nodes {
        node.start().expect("the node can be started");
    }
    for node in &nodes {
        world.until_ready(&shard(node)).await;
    }

    nodes[2].kill();
    fs::remove_dir_all(world.directory().join("node-6")).expect("removed");
    let mut new = node(&world, 6, port, &join, &[]);
    new.start().expect("the node can be started");
    world.until_ready(&shard(&new)).await;
    until("the node waits for a ring", async || {
        let ready = world.http.call("GET", &format!("{}/ready", new.url), "").await.check(503)?;
        if ready.text().contains("wait to be added") { Ok(()) } else { Err(format!("{ready:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn the_manual_replaces_a_lost_shard_of_nodes() {
    let mut world = World::new();
    let first = nodes(&mut world, 1, &["--archive", "archive"]).await.remove(0);
    let port = port_of(&first.url);
    for key in 0..KEYS {
        redis(&first.url).set::<_, _, ()>(key, key).expect("written");
    }

    let commands = documented("docs/troubleshoot.md", "A shard is lost", port);
    let [start, replace] = &commands[..] else { panic!("{commands:?}") };
    let start_nodes = || {
        [4, 5, 6].map(|host| {
            let data = format!("node-{host}");
            let line = format!("{} --listen 127.0.0.{host}", start.replace("/var/lib/sage", &data));
            let mut node = world.server(port, &line.split_whitespace().skip(1).collect::<Vec<_>>());
            node.launch.name = data;
            node.url = format!("http://127.0.0.{host}:{port}");
            node.start().expect("the node can be started");
            node
        })
    };

    // The same command has added the shard. Its name has the port, because that is not 4000.
    let lost = start_nodes();
    let name = until("the new shard has its share", async || {
        let ring = world.http.json(&format!("{}/ring", first.url)).await;
        let is_done = ring["done"] == true && ring["groups"][1].is_object();
        ring["groups"][0]["name"]
            .as_str()
            .filter(|_| is_done)
            .map(String::from)
            .ok_or(ring.to_string())
    })
    .await;
    until_archived(&world, "archive").await;

    drop(lost);
    for host in [4, 5, 6] {
        fs::remove_dir_all(world.directory().join(format!("node-{host}"))).expect("deleted");
    }
    let new = start_nodes();
    let replace = format!("{} --yes", replace.replace("127.0.0.4-1", &name));
    world.shell(&first.url, &replace).await.exited(0);

    for node in new.iter().chain([&first]) {
        world.until_ready(&node.url).await;
        check_keys(node).await;
    }
    until_archived(&world, "archive").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn new_shards_join_through_a_node_that_lacks_the_first_shard() {
    let mut world = World::new();
    let (first, _added) = grown_cluster(&mut world).await;
    let port = port_of(&first.url);

    let mut new =
        node(&world, 7, port, &addresses(&[7], port), &["--into", &addresses(&[5], port)]);
    new.start().expect("the node can be started");
    until("the ring has a fourth shard", async || {
        let ring = world.http.json(&format!("{}/ring", first.url)).await;
        if ring["groups"][3].is_object() { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
    check_keys(&new).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn the_replacement_of_a_silent_shard_takes_no_healthy_keys() {
    let mut world = World::new();
    let first = nodes(&mut world, 1, &["--archive", "archive"]).await.remove(0);
    let port = port_of(&first.url);
    for key in 0..KEYS {
        redis(&first.url).set::<_, _, ()>(key, key).expect("written");
    }
    let start_nodes = |hosts: [u8; 3]| {
        let flags = ["--into", &addresses(&[1], port), "--archive", "archive"];
        hosts.map(|host| {
            let mut node = node(&world, host, port, &addresses(&hosts, port), &flags);
            node.start().expect("the node can be started");
            node
        })
    };

    let mut lost = start_nodes([4, 5, 6]);
    let ring = format!("{}/ring", first.url);
    until("the second shard has its share", async || {
        let ring = world.http.json(&ring).await;
        let is_done = ring["done"] == true && ring["groups"][1].is_object();
        if is_done { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;
    until_archived(&world, "archive").await;

    for node in &mut lost {
        node.process.as_mut().expect("it runs").signal(Signal::STOP);
    }
    let new = start_nodes([7, 8, 9]);
    until("the new nodes wait for the operator", async || {
        let log = fs::read_to_string(new[0].launch.log()).expect("a log");
        if log.contains("or for `sage ring replace`") { Ok(()) } else { Err(log) }
    })
    .await;
    let waiting = format!("{}/shards/127.0.0.7-{port}-1", new[0].url);
    let refusal = world.http.put(&waiting, "key", "unseen").await.expect(503).text();
    assert!(refusal.contains("serves no keys until it is part of its ring"), "{refusal}");

    let pair = format!("127.0.0.4-{port}-1=127.0.0.7:{port}");
    let replace = format!("sage ring replace {pair} --from archive --yes");
    world.shell(&first.url, &replace).await.exited(0);
    assert_eq!(world.http.json(&ring).await["groups"].as_array().map(Vec::len), Some(2));
    let keys: Vec<u32> = (0..KEYS).collect();
    assert_eq!(redis(&first.url).mget(&keys), Ok(keys));
}
