//! A new shard that clients could mistake for the lost one serves no keys before it has them.

use super::{check_keys, cluster, lose, replace};
use crate::common::http::fetch;
use crate::common::until::until;
use crate::common::world::World;
use crate::sharding::key_in;

/// Waits until a replica refuses to read a key, and checks that it refuses the other requests, too.
async fn until_refusing(world: &World, url: &str, key: &str) {
    until("the new shard refuses reads", async || {
        let read = fetch(world.http.client.get(format!("{url}/kv?key={key}"))).await;
        let text = read.map_err(|error| error.to_string())?.text();
        if text.contains("run `sage ring replace`") { Ok(()) } else { Err(text) }
    })
    .await;

    world.http.put(url, key, "unseen").await.expect(503);
    for path in
        [&format!("kv?key={key}&consistency=stale"), "count", "keys", "backup", "watch?prefix="]
    {
        world.http.call("GET", &format!("{url}/{path}"), "").await.expect(503);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_empty_shard_at_the_url_of_a_lost_one_serves_no_keys_until_it_has_replaced_it() {
    let mut world = World::new();
    let ([_red, mut green], mut coordinator) = cluster(&mut world, [1, 3]).await;
    let url = &coordinator.url.clone();
    let lost = key_in(&world, url, "green").await;
    world.sage(url, &["backup", "monday.jsonl"]).await.exited(0);

    lose(&mut green);
    for replica in green.urls() {
        until_refusing(&world, &replica, &lost).await;
    }
    until("all replicas have recorded that", async || {
        let is_recorded = (0..3).all(|at| green.data(at).join("RESERVED").exists());
        if is_recorded { Ok(()) } else { Err(String::new()) }
    })
    .await;

    coordinator.kill();
    green.restart_all().await;
    until_refusing(&world, green.url(0), &lost).await;

    coordinator.start().expect("the coordinator can be started");
    world.sage(url, &["route", "k0", "--timeout", "30s"]).await.exited(0);
    replace(&world, url, "green --from monday.jsonl --yes").await.exited(0);
    check_keys(url);
    world.http.put(green.url(0), &lost, "seen").await.expect(200);
    assert_eq!(world.http.get(url, &lost).await.json()["value"], "seen");
}
