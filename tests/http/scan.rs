//! Lists and deletes over all groups are complete and in order while servers fail.

use serde_json::{Value as Json, json};

use crate::common::http::Http;
use crate::common::load::{Load, Workers};
use crate::common::until::until;
use crate::common::world::World;

/// The number of keys that exist from before the first page to after the last.
const STAY: usize = 1000;

fn stays(number: usize) -> String {
    format!("stay:{number:05}")
}

async fn fill(http: &Http, url: &str) {
    let put = |key: String| json!({"op": "put", "key": key, "value": key});
    let ops: Vec<Json> = (0..STAY).map(stays).map(put).collect();
    http.call("POST", &format!("{url}/batch"), json!({"ops": ops}).to_string()).await.expect(200);
}

/// Appends the keys of the next page to `seen`, and returns the cursor.
async fn page(http: &Http, url: &str, query: &str, seen: &mut Vec<String>) -> Option<String> {
    let target = format!("{url}/keys?{query}&timeout=15s");
    let page = until("a page arrives", async || http.call("GET", &target, "").await.check(200));
    let page = page.await.json();
    for item in page["items"].as_array().expect("items") {
        let key = item["key"].as_str().expect("a key");
        assert!(item["value"] == key || !key.starts_with("stay:"), "{item}");
        seen.push(key.to_owned());
    }
    page["cursor"].as_str().map(str::to_owned)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scan_returns_every_lasting_key_once_and_in_order_while_servers_fail() {
    let mut world = World::new();
    let ([mut red, mut green, blue], mut first) = world.cluster([3, 1, 1]).await;
    let second = world.start_coordinator([&red, &green, &blue]).await;
    fill(&world.http, &first.url).await;
    let load = Load::start("w", [&second.url], 4);
    let http = world.http.clone();
    let url = second.url.clone();
    // Other clients write and delete keys between the lasting ones.
    let _passing = Workers::start(1, move |_, number| {
        let http = http.clone();
        let url = url.clone();
        async move {
            let key = format!("{}.", stays(usize::try_from(number).expect("small") * 7 % STAY));
            http.put(&url, &key, &key).await;
            http.delete(&url, &key).await.status == 200
        }
    });
    load.until_more(50).await;
    for reverse in [false, true] {
        let mut seen = Vec::new();
        let mut cursor = String::new();
        let mut pages = 0;
        loop {
            let url = if first.is_up() { &first.url } else { &second.url };
            let query = format!("limit=40&reverse={reverse}&cursor={cursor}");
            let Some(next) = page(&world.http, url, &query, &mut seen).await else { break };
            cursor = next;
            pages += 1;
            match (reverse, pages) {
                (false, 5) => {
                    let leader = red.leader().await;
                    red.kill(leader);
                }
                // A coordinator keeps no state of a scan.
                (false, 10) => first.kill(),
                (true, 5) => green.restart(0),
                _ => {}
            }
        }
        if reverse {
            seen.reverse();
        }
        assert!(seen.is_sorted_by(|one, next| one < next), "{seen:?}");
        seen.retain(|key| key.starts_with("stay:") && !key.ends_with('.'));
        assert!(seen.iter().cloned().eq((0..STAY).map(stays)), "{seen:?}");
    }
    let written = load.stop().await;
    let count = world.http.json(&format!("{}/count?prefix=w-", second.url)).await;
    let count = count["count"].as_u64().expect("a count");
    let acked = written.acked.len() as u64;
    assert!((acked..=acked + written.unknown).contains(&count), "{count}, {acked} acknowledged");
    written.verify(&world.http, &second.url).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefix_is_deleted_while_a_leader_dies_and_each_key_counts_once() {
    let mut world = World::new();
    let ([mut red, green], coordinator) = world.cluster([3, 1]).await;
    fill(&world.http, &coordinator.url).await;
    world.http.put(&coordinator.url, "beside", "v").await.expect(200);
    let keys = async |url: &str| {
        let mut seen = Vec::new();
        assert_eq!(page(&world.http, url, "limit=10000", &mut seen).await, None, "{url}");
        seen
    };
    let of_red = keys(red.url(0)).await;
    let of_green = keys(green.url(0)).await;
    for url in red.urls() {
        assert_eq!(keys(&url).await, of_red, "a replica lists the keys of its shard");
    }
    assert_eq!(of_red.len() + of_green.len(), STAY + 1);

    let leader = red.leader().await;
    let http = world.http.clone();
    let url = coordinator.url.clone();
    let deletion = tokio::spawn(async move {
        http.call("DELETE", &format!("{url}/keys?prefix=stay:&timeout=30s"), "").await
    });
    red.kill(leader);
    let deleted = deletion.await.expect("no panic").expect(200).json();
    assert_eq!(deleted, json!({"ok": true, "deleted": STAY}));
    assert_eq!(keys(&coordinator.url).await, ["beside"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_with_a_tag_are_listed_while_other_groups_are_down() {
    let mut world = World::new();
    let ([_red, mut green], coordinator) = world.cluster([1, 1]).await;
    let http = &world.http;
    let url = coordinator.url.as_str();
    let mut tags = (0..).map(|number| format!("{{tag{number}}}"));
    let tag = until("red owns a tag", async || {
        let tag = tags.next().expect("more tags");
        let route = http.json(&format!("{url}/route?key={tag}")).await;
        if route["shard"] == "red" { Ok(tag) } else { Err(route.to_string()) }
    })
    .await;
    http.put(url, &format!("{tag}:a"), "v").await.expect(200);
    green.kill(0);
    let list = async |prefix: &str| {
        http.call("GET", &format!("{url}/keys?prefix={prefix}&timeout=2s"), "").await
    };
    let page = list(&format!("{tag}:")).await.expect(200);
    assert_eq!(page.json()["items"].as_array().map(Vec::len), Some(1));
    assert_eq!(page.position().0, "red");
    // A list without the keys of a group would be wrong.
    list("").await.expect(503);
}
