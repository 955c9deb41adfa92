//! A lone node grows to three, and never seems to have more copies than it has.

use std::fs;

use redis::{Commands, RedisResult, cmd};

use crate::cluster::nodes::{documented, node};
use crate::common::command::exit_code;
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, redis};

const PAGE: &str = "docs/deploy.md";
const PASSWORD: &str = "opensesame";

/// Starts what the image runs, on the directory `volume`.
async fn start_container(world: &World, port: u16, volume: &str, flags: &[&str]) -> Node {
    fs::create_dir(world.directory().join(volume)).expect("a directory");
    let number = port.to_string();
    let args = ["redis-server", "--port", &number, "--bind", "127.0.0.1", "--dir", volume];
    let mut container = world.server(port, &[&args, flags].concat());
    world.start(&mut container).await;
    container
}

/// Starts a documented command of the form `NAME=value sage node …` at `127.0.0.<host>`.
fn start_on(world: &World, host: u8, port: u16, command: &str) -> Node {
    let command = command.replace("$PASSWORD", PASSWORD);
    let command = command.replace("/var/lib/sage", &format!("node-{host}"));
    let (variable, args) = command.split_once(" sage ").expect("a variable and a command");
    let (name, value) = variable.split_once('=').expect("a variable");

    let address = format!("127.0.0.{host}");
    let args: Vec<&str> = args.split_whitespace().chain(["--listen", &address]).collect();
    let mut node = world.server(port, &args);
    node.launch.name = format!("node-{host}");
    node.launch.env.push((name.into(), value.into()));
    node.url = format!("http://{address}:{port}");
    node.start().expect("the node can be started");
    node
}

fn three_addresses(port: u16) -> String {
    [1, 2, 3].map(|host| format!("127.0.0.{host}:{port}")).join(",")
}

/// Waits until `sage status` at `url` has exactly these warnings of missing copies. A busy machine
/// may cause others, as of a slow disk.
async fn until_warned(world: &World, url: &str, expected: &[&str]) {
    until("the status has these warnings", async || {
        let ended = world.sage(url, &["status"]).await;
        let is_of_copies =
            |line: &&str| line.contains(" instead of ") || line.contains(" no copy ");
        let warnings: Vec<_> = ended.stdout.lines().filter(is_of_copies).collect();
        let has_each = expected.iter().all(|text| warnings.iter().any(|line| line.contains(text)));
        if ended.code == Some(0) && warnings.len() == expected.len() && has_each {
            return Ok(());
        }
        Err(format!("{ended:?}"))
    })
    .await;
}

/// The URL of a node, with a login.
fn url_with(login: &str, node: &Node) -> String {
    node.url.replace("http://", &format!("redis://{login}@"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl; needs Linux: 127.0.0.2"]
async fn the_manual_leads_from_one_container_to_three_nodes() {
    let mut world = World::new();
    let port = world.port();
    let commands = documented(PAGE, "From one container to three nodes", port);
    let [export, backup, secret, first, others, additions @ ..] = &commands[..] else {
        panic!("{commands:?}");
    };
    let shell = async |script: &str| {
        let script = format!("set -e\nPASSWORD={PASSWORD}\n{export}\n{script}");
        world.shell("", &script).await.exited(0)
    };
    let admin = format!("default:{PASSWORD}");

    let mut container = start_container(&world, port, "redis", &["--requirepass", PASSWORD]).await;
    let mut client = redis(&url_with(&admin, &container));
    client.set::<_, _, ()>("before", 1).expect("written");
    cmd("ACL").arg(&["SETUSER", "app", "on", ">own", "~*", "+get"]).exec(&mut client).expect("OK");

    shell(backup).await;
    shell(secret).await;
    container.kill();
    let mut nodes = [(1, first), (2, others), (3, others)]
        .map(|(host, command)| start_on(&world, host, port, command));

    // Each node shows the warnings of the page.
    let page = fs::read_to_string(PAGE).expect("the page exists");
    let page = page.replace("//m", "//127.0.0.").replace(":6379", &format!(":{port}"));
    let warnings: Vec<&str> = page.lines().filter(|line| line.starts_with("WARNING")).collect();
    assert_eq!(warnings.len(), 3);
    for node in &nodes {
        until_warned(&world, &url_with(&admin, node), &warnings).await;
    }
    redis(&url_with(&admin, &nodes[2])).set::<_, _, ()>("between", 2).expect("written");

    let status = shell(&additions.join("\n")).await;
    assert!(!status.contains("WARNING") && status.matches("follower").count() == 2, "{status}");

    // The keys and both logins survive the loss of the container's machine.
    nodes[0].kill();
    for node in &nodes[1..] {
        for login in [&admin, "app:own"] {
            let mut client = redis(&url_with(login, node));
            assert_eq!((client.get("before"), client.get("between")), (Ok(1), Ok(2)), "{login}");
        }
        let anonymous: RedisResult<u32> = redis(&node.url).get("before");
        assert_eq!(anonymous.expect_err("a password is needed").code(), Some("NOAUTH"));
    }

    nodes[0].launch.args.retain(|arg| arg != "--moved");
    world.start(&mut nodes[0]).await;
    until_warned(&world, &url_with(&admin, &nodes[0]), &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn nodes_without_a_copy_are_reported_until_they_are_members() {
    let mut world = World::new();
    let port = world.port();
    let shards = ["--shards", "2"];
    let mut first = node(&world, 1, port, &format!("127.0.0.1:{port}"), &shards);
    world.start(&mut first).await;
    until_warned(&world, &first.url, &[]).await;

    // The first node has not been told of the second.
    let join = three_addresses(port);
    let mut second = node(&world, 2, port, &join, &shards);
    second.start().expect("the node can be started");
    let no_copy = format!("{} runs, but keeps no copy of 2 shards", second.url);
    until_warned(&world, &first.url, &[&no_copy]).await;

    // The second lists a third, which has never run.
    world.sage(&first.url, &["member", "add", &second.url]).await.exited(0);
    let too_few = ["shard-1 has 2 replicas instead of 3", "shard-2 has 2 replicas instead of 3"];
    until_warned(&world, &first.url, &too_few).await;

    let mut third = node(&world, 3, port, &join, &shards);
    third.start().expect("the node can be started");
    world.sage(&first.url, &["member", "add", &third.url]).await.exited(0);
    until_warned(&world, &first.url, &[]).await;

    // A removal overrules the lists. Only the removed node is left to report, until it stops.
    world.sage(&first.url, &["member", "remove", &third.url, "--force"]).await.exited(0);
    until_warned(&world, &first.url, &[&format!("{} runs, but keeps no copy", third.url)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn copies_of_a_lone_node_do_not_serve_side_by_side() {
    let mut world = World::new();
    let [old_port, port] = [world.port(), world.port()];
    start_container(&world, old_port, "node-1", &[]).await.kill();
    world.shell("", "cp -a node-1 node-2").await.exited(0);

    let [mut first, mut copy] =
        [1, 2].map(|host| node(&world, host, port, &three_addresses(port), &["--moved"]));
    world.start(&mut first).await;
    copy.start().expect("the node can be started");

    assert_eq!(exit_code(&mut copy).await, Some(2));
    let log = fs::read_to_string(copy.launch.log()).expect("a log");
    assert!(log.contains("has a copy of this data directory"), "{log}");
    until_warned(&world, &first.url, &["has 1 replica instead of 3"]).await;
}
