//! Changes of how keys are hashed.

use std::collections::BTreeSet;

use futures::future::join_all;

use crate::common::http::fetch;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;
use crate::sharding::{cross_shard_count, group_of};

/// As in job queues, it uses a key that it doesn't declare, and publishes.
const ADD_JOB: &str = "local id = redis.call('incr', KEYS[1]) redis.call('set', KEYS[1] .. id, 1)
    redis.call('publish', 'jobs', id) return redis.call('lpush', KEYS[2], id)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suggested_rule_keeps_each_queue_in_one_group() {
    let mut world = World::new();
    let dev = world.start_dev(2).await;
    let ring = async |args: &[&str]| world.sage(&dev.url, &[&["ring"], args].concat()).await;
    ring(&["colocate", "bull:*:"]).await.refused(&["2 shards", "only while it has one"]);
    ring(&["colocate", "bull:*"]).await.refused(&["text must follow"]);
    assert_eq!(ring(&["status", "-o", "json"]).await.json(0)["epoch"], 1);

    ring(&["remove", "shard-2"]).await.exited(0);
    let mut client = connect(&dev.url);
    let mut add_jobs = |length: &str| {
        for queue in 0..20 {
            let keys = ["id", "wait"].map(|key| format!("bull:{queue}:{key}"));
            assert_eq!(client.eval(ADD_JOB, &[&keys[0], &keys[1]]), format!(":{length}"));
        }
    };
    add_jobs("1");
    let status = ring(&["status"]).await.exited(0);
    assert!(status.contains("up to 100%") && status.contains("colocate 'bull:*:'"), "{status}");
    ring(&["colocate", "bull:*:"]).await.exited(0);
    ring(&["add", &format!("{}/shards/shard-2", dev.url)]).await.exited(0);
    // A scan waits until the coordinator knows the new owners.
    assert_eq!(connect(&dev.url).call("DBSIZE"), ":60");
    let before = cross_shard_count(&world, &dev.url).await;
    add_jobs("2");
    assert_eq!(cross_shard_count(&world, &dev.url).await, before);
    let keys: Vec<_> = (0..20).map(|queue| format!("bull:{queue}:id")).collect();
    let groups = join_all(keys.iter().map(|key| group_of(&world, &dev.url, key))).await;
    assert_eq!(BTreeSet::from_iter(groups).len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ring_of_the_first_release_switches_to_slots_and_grows() {
    let mut world = World::new();
    let unpack =
        concat!("tar xzf '", env!("CARGO_MANIFEST_DIR"), "/tests/releases/0.1.0/data.tar.gz'");
    world.shell("", unpack).await.exited(0);
    let port = world.port();
    let mut old =
        world.server(port, &["shard", "--port", &port.to_string(), "--data", "data", "--moved"]);
    world.start(&mut old).await;
    let mut coordinator = world.coordinator([old.url.clone()]);
    world.start(&mut coordinator).await;
    let url = &coordinator.url;
    world.sage(url, &["cluster", "finalize"]).await.exited(0);
    let new = world.start_group("new", 1, &[]).await;

    // Idempotency keys and blocked clients must follow their keys, whose tokens change.
    let put_once = async |number: u32| {
        let put = world.http.client.put(format!("{url}/kv?key=once-{number}")).body("v");
        let response = fetch(put.header("Idempotency-Key", format!("once-{number}"))).await;
        response.expect("a response").expect(200).json()["version"].clone()
    };
    let versions = join_all((0..20).map(put_once)).await;
    let mut blocked: Vec<_> = (0..20).map(|queue| (queue, connect(url))).collect();
    for (queue, client) in &mut blocked {
        client.send(&format!("BLPOP queue-{queue} 0"));
    }
    let mut client = connect(url);
    until("all clients block", async || {
        let info = client.call("INFO clients");
        if info.contains("blocked_clients:20") { Ok(()) } else { Err(info) }
    })
    .await;
    let keys = client.call("KEYS *");

    assert!(world.sage(url, &["ring", "use-slots"]).await.exited(0).contains("partitioner: slots"));
    let ring = world.sage(url, &["ring", "add", new.url(0), "-o", "json"]).await.json(0);
    for group in ring["groups"].as_array().expect("groups") {
        assert!(group["share"] == 0.5 && group["keys"].as_u64() > Some(10), "{ring}");
    }
    assert_eq!(join_all((0..20).map(put_once)).await, versions);
    for (queue, waiting) in &mut blocked {
        client.call(&format!("RPUSH queue-{queue} job"));
        assert_eq!(waiting.next(), format!("[queue-{queue} job]"));
    }
    old.kill();
    world.start(&mut old).await;
    assert_eq!(client.call("KEYS *"), keys);
    assert_eq!(client.call("FCALL one 0"), ":1");
}
