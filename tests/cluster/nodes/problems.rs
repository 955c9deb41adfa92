//! `sage status` and the console name a failing machine once, however many shards it has.

use std::fs;

use redis::cmd;

use crate::cluster::nodes::nodes;
use crate::common::browser::Browser;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::overload::build_disk_faults;

/// Waits until `sage status` has exactly one line with `topic`, and that line has `text`.
async fn until_named_once(world: &World, url: &str, topic: &str, text: &str) {
    until(text, async || {
        let status = world.sage(url, &["status"]).await.stdout;
        let lines: Vec<_> = status.lines().filter(|line| line.contains(topic)).collect();
        if matches!(lines[..], [line] if line.contains(text)) { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium on Linux"]
async fn a_slow_or_nearly_full_disk_is_named_once() {
    let mut world = World::new();
    build_disk_faults(&world).await;
    let mut nodes = nodes(&mut world, 3, &["--shards", "2"]).await;
    nodes[1].kill();
    nodes[1].launch.env.push(("LD_PRELOAD".into(), "./stall.so".into()));
    world.start(&mut nodes[1]).await;
    let asked = nodes[0].url.clone();

    let stall = world.directory().join("stall");
    fs::write(&stall, "").expect("written");
    // A disk shows its speed only when it is written to. The write itself may time out.
    world.http.put(&asked, "k", "v").await;
    let slow = format!("The disk of {} is slow", nodes[1].url);
    until_named_once(&world, &asked, &slow, "a sync takes").await;

    fs::remove_file(&stall).expect("removed");
    until("the disk is fast again", async || {
        let status = world.sage(&asked, &["status"]).await.stdout;
        if status.contains(&slow) { Err(status) } else { Ok(()) }
    })
    .await;

    nodes[1].kill();
    nodes[1].launch.args.extend(["--min-free-disk".into(), "1000000GiB".into()]);
    nodes[1].start().expect("the node can be started");
    let full = format!("The disk of {} is nearly full", nodes[1].url);
    until_named_once(&world, &asked, "nearly full", &full).await;
    for (node, status) in [(&nodes[0], "ok"), (&nodes[1], "err")] {
        let info = cmd("INFO").query::<String>(&mut redis(&node.url)).expect("INFO replies");
        assert!(info.contains(&format!("aof_last_write_status:{status}")), "{info}");
    }

    let browser = Browser::start(&mut world).await;
    browser.open(&asked).await;
    browser.until_shows("#problems", &full).await;
    // The columns of the free space and of the sync time have figures with units.
    browser.until_shows("#nodes td:nth-child(7)", "iB").await;
    browser.until_shows("#nodes td:nth-child(8)", "s").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn a_dead_node_is_one_problem() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "3"]).await;
    nodes[1].kill();
    let down = format!("{} is down.", nodes[1].url);
    until_named_once(&world, &nodes[0].url, "WARNING", &down).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium on Linux"]
async fn the_status_and_the_console_show_that_keys_are_moving() {
    let mut world = World::new();
    let ([_red], coordinator) = world.cluster([1]).await;
    for key in 0..20 {
        world.http.put(&coordinator.url, &key.to_string(), "v").await.expect(200);
    }

    // The move lasts for as long as the new shard has no space.
    let mut blue = world.start_group("blue", 1, &["--id", "blue"]).await;
    blue.nodes[0].launch.args.extend(["--min-free-disk".into(), "1000000GiB".into()]);
    blue.restart(0);
    blue.until_ready().await;
    let url = &coordinator.url;
    world.http.call("POST", &format!("{url}/ring?add={}", blue.url(0)), "").await.expect(200);

    until_named_once(&world, url, "moving", "keys are moving to blue: ").await;
    let browser = Browser::start(&mut world).await;
    browser.open(url).await;
    browser.until_shows("#health", "keys are moving to blue").await;

    blue.nodes[0].launch.args.pop();
    blue.nodes[0].launch.args.pop();
    blue.restart(0);
    until("the move ends", async || {
        let status = world.sage(url, &["status"]).await.stdout;
        if status.contains("2 shards") && !status.contains("moving") { Ok(()) } else { Err(status) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_runs_without_its_data_is_not_told_to_start() {
    let mut world = World::new();
    let ([mut lost, _kept], coordinator) = world.cluster([1, 1]).await;
    lost.kill(0);
    let args = &mut lost.nodes[0].launch.args;
    let data = args.iter().position(|arg| arg == "--data").expect("a flag");
    args[data + 1] = "empty".into();
    lost.start_all();

    until_named_once(&world, &coordinator.url, "A shard is lost", "without the shard's data").await;
}
