//! What the console and `sage status` say about a cluster's size, and during an outage.

use sagedb_types::clock::{Clock, SystemClock};
use serde_json::json;

use crate::cluster::nodes::nodes;
use crate::common::browser::Browser;
use crate::common::world::World;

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
