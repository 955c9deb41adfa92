//! In a healthy but slow cluster, a client has abandoned a write only if it has waited in vain.
//!
//! A client that sends and closes at once loses no write. The write of a client that times out is
//! not late. [`abandoned_writes`](super::abandoned_writes) has the tests with outages.

use std::fs;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use redis::Cmd;
use tokio::time::sleep;

use crate::cluster::nodes::node;
use crate::common::group::Group;
use crate::common::link::Link;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;
use crate::redis::connections::Raw;
use crate::redis::overload::build_disk_faults;

/// A client's timeout.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The speed of a thin link in bytes per second, and the size of a value that occupies it for 4 s.
const THIN_SPEED: u32 = 1_000_000;
const BULK_BYTES: usize = 4_000_000;

/// Shards of one replica, which a coordinator reaches through links.
struct LinkedCluster {
    coordinator: Node,
    groups: Vec<Group>,
    links: Vec<Link>,
    world: World,
}

impl LinkedCluster {
    async fn start(names: &[&str], speed: Option<u32>) -> Self {
        let mut world = World::new();
        let mut groups = Vec::new();
        let mut links = Vec::new();
        for name in names {
            let mut group = world.group(name, 1, &["--id", name]);
            links.push(world.link(&mut group, 0, speed).await);
            group.start_all();
            group.until_ready().await;
            groups.push(group);
        }

        let coordinator = world.start_coordinator(&groups).await;
        assert_eq!(connect(&coordinator.url).call("SET warm up"), "OK");
        Self { coordinator, groups, links, world }
    }

    /// Sends a large value, and returns its client once the value occupies the first link.
    async fn fill_link(&self) -> Raw {
        let carried = || self.links[0].bytes.load(Relaxed);
        let before = carried();
        let import = Cmd::set("bulk", vec![b'x'; BULK_BYTES]).get_packed_command();
        let importer = Raw::sending(&self.coordinator.url, import);

        until("the transfer has begun", async || {
            if carried() > before + BULK_BYTES / 20 { Ok(()) } else { Err("not yet".to_owned()) }
        })
        .await;
        importer
    }
}

/// A shard whose syncs take this many milliseconds, and its coordinator.
async fn with_slow_disk(world: &mut World, sync_ms: usize) -> (Group, Node) {
    build_disk_faults(world).await;
    let mut group = world.group("red", 1, &[]);
    group.nodes[0].launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
    group.start_all();
    group.until_ready().await;

    let coordinator = world.start_coordinator([&group]).await;
    assert_eq!(connect(&coordinator.url).call("SET warm up"), "OK");
    fs::write(world.directory().join("slow"), vec![0; sync_ms]).expect("a file");
    (group, coordinator)
}

/// A cluster of one node, whose syncs hang during [`stall_disk`].
async fn lone_node(world: &mut World) -> Node {
    build_disk_faults(world).await;
    let port = world.port();
    let mut node = node(world, 1, port, &format!("127.0.0.1:{port}"), &[]);
    node.launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
    world.start(&mut node).await;
    assert_eq!(connect(&node.url).call("SET warm up"), "OK");
    node
}

/// Lets all syncs hang while `clients` runs.
async fn stall_disk(world: &World, clients: impl Future<Output = ()>) {
    let stall = world.directory().join("stall");
    fs::write(&stall, "").expect("a file");
    clients.await;
    fs::remove_file(stall).expect("the disk goes on");
}

async fn dropped(world: &World, url: &str) -> f64 {
    let metrics = Metrics::of(&world.http, url).await;
    metrics.value("sage_abandoned_writes_total").expect("the metric exists")
}

/// Checks that all writes of `send_and_close` execute. They must push `count` elements to `list`.
///
/// A busy machine can hold the client up between its last byte and its close, or the server for as
/// long as a gap. So a round in which the server reports a drop is repeated, but only twice.
async fn assert_all_execute(
    world: &World,
    url: &str,
    count: usize,
    send_and_close: impl AsyncFn(),
) {
    let mut reader = connect(url);
    let mut lengths = Vec::new();
    for _ in 0..3 {
        reader.call("DEL list");
        let dropped_before = dropped(world, url).await;
        send_and_close().await;

        let expected = format!(":{count}");
        let length = until("each write is executed or dropped", async || {
            let length = reader.call("LLEN list");
            let is_decided = length == expected || dropped(world, url).await > dropped_before;
            if is_decided { Ok(length) } else { Err(length) }
        })
        .await;
        if length == expected {
            return;
        }
        lengths.push(length);
    }
    panic!("only {lengths:?} of {count} writes were executed");
}

/// This many commands of 100 bytes, so that a close is stuck behind 3,000 of them.
fn pushes(count: usize) -> String {
    format!("RPUSH list {}\r\n", "x".repeat(87)).repeat(count)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_client_may_send_and_close_behind_a_slow_script() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;

    assert_all_execute(&world, url, 3000, async || {
        let script = "EVAL \"redis.call('del', KEYS[1]) while true do end\" 1 list\r\n";
        let mut neighbour = Raw::sending(url, script);
        // The script runs for seconds, and no command shows that it has begun.
        sleep(TIMEOUT / 2).await;
        drop(Raw::sending(url, format!("CLIENT REPLY OFF\r\n{}", pushes(3000))));
        neighbour.expect("-");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_client_may_send_and_close_behind_an_import() {
    let cluster = LinkedCluster::start(&["red"], Some(THIN_SPEED)).await;
    let url = &cluster.coordinator.url;

    assert_all_execute(&cluster.world, url, 50, async || {
        let mut importer = cluster.fill_link().await;
        // The command of the node ends the first request.
        drop(Raw::sending(url, format!("{0}CLIENT SETNAME a\r\n{0}", pushes(25))));
        importer.expect("+OK");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_client_may_send_and_close_its_sending_side_with_a_slow_disk() {
    let mut world = World::new();
    let (_group, coordinator) = with_slow_disk(&mut world, 600).await;
    let url = &coordinator.url;

    assert_all_execute(&world, url, 3000, async || {
        let mut client = Raw::sending(url, pushes(3000) + "BLPOP empty 0\r\n");
        client.half_close();
        // This returns, because the blocking command of a closed client never waits.
        client.rest();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_client_may_send_a_cross_shard_transaction_and_close_over_long_links() {
    let cluster = LinkedCluster::start(&["red", "green"], None).await;
    let url = &cluster.coordinator.url;
    for link in &cluster.links {
        link.conditions.lock().round_trip = Duration::from_millis(300);
    }

    assert_all_execute(&cluster.world, url, 1, async || {
        let spread = "MSET a 1 b 1 c 1 d 1 e 1 f 1 g 1 h 1 i 1 j 1 k 1 l 1";
        drop(Raw::sending(url, format!("MULTI\r\n{spread}\r\nRPUSH list x\r\nEXEC\r\n")));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_execute_although_their_replies_cannot_be_sent() {
    let mut world = World::new();
    let port = world.port();
    let args = ["node", "--port", &port.to_string(), "--requirepass", "a-long-secret-password"];
    let mut node = world.server(port, &args);
    world.start(&mut node).await;
    let mut reader = connect(&node.url);
    assert_eq!(reader.call("AUTH a-long-secret-password"), "OK");
    assert_eq!(reader.call("SELECT 1"), "OK");

    let value = "x".repeat(2000);
    for _ in 0..30 {
        let login = "AUTH a-long-secret-password\r\nSELECT 1";
        drop(Raw::sending(&node.url, format!("{login}\r\nRPUSH list {value}\r\n")));
        assert_ne!(reader.call("BLPOP list 20"), "nil");
    }
}

/// Such a client shares its connection among threads, and sends until its first command times out.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_close_right_after_a_command_is_not_early_if_an_earlier_one_has_waited() {
    let mut world = World::new();
    let (_group, coordinator) = with_slow_disk(&mut world, 2500).await;

    let mut client = Raw::sending(&coordinator.url, "SET first 1\r\n");
    sleep(TIMEOUT).await;
    client.send("SET last 1\r\n");
    client.half_close();

    client.expect("+OK");
    client.expect("-UNAVAILABLE ");
    assert_eq!(connect(&coordinator.url).call("EXISTS last"), ":0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_write_that_waits_for_a_thin_link_is_dropped_and_logged_if_its_client_times_out() {
    let cluster = LinkedCluster::start(&["red"], Some(THIN_SPEED)).await;
    let url = &cluster.coordinator.url;
    let mut departed = connect(url);
    let address = departed.socket().local_addr().expect("an address");

    let mut importer = cluster.fill_link().await;
    departed.send("SET k old");
    let mut patient = Raw::sending(url, "INCR patient\r\n");
    sleep(TIMEOUT).await;
    drop(departed);
    cluster.world.http.put(cluster.groups[0].url(0), "k", "new").await.expect(200);

    importer.expect("+OK");
    patient.expect(":1");
    patient.send("INCR patient\r\n");
    patient.expect(":2");
    assert_eq!(connect(url).call("GET k"), "new");

    until("the log names the client", async || {
        let log = fs::read_to_string(cluster.coordinator.launch.log()).expect("a log");
        let mut drops = log.lines().filter(|line| line.contains("dropped the writes"));
        if drops.any(|line| line.contains(&address.to_string())) { Ok(()) } else { Err(log) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn patient_clients_make_progress_on_a_long_link_that_is_always_full() {
    let cluster = LinkedCluster::start(&["red"], Some(THIN_SPEED)).await;
    let url = &cluster.coordinator.url;
    cluster.links[0].conditions.lock().round_trip = Duration::from_millis(300);

    // Each importer sends its next value as soon as it has a reply.
    let import = Cmd::set("bulk", vec![b'x'; 300_000]).get_packed_command();
    let mut importers = [(); 4].map(|()| Raw::sending(url, &import));
    let mut patient = connect(url);
    for round in 1..=3 {
        patient.send("INCR patient");
        for importer in &mut importers {
            importer.expect("+OK");
            importer.send(&import);
        }
        assert_eq!(patient.next(), format!(":{round}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_small_transaction_does_not_wait_for_a_large_one_that_follows_it() {
    let cluster = LinkedCluster::start(&["red", "green"], Some(THIN_SPEED)).await;
    let url = &cluster.coordinator.url;
    let carried = || cluster.links.iter().map(|link| link.bytes.load(Relaxed)).sum::<usize>();
    for link in &cluster.links {
        link.conditions.lock().round_trip = Duration::from_millis(300);
    }

    let mut pairs: Vec<_> = (0..12).map(|key| (key, vec![b'x'])).collect();
    let small = Cmd::mset(&pairs).get_packed_command();
    pairs[0].1 = vec![b'x'; BULK_BYTES];
    let large = Cmd::mset(&pairs).get_packed_command();

    // The large one arrives during the first round trip of the small one.
    let mut client = Raw::sending(url, small);
    let _importer = Raw::sending(url, large);
    client.expect("+OK");
    assert!(carried() < BULK_BYTES, "{} bytes went first", carried());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_lone_node_with_a_stalled_disk_drops_writes_only_if_their_client_has_timed_out() {
    let mut world = World::new();
    let node = lone_node(&mut world).await;
    let url = &node.url;

    // Like ioredis, the client has several commands in flight, and reconnects to the same node.
    let mut old = Raw::connect(url).expect("connected");
    let mut new = Raw::connect(url).expect("connected");
    stall_disk(&world, async {
        old.send("SET first 1\r\n");
        sleep(TIMEOUT).await;
        old.send("SET k old\r\n");
        old.half_close();
        new.send("SET k new\r\n");
    })
    .await;
    new.expect("+OK");
    old.expect("+OK");
    old.expect("-UNAVAILABLE ");
    assert_eq!(connect(url).call("GET k"), "new");

    assert_all_execute(&world, url, 3000, async || {
        stall_disk(&world, async {
            drop(Raw::sending(url, pushes(3000)));
            sleep(TIMEOUT).await;
        })
        .await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_close_during_a_stall_is_early_only_if_replies_are_off_at_the_end() {
    let mut world = World::new();
    let (_group, coordinator) = with_slow_disk(&mut world, 0).await;
    let url = &coordinator.url;

    // The last command is several batches behind the one that stalls.
    let log_and_close = async |last: &str| {
        let mut logger = Raw::connect(url).expect("connected");
        stall_disk(&world, async {
            logger.send("CLIENT REPLY OFF\r\nRPUSH list x\r\n");
            sleep(TIMEOUT).await;
            logger.send("RPUSH list x\r\n".repeat(2499) + last);
            logger.half_close();
        })
        .await;
        logger.rest();
    };

    for last in ["CLIENT REPLY ON\r\n", "RESET\r\n", "RPUSH list cut-o"] {
        log_and_close(last).await;
        assert_eq!(connect(url).call("LPOP list 2"), "[x]", "{last}");
    }
    assert_all_execute(&world, url, 2500, async || log_and_close("").await).await;
}
