//! A shard with fewer voters than `--quorum` refuses writes, and goes on with everything else.

use redis::{Commands, cmd, pipe};
use serde_json::json;

use crate::common::group::Group;
use crate::common::http::{Response, fetch};
use crate::common::node::{Node, url_of};
use crate::common::until::until;
use crate::common::world::{World, redis, sage};
use crate::sharding::key_in;

/// Restarts a lone replica with two peers and `--quorum 2`, and starts those peers.
pub(super) async fn restart_with_peers(world: &mut World, group: &mut Group) {
    let ports = [world.port(), world.port()];
    // The last one advertises another name than it is listed by.
    let all = [group.url(0).to_owned(), url_of(ports[0]), format!("http://localhost:{}", ports[1])];
    let quorum = ["--quorum=2".to_owned()];

    group.kill(0);
    group.nodes[0].launch.args.extend([format!("--replicas={}", all.join(",")), quorum[0].clone()]);
    for port in ports {
        let name = format!("peer-{port}");
        group.nodes.push(Node::shard(&sage(), world.directory(), &name, port, &all, &quorum));
    }
    group.start_all();
    until_unready_for_quorum(world, group.url(0)).await;
}

async fn until_unready_for_quorum(world: &World, url: &str) {
    until("/ready names --quorum", async || match world.http.ready(url).await {
        Err(reason) if reason.contains("--quorum") => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

/// Increments the keys in one transaction, with the idempotency key `id`.
async fn increment(world: &World, url: &str, id: &str, keys: &[&String]) -> Response {
    let operations: Vec<_> = keys.iter().map(|key| json!({"op": "incr", "key": key})).collect();
    let request = world.http.client.post(format!("{url}/txn")).header("idempotency-key", id);
    fetch(request.json(&json!({"then": operations}))).await.expect("a response")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn too_few_voters_refuse_new_writes_but_never_deny_an_executed_one() {
    let mut world = World::new();
    let (mut groups, coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    let red = key_in(&world, url, "red").await;
    let green = key_in(&world, url, "green").await;
    let writes = [("one-shard", &[&red][..]), ("two-shards", &[&red, &green])];
    for (id, keys) in writes {
        increment(&world, url, id, keys).await.expect(200);
    }

    // Test both shards, because only one of them decides the transactions.
    for (group, key) in groups.iter_mut().zip([&red, &green]) {
        restart_with_peers(&mut world, group).await;
        until("reads work", async || world.http.get(url, key).await.check(200)).await;

        for refused in [
            world.http.put(url, key, "0").await,
            world.http.delete(group.url(0), key).await,
            increment(&world, url, "new", &[&red, &green]).await,
        ] {
            assert!(refused.text().contains("--quorum"), "{refused:?}");
            assert_eq!(refused.expect(503).json()["outcome"], "not_applied");
        }
        for (id, keys) in writes {
            let retried = increment(&world, url, id, keys).await;
            assert!([200, 504].contains(&retried.status), "{id}: {retried:?}");
        }

        let mut client = redis(url);
        let refused = client.mset::<_, _, ()>(&[(&red, 0), (&green, 0)]);
        assert_eq!(refused.expect_err("a refusal").code(), Some("MISCONF"));
        assert_eq!(
            pipe().atomic().get(&red).get(&green).exists(key).query(&mut client),
            Ok((2, 1, 1))
        );
        let script = ["return redis.call('exists', KEYS[1])", "1", key];
        assert_eq!(cmd("EVAL").arg(&script).query(&mut client), Ok(1));

        // The new replica knows its shard, so the command needs no --shard.
        until("the peer has found its shard", async || {
            group.status(1).await?.group.ok_or("not yet".into())
        })
        .await;
        world.sage(url, &["member", "add", group.url(1)]).await.exited(0);
    }

    for (id, keys) in writes {
        increment(&world, url, id, keys).await.expect(200);
    }
    increment(&world, url, "new", &[&red, &green]).await.expect(200);
    assert_eq!(redis(url).mget(&[&red, &green]), Ok((3, 2)));
}

#[tokio::test]
async fn a_coordinator_with_its_old_flags_finds_added_replicas_after_losing_the_first() {
    let mut world = World::new();
    let ([mut red, green], mut coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url.clone();
    let key = key_in(&world, url, "red").await;
    world.http.put(url, &key, "v").await.expect(200);

    restart_with_peers(&mut world, &mut red).await;
    for peer in [1, 2] {
        world.sage(red.url(0), &["member", "add", red.url(peer)]).await.exited(0);
    }
    until("the other shard has a new ring", async || match green.status(0).await?.epoch {
        1 => Err("it has the first one".into()),
        _ => Ok(()),
    })
    .await;

    red.kill(0);
    coordinator.kill();
    world.start(&mut coordinator).await;
    until("the key can be read", async || world.http.get(url, &key).await.check(200)).await;
    world.http.put(url, &key, "w").await.expect(200);
}

#[tokio::test]
async fn a_shard_with_too_few_voters_is_not_ready_and_still_expires_keys() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([1]).await;
    world.http.put(&coordinator.url, "k&ttl=2s", "v").await.expect(200);
    restart_with_peers(&mut world, &mut group).await;

    until_unready_for_quorum(&world, &coordinator.url).await;
    until("the key is removed", async || match group.status(0).await?.keys {
        0 => Ok(()),
        keys => Err(format!("{keys} keys")),
    })
    .await;
}
