//! A cross-shard script may compute for 3 s, and take 10 s with its round trips.

use std::time::Duration;

use redis::cmd;

use crate::common::http::Http;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::sharding::key_in;

/// Increments both keys.
const INCREMENT: &str = "redis.call('incr', KEYS[1]) local count = redis.call('incr', KEYS[2])";

/// A script that increments both keys, and then makes remote calls until the key `stop` exists.
/// `KEYS` takes no lock, so another client can create that key meanwhile. `LCS` takes a shard
/// milliseconds, as a longer link would.
fn until_stopped() -> String {
    format!(
        "{INCREMENT} redis.call('set', 'text', string.rep('ab', 400))
        while #redis.call('keys', 'stop') == 0 do redis.call('lcs', 'text', 'text', 'len') end
        return count"
    )
}

/// Waits until a script has run for this long.
async fn until_running_for(url: &str, time: Duration) {
    let mut client = connect(url);
    until("a script runs", async || match client.call("FUNCTION STATS") {
        stats if stats.contains("duration_ms") => Ok(()),
        stats => Err(stats),
    })
    .await;
    tokio::time::sleep(time).await;
}

/// Starts two shards, loads `body` as the function `long`, and runs `test` with the coordinator's
/// URL and a key of each shard.
async fn with_function(body: &str, test: impl AsyncFnOnce(&str, &str)) {
    let mut world = World::new();
    let (_groups, coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;
    let keys = [key_in(&world, url, "red").await, key_in(&world, url, "green").await];

    let library =
        format!("#!lua name=lib\nredis.register_function('long', function(KEYS) {body} end)");
    cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut redis(url)).expect("loaded");
    test(url, &keys.join(" ")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn round_trips_may_take_longer_than_a_script_may_compute() {
    with_function(&until_stopped(), async |url, keys| {
        let mut client = connect(url);
        client.send(&format!("FCALL long 2 {keys}"));
        until_running_for(url, Duration::from_secs(4)).await;

        connect(url).call("SET stop 1");
        assert_eq!(client.next(), ":1");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_long_script_of_a_departed_client_commits_nothing() {
    with_function(&until_stopped(), async |url, keys| {
        let mut departing = connect(url);
        departing.send(&format!("FCALL long 2 {keys}"));
        until_running_for(url, Duration::from_secs(4)).await;
        drop(departing);

        let mut client = connect(url);
        client.call("SET stop 1");
        assert_eq!(client.call(&format!("FCALL long 2 {keys}")), ":1");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn endless_remote_calls_fail_alone_and_free_their_locks() {
    with_function(&until_stopped(), async |url, keys| {
        let mut endless = [connect(url), connect(url)];
        endless[0].send(&format!("FCALL long 2 {keys}"));
        until_running_for(url, Duration::ZERO).await;

        // These three wait for the same keys, and are merged into the next transaction.
        let mut others = [connect(url), connect(url)];
        let short = [format!("EVAL \"{INCREMENT} return count\" 2 {keys}")];
        others[0].send_pipeline(&short).expect("sent");
        endless[1].send(&format!("FCALL long 2 {keys}"));
        others[1].send_pipeline(&short).expect("sent");

        for client in &mut endless {
            let error = client.next_error();
            assert!(error.contains("a hash tag or a colocation rule"), "{error}");
        }
        let mut counts = others.map(|mut client| client.next());
        counts.sort();
        assert_eq!(counts, [":1", ":2"]);

        let problems = Http::new().json(&format!("{url}/cluster")).await["problems"].to_string();
        assert!(problems.contains("a queue may have stopped"), "{problems}");
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_script_that_only_computes_gets_no_advice_about_round_trips() {
    with_function(&format!("{INCREMENT} while true do end"), async |url, keys| {
        let mut client = connect(url);
        client.send(&format!("FCALL long 2 {keys}"));
        let error = client.next_error();
        assert!(error.ends_with("took too long, and has changed nothing"), "{error}");

        let problems = Http::new().json(&format!("{url}/cluster")).await["problems"].to_string();
        assert!(!problems.contains("a queue may have stopped"), "{problems}");
    })
    .await;
}
