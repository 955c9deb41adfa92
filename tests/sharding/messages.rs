//! Messages are logged by any group, and still arrive in order.

use std::collections::BTreeMap;

use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;
use crate::sharding::{cross_shard_count, group_of};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_messages_of_a_connection_keep_their_order_while_the_ring_changes() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut publisher = connect(&dev.url);
    let mut subscriber = connect(&dev.url);
    subscriber.call("SUBSCRIBE news");
    let mut exchange = move || {
        for number in 0..30 {
            publisher.send(&format!("EVAL redis.call('publish','news',{number}) 1 key-{number}"));
        }
        for number in 0..30 {
            assert_eq!(publisher.next(), "nil");
            assert_eq!(subscriber.next(), format!("[message news {number}]"));
        }
    };
    exchange();
    assert_eq!(cross_shard_count(&world, &dev.url).await, 0);

    let (changing, mut changed) = tokio::sync::oneshot::channel::<()>();
    let exchanging = tokio::task::spawn_blocking(move || {
        while changed.try_recv() == Err(tokio::sync::oneshot::error::TryRecvError::Empty) {
            exchange();
        }
        exchange();
    });
    world.sage(&dev.url, &["ring", "remove", "shard-1"]).await.exited(0);
    world.sage(&dev.url, &["ring", "add", &format!("{}/shards/shard-1", dev.url)]).await.exited(0);
    drop(changing);
    exchanging.await.expect("all messages in order");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_is_down_delays_only_its_own_messages() {
    let mut world = World::new();
    let (mut groups, coordinator) = world.cluster([1, 1]).await;
    let mut channels = BTreeMap::new();
    for channel in 'a'..='z' {
        channels.insert(group_of(&world, &coordinator.url, &channel.to_string()).await, channel);
    }
    let [home, other] = channels.into_values().collect::<Vec<_>>()[..] else {
        panic!("two shards")
    };
    let mut publisher = connect(&coordinator.url);
    let mut subscriber = connect(&coordinator.url);
    publisher.call(&format!("SPUBLISH {home} before"));
    connect(&coordinator.url).call(&format!("SPUBLISH {home} before"));

    groups[1].kill(0);
    assert_eq!(subscriber.call(&format!("SSUBSCRIBE {home}")), format!("[ssubscribe {home} :1]"));
    assert_eq!(subscriber.call(&format!("SSUBSCRIBE {other}")), format!("[ssubscribe {other} :2]"));
    assert_eq!(publisher.call(&format!("SPUBLISH {other} during")), ":1");
    assert_eq!(subscriber.next(), format!("[smessage {other} during]"));
    until("a message without a key finds a shard", async || {
        let reply = connect(&coordinator.url).call("PUBLISH unheard during");
        if reply == ":0" { Ok(()) } else { Err(reply) }
    })
    .await;

    groups[1].start(0);
    world.until_ready(&coordinator.url).await;
    until("the coordinator reaches the shard", async || {
        let reply = publisher.call(&format!("SPUBLISH {home} after"));
        if reply == ":1" { Ok(()) } else { Err(reply) }
    })
    .await;
    assert_eq!(subscriber.next(), format!("[smessage {home} after]"));
}
