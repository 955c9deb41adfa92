//! Only a change of a watched key aborts a transaction, and no retry loses the watch.

use redis::{Commands, pipe};

use super::dev;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::redis::connections::Raw;
use crate::redis::outages::key_of;

with_one_and_three_groups! {
    only_its_own_changes_abort_the_watch_of_an_absent_key,
}

async fn only_its_own_changes_abort_the_watch_of_an_absent_key(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let mut other = redis(&dev.url);
    let mut watchers: Vec<_> = (0..40).map(|_| connect(&dev.url)).collect();
    for (number, watcher) in watchers.iter_mut().enumerate() {
        assert_eq!(watcher.call(&format!("WATCH order:{number}")), "OK");
    }
    let mut changes = pipe();
    for key in (0..5000)
        .map(|key| format!("unrelated:{key}"))
        .chain((20..40).map(|key| format!("order:{key}")))
    {
        changes.set(&key, 1).del(&key);
    }
    changes.exec(&mut other).expect("executed");
    for (number, watcher) in watchers.iter_mut().enumerate() {
        // A transaction may write the key, write another group, or only read.
        let command = [format!("INCR order:{number}"), format!("INCR n{number}"), "ECHO 1".into()];
        let replies = ["MULTI", &command[number % 3], "EXEC"].map(|line| watcher.call(line));
        assert_eq!(replies[2] == "nil", number >= 20, "{number}: {replies:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_transaction_that_is_sent_again_after_an_outage_keeps_its_watch() {
    let mut world = World::new();
    let ([_red, mut green], coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    let up = key_of(&world, url, "red").await;
    let down = key_of(&world, url, "green").await;
    let mut client = Raw::sending(url, format!("WATCH {up}\r\n"));
    client.expect("+OK");
    let mut commit = || {
        client.send(format!("MULTI\r\nSET {up} mine\r\nSET {down} mine\r\nEXEC\r\n"));
        [(); 4].map(|()| client.line())[3].clone()
    };
    green.kill_all();
    assert!(commit().starts_with("-UNAVAILABLE "));
    redis(url).set::<_, _, ()>(up, "theirs").expect("written");
    green.start_all();
    let reply = until("the shard is back", async || {
        let reply = commit();
        if reply.starts_with("-UNAVAILABLE ") { Err(reply) } else { Ok(reply) }
    });
    assert_eq!(reply.await, "*-1");
    assert_eq!(redis(url).get(up), Ok("theirs".to_owned()));
}
