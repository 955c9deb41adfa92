//! A flush takes effect at one instant, or not at all. Stepwise deletions only move forward.

use redis::pipe;
use rustix::process::Signal;

use super::{MANY, during, fill, name};
use crate::common::group::Group;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::sharding::key_in;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_lock_is_granted_once_more_by_a_flush() {
    for (shards, flush) in [(1, "FLUSHALL"), (3, "FLUSHDB ASYNC")] {
        let mut world = World::new();
        let dev = world.start_dev(shards).await;
        let [mut admin, mut worker] = [(); 2].map(|()| connect(&dev.url));
        fill(&dev.url, 0, MANY);
        assert_eq!(worker.call("SET a-lock 1 NX"), "OK");

        let mut replies =
            during(|| assert_eq!(admin.call(flush), "OK"), || worker.call("SET a-lock 1 NX"));
        replies.retain(|reply| reply != "nil");
        assert_eq!(replies, ["OK"], "{shards} shards");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_key_that_is_written_after_the_first_deletion_stays() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let [mut admin, mut client] = [(); 2].map(|()| connect(&dev.url));
    fill(&dev.url, 0, MANY);
    fill(&dev.url, 1, 10);

    admin.send("FLUSHDB");
    while client.call(&format!("EXISTS {}", name(0))) == ":1" {}
    for key in ["x", "y", "z"] {
        assert_eq!(client.call(&format!("SET {key} new")), "OK");
    }
    assert_eq!(admin.next(), "OK");
    assert_eq!(client.call("KEYS *"), "[x y z]");
    assert_eq!([client.call("SELECT 1"), client.call("DBSIZE")], ["OK", ":10"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn after_a_crash_all_keys_are_gone_if_one_was() {
    let mut world = World::new();
    let (mut groups, mut coordinator) = world.cluster([1, 1, 1]).await;
    let url = &coordinator.url.clone();
    let [mut admin, mut client] = [(); 2].map(|()| connect(url));
    fill(url, 0, MANY);

    admin.send("FLUSHALL");
    while client.call(&format!("EXISTS {}", name(0))) == ":1" {}
    coordinator.kill();
    groups.iter_mut().for_each(Group::kill_all);

    groups.iter_mut().for_each(Group::start_all);
    world.start(&mut coordinator).await;
    let size = until("the keys are served", async || {
        let size = connect(url).call("DBSIZE");
        if size.starts_with(':') { Ok(size) } else { Err(size) }
    });
    assert_eq!(size.await, ":0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_flush_that_lacks_a_shard_changes_nothing_and_blocks_no_write() {
    let mut world = World::new();
    let (mut groups, coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    let keys = [key_in(&world, url, "red").await, key_in(&world, url, "green").await];
    let mut client = connect(url);
    assert_eq!(client.call("FT.CREATE docs PREFIX 1 doc: SCHEMA n NUMERIC"), "OK");
    fill(url, 0, 100);

    // One of the two shards decides, so the flush stops once before its first lock, and once after.
    for (silent, key) in [(0, &keys[1]), (1, &keys[0])] {
        groups[silent].signal(0, Signal::STOP);
        let flush = || assert_ne!(connect(url).call("FLUSHALL"), "OK");
        let replies = during(flush, || client.call(&format!("SET {key} 1")));
        assert!(replies.iter().all(|reply| reply == "OK"), "{replies:?}");
        groups[silent].signal(0, Signal::CONT);

        until("the shard serves again", async || {
            let size = client.call("DBSIZE");
            if size.starts_with(':') { Ok(()) } else { Err(size) }
        })
        .await;
    }
    assert_eq!([client.call("DBSIZE"), client.call("FT._LIST")], [":102", "[docs]"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn stepwise_deletions_delete_no_key_twice() {
    let mut world = World::new();
    let ([_group], coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    let [mut admin, mut worker] = [(); 2].map(|()| connect(url));
    let mut count_grants = |delete: &mut dyn FnMut()| {
        assert_eq!(worker.call("HSET key:-lock n 1"), ":1");
        let replies = during(delete, || worker.call("HSETNX key:-lock n 1"));
        assert_eq!(worker.call("KEYS *"), "[key:-lock]");
        worker.call("DEL key:-lock");
        replies.iter().filter(|reply| *reply == ":1").count()
    };

    fill(url, 0, MANY);
    let prefix = format!("{url}/keys?prefix=key:&timeout=60s");
    let mut delete = || {
        let response = world.http.call("DELETE", &prefix, "");
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| runtime.block_on(response)).expect(200);
    };
    assert_eq!(count_grants(&mut delete), 1);

    let mut documents = pipe();
    for number in 0..MANY / 4 {
        documents.hset(name(number), "n", number);
    }
    documents.exec(&mut redis(url)).expect("written");
    assert_eq!(admin.call("FT.CREATE docs PREFIX 1 key: SCHEMA n NUMERIC"), "OK");
    assert_eq!(count_grants(&mut || assert_eq!(admin.call("FT.DROPINDEX docs DD"), "OK")), 1);
}
