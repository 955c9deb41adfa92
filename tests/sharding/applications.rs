//! What applications usually send costs no more than it must on several shards.

use redis::{Commands, cmd};

use crate::common::resp::connect;
use crate::common::world::{World, redis};
use crate::sharding::{cross_shard_count, key_in};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_calls_of_a_script_that_cross_shards_need_a_transaction() {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    let red = key_in(&world, url, "red").await;
    let green = key_in(&world, url, "green").await;

    let script = format!("redis.call('incr', KEYS[1]) return redis.call('incr', '{green}')");
    let mut client = connect(url);
    assert_eq!(client.eval(&script, &[&red]), ":1");
    assert_eq!(client.eval(&script, &[&green]), ":3");
    assert_eq!(cross_shard_count(&world, url).await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_default_scan_of_many_shards_returns_at_least_ten_keys_per_call() {
    let mut world = World::new();
    let mut dev = world.dev(&["--nodes", "1", "--shards", "12"]);
    world.start(&mut dev).await;
    let mut client = redis(&dev.url);
    let keys: Vec<String> = (100..600).map(|number| format!("k{number}")).collect();
    let pairs: Vec<_> = keys.iter().map(|key| (key, "v")).collect();
    client.mset::<_, _, ()>(&pairs).expect("written");

    let mut found = Vec::new();
    let mut cursor = 0_u64;
    loop {
        let page: Vec<String>;
        (cursor, page) = cmd("SCAN").arg(cursor).query(&mut client).expect("a page");
        assert!(page.len() >= 10 || cursor == 0, "{page:?}");
        found.extend(page);
        if cursor == 0 {
            break;
        }
    }
    assert_eq!(found, keys);
}
