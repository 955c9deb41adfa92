//! What the console and `sage status` say about a cluster's size, and during an outage.

use sagedb_types::clock::{Clock, SystemClock};
use serde_json::json;

use crate::cluster::nodes::nodes;
use crate::common::browser::Browser;
use crate::common::resp::connect;
use crate::common::world::World;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium on Linux"]
async fn the_console_names_the_keys_of_cross_shard_writes() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let (_groups, coordinator) = world.cluster([1, 1]).await;

    let script = "for number = 1, 50 do redis.call('incr', 'cart:' .. number) end";
    connect(&coordinator.url).eval(script, &[]);
    browser.open(&coordinator.url).await;
    browser.until_shows("#health", "of recent writes are cross-shard, with keys like cart:*").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium on Linux"]
async fn an_outage_is_shown_as_its_causes_and_one_consequence() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let mut nodes = nodes(&mut world, 3, &["--shards", "3"]).await;

    // Only a leader survives, and gets a write that it can't commit.
    world.http.put(&nodes[0].url, "k&timeout=60s", "v").await.expect(200);
    let route = world.http.json(&format!("{}/route?key=k", nodes[0].url)).await;
    let leader = route["url"].as_str().expect("a leader");
    let at = nodes.iter().position(|node| leader.starts_with(&node.url)).expect("a node");
    let survivor = nodes.remove(at);
    for node in &mut nodes {
        node.kill();
    }
    assert_ne!(world.http.put(&survivor.url, "k&timeout=5s", "w").await.status, 200);

    let expected = [
        format!("{} is down.", nodes[0].url),
        format!("{} is down.", nodes[1].url),
        "All 3 shards are unavailable".to_owned(),
    ];
    let status = world.sage(&survivor.url, &["status"]).await.stdout;
    let critical: Vec<_> = status.lines().filter(|line| line.starts_with("CRITICAL")).collect();
    assert_eq!(critical.len(), expected.len(), "{status}");

    browser.open(&survivor.url).await;
    browser.until_shows("#health.critical", "Unavailable").await;
    for (at, text) in expected.iter().enumerate() {
        assert!(critical[at].contains(text), "{status}");
        browser.until_shows(&format!("#problems li:nth-child({})", at + 1), text).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Chromium on Linux"]
async fn the_problems_of_a_dead_node_are_not_resolved() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let mut nodes = nodes(&mut world, 3, &["--leader-zones", "north", "--zone", "north"]).await;
    let first = nodes[2].url.clone();
    let down = format!("{first} is down.");

    // Only the node itself reports that its flag is overridden.
    let overridden = format!("overrides the flag of {first}");
    world.sage(&first, &["config", "set", "leader-zones", "north,south"]).await.exited(0);
    browser.open(&nodes[0].url).await;
    browser.until_shows("#events .warning", &overridden).await;

    // The problem of the first dead node gets worse, and then better.
    let killed_at = SystemClock.now_ms();
    nodes[2].kill();
    browser.until_shows("#events .warning", &down).await;
    nodes[1].kill();
    browser.until_shows("#events .critical", &down).await;
    world.start(&mut nodes[1]).await;
    browser.until_shows("#events .resolved", "is unavailable").await;

    let script = "return events
        .filter(({ kind, ts }) => kind === 'resolved' && ts > arguments[0])
        .map(({ text }) => text)";
    let resolved = browser.run(script, json!([killed_at])).await.to_string();
    assert!(!resolved.contains(&down) && !resolved.contains(&overridden), "{resolved}");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn unreplicated_shards_are_called_single_copies() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let (_groups, coordinator) = world.cluster([1, 1, 1]).await;

    browser.open(&coordinator.url).await;
    let health = browser.until_shows("#health", "3 shards").await;
    assert!(health.contains("each with a single copy"), "{health}");
    let status = world.sage(&coordinator.url, &["status"]).await.exited(0);
    assert!(status.contains("each shard has a single copy"), "{status}");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_total_counts_each_key_once() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([_red, mut green], coordinator) = world.cluster([3, 1]).await;
    for number in 0..20 {
        world.http.put(&coordinator.url, &format!("k{number}"), "v").await.expect(200);
    }

    browser.open(&coordinator.url).await;
    browser.until_shows("#health", "20 keys in 2 shards, with 1 to 3 replicas").await;

    green.kill(0);
    let health = browser.until_shows("#health", "1 of 2 shards unavailable").await;
    assert!(health.contains("at least"), "{health}");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_key_is_shown_with_its_shard() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let (_groups, coordinator) = world.cluster([1, 1]).await;
    let url = &coordinator.url;

    for key in ["a", "b", "c", "d"] {
        world.http.put(url, key, key).await.expect(200);
        let route = world.http.json(&format!("{url}/route?key={key}")).await;
        browser.open(&format!("{url}/#/data?key={key}")).await;
        browser.until_has("#value", key).await;
        browser.until_shows("#facts", route["shard"].as_str().expect("a name")).await;
    }
    browser.screenshot("shard-of-key").await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_labels_of_a_chart_are_beside_its_lines() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let (_groups, coordinator) = world.cluster([1]).await;
    browser.open(&coordinator.url).await;
    browser.until_shows("#charts .top", "iB").await;

    let covered = "const box = (node) => node.getBoundingClientRect();
        return [...document.querySelectorAll('#charts .top, #charts .bottom')]
            .filter((label) => box(label).right > box(label.parentNode.querySelector('svg')).left)
            .map((label) => label.textContent)";
    assert_eq!(browser.run(covered, json!([])).await, json!([]));
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_silent_node_is_marked_at_its_name() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let ([mut group], coordinator) = world.cluster([1]).await;
    group.kill(0);

    browser.open(&coordinator.url).await;
    let cell = browser.until_shows("#nodes td", "no response").await;
    assert!(cell.contains(&group.url(0).replace("http://", "")), "{cell}");
}
