//! Log lines for machines, and requests that can be followed through the logs of all servers.

use serde_json::Value as Json;

use crate::common::command::exit_code;
use crate::common::http::fetch;
use crate::common::until::until;
use crate::common::world::World;

const SLOW: [&str; 2] = ["--slow-request", "1ms"];

/// The log lines of a server that contain all of these words.
fn lines(log: &str, words: &[&str]) -> Vec<String> {
    let has_all = |line: &&str| words.iter().all(|word| line.contains(word));
    log.lines().filter(has_all).map(str::to_owned).collect()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_slow_write_is_followed_from_the_coordinator_to_the_leader() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &SLOW).await;
    let mut coordinator = world.coordinator(group.urls());
    coordinator.launch.args.extend(SLOW.map(String::from));
    world.start(&mut coordinator).await;
    let log = coordinator.launch.log();
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    for (header, given, id) in [
        ("x-request-id", "order-17", "order-17"),
        ("traceparent", trace, "4bf92f3577b34da6a3ce929d0e0e4736"),
    ] {
        until("a write took 1 ms, and both servers have logged it", async || {
            // A megabyte takes longer than that.
            let url = format!("{}/kv?key=large", coordinator.url);
            let request = world.http.client.put(url).header(header, given);
            let response = fetch(request.body("x".repeat(1 << 20))).await;
            response.map_err(|error| error.to_string())?.check(200)?;
            let at_coordinator = std::fs::read_to_string(&log).unwrap_or_default();
            let id = format!("id={id}");
            let slow = lines(&at_coordinator, &["slow request", &id, "putValue"]);
            let words = ["slow write", &id, "queue=", "replication=", "disk=", "apply="];
            let details = lines(&group.log(0), &words);
            if slow.is_empty() || details.is_empty() {
                return Err(format!("{at_coordinator}\n{}", group.log(0)));
            }
            Ok(())
        })
        .await;
    }
}

#[tokio::test]
async fn log_lines_can_be_json() {
    let mut world = World::new();
    let mut group = world.start_group("red", 1, &["--log-format", "json"]).await;
    // The last line says why the process ends.
    group.kill(0);
    group.nodes[0].launch.args.extend(["--id".into(), "other".into()]);
    group.start(0);
    assert_eq!(exit_code(&mut group.nodes[0]).await, Some(2));
    let log = group.log(0);
    // The test's own lines begin with a dash.
    for line in log.lines().filter(|line| !line.starts_with('-')) {
        let line: Json =
            serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"));
        for field in ["timestamp", "level", "target", "message"] {
            assert!(line[field].is_string(), "{field} in {line}");
        }
    }
    assert!(log.contains(r#""message":"replica serves""#), "{log}");
    assert!(log.lines().last().is_some_and(|line| line.contains("other")), "{log}");
}
