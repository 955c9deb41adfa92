//! Ports, directories and data that a server refuses to use when it starts.

use std::net::TcpListener;

use crate::cluster::nodes::nodes;
use rustix::process::Signal;

use crate::common::command::stop;
use crate::common::metrics::Metrics;
use crate::common::process::server_threads;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, port_of};

#[tokio::test]
async fn a_port_in_use_is_refused_before_any_data_is_written() {
    let mut world = World::new();
    let port = world.port();
    let _taken = TcpListener::bind(("127.0.0.1", port)).expect("the port is free");
    let port = port.to_string();
    for args in [&["shard"][..], &["coordinator", "--shards", "http://127.0.0.1:1"], &["dev"]] {
        world.sage("", &[args, &["--port", &port]].concat()).await.refused(&[&port]);
    }
    assert!(!world.directory().join("data").exists());
}

#[tokio::test]
async fn an_unusable_data_directory_is_named_in_the_error() {
    let mut world = World::new();
    let port = world.port().to_string();
    let data = |name: &str| format!("{}/{name}", world.directory().display());
    std::fs::create_dir_all(data("locked/LOCK")).expect("a directory can be created");
    for name in ["wal", "snapshot"] {
        std::fs::create_dir(data(name)).expect("a directory can be created");
        std::fs::write(data(&format!("{name}/{name}")), "").expect("a file can be written");
    }
    // The tests may run as root, who can write everywhere except below a file.
    for (directory, named) in
        [("locked", "LOCK"), ("wal", "wal"), ("snapshot", "snapshot"), ("wal/wal/data", "")]
    {
        let directory = data(directory);
        let ended = world.sage("", &["shard", "--port", &port, "--data", &directory]).await;
        ended.refused(&[format!("{directory}/{named}").trim_end_matches('/')]);
    }
}

#[tokio::test]
async fn data_that_is_in_use_or_of_another_group_is_refused_and_left_intact() {
    let mut world = World::new();
    let mut group = world.start_group("group", 1, &["--id", "red"]).await;
    let port = world.port().to_string();
    let data = group.data(0).display().to_string();
    let args = ["shard", "--port", &port, "--data", &data];
    world.sage("", &args).await.refused(&[&data, "use"]);
    world.http.put(group.url(0), "k", "v").await.expect(200);
    group.kill_all();
    let port = port_of(group.url(0)).to_string();
    let args = ["shard", "--port", &port, "--data", &data, "--id", "blue"];
    world.sage("", &args).await.refused(&["red", "blue"]);
    group.restart_all().await;
    assert_eq!(world.http.get(group.url(0), "k").await.expect(200).json()["value"], "v");

    // A copy replaces the data while the server runs. The server leaves the copy alone.
    group.signal(0, Signal::STOP);
    let replace = format!("set -e; mv {data} {data}-old; cp -a {data}-old {data}");
    world.shell("", &replace).await.exited(0);
    group.signal(0, Signal::CONT);
    let put = async || world.http.put(group.url(0), "k", "w").await;
    until("writes are refused", async || put().await.check(503)).await;
    world.shell("", &format!("set -e; rm -r {data}; mv {data}-old {data}")).await.exited(0);
    until("writes succeed", async || put().await.check(200)).await;
    assert_eq!(stop(&mut group.nodes[0], Signal::TERM).await, Some(0));
    group.restart_all().await;
    assert_eq!(world.http.get(group.url(0), "k").await.expect(200).json()["value"], "w");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_whose_only_directory_is_gone_starts_empty_only_on_request() {
    let mut world = World::new();
    let port = world.port();
    let command = format!("node --port {port} --data data");
    let command: Vec<&str> = command.split(' ').collect();
    let mut node = world.server(port, &command);
    world.start(&mut node).await;
    connect(&node.url).call("SET k v");
    node.kill();
    // The second is a volume that is not mounted.
    for loss in ["mv data/shard-1 aside", "mkdir data/shard-1"] {
        world.shell("", loss).await.exited(0);
        world.sage("", &command).await.refused(&["data/shard-1 is gone", "data/shard-1.created"]);
    }
    world.shell("", "rm data/shard-1.created").await.exited(0);
    world.start(&mut node).await;
    assert_eq!(connect(&node.url).call("DBSIZE"), ":0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sage_dev_replaces_a_lost_directory_but_refuses_to_start_without_any_of_a_shard() {
    let mut world = World::new();
    let mut dev = world.start_dev(2).await;
    connect(&dev.url).call("MSET a 1 b 2 c 3 d 4");
    dev.kill();
    world.shell("", "rm -r dev-data/node-1/shard-2").await.exited(0);
    world.start(&mut dev).await;
    assert_eq!(connect(&dev.url).call("DBSIZE"), ":4");
    dev.kill();
    world.shell("", "rm -r dev-data/node-*/shard-2").await.exited(0);
    let command: Vec<&str> = dev.launch.args.iter().map(String::as_str).collect();
    world.sage("", &command).await.refused(&["shard-2 is gone"]);
}

#[tokio::test]
async fn a_replica_with_the_data_of_another_group_does_not_join_and_says_so() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let mut other = world.start_group("other", 1, &[]).await;
    world.http.put(other.url(0), "k", "v").await.expect(200);
    other.kill_all();
    let follower = group.follower().await;
    let own_data = group.data(follower);
    let other_data = other.data(0);
    group.kill(follower);
    let original = group.nodes[follower].launch.clone();
    for arg in &mut group.nodes[follower].launch.args {
        *arg = arg.replace(&*own_data.to_string_lossy(), &other_data.to_string_lossy());
    }
    group.nodes[follower].launch.args.push("--moved".into());
    group.start(follower);
    until("the log gives the reason", async || {
        let log = group.log(follower);
        let is_named = log.contains("the data directory belongs to another shard");
        if is_named { Ok(()) } else { Err(log) }
    })
    .await;

    // Both groups are unharmed.
    group.kill(follower);
    group.nodes[follower].launch = original;
    group.start(follower);
    group.until_all_vote().await;
    other.restart_all().await;
    assert_eq!(world.http.get(other.url(0), "k").await.expect(200).json()["value"], "v");
}

/// Tests have no systemd, so this runs the unit's command with a fake uptime and `timedatectl`.
#[tokio::test]
async fn the_systemd_unit_waits_for_the_clock_after_a_boot_and_can_write_an_archive() {
    let unit = include_str!("../../deploy/sage.service");
    assert!(!unit.contains("ProtectSystem=strict"), "only the data directory would be writable");

    let wait = unit.lines().find_map(|line| line.strip_prefix("ExecStartPre=/bin/sh -c "));
    let wait = wait.expect("a command").replace("$$", "$").replace("/proc/uptime", "uptime");
    let world = World::new();
    for (started, synchronized, expected) in [(5, 9, "9"), (5, 999, "120"), (500, 999, "500")] {
        let script = format!(
            "now={started}; echo $now.5 0.1 > uptime
             sleep() {{ now=$((now + $1)); echo $now.5 0.1 > uptime; }}
             timedatectl() {{ [ $now -ge {synchronized} ] && echo NTPSynchronized=yes; }}
             eval {wait}; echo $now"
        );
        assert_eq!(world.shell("", &script).await.exited(0).trim(), expected);
    }
}

/// `.ci/run` sets `SAGE_TEST_THREADS` for the slow tests. This one fails if that has no effect.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "checks the setup of the slow tests"]
async fn each_kind_of_server_has_the_threads_that_the_tests_ask_for() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let dev = world.start_dev(1).await;
    let node = nodes(&mut world, 1, &[]).await;

    for url in [group.url(0), &coordinator.url, &dev.url, &node[0].url] {
        let threads = Metrics::of(&world.http, url).await.value("sage_worker_threads");
        let threads = threads.expect("the metric exists").to_string();
        assert!(server_threads().is_none_or(|wanted| wanted == threads), "{url}: {threads}");
    }
}
