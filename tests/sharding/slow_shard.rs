//! Cross-shard reads stay strictly serializable while one shard commits slowly.

use std::collections::BTreeMap;
use std::thread;

use redis::Commands;

use crate::common::node::Node;
use crate::common::world::{World, redis};
use crate::redis::overload::build_disk_faults;

const TRANSACTIONS: usize = 30;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_read_after_a_transaction_sees_what_that_has_read_in_a_slow_shard() {
    assert_eq!(anomalies(|_| {}).await, 0);
}

/// Slows down one shard and then the other, because only one of them decides transactions.
pub(crate) async fn anomalies(configure_coordinator: impl FnOnce(&mut Node)) -> usize {
    let mut world = World::new();
    build_disk_faults(&world).await;
    let (mut groups, mut coordinator) = world.cluster([1, 1]).await;
    coordinator.kill();
    configure_coordinator(&mut coordinator);
    let mut anomalies = 0;
    for (group, name) in groups.iter_mut().zip(["red", "green"]) {
        let node = &mut group.nodes[0];
        node.kill();
        let slow_disk = [("LD_PRELOAD", "./stall.so"), ("SLOW_DISK", "1")];
        node.launch.env = slow_disk.map(|(name, value)| (name.into(), value.into())).into();
        world.start(node).await;
        world.start(&mut coordinator).await;

        let url = &coordinator.url;
        let mut keys = BTreeMap::new();
        for key in 0..100 {
            let route = world.http.json(&format!("{url}/route?key={key}")).await;
            keys.insert(route["shard"] == name, key);
        }
        anomalies += cycles(url, keys[&true], keys[&false]);

        coordinator.kill();
        node.kill();
        node.launch.env.clear();
        world.start(node).await;
    }
    anomalies
}

/// Counts the transactions that came before an increment of `fast`, and yet saw a newer `slow` than
/// a read after that increment.
fn cycles(url: &str, slow: u32, fast: u32) -> usize {
    let mut client = redis(url);
    client.mset::<_, _, ()>(&[(slow, 0), (fast, 0)]).expect("written");
    let mut reader = redis(url);
    let transactions = thread::spawn(move || {
        // With only `GET`, the transaction would take no locks.
        let mut multi = redis::pipe();
        multi.atomic().get(slow).get(fast).exists(fast).ignore();
        let read = |_| multi.query(&mut reader);
        (0..TRANSACTIONS).map(read).collect::<Result<Vec<(u64, u64)>, _>>().expect("read")
    });
    let mut slow_after = BTreeMap::<u64, u64>::new();
    thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                let mut writer = redis(url);
                while !transactions.is_finished() {
                    writer.incr::<_, _, ()>(slow, 1).expect("written");
                }
            });
        }
        while !transactions.is_finished() {
            let count = client.incr(fast, 1).expect("written");
            slow_after.insert(count, client.get(slow).expect("read"));
        }
    });
    let seen = transactions.join().expect("the reader ends");
    seen.iter()
        .filter(|(slow, fast)| slow_after.get(&(fast + 1)).is_some_and(|it| it < slow))
        .count()
}
