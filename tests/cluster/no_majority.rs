//! Groups without a majority: requests end in time, only stale reads succeed, the logs give the
//! reason, and other groups work.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::json;

use crate::common::http::{Http, Response, fetch};
use crate::common::until::{in_time, until};
use crate::common::world::World;

/// The timeout of the requests.
const TIMEOUT: Duration = Duration::from_secs(1);
/// A response that is later than the timeout by more than this is late.
const GRACE: Duration = Duration::from_secs(3);

/// Sends a request with a timeout, and fails if the response is late.
async fn call(http: &Http, method: &str, url: &str) -> Response {
    let start = Instant::now();
    let response = http.call(method, &format!("{url}/kv?key=k&timeout=1s"), "").await;
    let took = start.elapsed();
    assert!(took < TIMEOUT + GRACE, "{took:?}: {response:?}");
    response
}

/// Checks a `503` that promises that a write was not applied, and when to retry. If the reply of a
/// replica is late, the outcome of a write is unknown instead. Returns whether it is known.
#[track_caller]
fn assert_unavailable(response: &Response, is_write: bool) -> bool {
    if is_write && response.status == 504 {
        assert_eq!(response.json()["outcome"], "unknown", "{response:?}");
        return false;
    }
    assert_eq!(response.status, 503, "{response:?}");
    let after = response.header("retry-after").and_then(|after| after.parse::<u64>().ok());
    assert!(after >= Some(1), "{response:?}");
    let body = response.json();
    assert!(["no_leader", "unavailable"].contains(&body["code"].as_str().unwrap_or("")), "{body}");
    assert_eq!(body.get("outcome"), is_write.then_some(&json!("not_applied")), "{body}");
    true
}

/// Waits until a log has a line with all of these words, and fails if it has more than one.
async fn until_logged_once(log: &Path, words: &[&str]) {
    let count = until("the log has the line", async || {
        let text = std::fs::read_to_string(log).expect("a log");
        let lines = text.lines().filter(|line| words.iter().all(|word| line.contains(word)));
        match lines.count() {
            0 => Err(format!("{words:?} are not in {text}")),
            count => Ok(count),
        }
    });
    assert_eq!(count.await, 1, "{words:?}");
}

#[tokio::test]
async fn a_follower_without_a_majority_serves_only_stale_reads() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([3]).await;
    let http = &world.http;
    http.put(&coordinator.url, "k", "v").await.expect(200);
    let leader = group.leader().await;
    let [other, left] = group.others(leader)[..] else { panic!("three replicas") };
    group.until_caught_up(left).await;
    // The leader is killed last: the other two replicas would elect a leader at once.
    group.kill(other);
    group.kill(leader);
    let url = group.url(left).to_owned();
    let mut is_known = true;
    for url in [&url, &coordinator.url] {
        let methods = ["PUT", "GET", "DELETE"];
        let responses = join_all(methods.map(|method| call(http, method, url))).await;
        for (method, response) in methods.into_iter().zip(responses) {
            is_known &= assert_unavailable(&response, method != "GET");
        }
        until("the server is not ready", async || match http.ready(url).await {
            Ok(()) => Err("it is ready".into()),
            Err(_) => Ok(()),
        })
        .await;
        http.call("GET", &format!("{url}/health"), "").await.expect(200);
    }
    let lag = async || {
        let stale = http.get(&url, "k&consistency=stale").await.expect(200);
        assert_eq!(stale.json()["value"], "v");
        stale.header("x-sage-lag").and_then(|lag| lag.parse::<u64>().ok()).expect("a lag")
    };
    let first = lag().await;
    until("the lag grows", async || {
        let now = lag().await;
        if now > first + 500 { Ok(()) } else { Err(format!("{now} ms after {first} ms")) }
    })
    .await;

    let logs = [group.nodes[left].launch.log(), coordinator.launch.log()];
    let outage = ["WARN", "the shard has no leader", group.url(other), group.url(leader)];
    for log in &logs {
        until_logged_once(log, &outage).await;
    }
    group.start_all();
    group.until_ready().await;
    for log in &logs {
        until_logged_once(log, &["the shard has a leader again"]).await;
        until_logged_once(log, &["the shard has no leader"]).await;
    }
    let value = http.get(&url, "k").await.json()["value"].clone();
    assert!(value == "v" || !is_known, "a refused write was applied: {value}");
}

#[tokio::test]
#[ignore = "slow"]
async fn a_leader_without_a_majority_serves_only_stale_reads() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let leader = group.leader().await;
    let url = group.url(leader).to_owned();
    let http = &world.http;
    http.put(&url, "k", "v").await.expect(200);
    let watch = http.client.get(format!("{url}/watch?prefix=")).send().await.expect("a response");
    for follower in group.others(leader) {
        group.kill(follower);
    }
    assert_unavailable(&call(http, "PUT", &url).await, true);
    assert_unavailable(&call(http, "GET", &url).await, false);
    http.get(&url, "k&consistency=stale").await.expect(200);
    // A watch ends, because its client would take silence for the absence of changes.
    let events = in_time(watch.text()).await.expect("a readable stream");
    assert!(events.contains("has not answered for 10 s"), "{events}");
    http.call("GET", &format!("{url}/watch?prefix=&timeout=1s"), "").await.expect(503);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_coordinator_serves_the_other_groups_while_one_is_down() {
    let mut world = World::new();
    let ([mut red, green], first) = world.cluster([1, 1]).await;
    red.kill(0);
    // The second coordinator starts while the group is down.
    let mut second = world.coordinator([red.url(0), green.url(0)]);
    second.start().expect("the coordinator can be started");
    let http = &world.http;
    until("the second coordinator has a ring", async || {
        let route = fetch(http.client.get(format!("{}/route?key=k", second.url))).await;
        route.map_err(|error| error.to_string())?.check(200)
    })
    .await;
    for url in [&first.url, &second.url] {
        let mut refused = Vec::new();
        for key in (0..20).map(|number| format!("key-{number}")) {
            if http.json(&format!("{url}/route?key={key}")).await["shard"] == "green" {
                http.put(url, &key, "v").await.expect(200);
            } else {
                refused.push(key);
            }
        }
        assert!((1..20).contains(&refused.len()), "{refused:?}");
        let put = http.put(url, &format!("{}&timeout=1s", refused[0]), "v").await;
        assert_unavailable(&put, true);
    }
    red.start(0);
    until("both shards accept writes", async || {
        for number in 0..20 {
            http.put(&first.url, &format!("key-{number}&timeout=1s"), "v").await.check(200)?;
        }
        Ok(())
    })
    .await;
}
