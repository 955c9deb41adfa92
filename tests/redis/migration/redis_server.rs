//! `sage redis-server` takes the command lines that Compose files give to Redis.

use std::collections::BTreeMap;
use std::fs;

use redis::cmd;
use rustix::process::Signal;

use super::start_redis;
use crate::common::command::stop;
use crate::common::http::fetch;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};

/// Starts a server on a new port, with the test's directory as its data.
pub(crate) async fn start(world: &mut World, args: &[&str]) -> Node {
    start_with(world, args, &[]).await
}

/// As [`start`], with these environment variables.
pub(super) async fn start_with(world: &mut World, args: &[&str], env: &[(&str, &str)]) -> Node {
    let port = world.port();
    let address = ["--port", &port.to_string(), "--bind", "127.0.0.1", "-::1"];
    let mut node = world.server(port, &[&["redis-server"], args, &address].concat());
    node.launch.env.extend(env.iter().map(|(name, value)| ((*name).into(), (*value).into())));
    world.start(&mut node).await;
    node
}

/// What a server has printed, without the line that shows its command.
pub(crate) fn log_of(node: &Node) -> String {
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

#[tokio::test(flavor = "multi_thread")]
async fn directives_with_a_counterpart_apply_and_those_that_tune_get_the_nearest_behaviour() {
    const FASTGPT: &str = "--requirepass mypassword --loglevel warning --maxclients 10000 \
        --appendonly yes --save 60 10 --maxmemory 4gb --maxmemory-policy noeviction";
    const PENPOT: &str = "--maxmemory 128mb --maxmemory-policy volatile-lfu";

    for (flags, parameters, warning) in [
        (FASTGPT, "maxclients 10000 maxmemory-policy noeviction", "needless"),
        (PENPOT, "maxmemory-policy volatile-lru", "volatile-lfu: SageDB uses volatile-lru"),
        (
            "--maxmemory 1gb --maxmemory-policy allkeys-random --proto-max-bulk-len 512mb \
             --maxclients 65000 --logfile redis.log --loadmodule /lib/rejson.so",
            "maxclients 16384 maxmemory-policy allkeys-lru proto-max-bulk-len 67108864",
            "512mb: SageDB uses its default",
        ),
        (
            "--slowlog-max-len 1 --include more.conf --acllog-max-len 3 --proto-max-bulk-len 2mb",
            "acllog-max-len 3 proto-max-bulk-len 2097152 slowlog-log-slower-than -1 \
             slowlog-max-len 10000 tracking-table-max-keys 7",
            "20000: SageDB uses 10000",
        ),
    ] {
        let mut world = World::new();
        let more = "slowlog-max-len 20000\nslowlog-log-slower-than -1\nacllog-max-len 2\n\
            tracking-table-max-keys 7";
        fs::write(world.directory().join("more.conf"), more).expect("written");
        let node = start(&mut world, &flags.split(' ').collect::<Vec<_>>()).await;

        let mut client = connect(&node.url);
        if flags == FASTGPT {
            assert_eq!(client.call("AUTH mypassword"), "OK");
        }
        let names = parameters.split(' ').step_by(2).collect::<Vec<_>>().join(" ");
        assert_eq!(client.call(&format!("CONFIG GET {names}")), format!("[{parameters}]"));
        assert!(log_of(&node).contains(warning), "{flags}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn maxclients_limits_the_clients() {
    let mut world = World::new();
    let node = start(&mut world, &["--maxclients", "4"]).await;

    // These clients are never idle, so they keep their slots. The test's HTTP client may have one.
    let mut clients = [(); 5].map(|()| connect(&node.url));
    let lines = ["SUBSCRIBE c", "SUBSCRIBE c", "MONITOR", "MONITOR", "MONITOR"];
    let replies: Vec<_> = (0..5).map(|at| clients[at].call(lines[at])).collect();
    assert_eq!(replies[..3], ["[subscribe c :1]", "[subscribe c :1]", "OK"]);
    assert_eq!(replies[4], "ERR");
    world.until_ready(&node.url).await;

    drop(clients);
    until("a client is admitted again", async || match connect(&node.url).call("PING") {
        reply if reply == "PONG" => Ok(()),
        reply => Err(reply),
    })
    .await;

    let info = until("INFO replies", async || match connect(&node.url).call("INFO") {
        reply if reply == "ERR" => Err(reply),
        info => Ok(info),
    })
    .await;
    assert!(info.contains("maxclients:4\r"), "{info}");
    assert!(info.contains("rejected_connections:") && !info.contains("rejected_connections:0"));
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_closes_only_idle_clients() {
    let mut world = World::new();
    let node = start(&mut world, &["--timeout", "3"]).await;
    let [mut subscriber, mut blocked, mut muted, mut idle] = [(); 4].map(|()| connect(&node.url));
    assert_eq!(subscriber.call("SUBSCRIBE c"), "[subscribe c :1]");
    blocked.send("BLPOP jobs 0");
    muted.send("CLIENT REPLY OFF");
    assert_eq!(idle.call("CONFIG GET timeout"), "[timeout 3]");

    let closing = tokio::task::spawn_blocking(move || idle.next());
    until("the idle client is closed", async || {
        muted.send("PING");
        if closing.is_finished() { Ok(()) } else { Err("open".to_owned()) }
    })
    .await;
    assert_eq!(closing.await.expect("no panic"), "closed");

    assert_eq!(muted.call("CLIENT REPLY ON"), "OK");
    assert_eq!(muted.call("PUBLISH c m"), ":1");
    assert_eq!(muted.call("RPUSH jobs j"), ":1");
    assert_eq!(blocked.next(), "[jobs j]");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn every_parameter_of_redis_is_accepted_with_its_default() {
    let mut world = World::new();
    let real = start_redis(&mut world, &[]).await;
    let mut parameters: BTreeMap<String, String> =
        cmd("CONFIG").arg(&["GET", "*"]).query(&mut redis(&real.url)).expect("parameters");

    // These are empty, which no file says.
    for name in ["replicaof", "slaveof", "unixsocket"] {
        assert_eq!(parameters.remove(name).as_deref(), Some(""));
    }
    let lines: Vec<_> =
        parameters.iter().map(|(name, value)| format!("{name} {value:?}")).collect();
    fs::write(world.directory().join("redis.conf"), lines.join("\n")).expect("written");

    let node = start(&mut world, &["redis.conf"]).await;
    assert_eq!(connect(&node.url).call("SET k v"), "OK");
}

#[tokio::test]
async fn with_tls_a_restriction_that_would_not_apply_is_refused() {
    let world = World::new();
    let tls = [("SAGE_TLS_CERT", "no.pem"), ("SAGE_TLS_KEY", "no.pem"), ("SAGE_TLS_CA", "no.pem")];
    for (flag, value, is_refused) in [
        ("--tls-auth-clients", "YES", true),
        ("--tls-auth-clients", "optional", false),
        ("--tls-protocols", "TLSv1.3", true),
        ("--tls-protocols", "TLSv1.2 TLSv1.3", false),
        ("--tls-ciphersuites", "TLS_AES_256_GCM_SHA384", true),
    ] {
        // An accepted value gets as far as the missing certificate.
        let args = ["redis-server", "--bind", "127.0.0.1", flag, value];
        world.sage_with("", &args, &tls).await.refused(&[if is_refused { flag } else { "no.pem" }]);
    }
}

#[tokio::test]
async fn flags_of_redis_without_a_counterpart_are_refused_by_name() {
    let world = World::new();
    fs::write(world.directory().join("loop.conf"), "include loop.conf").expect("written");
    for (line, named) in [
        ("--replicaof m 6379 --rename-command KEYS secret", "--replicaof --rename-command"),
        ("--cluster-enabled yes --databases 17", "--cluster-enabled --databases"),
        ("--maxmemory-policy newest", "--maxmemory-policy allkeys-lru"),
        ("--maxmemory much --timeout -1 --maxclients 0", "--maxmemory --timeout --maxclients"),
        ("--tls-port 6380 --min-replicas-to-write 1", "SAGE_TLS_CERT --min-replicas-to-write"),
        ("--unixsocket /run/s --hide-user-data-from-log maybe", "--unixsocket --hide-user-data"),
        ("--loadmodule redisbloom.so --loadmodule rejson.so", "redisbloom.so"),
        ("--include loop.conf", "--include itself"),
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

#[tokio::test(flavor = "multi_thread")]
async fn the_directives_and_the_users_of_newer_releases_are_accepted() {
    let mut world = World::new();
    let file = "hide-user-data-from-log yes\nloglevel debug\nbackupdirname sealed\n\
        backup-sealed-ttl 90\nhash-min-template-entries 3\noff-cpu-tracking no\n\
        hash-rdb-load-template-disassembly-threshold 7\naof-offload-write-timeout 10 20\n\
        user marlene on >pass ~* alldbs +@all\n";
    fs::write(world.directory().join("valkey.conf"), file).expect("written");
    let mut node = start(&mut world, &["valkey.conf"]).await;

    let mut client = connect(&node.url);
    for line in ["AUTH marlene pass", "SELECT 3", "SET diagnosis 1", "FLUSHDB"] {
        assert_eq!(client.call(line), "OK", "{line}");
    }

    // The log is complete once the server has stopped.
    assert_eq!(stop(&mut node, Signal::TERM).await, Some(0));
    let log = log_of(&node);
    assert!(log.contains("off-cpu-tracking"), "{log}");
    assert!(!log.contains("marlene") && !log.contains("diagnosis"), "{log}");
}
