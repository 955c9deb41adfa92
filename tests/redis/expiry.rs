//! Clients can't write faster than the server removes what has expired.

use redis::{Cmd, cmd};

use crate::common::world::{World, redis};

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
