//! A cross-shard `MULTI` that only reads writes to no log, and is still atomic.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redis::pipe;
use rustix::process::Signal;
use tokio::task::spawn_blocking;

use crate::common::group::Group;
use crate::common::load::Workers;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::world::{World, redis};
use crate::sharding::{cross_shard_count, key_in};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_multi_that_only_reads_does_without_locks() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    let red = key_in(&world, url, "red").await;
    let green = key_in(&world, url, "green").await;
    let mut client = connect(url);
    client.call(&format!("SET {red} r EX 1000"));
    client.call(&format!("SET {green} g"));

    let multi = ["MULTI", &format!("GET {red}"), &format!("MGET {green} {red}"), "EXEC"];
    for (before, expected, commits) in [
        ("PING".to_owned(), "[r [g r]]", 0),
        (format!("WATCH {red}"), "[r [g r]]", 1),
        (format!("DEL {green}"), "[r [nil r]]", 1),
        (format!("RPUSH {green} element"), "[r [nil r]]", 1),
    ] {
        client.call(&before);
        client.send_pipeline(&multi).expect("sent");
        let [.., reply] = multi.map(|_| client.next());
        assert_eq!(reply, expected, "{before}");
        assert_eq!(cross_shard_count(&world, url).await, commits, "{before}");
    }

    // A long reply needs the memory accounting of a transaction with locks.
    client.call(&format!("SETRANGE {red} 2000000 r"));
    client.send_pipeline(&multi).expect("sent");
    assert!(multi.map(|_| client.next())[3].len() > 2_000_000);
    assert_eq!(cross_shard_count(&world, url).await, 2);
}

/// Counts the transactions that see a write but miss an earlier one, while leaders are paused and
/// keys move.
///
/// One client increments two keys alternately. So at any instant, they differ by at most one.
pub(crate) async fn torn_reads(plant: impl Fn(&mut Node)) -> usize {
    let mut world = World::new();
    let (mut groups, coordinator) = world.cluster([3, 1]).await;
    let mut reading = world.coordinator(groups.iter().flat_map(Group::urls));
    plant(&mut reading);
    world.start(&mut reading).await;
    let url = &coordinator.url;
    let keys = [key_in(&world, url, "red").await, key_in(&world, url, "green").await];

    let writer = Workers::start(1, {
        let url = url.clone();
        let keys = keys.clone();
        move |_, number| {
            let url = url.clone();
            let key = keys[usize::from(number % 2 == 1)].clone();
            let write = move || connect(&url).call(&format!("INCR {key}"));
            async move {
                let reply = spawn_blocking(write).await.expect("no panic");
                assert!(reply.starts_with(':'), "{reply}");
                true
            }
        }
    });
    writer.until_more(2).await;

    let torn = Arc::new(AtomicUsize::new(0));
    let readers = Workers::start(4, {
        let url = reading.url.clone();
        let torn = Arc::clone(&torn);
        move |_, _| {
            let mut multi = pipe();
            multi.atomic().get(&keys[0]).get(&keys[1]);
            let url = url.clone();
            let torn = Arc::clone(&torn);
            async move {
                let read = spawn_blocking(move || multi.query::<(i64, i64)>(&mut redis(&url)));
                let Ok((first, second)) = read.await.expect("no panic") else { return false };
                torn.fetch_add(
                    usize::from(!(0..=1).contains(&(first - second))),
                    Ordering::Relaxed,
                );
                true
            }
        }
    });

    // The readers get one key at once, and the other one only from the next leader. Their
    // coordinator is paused meanwhile, so that the writer gets ahead.
    for _ in 0..2 {
        readers.until_more(20).await;
        let leader = groups[0].leader().await;
        groups[0].signal(leader, Signal::STOP);
        world.http.get(&reading.url, "k&timeout=200ms").await;
        reading.process.as_mut().expect("it runs").signal(Signal::STOP);
        writer.until_more(10).await;
        reading.process.as_mut().expect("it runs").signal(Signal::CONT);
        groups[0].signal(leader, Signal::CONT);
    }
    for change in [["remove", "green"], ["add", groups[1].url(0)]] {
        world.sage(url, &["ring", change[0], change[1]]).await.exited(0);
        readers.until_more(20).await;
    }

    writer.stop().await;
    readers.stop().await;
    torn.load(Ordering::Relaxed)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_read_only_multi_is_atomic_with_paused_leaders_and_during_moves() {
    assert_eq!(torn_reads(|_| {}).await, 0);
}
