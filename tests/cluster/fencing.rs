//! The version of a lock is a fencing token: the late write of a former holder is refused, inside
//! the cluster and outside, even after a failover.

use std::time::Duration;

use sagedb_client::Client;
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::IdempotencyKey;
use sagedb_types::value::Value;
use serde_json::json;

use crate::common::until::until;
use crate::common::world::World;
use crate::recipes::lock::{Archive, Lock};

const LOCK: &str = "{report}lock";
const TEXT: &str = "{report}text";

fn key(text: &'static str) -> Key {
    Key::new(text).expect("a key")
}

/// Tries to acquire the lock until it is free.
async fn acquire(client: &Client, owner: &str, ttl: Duration) -> Lock {
    let mut attempt = 0;
    until("the lock is free", async || {
        attempt += 1;
        let name = IdempotencyKey::new(&format!("{owner}-{attempt}")).expect("a name");
        let lock = Lock::acquire(client, key(LOCK), ttl, name).await;
        lock.map_err(|error| error.to_string())?.ok_or("it is taken".into())
    })
    .await
}

/// The write of a holder: it succeeds only if the holder still has the lock.
fn write(lock: &Lock, text: &str) -> String {
    let is_held = json!([{"key": LOCK, "version": lock.token}]);
    json!({"if": is_held, "then": [{"op": "put", "key": TEXT, "value": text}]}).to_string()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_late_write_of_a_former_lock_holder_is_refused() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([3]).await;
    let client = Client::new([&coordinator.url]).expect("a URL");
    let mut archive = Archive::default();

    // Ann prepares a write and pauses. Her lock ends, and the leader dies.
    let first = acquire(&client, "ann", Duration::from_secs(1)).await;
    let late = write(&first, "late");
    group.restart_leader().await;
    let second = acquire(&client, "bob", Duration::from_secs(60)).await;
    assert!(second.token > first.token, "{second:?} after {first:?}");
    let written = until("Bob writes", async || {
        let written = second.write(&client, key(TEXT), Value::text("by Bob")).await;
        written.map_err(|error| error.to_string())
    })
    .await;
    assert!(written && archive.write(second.token, "by Bob"));

    let refused = world.sage(&coordinator.url, &["txn", &late]).await.json(1);
    assert_eq!(refused["succeeded"], false, "{refused}");
    assert!(!archive.write(first.token, "late"));
    let ttl = Duration::from_secs(60);
    assert!(!first.renew(&client, ttl).await.expect("a response"), "Ann renewed Bob's lock");
    assert!(!first.release(&client).await.expect("a response"), "Ann released Bob's lock");
    let text = client.get(TEXT).await.expect("a response").expect("a text");
    assert_eq!((text.value, archive.text.as_str()), (Value::text("by Bob"), "by Bob"));
    let accepted = world.sage(&coordinator.url, &["txn", &write(&second, "more")]).await.json(0);
    assert_eq!(accepted["succeeded"], true, "{accepted}");
    assert!(second.release(&client).await.expect("a response"));
}
