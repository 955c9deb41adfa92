//! A value expires on all replicas, and no client reads it again, whatever fails.

use crate::common::http::Http;
use crate::common::until::until;
use crate::common::world::World;

const KEYS: usize = 30;

/// Whether a key has a value, as soon as that can be read.
async fn exists(http: &Http, url: &str, key: &str) -> bool {
    until("the key can be read", async || match http.get(url, key).await.status {
        200 => Ok(true),
        404 => Ok(false),
        status => Err(status.to_string()),
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_expired_value_is_never_read_again_through_leader_failures() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([3]).await;
    let http = &world.http;
    let url = coordinator.url.as_str();
    http.put(url, "stays&ttl=1h", "v").await.expect(200);
    for number in 0..KEYS {
        let ttl = 500 + 50 * number;
        http.put(url, &format!("k{number}&ttl={ttl}ms"), "v").await.expect(200);
    }
    let mut expired = [false; KEYS];
    let mut kills = 0;
    until("all values have expired", async || {
        for (number, expired) in expired.iter_mut().enumerate() {
            let exists = exists(http, url, &format!("k{number}")).await;
            assert!(!(exists && *expired), "k{number} is back");
            *expired = !exists;
        }
        let count = expired.iter().filter(|expired| **expired).count();
        if count > kills * KEYS / 2 {
            kills += 1;
            group.restart_leader().await;
        }
        if count == KEYS { Ok(()) } else { Err(format!("{count} have expired")) }
    })
    .await;
    assert!(kills > 0, "no leader was killed");

    // Every replica has deleted them, and they do not return from its log or snapshot.
    for round in 0..2 {
        for at in 0..3 {
            until("only one key is left", async || {
                let keys = group.status(at).await?.keys;
                if keys == 1 { Ok(()) } else { Err(format!("{keys} keys in round {round}")) }
            })
            .await;
        }
        group.restart_all().await;
    }
    for number in 0..KEYS {
        assert!(!exists(http, url, &format!("k{number}")).await, "k{number} is back");
    }
    assert!(exists(http, url, "stays").await);
}
