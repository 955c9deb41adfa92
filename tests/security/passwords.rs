//! A password without TLS: `--requirepass` and `--users` on a plain port.

use std::fs;
use std::net::TcpStream;

use crate::common::browser::Browser;
use crate::common::node::{Node, url_of};
use crate::common::resp::{Client, connect};
use crate::common::until::until;
use crate::common::world::{World, port_of};
use crate::security::peer_secret::{SECRET, upgrade, write_secret};

/// The nodes of one cluster, ready.
async fn start<const N: usize>(world: &mut World, flags: &[&str], password: &str) -> [Node; N] {
    let ports = [(); N].map(|()| world.port());
    let join = ports.map(url_of).join(",");
    let nodes = ports.map(|port| {
        let (url, data) = (url_of(port), format!("data-{port}"));
        let args = ["node", "--join", &join, "--advertise", &url, "--data", &data];
        let mut node = world.server(port, &[&args, flags].concat());
        node.launch.env = vec![("SAGE_REQUIREPASS".into(), password.into())];
        node.start().expect("the node can be started");
        node
    });

    for node in &nodes {
        until_serves(world, node, password).await;
    }
    nodes
}

/// Restarts a node with another `--requirepass`; empty for none.
async fn restart(world: &World, node: &mut Node, password: &str) {
    node.kill();
    node.launch.env = vec![("SAGE_REQUIREPASS".into(), password.into())];
    world.start(node).await;
}

/// Waits until a node serves keys, and so has read the users of the cluster.
async fn until_serves(world: &World, node: &Node, password: &str) {
    until("the node serves", async || {
        let ended = world.sage_with(&node.url, &["count"], &[("SAGE_TOKEN", password)]).await;
        if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
    })
    .await;
}

async fn until_status_says(world: &World, node: &Node, password: &str, text: &str) {
    until("the status says it", async || {
        let ended = world.sage_with(&node.url, &["status"], &[("SAGE_TOKEN", password)]).await;
        if ended.stdout.contains(text) { Ok(()) } else { Err(format!("{ended:?}")) }
    })
    .await;
}

#[track_caller]
fn log_in(url: &str, credentials: &str) -> Client<TcpStream> {
    let mut client = connect(url);
    assert_eq!(client.call(&format!("AUTH {credentials}")), "OK");
    client
}

#[tokio::test]
#[ignore = "needs Chromium and curl"]
async fn a_lone_node_with_a_password_needs_no_secret_and_refuses_all_peers() {
    let mut world = World::new();
    let [node] = start(&mut world, &["--shards", "2"], "pä$$").await;
    let url = &node.url;
    assert_eq!(connect(url).call("GET k"), "NOAUTH");
    assert_eq!(log_in(url, "pä$$").call("MSET a 1 b 2"), "OK");

    world.http.get(url, "a").await.expect(401);
    world.http.get(&format!("{url}/shards/shard-1"), "a").await.expect(401);
    for path in ["/peers", "/shards/shard-1", "/shards/shard-2"] {
        assert_eq!(upgrade(&world, &format!("{url}{path}"), "").await.status(), 403);
    }

    // For a backup, the node connects to itself.
    let token = [("SAGE_TOKEN", "pä$$")];
    world.sage_with(url, &["backup", "backup.jsonl"], &token).await.exited(0);
    let by_name = format!("curl -sSf -u ':pä$$' -H 'Host: redis' {url}/cluster");
    let cluster = world.shell(url, &by_name).await.exited(0);
    assert!(!cluster.contains("open-to-"), "{cluster}");

    // This address leads here, but the CLI takes it for another machine.
    let remote = format!("0.0.0.0:{}", port_of(url));
    world.sage_with(&remote, &["get", "a"], &token).await.refused(&["in the clear", "http://"]);
    world.sage_with(&format!("http://{remote}"), &["get", "a"], &token).await.exited(0);
    world.sage(&format!("redis://:p%C3%A4$$@{remote}"), &["get", "a"]).await.exited(0);

    let browser = Browser::start(&mut world).await;
    browser.open(url).await;
    browser.sign_in("default", "pä$$").await;
    browser.until_shows("#charts", "Requests per second").await;
}

#[tokio::test]
async fn requirepass_can_be_changed_and_removed_by_a_restart() {
    let mut world = World::new();
    let [mut node] = start(&mut world, &[], "one").await;
    let url = node.url.clone();

    // These changes store the default user, but not the password of the flag.
    let mut client = log_in(&url, "one");
    for command in ["SET k v", "ACL SETUSER bob on >his ~* +get", "ACL SETUSER default -keys"] {
        assert_eq!(client.call(command), "OK");
    }
    assert_eq!(client.call("ACL SETUSER default nopass"), "ERR");

    restart(&world, &mut node, "").await;
    assert_eq!(connect(&url).call("GET k"), "v");

    restart(&world, &mut node, "two").await;
    assert_eq!(connect(&url).call("AUTH one"), "WRONGPASS");
    assert_eq!(log_in(&url, "bob his").call("GET k"), "v");

    // A password that is set at runtime replaces the flag's until the next start.
    let mut client = log_in(&url, "two");
    assert_eq!(client.call("CONFIG SET requirepass three"), "OK");
    assert_eq!(client.call("GET k"), "v");
    assert_eq!(connect(&url).call("AUTH two"), "WRONGPASS");

    restart(&world, &mut node, "two").await;
    assert_eq!(connect(&url).call("AUTH three"), "WRONGPASS");
    assert_eq!(log_in(&url, "two").call("GET k"), "v");
}

#[tokio::test]
async fn nodes_with_a_password_and_a_secret_form_a_cluster_without_tls() {
    let mut world = World::new();
    write_secret(&world);
    let [first, _second, mut third] = start(&mut world, &SECRET, "one").await;
    assert_eq!(log_in(&first.url, "one").call("SET k v"), "OK");
    assert_eq!(log_in(&third.url, "one").call("GET k"), "v");

    restart(&world, &mut third, "").await;
    until_status_says(&world, &first, "one", &format!("no password at {},", third.url)).await;

    // A password that is set at runtime reaches all nodes, even if it is the stored one.
    for current in ["one", "two"] {
        restart(&world, &mut third, "one").await;
        until_serves(&world, &third, "one").await;
        assert_eq!(log_in(&first.url, current).call("CONFIG SET requirepass two"), "OK");
        until_serves(&world, &third, "two").await;
        assert_eq!(connect(&third.url).call("AUTH one"), "WRONGPASS");
    }

    third.kill();
    fs::write(world.directory().join(SECRET[1]), "the secret of another cluster").expect("a file");
    third.start().expect("the node can be started");
    until_status_says(&world, &first, "two", "Start all servers with the same --peer-secret").await;
}

#[tokio::test]
async fn a_password_that_is_set_at_runtime_disconnects_no_peer_but_is_a_problem() {
    let mut world = World::new();
    let [first, mut second] = start(&mut world, &[], "").await;
    assert_eq!(connect(&first.url).call("CONFIG SET requirepass one"), "OK");

    restart(&world, &mut second, "").await;
    until_serves(&world, &second, "one").await;
    assert_eq!(connect(&second.url).call("GET k"), "NOAUTH");
    until_status_says(&world, &first, "one", "by posing as a node").await;
}

#[tokio::test]
async fn dev_and_separate_servers_have_users_without_tls() {
    let mut world = World::new();
    write_secret(&world);
    fs::write(world.directory().join("users.acl"), "user ann on >hers ~* +@all").expect("a file");
    let users = ["--users", "users.acl"];
    let flags = [users, SECRET].concat();

    // The coordinator knows the shard by another name than the advertised one.
    let mut group = world.group("red", 1, &flags);
    group.start_all();
    let mut coordinator = world.coordinator([group.url(0).replace("127.0.0.1", "localhost")]);
    coordinator.launch.args.extend(flags.iter().map(ToString::to_string));

    for mut server in [coordinator, world.dev(&users)] {
        world.start(&mut server).await;
        assert_eq!(connect(&server.url).call("GET k"), "NOAUTH");
        assert_eq!(log_in(&server.url, "ann hers").call("SET k v"), "OK");
        assert_eq!(upgrade(&world, &format!("{}/peers", server.url), "").await.status(), 403);
    }
}

#[tokio::test]
async fn a_server_with_peers_refuses_a_password_that_clients_could_bypass() {
    let world = World::new();
    world.shell("", "echo short > short; echo a-very-long-password > long").await.exited(0);
    for (line, reason) in [
        ("node --join a:1,b:1 --advertise a:1 --requirepass p --insecure", "posing as a node"),
        ("node --join a:1 --advertise a:1 --into b:1 --users u", "posing as a node"),
        ("shard --replicas http://a:1 --requirepass p", "posing as a node"),
        ("coordinator --shards http://a:1 --users u", "posing as a node"),
        ("node --peer-secret-file short", "16 to 4096 bytes"),
        ("node --peer-secret-file /dev/urandom", "16 to 4096 bytes"),
        ("node --peer-secret-file long --requirepass a-very-long-password", "also a password"),
        ("dev --requirepass p --users u", "both define"),
    ] {
        world.sage("", &line.split(' ').collect::<Vec<_>>()).await.refused(&[reason]);
    }
}
