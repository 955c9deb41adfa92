//! The alert rules and the dashboard in `deploy/monitoring/` work with a real Prometheus.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use serde_json::Value as Json;

use crate::cluster::nodes::nodes;
use crate::common::group::Group;
use crate::common::http::fetch;
use crate::common::node::{Node, url_of};
use crate::common::until::until;
use crate::common::world::World;

/// The suffixes of the series of a histogram.
const HISTOGRAM_SUFFIXES: [&str; 3] = ["_bucket", "_count", "_sum"];

fn read(name: &str) -> String {
    let path = format!("deploy/monitoring/{name}");
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The commands in the manual that run this program.
fn documented(program: &str) -> String {
    let page = fs::read_to_string("docs/monitor.md").expect("the page exists");
    let commands = page.lines().filter(|line| line.starts_with(&format!("{program} ")));
    let commands = commands.collect::<Vec<_>>().join("\n");
    assert!(!commands.is_empty(), "no command with {program}");
    commands
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn each_alert_fires_on_its_condition_and_not_before() {
    let directory = format!("{}/deploy/monitoring", env!("CARGO_MANIFEST_DIR"));
    let script = format!("set -e\ncd '{directory}'\n{}", documented("promtool"));
    World::new().shell("", &script).await.exited(0);
}

/// Prometheus prints nothing for a label that does not exist.
#[test]
fn the_text_of_each_alert_names_labels_and_sections_that_exist() {
    let rules = read("alerts.yaml");
    let tests = read("alerts_test.yaml");
    for rule in rules.split("- alert: ").skip(1) {
        let name = rule.lines().next().expect("a name");
        let fired = format!("ALERTS{{alertname=\"{name}\",");
        let fired = tests.lines().find(|line| line.contains(&fired));
        let fired = fired.unwrap_or_else(|| panic!("no test in which {name} fires"));
        for label in rule.split("$labels.").skip(1).filter_map(|rest| rest.split(' ').next()) {
            assert!(
                fired.contains(&format!(",{label}=\"")),
                "{name} has no label {label}: {fired}"
            );
        }
        for reference in rule.split("(see \"").skip(1).filter_map(|rest| rest.split(')').next()) {
            let (section, page) = reference.split_once("\" in ").expect("a section and its page");
            let manual = fs::read_to_string(page).unwrap_or_else(|error| panic!("{page}: {error}"));
            assert!(manual.contains(&format!("# {section}\n")), "{name}: no section {section:?}");
        }
    }
}

#[test]
fn every_metric_in_rules_and_dashboard_is_documented() {
    let table = fs::read_to_string("docs/metrics.md").expect("the table exists");
    let rows = table.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    let types: BTreeMap<&str, &str> =
        rows.filter_map(|(name, rest)| Some((name, rest.split(' ').next()?))).collect();
    let is_documented = |name: &str| match types.get(name) {
        // Only its parts can be queried.
        Some(kind) => *kind != "histogram",
        None => HISTOGRAM_SUFFIXES.iter().any(|suffix| {
            name.strip_suffix(suffix).and_then(|name| types.get(name)) == Some(&"histogram")
        }),
    };
    for file in ["alerts.yaml", "alerts_test.yaml", "dashboard.json"] {
        let text = read(file);
        let words = text.split(|end: char| !end.is_ascii_alphanumeric() && end != '_');
        let is_metric = |word: &&str| word.starts_with("sage_") || word.starts_with("process_");
        let metrics: BTreeSet<&str> = words.filter(is_metric).collect();
        assert!(metrics.len() > 10, "{file}: {metrics:?}");
        let unknown: Vec<_> = metrics.into_iter().filter(|name| !is_documented(name)).collect();
        assert!(unknown.is_empty(), "{file}: {unknown:?} are not in docs/metrics.md");
    }
}

/// Starts a group of three, a coordinator, and a Prometheus that scrapes them. It is started as in
/// the manual, but scrapes more often and reports a missing leader sooner.
async fn start(world: &mut World) -> (Group, Node, Node) {
    let red = world.start_group("red", 3, &["--id", "red", "--max-memory", "1GiB"]).await;
    let coordinator = world.start_coordinator([&red]).await;
    let address = coordinator.url.trim_start_matches("http://");

    let rules = read("alerts.yaml").replace("for: 30s", "for: 1s");
    let config = read("prometheus.yaml").replace("15s", "1s").replace("127.0.0.1:4000", address);
    let config = format!("{config}    static_configs: [{{ targets: [\"{address}\"] }}]\n");
    for (name, text) in [("alerts.yaml", rules), ("prometheus.yaml", config)] {
        fs::write(world.directory().join(name), text).expect("the file can be written");
    }
    let port = world.port();
    let command = documented("prometheus").replace("9090", &port.to_string()).replace("/tmp/", "");
    let argv: Vec<&str> = command.split(' ').collect();
    let launch = world.launch("prometheus", argv[0], &argv[1..]);
    let mut prometheus = Node { launch, url: url_of(port), process: None };
    prometheus.start().expect("Prometheus can be started");
    (red, coordinator, prometheus)
}

/// Waits until a query has a result.
async fn until_found(world: &World, prometheus: &Node, query: &str) {
    let url = format!("{}/api/v1/query", prometheus.url);
    until("the query has a result", async || {
        let response = fetch(world.http.client.get(&url).query(&[("query", query)])).await;
        let response = response.map_err(|error| error.to_string())?.check(200)?;
        let is_empty = response.json()["data"]["result"][0].is_null();
        if is_empty { Err(format!("{query}: {response:?}")) } else { Ok(()) }
    })
    .await;
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn a_group_whose_replicas_are_down_raises_an_alert() {
    const ALERT: &str = r#"ALERTS{alertname="SageNoLeader",alertstate="firing",group="red"}"#;
    let mut world = World::new();
    let (mut red, _coordinator, prometheus) = start(&mut world).await;
    let silent = format!("absent({ALERT})");
    until_found(&world, &prometheus, "sage_ring_group_has_leader == 1").await;
    until_found(&world, &prometheus, &silent).await;
    red.kill_all();
    until_found(&world, &prometheus, ALERT).await;
    red.start_all();
    until_found(&world, &prometheus, &silent).await;
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn any_node_names_the_metrics_of_all_nodes_and_replicas() {
    let mut world = World::new();
    let nodes = nodes(&mut world, 2, &["--shards", "2"]).await;
    let mut named = Vec::new();
    for node in &nodes {
        let targets = world.http.json(&format!("{}/metrics/targets", node.url)).await;
        let targets = targets.as_array().expect("a list").clone();
        let url = |target: &Json| {
            let text = |field: &Json| field.as_str().expect("text").to_owned();
            let [scheme, path] =
                ["__scheme__", "__metrics_path__"].map(|it| text(&target["labels"][it]));
            format!("{scheme}://{}{path}", text(&target["targets"][0]))
        };
        named.push(targets.iter().map(url).collect::<Vec<_>>());
    }
    assert_eq!(named[0], named[1]);
    let paths = ["", "/shards/shard-1", "/shards/shard-2"];
    let at = |node: &Node| paths.map(|path| format!("{}{path}/metrics", node.url));
    let expected: Vec<String> = nodes.iter().flat_map(at).collect();
    assert_eq!(named[0], expected);
    for url in &expected {
        let response = fetch(world.http.client.get(url)).await.expect("the target answers");
        assert!(response.expect(200).text().contains("sage_ready "), "{url}");
    }
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn every_panel_of_the_dashboard_has_data() {
    let mut world = World::new();
    let (_red, coordinator, prometheus) = start(&mut world).await;
    world.http.put(&coordinator.url, "k", "v").await.expect(200);
    world.http.put(&coordinator.url, "", "v").await.expect(400);

    let dashboard: Json = serde_json::from_str(&read("dashboard.json")).expect("valid JSON");
    let panels = dashboard["panels"].as_array().expect("panels").iter();
    let targets = panels.filter_map(|panel| panel["targets"].as_array()).flatten();
    let queries: Vec<&str> = targets.filter_map(|target| target["expr"].as_str()).collect();
    assert!(queries.len() > 10, "{queries:?}");
    for query in queries {
        let values = [("$__rate_interval", "10s"), ("$job", "sage"), ("$group", "red")];
        let query = values.iter().fold(query.to_owned(), |text, (from, to)| text.replace(from, to));
        until_found(&world, &prometheus, &query).await;
    }
}
