//! Clients can't write faster than the server removes what has expired, and expiry starves no
//! command.

use redis::{Cmd, Commands, cmd, pipe};

use crate::common::world::{World, redis};
use crate::redis::execution::dev;

const CLIENTS: usize = 4;
const REQUESTS: usize = 8;
/// The keys or fields of one request. One `Expire` action removes fewer.
const PAIRS: usize = 2000;
const VALUE_BYTES: usize = 200;

/// Sends commands whose values expire at once. `command` makes one of a unique name and pairs.
async fn expiry_keeps_up_with(command: fn(&str, &[(String, String)]) -> Cmd) {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    let write = |client: usize| {
        let mut connection = redis(&coordinator.url);
        tokio::task::spawn_blocking(move || {
            for request in 0..REQUESTS {
                let name = format!("{client}:{request}");
                let pair = |number| (format!("{name}:{number}"), "v".repeat(VALUE_BYTES));
                let pairs: Vec<_> = (0..PAIRS).map(pair).collect();
                command(&name, &pairs).exec(&mut connection).expect("written");
            }
        })
    };
    futures::future::try_join_all((0..CLIENTS).map(write)).await.expect("no client fails");
    let held = group.status(0).await.expect("a status").bytes;
    let in_flight = (CLIENTS * PAIRS * VALUE_BYTES) as u64;
    assert!(held < 2 * in_flight, "{held} bytes are held, and {in_flight} were in flight");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_keys_do_not_pile_up_under_load() {
    expiry_keeps_up_with(|_, pairs| {
        cmd("MSETEX").arg(pairs.len()).arg(pairs).arg(&["PX", "1"]).clone()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_fields_do_not_pile_up_under_load() {
    expiry_keeps_up_with(|name, pairs| {
        cmd("HSETEX").arg(&[name, "PX", "1", "FIELDS"]).arg(pairs.len()).arg(pairs).clone()
    })
    .await;
}

/// A field expires every 5 ms, for longer than any request may wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hash_whose_fields_keep_expiring_is_renamed_copied_and_moved_across_shards() {
    const FIELDS: usize = 40_000;
    const FILL: &str = "for n = ARGV[1], ARGV[1] + 999 do \
        redis.call('hsetex', KEYS[1], 'pxat', ARGV[2] + n * 5, 'fields', 1, n, string.rep('v', 60)) end";
    let mut world = World::new();
    let dev = dev(&mut world, 3).await;
    let mut client = redis(&dev.url);
    client.hset::<_, _, _, ()>("0", "count", 0).expect("written");
    let (seconds, _): (u64, u64) = cmd("TIME").query(&mut client).expect("a time");
    for first in (1..FIELDS).step_by(1000) {
        cmd("EVAL").arg((FILL, 1, "0", first, seconds * 1000)).exec(&mut client).expect("written");
    }
    let deadline = |key: &str| cmd("HPEXPIRETIME").arg((key, "FIELDS", 1, FIELDS)).clone();
    let last: Vec<u64> = deadline("0").query(&mut client).expect("a time");
    // These names belong to several shards.
    for name in 1..=8 {
        let mut commands = pipe();
        commands.rename(name - 1, name).ignore();
        commands.cmd("COPY").arg((name, "copy", "REPLACE")).ignore();
        commands.exec(&mut client).expect("renamed and copied");
        let mut transaction = pipe();
        transaction.atomic().hincr(name, "count", 1).hincr("copy", "count", 1);
        assert_eq!(transaction.query(&mut client), Ok((name, name)));
    }
    for key in ["8", "copy"] {
        assert_eq!(deadline(key).query(&mut client), Ok(last.clone()), "{key}");
        assert_eq!(client.hexists(key, 1), Ok(false), "{key}");
    }
    assert_eq!(cmd("MOVE").arg(("8", 1)).query(&mut client), Ok(1));
    assert_eq!(client.keys("*"), Ok(vec!["copy".to_owned()]));
}
