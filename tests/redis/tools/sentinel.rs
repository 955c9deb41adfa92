//! The Sentinel of a node: its port, its replies and its events.

use std::fs;
use std::net::TcpStream;

use redis::{Value, cmd};

use super::{node, until_reply};
use crate::cluster::nodes::{sentinel_flag, sentinel_url};
use crate::common::node::{Node, url_of};
use crate::common::process::Process;
use crate::common::resp::{Client, connect};
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::redis::migration::start_redis;

/// Starts nodes, of which the first leads. Each comes with a free port, which is its Sentinel port
/// if it has one.
async fn start<const N: usize>(
    world: &mut World,
    has_sentinel_port: [bool; N],
) -> [(Node, String); N] {
    let ports = [(); N].map(|()| world.port());
    let join = ports.map(url_of).join(",");
    let nodes = std::array::from_fn(|at| {
        let url = url_of(ports[at]);
        let sentinel = world.port();
        let line = format!("node --join {join} --advertise {url} --data node-{at}");
        let flag = format!("--sentinel-port={sentinel}");
        let args = line.split(' ').chain(has_sentinel_port[at].then_some(&*flag));
        let mut node = world.server(ports[at], &args.collect::<Vec<_>>());
        node.start().expect("started");
        (node, url_of(sentinel))
    });
    for (node, _) in &nodes {
        world.until_ready(&node.url).await;
    }

    let first = url_of(ports[0]);
    world.sage(&first, &["member", "lead", &first]).await.exited(0);
    for at in (0..N).filter(|at| has_sentinel_port[*at]) {
        let (_, sentinel) = &nodes[at];
        until_reply(sentinel, "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", &address(&first)).await;
    }
    nodes
}

/// An address as events show it.
fn address(url: &str) -> String {
    format!("127.0.0.1 {}", port_of(url))
}

/// How events name a replica.
fn replica(url: &str) -> String {
    format!("slave 127.0.0.1:{} {}", port_of(url), address(url))
}

fn listen(url: &str) -> Client<TcpStream> {
    let mut listener = connect(url);
    assert_eq!(listener.call("PSUBSCRIBE *"), "[psubscribe * :1]");
    listener
}

/// Skips events until one contains this text.
fn until_event(listener: &mut Client<TcpStream>, text: &str) {
    loop {
        let event = listener.next();
        assert_ne!(event, "closed");
        if event.contains(text) {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn sentinel_clients_are_pointed_at_the_leader() {
    let mut world = World::new();
    let ports = [(); 3].map(|()| world.port());
    let mut dev = world.dev(&[&format!("--sentinel-port={}", ports[0])]);
    world.start(&mut dev).await;
    let sentinels = ports.map(url_of);
    let mut listener = listen(&sentinels[0]);

    let leaders = [1, 2].map(|number| node(&dev.url, number));
    for leader in &leaders {
        world.until_ready(leader).await;
        world.sage(&dev.url, &["member", "lead", leader]).await.exited(0);
        for sentinel in &sentinels {
            until_reply(sentinel, "SENTINEL get-master-addr-by-name shop", &address(leader)).await;
        }
    }

    let [old, new] = leaders.map(|leader| address(&leader));
    until_event(&mut listener, &format!("+switch-master shop {old} {new}"));
}

/// GUIs probe with `SENTINEL MASTERS`, and ask for a master name if it succeeds.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_main_port_refuses_sentinel_as_a_standalone_redis_does_and_names_the_flag() {
    let mut world = World::new();
    let real = start_redis(&mut world, &[]).await;
    let dev = world.start_dev(1).await;
    let replies = |line: &str| {
        let args: Vec<_> = line.split(' ').collect();
        [&real.url, &dev.url]
            .map(|url| redis::Cmd::new().arg(&args).query::<Value>(&mut redis(url)))
    };

    for line in ["SENTINEL", "SENTINEL masters", "sentinel failover mymaster"] {
        let [expected, actual] = replies(line).map(|reply| reply.expect_err(line).to_string());
        assert!(actual.starts_with(expected.trim_end()), "{actual} instead of {expected}");
        assert!(actual.contains("--sentinel-port"), "{actual}");
    }
    for line in ["COMMAND INFO sentinel", "COMMAND LIST FILTERBY PATTERN sentinel*"] {
        let [expected, actual] = replies(line).map(|reply| reply.expect(line));
        assert_eq!(actual, expected, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_server_publishes_on_its_channels() {
    let mut world = World::new();
    let cluster_port = world.port();
    let sentinel = sentinel_flag(&mut world);
    let mut dev =
        world.dev(&["--nodes=1", &format!("--redis-cluster-port={cluster_port}"), &sentinel]);
    world.start(&mut dev).await;
    let library = "#!lua name=forger\nredis.register_function('forge', \
                   function(_, args) return redis.call('publish', args[1], 'x') end)";
    cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut redis(&dev.url)).expect("loaded");

    let mut listener = listen(&dev.url);
    for mut client in [connect(&dev.url), connect(&url_of(cluster_port))] {
        for channel in [
            "+switch-master",
            "-sdown",
            "+reboot",
            "+sentinel",
            "+failover-end",
            "__sentinel__:hello",
            "__redis__:invalidate",
        ] {
            let publish = format!("PUBLISH {channel} x");
            for line in [&publish, &format!("S{publish}"), &format!("FCALL forge 0 {channel}")] {
                assert_eq!(client.call(line), "NOPERM", "{line}");
            }
            let script = format!("return redis.call('publish', '{channel}', 'x')");
            assert_eq!(client.eval(&script, &[]), "NOPERM");
            let replies = ["MULTI", &publish, "EXEC"].map(|line| client.call(line));
            assert_eq!(replies, ["OK", "QUEUED", "[NOPERM]"]);
        }
        client.call("PUBLISH +4930123 hello");
        assert_eq!(listener.next(), "[pmessage * +4930123 hello]");
    }

    // A master name becomes the beginning of `+switch-master`.
    let mut client = connect(&sentinel_url(&dev));
    client.call("SENTINEL MASTER mymaster\told\t1\tforged\t1");
    let masters = client.call("SENTINEL MASTERS");
    assert!(masters.contains("mymaster") && !masters.contains("forged"), "{masters}");
}

#[tokio::test(flavor = "multi_thread")]
async fn any_user_may_listen_at_a_sentinel_port_and_gets_nothing_of_the_application() {
    let mut world = World::new();
    let [(node, sentinel)] = start(&mut world, [true]).await;
    let mut admin = connect(&node.url);
    for line in ["SENTINEL MASTERS", "SENTINEL HELP"] {
        assert_eq!(admin.call(line), "ERR", "{line}");
    }

    let mut unrestricted = listen(&sentinel);
    unrestricted.call("PSUBSCRIBE __key*");
    assert_eq!(admin.eval("return redis.call('publish', 'news', 'x')", &[]), ":0");
    assert_eq!(admin.call("SET k v"), "OK");
    // This reply follows all earlier messages.
    assert_eq!(unrestricted.call("PING"), "[pong ]");

    assert_eq!(admin.call("ACL SETUSER ann on >secret"), "OK");
    assert_eq!(admin.call("ACL SETUSER root on >secret ~* &* +@all"), "OK");
    assert_eq!(admin.call("AUTH root secret"), "OK");
    assert_eq!(admin.call("ACL SETUSER default off"), "OK");
    let mut ann = connect(&sentinel);
    for (line, reply) in [
        ("PSUBSCRIBE *", "NOAUTH"),
        ("SENTINEL MASTERS", "NOAUTH"),
        ("AUTH ann secret", "OK"),
        ("CLIENT KILL TYPE pubsub", "NOPERM"),
        ("PUBLISH __sentinel__:hello x", "NOPERM"),
        ("SENTINEL REPLICAS mymaster", "[]"),
        ("PSUBSCRIBE *", "[psubscribe * :1]"),
    ] {
        assert_eq!(ann.call(line), reply, "{line}");
    }
    assert_eq!(admin.call("ACL SETUSER ann +get"), "OK");
    assert_eq!(ann.call("PING"), "[pong ]");
    assert_eq!(admin.call("ACL DELUSER ann"), ":1");
    assert_eq!(ann.next(), "closed");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_sentinel_announces_that_a_replica_fails_and_returns() {
    let mut world = World::new();
    let [(mut first, _), (_second, sentinel), (mut third, _)] = start(&mut world, [true; 3]).await;
    let mut listener = listen(&sentinel);
    // A client that only reads from replicas never asks for the master.
    let mut client = connect(&sentinel);
    client.call("SENTINEL REPLICAS shop");

    third.kill();
    until_event(&mut listener, &format!("+sdown {} @ shop ", replica(&third.url)));
    until_reply(&sentinel, "SENTINEL REPLICAS shop", "s-down-time").await;
    world.start(&mut third).await;
    until_event(&mut listener, &format!("-sdown {} @ shop ", replica(&third.url)));

    first.kill();
    until_event(&mut listener, &format!("+switch-master shop {} ", address(&first.url)));
    until_event(&mut listener, &format!("+slave {} @ shop ", replica(&first.url)));
    until_event(&mut listener, &format!("+sdown {} @ shop ", replica(&first.url)));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn sentinels_name_each_other_while_only_some_nodes_have_a_sentinel_port() {
    let mut world = World::new();
    let [(first, one), (mut second, two), (mut third, _)] =
        start(&mut world, [true, true, false]).await;
    let id = connect(&two).call("SENTINEL MYID");
    let entry = format!("port {} runid {id}", port_of(&two));
    until_reply(&one, "SENTINEL SENTINELS mymaster", &entry).await;
    until_reply(&one, "SENTINEL MASTER mymaster", "num-other-sentinels 1").await;

    // Only the Sentinel port has events.
    let mut listener = listen(&one);
    let mut application = listen(&first.url);
    world.sage(&first.url, &["member", "lead", &second.url]).await.exited(0);
    until_event(&mut listener, "+switch-master mymaster ");
    assert_eq!(application.call("PING"), "[pong ]");

    // An isolated node sends its listeners to another Sentinel.
    second.kill();
    third.kill();
    while listener.next() != "closed" {}
}

/// A reply with its types and texts, but without its numbers and ids.
fn shape(value: &Value) -> String {
    let mask = |text: &str| {
        let words = text.split_inclusive(|letter: char| !letter.is_alphanumeric());
        let words = words.map(|word| if word.contains(char::is_numeric) { "#" } else { word });
        words.collect::<String>()
    };
    match value {
        Value::Array(items) => {
            format!("[{}]", items.iter().map(shape).collect::<Vec<_>>().join(" "))
        }
        Value::Map(fields) => {
            let fields = fields.iter().map(|(name, value)| shape(name) + "=" + &shape(value));
            format!("{{{}}}", fields.collect::<Vec<_>>().join(" "))
        }
        Value::BulkString(text) => mask(&String::from_utf8_lossy(text)),
        Value::VerbatimString { text, .. } => mask(text),
        Value::ServerError(error) => {
            format!("{} {}", error.code(), error.details().unwrap_or_default().trim_end())
        }
        other => mask(&format!("{other:?}")),
    }
}

/// Waits until two Sentinels give replies of the same shape, in both versions of the protocol.
async fn until_alike(urls: [&str; 2], lines: &[&str]) {
    let mut clients = urls.map(redis);
    for line in [&["HELLO 2"], lines, &["HELLO 3"], lines].concat() {
        until(line, async || {
            let [ours, real] = clients.each_mut().map(|client| {
                client.send_packed_command(format!("{line}\r\n").as_bytes()).expect("sent");
                shape(&client.recv_response().expect("a reply"))
            });
            if ours == real { Ok(()) } else { Err(format!("{ours}\ninstead of\n{real}")) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_sentinel_port_replies_as_a_real_sentinel() {
    let mut world = World::new();
    let primary = start_redis(&mut world, &[]).await;
    let flags = ["--replicaof", "127.0.0.1", &port_of(&primary.url).to_string()];
    let mut replicas = Vec::new();
    for _ in 0..2 {
        let replica = start_redis(&mut world, &flags).await;
        until_reply(&replica.url, "INFO replication", "master_link_status:up").await;
        replicas.push(replica);
    }
    let sentinels = [(); 3].map(|()| {
        let port = world.port();
        let file = format!("sentinel-{port}.conf");
        let config = format!(
            "bind 127.0.0.1\nport {port}\nsentinel monitor mymaster {} 3\n\
             sentinel down-after-milliseconds mymaster 3000\n",
            address(&primary.url)
        );
        fs::write(world.directory().join(&file), config).expect("written");
        let launch = world.launch(&file, "redis-server", &[&file, "--sentinel"]);
        (Process::start(&launch).expect("started"), url_of(port))
    });
    let [(_first, ours), _second, (mut third, _)] = start(&mut world, [true; 3]).await;
    let real = &sentinels[0].1;
    until("the Sentinel listens", async || {
        TcpStream::connect(("127.0.0.1", port_of(real))).map_err(|error| error.to_string())
    })
    .await;

    let lines = [
        "SENTINEL MASTERS",
        "SENTINEL MASTER mymaster",
        "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster",
        "SENTINEL REPLICAS mymaster",
        "SENTINEL SLAVES mymaster",
        "SENTINEL SENTINELS mymaster",
        "SENTINEL CKQUORUM mymaster",
        "SENTINEL MYID",
        "SENTINEL PENDING-SCRIPTS",
        "SENTINEL",
        "SENTINEL MASTER",
        "SENTINEL MASTERS x",
        "SENTINEL nothing",
        "ROLE",
        "PING",
        "INFO sentinel",
        "INFO replication keyspace",
        "CLIENT SETNAME x",
        "CLIENT TRACKING ON OPTIN",
        "COMMAND INFO get",
        "PUBLISH +switch-master x",
        "SPUBLISH a b",
        "GET k",
        "SELECT 0",
        "EVAL x 0",
        "CONFIG GET x",
        "CLUSTER INFO",
    ];
    until_alike([&ours, real], &lines).await;
    until_reply(&ours, "INFO server", "redis_mode:sentinel").await;

    let listeners =
        [(listen(&ours), replica(&third.url)), (listen(real), replica(&replicas[1].url))];
    third.kill();
    replicas.pop();
    for (mut listener, dead) in listeners {
        until_event(&mut listener, &format!("+sdown {dead} @ mymaster 127.0.0.1 "));
    }
    for url in [&ours, real] {
        for part in ["flags s_down,slave,disconnected ", " s-down-time "] {
            until_reply(url, "SENTINEL REPLICAS mymaster", part).await;
        }
    }
}
