//! What comes after a replacement: the archive, watches, and old replicas that come back.

use std::fs;

use redis::Commands;
use rustix::process::Signal;
use serde_json::Value as Json;

use super::{check_keys, cluster, fence, lose, replace};
use crate::archive::{moment, restored, until_archived};
use crate::common::node::Node;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::sharding::key_in;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_archive_has_a_gap_and_old_watches_are_gone() {
    let mut world = World::new();
    let ([mut red, _green], coordinator) = cluster(&mut world, [1, 1]).await;
    let url = &coordinator.url;
    let lost = key_in(&world, url, "red").await;
    let position = world.http.call("GET", &format!("{url}/count"), "").await;
    let position = position.header("x-sage-index").expect("a position").to_owned();
    let earlier = until_archived(&world, "archive").await;

    lose(&mut red);
    let during = moment().await;

    // The other shard's archive goes on, and has the new ring, when the command runs again.
    fence(&world, url, "red", None).await;
    until("the fence is archived", async || {
        let ended = world.shell("", "ls archive/*/fences/*").await;
        if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
    })
    .await;
    replace(&world, url, "red --from archive --allow-partial --yes").await.exited(0);
    check_keys(url);
    world.http.put(url, &lost, "new").await.expect(200);
    until_archived(&world, "archive").await;

    let value_at = async |time: &str| Ok(restored(&world, time).await?[&lost].clone());
    assert_eq!(value_at("archive").await, Ok::<_, String>(Json::from("new")));
    assert_ne!(value_at(&format!("archive --at {earlier}")).await.expect("a point"), "new");
    assert!(value_at(&format!("archive --at {during}")).await.is_err());
    let status = world.shell("", "sage archive verify archive").await.exited(0);
    assert!(status.contains("then a gap"), "{status}");

    let watch = format!("{url}/watch?prefix=&since={position}");
    world.http.call("GET", &watch, "").await.expect(410);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_replaced_shard_that_comes_back_stops_serving_and_is_not_restored() {
    let mut world = World::new();
    let ([mut red, _green], mut coordinator) = cluster(&mut world, [1, 1]).await;
    let url = &coordinator.url.clone();
    let lost = key_in(&world, url, "red").await;
    until_archived(&world, "archive").await;

    red.kill_all();
    let new = world.start_group("new", 1, &["--id", "red", "--archive", "archive"]).await;
    fence(&world, url, "red", Some(new.url(0))).await;

    // Until a coordinator tells it, the old shard serves its direct clients, and archives that.
    coordinator.kill();
    red.start_all();
    red.until_ready().await;
    world.http.put(red.url(0), &lost, "from the old shard").await.expect(200);
    let after_fence = moment().await;
    world.http.put(red.url(0), &lost, "from the old shard").await.expect(200);
    let old = red.status(0).await.expect("a status");
    let script =
        format!("ls archive/*/{}/log | cut -d- -f2 | tail -1", old.group.expect("a shard"));
    until("the old shard has archived its write", async || {
        let next = world.shell("", &script).await.stdout;
        if next.trim().parse().ok() > old.last_index { Ok(()) } else { Err(next) }
    })
    .await;

    coordinator.start().expect("the coordinator can be started");
    world.sage(url, &["route", "k0", "--timeout", "30s"]).await.exited(0);
    replace(&world, url, "red --from archive --yes").await.exited(0);
    check_keys(url);
    until_archived(&world, "archive").await;
    assert_ne!(restored(&world, "archive").await.expect("a point")[&lost], "from the old shard");
    restored(&world, &format!("archive --at {after_fence}")).await.expect_err("a gap");

    let refuses = async |url: &str| {
        let path = format!("{url}/kv?key={lost}&consistency=stale&timeout=200ms");
        let response =
            world.http.client.get(path).send().await.map_err(|error| error.to_string())?;
        let text = response.text().await.map_err(|error| error.to_string())?;
        if text.contains("another one has replaced it") { Ok(()) } else { Err(text) }
    };
    until("the old shard stops serving", async || refuses(red.url(0)).await).await;

    coordinator.kill();
    red.restart(0);
    until("it remembers that", async || refuses(red.url(0)).await).await;
    red.kill_all();
    let save = format!("sage backup - --allow-partial --data {}", red.data(0).display());
    assert!(world.shell("", &save).await.exited(0).contains("from the old shard"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn two_sides_that_have_replaced_each_other_stay_separate() {
    let mut world = World::new();
    let ([mut red, mut green], mut first) = cluster(&mut world, [1, 1]).await;
    let keys = [key_in(&world, &first.url, "red").await, key_in(&world, &first.url, "green").await];
    let mut second = world.start_coordinator([&red, &green]).await;
    let new_green = world.start_group("new-green", 1, &["--id", "green"]).await;
    let new_red = world.start_group("new-red", 1, &["--id", "red"]).await;

    // Each side is frozen while the other one acts, as if a partition separated them.
    let signal = |node: &mut Node, signal| {
        node.process.as_mut().expect("it runs").signal(signal);
    };
    green.kill_all();
    signal(&mut second, Signal::STOP);
    let args = format!("green={} --without-keys --yes", new_green.url(0));
    replace(&world, &first.url, &args).await.exited(0);

    red.kill_all();
    signal(&mut first, Signal::STOP);
    green.start_all();
    green.until_ready().await;
    signal(&mut second, Signal::CONT);
    let args = format!("red={} --without-keys --yes", new_red.url(0));
    replace(&world, &second.url, &args).await.exited(0);

    // One side gets a higher epoch, which the other must not adopt.
    let added = world.start_group("added", 1, &[]).await;
    world.sage(&second.url, &["ring", "add", added.url(0)]).await.exited(0);
    red.start_all();
    red.until_ready().await;
    signal(&mut first, Signal::CONT);

    for side in [&first, &second] {
        until("the coordinator has met the other side", async || {
            let log = fs::read_to_string(side.launch.log()).expect("a log");
            if log.contains("from before a replacement") { Ok(()) } else { Err(log) }
        })
        .await;
        let pairs = keys.each_ref().map(|key| (key, &side.url));
        redis(&side.url).mset::<_, _, ()>(&pairs).expect("written");
    }
    for side in [&first, &second] {
        assert_eq!(redis(&side.url).mget(&keys), Ok([side.url.clone(), side.url.clone()]));
    }
}
