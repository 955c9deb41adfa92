//! Clients that wait for changes are not affected by the changes of others, and cause no traffic
//! for them.

use std::net::TcpStream;

use redis::{Commands, cmd, pipe};
use rustix::process::Signal;
use sagedb_client::{WatchOptions, WatchStream, Watched};

use crate::cluster::nodes::nodes;
use crate::common::metrics::Metrics;
use crate::common::resp::{Client, connect};
use crate::common::until::{in_time, until};
use crate::common::world::{World, redis};

const LARGE_BYTES: u32 = 100_000;
const FLOOD_ROUNDS: u32 = 20;

/// One client of each kind that waits for changes, none of them for those of [`flood`].
struct Bystanders {
    subscriber: Client<TcpStream>,
    events: Client<TcpStream>,
    tracker: Client<TcpStream>,
    blocked: Client<TcpStream>,
    watch: WatchStream,
}

impl Bystanders {
    async fn at(url: &str) -> Self {
        let [mut subscriber, mut events, mut tracker, mut blocked] = [url; 4].map(connect);
        blocked.send("BLPOP jobs 0");
        assert_eq!(subscriber.call("SUBSCRIBE quiet"), "[subscribe quiet :1]");
        assert_eq!(subscriber.call("PSUBSCRIBE other.*"), "[psubscribe other.* :2]");
        events.call("SUBSCRIBE __keyspace@0__:quiet");
        tracker.call("HELLO 3");
        assert_eq!(tracker.call("CLIENT TRACKING ON"), "OK");
        tracker.call("GET quiet");
        Self { subscriber, events, tracker, blocked, watch: watch(url, "quiet").await }
    }

    /// Checks that all get what [`wake`] has sent.
    async fn check(mut self) {
        assert_eq!(self.subscriber.next(), format!("[message quiet {}]", "m".repeat(2000)));
        assert_eq!(self.events.next(), "[message __keyspace@0__:quiet set]");
        assert!(self.tracker.next().starts_with("invalidate"));
        assert_eq!(self.blocked.next(), "[jobs job]");
        let event = in_time(self.watch.next()).await.expect("a change");
        assert_eq!(event.item.value.map(|value| value.data.len()), Some(2000));
    }
}

async fn watch(url: &str, key: &str) -> WatchStream {
    let options = WatchOptions { keys: vec![Watched::Key(key.into())], since: None };
    sagedb_client::Client::new([url]).expect("a client").watch(options).await.expect("a watch")
}

fn wake(url: &str) {
    let text = "m".repeat(2000);
    let mut commands = pipe();
    commands.publish("quiet", &text).set("quiet", &text).rpush("jobs", &["job", "job"]);
    commands.exec(&mut redis(url)).expect("written");
}

/// Writes large values to the key `loud`, and large messages to that channel.
fn flood(url: &str) {
    let mut client = redis(url);
    let large = "x".repeat(LARGE_BYTES as usize);
    for _ in 0..FLOOD_ROUNDS {
        pipe().set("loud", &large).publish("loud", &large).exec(&mut client).expect("written");
    }
}

/// The bytes that a server has sent on its own port, which excludes the replication of its log.
async fn sent_bytes(world: &World, url: &str) -> f64 {
    Metrics::of(&world.http, url).await.value("sage_sent_bytes_total").expect("a metric")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flood_that_outruns_a_process_ends_only_the_clients_that_wanted_it() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &["--watch-history", "512KiB"]).await;
    let mut slow = world.start_coordinator([&group]).await;
    let other = world.start_coordinator([&group]).await;
    let bystanders = Bystanders::at(&slow.url).await;
    let mut subscriber = connect(&slow.url);
    let mut watch = watch(&slow.url, "loud").await;
    subscriber.call("SUBSCRIBE loud");

    slow.process.as_mut().expect("it runs").signal(Signal::STOP);
    flood(&other.url);
    wake(&other.url);
    flood(&other.url);
    slow.process.as_mut().expect("it runs").signal(Signal::CONT);

    bystanders.check().await;
    let messages = std::iter::repeat_with(|| subscriber.next()).take_while(|it| it != "closed");
    assert!(messages.map(|message| message.len()).all(|bytes| bytes > LARGE_BYTES as usize));
    let mut version = 0;
    while let Ok(event) = in_time(watch.next()).await {
        version += 1;
        assert_eq!((event.item.version, event.item.value.is_some()), (version, true));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_coordinator_gets_only_what_its_clients_wait_for() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let bystanders = Bystanders::at(&coordinator.url).await;
    let before = sent_bytes(&world, group.url(0)).await;
    flood(&coordinator.url);
    wake(&coordinator.url);
    bystanders.check().await;
    let sent = sent_bytes(&world, group.url(0)).await - before;
    assert!(sent < f64::from(LARGE_BYTES * FLOOD_ROUNDS / 4), "the leader has sent {sent} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn a_node_gets_changes_from_its_own_replica() {
    let mut world = World::new();
    let nodes = nodes(&mut world, 3, &[]).await;
    let urls = || nodes.iter().map(|node| &node.url);
    // The leader stands in for a follower that stalls, as on a busy machine.
    until("each value is sent only to the three watchers", async || {
        let mut watches = Vec::new();
        let mut sent = 0.0;
        for url in urls() {
            watches.push(watch(url, "loud").await);
            sent -= sent_bytes(&world, url).await;
        }
        flood(&nodes[0].url);
        for watch in &mut watches {
            for _ in 0..FLOOD_ROUNDS {
                in_time(watch.next()).await.expect("a change");
            }
        }
        for url in urls() {
            sent += sent_bytes(&world, url).await;
        }
        let copies = sent / f64::from(LARGE_BYTES * FLOOD_ROUNDS);
        if copies < 3.5 { Ok(()) } else { Err(format!("{copies} copies")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_history_keeps_few_versions_of_a_string_that_one_request_changes_often() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let mut client = redis(&coordinator.url);
    client.setbit::<_, ()>("bits", 8 << 20, true).expect("written");
    let mut watch = watch(&coordinator.url, "bits").await;
    let script = "for bit = 1, 100 do redis.call('setbit', KEYS[1], bit, 1) end";
    cmd("EVAL").arg(&[script, "1", "bits"]).exec(&mut client).expect("written");
    let memory = group.status(0).await.expect("a status").memory;
    assert!(memory < 64 << 20, "the replica uses {memory} bytes");
    for number in 0..100 {
        let item = in_time(watch.next()).await.expect("a change").item;
        assert_eq!((item.version, item.value.is_some()), (number + 2, number < 16));
    }
}
