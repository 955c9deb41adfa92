//! `sage dev`: a whole cluster from one command.

use rustix::process::Signal;

use crate::common::command::stop;
use crate::common::node::{Node, url_of};
use crate::common::until::until;
use crate::common::world::{World, port_of};

/// Starts the cluster and waits for the line that shows how to put a first value.
async fn start(node: &mut Node) -> String {
    let log = node.launch.log();
    let before = std::fs::read_to_string(&log).unwrap_or_default().len();
    node.start().expect("sage dev can be started");
    until("sage dev prints a curl command", async || {
        let text = std::fs::read_to_string(&log).unwrap_or_default().split_off(before);
        // The last line may be incomplete.
        let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
        let mut lines = complete.lines().filter(|line| line.contains("curl -X PUT"));
        lines.next().map(String::from).ok_or(text.clone())
    })
    .await
}

#[tokio::test]
async fn ctrl_c_stops_it_and_a_second_start_finds_the_data() {
    let mut world = World::new();
    let mut node = world.dev(&[]);
    let line = start(&mut node).await;
    assert!(line.contains(&node.url), "{line}");
    // The cluster is ready as soon as the line is printed.
    let cluster = world.http.json(&format!("{}/cluster", node.url)).await;
    let groups = cluster["groups"].as_array().expect("groups").iter();
    let members: Vec<_> = groups.map(|group| group["members"].as_array().map(Vec::len)).collect();
    assert_eq!(members, [Some(3)], "one shard is the default: {cluster}");
    for key in 0..20 {
        world.http.put(&node.url, &key.to_string(), "kept").await.expect(200);
    }
    let path = node.launch.log();
    let log = || std::fs::read_to_string(&path).expect("a log");
    let before = log().len();
    assert_eq!(stop(&mut node, Signal::INT).await, Some(0));
    let log = log().split_off(before);
    assert!(!log.contains("leadership"), "a handover in a cluster that stops: {log}");
    start(&mut node).await;
    for key in 0..20 {
        let got = world.http.get(&node.url, &key.to_string()).await.expect(200);
        assert_eq!(got.json()["value"], "kept");
    }
    assert_eq!(stop(&mut node, Signal::TERM).await, Some(0));
}

#[tokio::test]
async fn ctrl_c_stops_it_while_a_replica_is_stuck_in_reading_its_data() {
    let mut world = World::new();
    let mut node = world.dev(&[]);
    start(&mut node).await;
    assert_eq!(stop(&mut node, Signal::INT).await, Some(0));

    // Opening a pipe without a writer never ends.
    world.shell("", "cd dev-data/node-3/shard-1/meta && rm db && mkfifo db").await.exited(0);
    world.start(&mut node).await;
    assert_eq!(stop(&mut node, Signal::INT).await, Some(0));
}

/// Replaces the value of a flag.
fn set(node: &mut Node, flag: &str, value: String) {
    let at = node.launch.args.iter().position(|arg| arg == flag).expect("the flag is there");
    node.launch.args[at + 1] = value;
}

#[tokio::test]
#[ignore = "slow"]
async fn it_takes_its_data_to_another_port_but_not_a_copy_of_data_in_use() {
    let mut world = World::new();
    let mut node = world.dev(&["--shards", "2"]);
    let first = node.url.clone();
    start(&mut node).await;
    for key in 0..20 {
        world.http.put(&node.url, &key.to_string(), "kept").await.expect(200);
    }
    assert_eq!(stop(&mut node, Signal::INT).await, Some(0));
    // The next port: most nodes get the old port of another one.
    let second = world.port();
    for url in [url_of(second), first] {
        set(&mut node, "--port", port_of(&url).to_string());
        node.url = url;
        start(&mut node).await;
        for key in 0..20 {
            let got = world.http.get(&node.url, &key.to_string()).await.expect(200);
            assert_eq!(got.json()["value"], "kept");
        }
        node.kill();
    }

    // The move is complete as soon as the cluster says that it is ready.
    let third = (0..3).map(|_| world.port()).last().expect("a port");
    set(&mut node, "--port", third.to_string());
    start(&mut node).await;
    node.kill();

    world.shell("", "cp -r dev-data copy").await.exited(0);
    start(&mut node).await;
    // Far enough from the ports in use.
    let port = (0..20).map(|_| world.port()).last().expect("a port").to_string();
    let args = ["dev", "--shards", "2", "--port", &port, "--data", "copy"];
    world.sage("", &args).await.refused(&["copy", "still serves at"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn it_refuses_a_size_that_leaves_out_data() {
    let mut world = World::new();
    let mut node = world.dev(&["--shards", "2", "--nodes", "2"]);
    // The third node never joins, and may be left out again.
    for nodes in ["2", "3", "2"] {
        set(&mut node, "--nodes", nodes.into());
        start(&mut node).await;
        node.kill();
    }
    for (size, left_out) in [
        (
            ["--shards", "1", "--nodes", "2"],
            "shard-2: start with the values that this data had (--shards 2)",
        ),
        (["--shards", "2", "--nodes", "1"], "dev-data/node-2/shard-1, "),
    ] {
        let smaller = world.dev(&size);
        let args: Vec<&str> = smaller.launch.args.iter().map(String::as_str).collect();
        world.sage("", &args).await.refused(&[left_out]);
    }
}

#[tokio::test]
#[ignore = "needs curl"]
async fn it_has_the_given_size_and_prints_its_urls_and_a_command_that_works() {
    let mut world = World::new();
    let mut node = world.dev(&["--shards", "2", "--nodes", "1"]);
    let line = start(&mut node).await;
    let printed = std::fs::read_to_string(node.launch.log()).expect("a log");
    assert!(printed.contains(&format!("ready at {}", node.url)), "{printed}");
    assert!(printed.contains(&format!("Open {} in a browser", node.url)), "{printed}");
    let cluster = world.http.json(&format!("{}/cluster", node.url)).await;
    let groups = cluster["groups"].as_array().expect("groups");
    assert_eq!(groups.len(), 2, "{cluster}");
    for group in groups {
        assert_eq!(group["members"].as_array().map(Vec::len), Some(1), "{group}");
        let url = group["members"][0].as_str().expect("a URL");
        world.http.ready(url).await.expect("the replica is ready");
    }
    world.shell(&node.url, &line).await.exited(0);
    // The data survives `kill -9`.
    node.kill();
    start(&mut node).await;
    let (_, url) = line.split_once('\'').expect("a URL in quotes");
    let (url, _) = url.split_once('\'').expect("a URL in quotes");
    assert_eq!(world.http.json(url).await["value"], "hello");
}
