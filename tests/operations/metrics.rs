//! `docs/metrics.md` lists exactly the metrics that servers have.

use std::collections::BTreeMap;

use redis::Commands;

use crate::common::metrics::Metrics;
use crate::common::until::until;
use crate::common::world::{World, redis};

const TABLE: &str = include_str!("../../docs/metrics.md");

/// The documented metrics of a kind of server, with their types.
fn documented(server: &str) -> BTreeMap<String, String> {
    let rows = TABLE.lines().filter(|line| line.starts_with("| `"));
    rows.filter_map(|row| {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let [_, name, kind, _, served_by, ..] = cells[..] else { panic!("{row}") };
        let is_served = served_by == "both" || served_by == server;
        is_served.then(|| (name.trim_matches('`').to_owned(), kind.to_owned()))
    })
    .collect()
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn every_metric_is_documented_and_every_documented_one_is_served() {
    let mut world = World::new();
    let group =
        world.start_group("red", 3, &["--max-memory", "64MiB", "--archive", "archive"]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let leader = group.url(group.leader().await).to_owned();
    for (server, url) in [("replica", &leader), ("coordinator", &coordinator.url)] {
        // Requests and errors have figures only once there were some.
        world.http.put(url, "key", "value").await.expect(200);
        world.http.call("GET", &format!("{url}/kv"), "").await.expect(400);
        let expected = documented(server);
        until("the server has the documented metrics", async || {
            let metrics = Metrics::of(&world.http, url).await;
            if metrics.types() == expected {
                return Ok(());
            }
            let missing = expected.iter().filter(|(name, _)| !metrics.types().contains_key(*name));
            let missing: Vec<_> = missing.collect();
            let served = metrics.types();
            let other: Vec<_> =
                served.iter().filter(|(name, kind)| expected.get(*name) != Some(kind)).collect();
            Err(format!("{server}: not served: {missing:?}; not documented so: {other:?}"))
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_counted_where_they_are_answered() {
    let mut world = World::new();
    let ([group], coordinator) = world.cluster([1]).await;
    for number in 0..5 {
        let key = format!("key-{number}");
        world.http.put(&coordinator.url, &key, "value").await.expect(200);
    }
    world.http.get(&coordinator.url, "nothing").await.expect(404);
    world.http.call("GET", &format!("{}/kv?kee=1", coordinator.url), "").await.expect(400);
    let mut client = redis(&coordinator.url);
    assert_eq!(client.get::<_, Option<String>>("nothing"), Ok(None));
    let counted = async |url: &str, lines: &[&str]| {
        let text = Metrics::of(&world.http, url).await.text;
        for line in lines {
            assert!(text.lines().any(|it| it == *line), "{line} is not in\n{text}");
        }
    };
    counted(
        &coordinator.url,
        &[
            r#"sage_request_duration_seconds_count{operation="putValue",status="200"} 5"#,
            r#"sage_request_duration_seconds_count{operation="getValue",status="404"} 1"#,
            r#"sage_request_duration_seconds_count{operation="getValue",status="400"} 1"#,
            r#"sage_request_errors_total{code="invalid_parameter"} 1"#,
            r#"sage_request_duration_seconds_count{operation="GET",status="200"} 1"#,
            r#"sage_connections{kind="redis"} 1"#,
            // Otherwise, an alert would miss the first errors.
            r#"sage_request_errors_total{code="disk_full"} 0"#,
            r#"sage_ring_group_has_leader{group="red"} 1"#,
        ],
    )
    .await;
    let puts = r#"sage_replica_request_duration_seconds_count{group="red",operation="putValue",status="200"} 5"#;
    counted(group.url(0), &[puts]).await;

    // The coordinator's connections must not occupy the slots of new ones. Those of this test may:
    // until the replica has loaded its users, and if the pool of the HTTP client has an unused one.
    until("the peers don't count as new", async || {
        let text = Metrics::of(&world.http, group.url(0)).await.text;
        let count = |kind: &str| -> u32 {
            let name = format!("sage_connections{{kind=\"{kind}\"}} ");
            let value = text.lines().find_map(|line| line.strip_prefix(&name));
            value.expect("the metric exists").parse().expect("a number")
        };
        if count("new") < count("peer") { Ok(()) } else { Err(text) }
    })
    .await;

    let metrics = Metrics::of(&world.http, group.url(0)).await;
    let syncs = metrics.value("sage_wal_sync_duration_seconds_count");
    assert!(syncs >= Some(5.0), "each write needed a sync: {syncs:?}");
    assert!(metrics.value("sage_received_bytes_total") > Some(100.0));
}
