//! `sage redis-server` takes the command lines that Compose files give to Redis.

use std::fs;

use crate::common::http::fetch;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::world::World;

/// Starts a server on a new port, with the test's directory as its data.
pub(super) async fn start(world: &mut World, args: &[&str]) -> Node {
    let port = world.port();
    let address = ["--port", &port.to_string(), "--bind", "127.0.0.1", "-::1"];
    let mut node = world.server(port, &[&["redis-server"], args, &address].concat());
    world.start(&mut node).await;
    node
}

/// What a server has printed, without the line that shows its command.
fn log_of(node: &Node) -> String {
    let log = fs::read_to_string(node.launch.log()).expect("a log");
    log.split_once('\n').expect("a command").1.to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_flags_and_the_file_of_redis_apply_and_the_data_survives_a_change_of_them() {
    let mut world = World::new();
    let file = "# it's a comment\r\nRequirePass \"a b\\x21\"\nmaxmemory 1gb\ndaemonize yes\n\
        maxmemory-policy volatile-lru\nappendonly yes\nhz 20\n";
    fs::write(world.directory().join("redis.conf"), file).expect("written");
    let flags = ["--save", "--maxmemory 200m", "--daemonize no", "--notify-keyspace-events", "Ex"];
    let mut node = start(&mut world, &[&["redis.conf"], &flags[..]].concat()).await;

    let mut client = connect(&node.url);
    assert_eq!(client.call("GET k"), "NOAUTH");
    client.send_pipeline(&["AUTH 'a b!'"]).expect("sent");
    assert_eq!(client.next(), "OK");
    assert_eq!(client.call("SET k v"), "OK");
    assert_eq!(
        client.call("CONFIG GET maxmemory maxmemory-policy notify-keyspace-events"),
        "[maxmemory 200000000 maxmemory-policy volatile-lru notify-keyspace-events xE]"
    );
    let log = log_of(&node);
    for note in ["needless", r#"["appendonly", "save"]"#, r#""hz""#, "190 MiB is too small"] {
        assert!(log.contains(note), "{note}: {log}");
    }
    assert!(!log.contains("no password") && !log.contains("a b!"), "{log}");

    node.kill();
    let flags = ["redis.conf", "--daemonize no", "--maxmemory", "0", "--requirepass", "--new"];
    let node = start(&mut world, &flags).await;
    let mut client = connect(&node.url);
    assert_eq!(client.call("AUTH --new"), "OK");
    assert_eq!(client.call("GET k"), "v");
    client.send_pipeline(&["AUTH 'a b!'"]).expect("sent");
    assert_eq!(client.next(), "WRONGPASS");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_password_redis_server_warns_and_refuses_rebound_names() {
    let mut world = World::new();
    let node = start(&mut world, &["--requirepass", "", "--loglevel", "warning"]).await;
    assert_eq!(connect(&node.url).call("SET k v"), "OK");

    let request = world.http.client.get(format!("{}/kv?key=k", node.url));
    fetch(request.header("host", "rebound.example")).await.expect("a response").expect(403);
    let log = log_of(&node);
    assert!(log.contains("no password") && !log.contains("INFO"), "{log}");
}

#[tokio::test]
async fn flags_of_redis_without_a_counterpart_are_refused_by_name() {
    let world = World::new();
    for (line, named) in [
        ("--replicaof m 6379 --rename-command KEYS secret", "--replicaof --rename-command"),
        ("--cluster-enabled yes --databases 17", "--cluster-enabled --databases"),
        ("--maxmemory-policy allkeys-lfu", "--maxmemory-policy allkeys-lru"),
        ("--maxmemory much --timeout 5", "--maxmemory --timeout"),
        ("--bind 127.0.0.1 192.0.2.1", "--bind"),
        ("--port 0", "--port"),
        ("--requirepass=secret", "--requirepass"),
        ("missing.conf", "missing.conf"),
        // An unset variable must not open the server.
        ("--requirepass", "--requirepass"),
        ("--requirepass --appendonly yes", "--requirepass"),
        ("--appendonly --requirepass secret", "--appendonly"),
    ] {
        let ended = world.shell("", &format!("sage redis-server {line}")).await;
        ended.refused(&named.split(' ').collect::<Vec<_>>());
        assert!(!ended.stderr.contains("secret"), "{ended:?}");
    }
}
