//! What applications usually send costs no more than it must on several shards.

use crate::common::resp::connect;
use crate::common::world::World;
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
