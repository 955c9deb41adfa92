//! Cross-shard transactions on hot keys go on sharing commits when some clients leave or fail.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::group_of;
use crate::common::group::Group;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::resp::{Client, connect};
use crate::common::world::{World, port_of};
use crate::redis::overload::build_disk_faults;

/// A client that closes after this time has timed out.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Two shards with syncs of 50 ms, a coordinator, and a key in each shard.
pub(super) struct SlowCluster {
    groups: [Group; 2],
    pub(super) coordinator: Node,
    keys: [String; 2],
    pub(super) world: World,
}

impl SlowCluster {
    pub(super) async fn start() -> Self {
        let mut world = World::new();
        build_disk_faults(&world).await;
        let mut groups = ["red", "green"].map(|name| world.group(name, 1, &["--id", name]));
        for group in &mut groups {
            group.nodes[0].launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
            group.start_all();
        }
        let coordinator = world.start_coordinator(&groups).await;

        let mut keys = [String::new(), String::new()];
        for key in (0..50).map(|number| number.to_string()) {
            let is_green = group_of(&world, &coordinator.url, &key).await == "green";
            keys[usize::from(is_green)] = key;
        }
        let zeros = format!("MSET {} 0 {} 0", keys[0], keys[1]);
        assert_eq!(connect(&coordinator.url).call(&zeros), "OK");

        fs::write(world.directory().join("slow"), [0; 50]).expect("a file");
        Self { groups, coordinator, keys, world }
    }

    /// Makes the disks hang, and returns a client whose transaction keeps the keys locked.
    async fn stall(&self) -> Client<TcpStream> {
        fs::write(self.world.directory().join("stall"), "").expect("a file");
        let holder = self.send(&[self.increment("")]);
        sleep(Duration::from_millis(200)).await;
        holder
    }

    fn resume(&self) {
        fs::remove_file(self.world.directory().join("stall")).expect("removed");
    }

    /// A script that increments both keys, after it has executed `prelude`.
    fn increment(&self, prelude: &str) -> String {
        let script = "redis.call('incr', KEYS[1]) return redis.call('incr', KEYS[2])";
        format!("EVAL \"{prelude} {script}\" 2 {}", self.keys.join(" "))
    }

    /// A transaction that increments both keys.
    fn multi(&self) -> [String; 4] {
        let [first, second] = &self.keys;
        ["MULTI".into(), format!("INCR {first}"), format!("INCR {second}"), "EXEC".into()]
    }

    fn send(&self, commands: &[String]) -> Client<TcpStream> {
        let mut client = connect(&self.coordinator.url);
        assert_eq!(client.call("PING"), "PONG");
        client.send_pipeline(commands).expect("sent");
        client
    }

    /// The length of both logs. A commit adds three or four entries.
    async fn entries(&self) -> u64 {
        let mut entries = 0;
        for group in &self.groups {
            entries += group.status(0).await.expect("a status").last_index.unwrap_or(0);
        }
        entries
    }

    /// The bytes that both shards have written to their logs.
    pub(super) async fn logged_bytes(&self) -> f64 {
        let mut bytes = 0.0;
        for group in &self.groups {
            let metrics = Metrics::of(&self.world.http, group.url(0)).await;
            bytes += metrics.value("sage_wal_batch_bytes_sum").expect("a histogram");
        }
        bytes
    }

    /// The number of increments, after all transactions that are queued.
    fn count(&self) -> usize {
        let script = "assert(redis.call('get', KEYS[1]) == redis.call('get', KEYS[2]))
            return redis.call('get', KEYS[1])";
        let count = connect(&self.coordinator.url).eval(script, &[&self.keys[0], &self.keys[1]]);
        count.parse().expect("both keys have the same number")
    }
}

fn expect_commit(client: &mut Client<TcpStream>) {
    let replies = [(); 4].map(|()| client.next());
    assert!(replies[3].starts_with("[:"), "{replies:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn after_a_stall_the_clients_that_have_stayed_share_their_commits() {
    let cluster = SlowCluster::start().await;
    let before = cluster.entries().await;
    let _holder = cluster.stall().await;

    let mut staying = Vec::new();
    let mut leaving = Vec::new();
    for _ in 0..100 {
        leaving.push(cluster.send(&cluster.multi()));
        staying.push(cluster.send(&cluster.multi()));
    }
    sleep(CLIENT_TIMEOUT).await;
    drop(leaving);
    cluster.resume();

    staying.iter_mut().for_each(expect_commit);
    assert_eq!(cluster.count(), 101);
    let entries = cluster.entries().await - before;
    assert!(entries < 60, "{entries} entries");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_transaction_commits_although_its_clients_keep_leaving() {
    let cluster = SlowCluster::start().await;
    let before = cluster.entries().await;
    let _holder = cluster.stall().await;

    let mut clients = Vec::new();
    for _ in 0..64 {
        clients.push(cluster.send(&cluster.multi()));
    }
    sleep(CLIENT_TIMEOUT).await;
    cluster.resume();

    // One client leaves during each sync.
    while clients.len() > 1 {
        clients.pop();
        sleep(Duration::from_millis(45)).await;
    }

    expect_commit(&mut clients[0]);
    assert!(cluster.count() > 2, "the transaction has waited until all others had left");
    let entries = cluster.entries().await - before;
    assert!(entries < 40, "{entries} entries");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_failing_command_leaves_the_others_their_shared_commits() {
    let cluster = SlowCluster::start().await;
    let [first, second] = &cluster.keys;
    let large = format!("{{{first}}}large");
    let mut client = connect(&cluster.coordinator.url);
    assert_eq!(client.call(&format!("SETRANGE {large} 999999 x")), ":1000000");

    // A script exceeds its memory. A transaction, which shares its steps, has too long a reply.
    let script = vec![cluster.increment("local text = string.rep('x', 2^28)")];
    let mut multi = vec!["MULTI".into(), format!("INCR {second}")];
    multi.extend(vec![format!("GET {large}"); 100]);
    multi.push("EXEC".into());

    for (failing, count) in [(script, 61), (multi, 122)] {
        let before = cluster.entries().await;
        let _holder = cluster.stall().await;
        let mut others = Vec::new();
        for at in 0..60 {
            if at == 30 {
                client.send_pipeline(&failing).expect("sent");
            }
            others.push(cluster.send(&cluster.multi()));
        }
        cluster.resume();

        let replies: Vec<_> = failing.iter().map(|_| client.next()).collect();
        assert_eq!(replies[failing.len() - 1], "ERR");
        others.iter_mut().for_each(expect_commit);
        assert_eq!(cluster.count(), count);
        let entries = cluster.entries().await - before;
        assert!(entries < 80, "{entries} entries");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_pipeline_with_a_failing_script_keeps_its_order_and_shares_commits() {
    let cluster = SlowCluster::start().await;
    let before = cluster.entries().await;

    let mut pipeline = vec![cluster.increment(""); 50];
    pipeline.insert(40, cluster.increment("local text = string.rep('x', 2^28)"));
    let mut client = cluster.send(&pipeline);

    let mut expected: Vec<_> = (1..=50).map(|count| format!(":{count}")).collect();
    expected.insert(40, "ERR".into());
    assert_eq!(pipeline.iter().map(|_| client.next()).collect::<Vec<_>>(), expected);
    let entries = cluster.entries().await - before;
    assert!(entries < 60, "{entries} entries");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn the_http_transactions_of_departed_clients_prepare_nothing() {
    let cluster = SlowCluster::start().await;
    let before = cluster.logged_bytes().await;
    let _holder = cluster.stall().await;

    let value = "v".repeat(10_000);
    let puts = cluster.keys.each_ref().map(|key| json!({"op": "put", "key": key, "value": value}));
    let body = json!({"then": puts}).to_string();
    let head =
        "POST /txn?timeout=60s HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json";
    let request = format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len());

    let mut leaving = Vec::new();
    for _ in 0..40 {
        let address = ("127.0.0.1", port_of(&cluster.coordinator.url));
        let mut socket = TcpStream::connect(address).expect("a connection");
        socket.write_all(request.as_bytes()).expect("sent");
        leaving.push(socket);
    }
    sleep(CLIENT_TIMEOUT).await;
    drop(leaving);
    cluster.resume();

    assert_eq!(cluster.count(), 1);
    let bytes = cluster.logged_bytes().await - before;
    assert!(bytes < 100_000.0, "{bytes} bytes");
}
