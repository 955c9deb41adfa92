//! Each path carries a large value over thin links, with default flags, and no hop sends it twice.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use rand::distr::{Alphanumeric, SampleString};
use redis::{Cmd, FromRedisValue, cmd};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::common::group::Group;
use crate::common::link::Link;
use crate::common::node::Node;
use crate::common::process::Process;
use crate::common::until::{in_time, until};
use crate::common::world::{World, port_of, redis, sage};
use crate::redis::migration::start_redis;

/// The size of a value in bytes, and the speed of the links in bytes per second.
#[derive(Clone, Copy)]
struct Scale {
    bytes: usize,
    speed: u32,
}

/// 24 MB at 20 Mbit/s.
const FULL: Scale = Scale { bytes: 24_000_000, speed: 2_500_000 };
/// Each hop still takes longer than the default timeout. With a smaller value, the polls of the
/// coordinators would look like a part of it that was resent.
const SMALL: Scale = Scale { bytes: 7_200_000, speed: 1_500_000 };

struct Thin {
    links: Vec<Link>,
    speed: u32,
    /// Compression doesn't shorten it.
    value: String,
    world: World,
}

impl Thin {
    fn new(Scale { bytes, speed }: Scale) -> Self {
        let value = Alphanumeric.sample_string(&mut rand::rng(), 100_000).repeat(bytes / 100_000);
        Self { links: Vec::new(), speed, value, world: World::new() }
    }

    /// A group that other processes reach only through thin links.
    async fn group(&mut self, name: &str, replicas: usize, flags: &[&str]) -> Group {
        let mut group = self.world.group(name, replicas, &[&["--id", name], flags].concat());
        for at in 0..replicas {
            self.links.push(self.world.link(&mut group, at, Some(self.speed)).await);
        }
        group.start_all();
        group.until_ready().await;
        group
    }

    /// Unlike a node, a coordinator accepts only 8 MiB by default.
    async fn coordinator(&mut self, groups: &[Group]) -> Node {
        let mut node = self.world.coordinator(groups.iter().flat_map(Group::urls));
        node.launch.args.extend(["--max-value-size".into(), "64MiB".into()]);
        self.world.start(&mut node).await;
        node
    }

    /// The URLs of three thin links to a server.
    async fn three_urls(&mut self, url: &str) -> String {
        let mut urls = Vec::new();
        for _ in 0..3 {
            let link = Link::open(self.world.port(), port_of(url), Some(self.speed)).await;
            urls.push(link.url.clone());
            self.links.push(link);
        }
        urls.join(",")
    }

    /// Stores the value before the transfer under test, however busy the machine is.
    async fn store(&self, url: &str, key: &str) {
        let url = format!("{url}/kv?key={key}&timeout=60s");
        self.world.http.call("PUT", &url, self.value.clone()).await.expect(200);
    }

    /// Checks that the value has crossed this many links since the last check, and each only once.
    async fn assert_hops(&self, hops: usize) {
        let size = self.value.len();
        until("the value has crossed its links", async || {
            let bytes: Vec<_> = self.links.iter().map(|link| link.bytes.load(Relaxed)).collect();
            assert!(bytes.iter().all(|bytes| *bytes <= size * 3 / 2), "resent: {bytes:?}");
            let crossed = bytes.iter().filter(|bytes| **bytes >= size).count();
            if crossed == hops { Ok(()) } else { Err(format!("{bytes:?}")) }
        })
        .await;
        for link in &self.links {
            link.bytes.store(0, Relaxed);
        }
    }

    /// Runs `large` beside small writes, all of which must succeed.
    async fn beside_writes<T>(&self, url: &str, large: impl Future<Output = T>) -> T {
        let small = async {
            loop {
                self.world.http.put(url, "small", "v").await.expect(200);
                sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            result = large => result,
            never = small => never,
        }
    }

    /// A key of the group with this name.
    async fn key_of(&self, url: &str, group: &str) -> String {
        for key in 0..1000 {
            let route = self.world.http.json(&format!("{url}/route?key={key}")).await;
            if route.to_string().contains(&format!("\"{group}\"")) {
                return key.to_string();
            }
        }
        panic!("{group} owns no key")
    }
}

async fn call<T: FromRedisValue + Send + 'static>(url: &str, command: &Cmd) -> T {
    let mut client = redis(url);
    let command = command.clone();
    in_time(spawn_blocking(move || command.query(&mut client)))
        .await
        .expect("ran")
        .expect("a reply")
}

async fn through_a_follower(scale: Scale) {
    let mut thin = Thin::new(scale);
    let group = thin.group("red", 3, &[]).await;
    let leader = group.url(group.leader().await);
    let follower = group.url(group.follower().await);
    let http = &thin.world.http;

    let put = thin.beside_writes(follower, http.put(follower, "k", &thin.value));
    thin.beside_writes(leader, put).await.expect(200);
    thin.assert_hops(3).await;

    let read = thin.beside_writes(follower, http.get(follower, "k")).await.expect(200);
    assert!(read.json()["value"] == thin.value);
    thin.assert_hops(1).await;
}

async fn across_shards(scale: Scale) {
    let mut thin = Thin::new(scale);
    let groups = [thin.group("red", 2, &[]).await, thin.group("green", 2, &[]).await];
    let coordinator = thin.coordinator(&groups).await;
    let _resolver = thin.coordinator(&groups).await;
    let url = &coordinator.url;
    let red = thin.key_of(url, "red").await;
    let green = thin.key_of(url, "green").await;

    // Once, the shard with the small value prepares, and waits for the other one's decision.
    for (large, small) in [(&red, &green), (&green, &red)] {
        let set = Cmd::mset(&[(large, thin.value.as_str()), (small, "v")]);
        thin.beside_writes(url, call::<()>(url, &set)).await;
        thin.assert_hops(2).await;
    }

    let values: Vec<String> = call(url, cmd("MGET").arg(&red).arg(&green)).await;
    assert!(values == ["v", &thin.value]);
    thin.assert_hops(1).await;
}

async fn to_another_shard(scale: Scale) {
    let mut thin = Thin::new(scale);
    let groups = [thin.group("red", 2, &[]).await, thin.group("green", 1, &[]).await];
    let coordinator = thin.coordinator(&groups[..1]).await;
    let _rival = thin.coordinator(&groups[..1]).await;
    let url = &coordinator.url;
    thin.world.sage(url, &["ring", "add", groups[1].url(0)]).await.exited(0);
    let key = thin.key_of(url, "green").await;
    thin.store(groups[1].url(0), &key).await;
    thin.assert_hops(0).await;

    thin.world.sage(url, &["ring", "remove", "green"]).await.exited(0);
    thin.assert_hops(3).await;
    let leader = groups[0].url(groups[0].leader().await);
    assert!(thin.world.http.get(leader, &key).await.expect(200).json()["value"] == thin.value);
}

async fn backup_and_restore(scale: Scale, replicas: usize) {
    let mut thin = Thin::new(scale);
    let group = thin.group("red", replicas, &[]).await;
    let leader = group.url(group.leader().await);
    let urls = thin.three_urls(leader).await;
    thin.store(leader, "k").await;
    thin.assert_hops(replicas - 1).await;

    thin.world.sage(&urls, &["backup", "all.jsonl"]).await.exited(0);
    thin.assert_hops(2).await;

    thin.world.http.delete(leader, "k").await.expect(200);
    thin.world.sage(&urls, &["restore", "all.jsonl"]).await.exited(0);
    thin.assert_hops(replicas).await;

    assert!(thin.world.sage(&urls, &["get", "k"]).await.exited(0).trim_end() == thin.value);
    thin.assert_hops(1).await;
}

async fn from_the_client(scale: Scale) {
    let mut thin = Thin::new(scale);
    let group = thin.group("red", 3, &[]).await;
    let follower = group.url(group.follower().await);
    let urls = thin.three_urls(follower).await;
    let client = sagedb_client::Client::new(urls.split(',')).expect("a client");

    client.put("k", sagedb_types::value::Value::text(&thin.value)).await.expect("written");
    thin.assert_hops(4).await;

    assert!(client.get("k").await.expect("read").expect("found").value.content() == thin.value);
    thin.assert_hops(2).await;
}

/// The paths run at the same time, because they mostly wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_transfer_outlasts_the_default_timeouts_and_is_sent_once() {
    tokio::join!(
        Box::pin(through_a_follower(SMALL)),
        Box::pin(to_another_shard(SMALL)),
        Box::pin(backup_and_restore(SMALL, 1)),
        Box::pin(trickle()),
    );
}

/// A body that advances too slowly is refused.
async fn trickle() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &[]).await;
    let socket = TcpStream::connect(("127.0.0.1", port_of(group.url(0)))).await.expect("connected");
    let (mut responses, mut requests) = socket.into_split();
    let head = "PUT /kv?key=k HTTP/1.1\r\nhost: localhost\r\ncontent-length: 8000000\r\n\r\n";
    requests.write_all(head.as_bytes()).await.expect("sent");
    requests.write_all(&vec![b'x'; 4_000_000]).await.expect("sent");
    tokio::spawn(async move {
        while requests.write_all(b"x").await.is_ok() {
            sleep(Duration::from_millis(100)).await;
        }
    });

    let mut status = [0; 12];
    in_time(responses.read_exact(&mut status)).await.expect("a response");
    assert_eq!(&status, b"HTTP/1.1 503");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_requested_handover_succeeds_although_large_entries_are_on_their_way() {
    let mut thin = Thin::new(SMALL);
    let group = thin.group("red", 2, &[]).await;
    let leader = group.leader().await;
    let successor = group.follower().await;
    let url = group.url(leader);
    let link = &thin.links[successor];
    let http = &thin.world.http;

    // A new leader learns only from an acknowledgment that its follower lacks few entries. So the
    // log has many small entries, and two large ones.
    for _ in 0..50 {
        http.put(url, "small", "v").await.expect(200);
    }
    let lead = async {
        until("the transfer has begun", async || {
            let bytes = link.bytes.load(Relaxed);
            if bytes >= thin.value.len() / 10 { Ok(()) } else { Err(format!("{bytes} bytes")) }
        })
        .await;
        thin.world.sage(url, &["member", "lead", &link.url]).await.exited(0);
    };

    // The first handover fails, which may end the writes with an error.
    tokio::join!(http.put(url, "a", &thin.value), http.put(url, "b", &thin.value), lead);
    assert_eq!(group.leader().await, successor);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes 30 s"]
async fn long_run_a_follower_forwards_24_mb_once() {
    through_a_follower(FULL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute"]
async fn long_run_a_cross_shard_command_sends_24_mb_once() {
    across_shards(FULL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes 40 s"]
async fn long_run_a_move_sends_24_mb_once() {
    to_another_shard(FULL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute"]
async fn long_run_a_backup_and_a_restore_send_24_mb_once() {
    backup_and_restore(FULL, 3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes a minute"]
async fn long_run_the_client_sends_and_gets_24_mb_once() {
    from_the_client(FULL).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes 30 s"]
async fn long_run_a_snapshot_sends_24_mb_once() {
    let mut thin = Thin::new(FULL);
    let purging = ["--snapshot-log-size", "65536", "--keep-log-entries", "0"];
    let mut group = thin.group("red", 3, &purging).await;
    let leader = group.leader().await;
    let behind = group.follower().await;
    group.kill(behind);
    thin.store(group.url(leader), "k").await;
    thin.assert_hops(1).await;
    let stored = group.status(leader).await.expect("a status").applied.map(|id| id.index);
    thin.world.http.put(group.url(leader), "more log", &thin.value[..100_000]).await.expect(200);
    until("the entry is purged", async || {
        let status = group.status(leader).await?;
        if status.purged >= stored { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;

    group.start(behind);
    group.until_caught_up(behind).await;
    thin.assert_hops(1).await;
    assert_eq!(group.log(behind).matches("receiving a snapshot").count(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes over a minute"]
async fn long_run_a_migration_sends_24_mb_once() {
    let mut thin = Thin::new(FULL);
    let old = start_redis(&mut thin.world, &[]).await;
    let group = thin.group("red", 2, &[]).await;
    let coordinator = thin.coordinator(std::slice::from_ref(&group)).await;
    let urls = thin.three_urls(&coordinator.url).await;
    call::<()>(&old.url, &Cmd::set("loaded", &thin.value)).await;

    let launch = thin.world.launch("migrate", sage(), &["migrate", &old.url, "--url", &urls]);
    let _migration = Process::start(&launch).expect("started");
    thin.assert_hops(3).await;

    call::<()>(&old.url, &Cmd::set("followed", &thin.value)).await;
    thin.assert_hops(3).await;
    until("both values are stored", async || {
        let keys: u64 = call(&coordinator.url, &cmd("DBSIZE")).await;
        if keys == 2 { Ok(()) } else { Err(format!("{keys} keys")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes 15 s"]
async fn long_run_a_watcher_catches_up_with_24_mb_once() {
    let mut thin = Thin::new(FULL);
    let group = thin.group("red", 1, &[]).await;
    let coordinator = thin.coordinator(std::slice::from_ref(&group)).await;
    let http = &thin.world.http;
    let before = http.put(group.url(0), "other", "v").await.expect(200);
    // The start of a watch checks its first changes, and so reads them twice.
    http.put(group.url(0), "k", "v").await.expect(200);
    thin.store(group.url(0), "k").await;

    let since = before.header("x-sage-index").expect("a position");
    let url = format!("{}/watch?key=k&since={since}", coordinator.url);
    let mut events = http.client.get(url).send().await.expect("a stream");
    let mut bytes = 0;
    while bytes < thin.value.len() {
        bytes += events.chunk().await.expect("in time").expect("the watch goes on").len();
    }
    thin.assert_hops(1).await;
}
