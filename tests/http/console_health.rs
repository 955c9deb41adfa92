//! What the console and `sage status` say about a cluster's size, and during an outage.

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
