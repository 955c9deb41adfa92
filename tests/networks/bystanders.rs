//! One client's slow transfers prolong no wait for a peer that has failed.

use std::fs;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use futures::future::join_all;
use redis::{Commands, RedisResult, cmd};
use rustix::process::Signal;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::cluster::nodes::nodes;
use crate::common::group::Group;
use crate::common::link::Link;
use crate::common::node::Node;
use crate::common::process::Process;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis, sage};
use crate::redis::connections::Raw;
use crate::redis::overload::build_disk_faults;

/// A wait that follows the bystander takes a minute or more.
const WAIT_MAX: Duration = Duration::from_secs(25);

/// A group of one replica behind a thin link, and one of its keys.
struct Shard {
    group: Group,
    link: Link,
    key: String,
}

impl Shard {
    async fn start(world: &mut World, name: &str) -> Self {
        let mut group = world.group(name, 1, &["--id", name]);
        let launch = &mut group.nodes[0].launch;
        launch.directory = world.directory().join(format!("home-{name}"));
        fs::create_dir(&launch.directory).expect("a directory");
        launch.env.push(("LD_PRELOAD".into(), "../stall.so".into()));

        let link = world.link(&mut group, 0, Some(2_000_000)).await;
        group.start_all();
        group.until_ready().await;
        Self { group, link, key: String::new() }
    }

    /// The disk hangs while this file exists.
    fn stall_file(&self) -> PathBuf {
        self.group.nodes[0].launch.directory.join("stall")
    }

    async fn last_index(&self) -> Option<u64> {
        self.group.status(0).await.expect("a status").last_index
    }
}

/// Two shards, and a coordinator through which a bystander keeps sending large queries to red.
struct Cluster {
    red: Shard,
    green: Shard,
    coordinator: Node,
    world: World,
}

impl Cluster {
    async fn start() -> Self {
        let mut world = World::new();
        build_disk_faults(&world).await;
        let mut red = Shard::start(&mut world, "red").await;
        let mut green = Shard::start(&mut world, "green").await;
        let coordinator = world.start_coordinator([&red.group]).await;
        let url = &coordinator.url;
        world.sage(url, &["ring", "add", green.group.url(0)]).await.exited(0);

        for key in 0..32 {
            let route = world.http.json(&format!("{url}/route?key={key}")).await.to_string();
            let owner = if route.contains("\"green\"") { &mut green } else { &mut red };
            owner.key = key.to_string();
        }

        // The thread ends with the coordinator.
        let mut bystander = redis(url);
        let set = format!("{{{}}}set", red.key);
        thread::spawn(move || {
            let member = "m".repeat(1 << 20);
            while bystander.sismember::<_, _, bool>(&set, &member).is_ok() {}
        });
        until("the coordinator knows of a slow transfer", async || {
            let health = world.http.json(&format!("{url}/health")).await;
            if health["delayed"] == true { Ok(()) } else { Err(health.to_string()) }
        })
        .await;
        Self { red, green, coordinator, world }
    }

    fn set_both(&self) -> String {
        format!("MSET {} v {} v", self.red.key, self.green.key)
    }

    async fn call(&self, line: String) -> RedisResult<()> {
        let mut client = redis(&self.coordinator.url);
        let args: Vec<&str> = line.split(' ').collect();
        let command = cmd(args[0]).arg(&args[1..]).clone();
        let reply = timeout(WAIT_MAX, spawn_blocking(move || command.exec(&mut client))).await;
        reply.unwrap_or_else(|_| panic!("no reply to {line}")).expect("ran")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_coordinator_that_is_killed_or_frozen_loses_its_locks() {
    let mut cluster = Cluster::start().await;
    for signal in [Signal::KILL, Signal::STOP] {
        let mut victim = cluster.world.start_coordinator([&cluster.red.group]).await;
        let Cluster { red, green, world, .. } = &cluster;
        for shard in [red, green] {
            world.http.put(&victim.url, &shard.key, "opens a session").await.expect(200);
        }

        // One shard prepares, and the other has its lock only in memory.
        for shard in [red, green] {
            fs::write(shard.stall_file(), "").expect("a file");
        }
        let logs = async || (red.last_index().await, green.last_index().await);
        let before = logs().await;
        let mut client = connect(&victim.url);
        client.send(&cluster.set_both());
        until("a shard prepares", async || {
            if logs().await == before { Err("no new entry".into()) } else { Ok(()) }
        })
        .await;
        victim.process.as_mut().expect("it runs").signal(signal);
        for shard in [red, green] {
            fs::remove_file(shard.stall_file()).expect("removed");
        }

        cluster.call(cluster.set_both()).await.expect("the keys are unlocked");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn the_move_of_a_killed_coordinator_is_taken_over() {
    let Cluster { red, green, mut coordinator, mut world } = Cluster::start().await;
    let mut victim = world.start_coordinator([&red.group]).await;
    world.http.put(green.group.url(0), &green.key, &"v".repeat(3 << 20)).await.expect(200);

    // Only the victim can begin the move.
    let survivor = coordinator.process.as_mut().expect("it runs");
    survivor.signal(Signal::STOP);
    green.link.bytes.store(0, Relaxed);
    let remove = world.launch("remove", sage(), &["ring", "remove", "green", "--url", &victim.url]);
    let _request = Process::start(&remove).expect("started");
    until("the value is on its way", async || {
        let bytes = green.link.bytes.load(Relaxed);
        if bytes > 1 << 20 { Ok(()) } else { Err(format!("{bytes} bytes")) }
    })
    .await;
    victim.kill();
    survivor.signal(Signal::CONT);

    until("the key has moved", async || {
        world.http.get(red.group.url(0), &green.key).await.check(200)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn commands_for_an_unreachable_shard_fail_in_time() {
    let mut cluster = Cluster::start().await;
    cluster.green.group.kill(0);
    let key = &cluster.green.key;
    cluster.call(format!("GET {key}")).await.expect_err("unreachable");

    let lines = [format!("SET {key} v"), cluster.set_both(), "DBSIZE".into(), "FLUSHDB".into()];
    for reply in join_all(lines.map(|line| cluster.call(line))).await {
        reply.expect_err("unreachable");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_participant_whose_disk_hangs_does_not_keep_the_locks_of_others() {
    let cluster = Cluster::start().await;
    let Cluster { red, green, coordinator, world } = &cluster;
    for shard in [red, green] {
        world.http.put(&coordinator.url, &shard.key, "opens a session").await.expect(200);
    }

    // The shard with the higher id prepares, and the other has its lock only in memory.
    let id = async |shard: &Shard| shard.group.status(0).await.expect("a status").group;
    let (hung, healthy) = if id(red).await > id(green).await { (red, green) } else { (green, red) };
    fs::write(hung.stall_file(), "").expect("a file");
    let before = hung.last_index().await;
    let mut client = connect(&coordinator.url);
    client.send(&cluster.set_both());
    until("the shard prepares", async || {
        if hung.last_index().await == before { Err("no new entry".into()) } else { Ok(()) }
    })
    .await;

    cluster.call(format!("SET {} w", healthy.key)).await.expect("the key is unlocked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_write_to_a_hung_disk_times_out() {
    let Cluster { red, coordinator, world, .. } = &Cluster::start().await;
    world.http.put(&coordinator.url, &red.key, "opens a session").await.expect(200);
    fs::write(red.stall_file(), "").expect("a file");

    let put = timeout(WAIT_MAX, world.http.put(&coordinator.url, &red.key, "v")).await;
    put.expect("a response in time").expect(504);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn without_a_majority_flushall_fails_as_soon_as_other_writes() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([3]).await;
    let mut client = redis(&coordinator.url);
    client.set::<_, _, ()>("k", "v").expect("written");
    for follower in group.others(group.leader().await) {
        group.kill(follower);
    }

    let sent = Instant::now();
    cmd("FLUSHALL").exec(&mut client).expect_err("no majority");
    assert!(sent.elapsed() < WAIT_MAX, "{:?}", sent.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn without_a_majority_changes_of_settings_and_users_fail_as_soon_as_other_writes() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &[]).await;
    let commands = ["CONFIG SET redeliver-keys jobs", "ACL SETUSER ann on"];
    let mut clients = commands.map(|_| [(); 2].map(|()| Raw::sending(&nodes[0].url, "")));
    assert_eq!(connect(&nodes[0].url).call("SET k v"), "OK");

    // The node has not noticed the outage yet, and so sends each change to the leader.
    for node in &mut nodes[1..] {
        node.process.as_mut().expect("it runs").signal(Signal::STOP);
    }
    let sent = Instant::now();
    for (command, clients) in commands.iter().zip(&mut clients) {
        for client in clients {
            client.send(format!("{command}\r\n"));
        }
    }

    for (command, clients) in commands.iter().zip(&mut clients) {
        for client in clients {
            let reply = client.line();
            assert!(reply.starts_with('-'), "{command}: {reply}");
            assert!(sent.elapsed() < WAIT_MAX, "{command}: {:?}", sent.elapsed());
        }
    }
}
