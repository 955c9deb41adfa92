//! The README's commands work in their order. So do the guide's failover and the Compose example.

use std::fs;

use reqwest::Method;

use crate::common::http::fetch;
use crate::common::node::{Node, url_of};
use crate::common::world::World;

/// The ports in the README. The test uses others.
const PORTS: std::ops::Range<u16> = 4000..4200;
/// The test skips this command: it takes minutes, and CI has a step for it.
const SKIPPED: &str = "cargo test --release --workspace";

/// Precedes a failover script, in which `kill_leader` stands for `kill -9`. That function fails
/// unless the process is the leader, and waits until the process has ended.
const FAILOVER_SETUP: &str = r#"
set -euo pipefail
trap 'kill -9 $(jobs -p) || true' EXIT
kill_leader() {
    local url
    url=$(sage member list --url $nodes | awk '$3 == "leader" { print $2 }')
    url=${url%/shards/*}
    if [ "$1" != "$(cat "data-${url##*:}/shard-1/LOCK")" ]; then
        echo "process $1 is not the leader at $url"
        exit 1
    fi
    kill -9 "$1"
    wait "$1" || echo "the leader exited with $?"
}
"#;

/// The lines of all `sh` blocks of a page.
fn commands(page: &str) -> Vec<String> {
    let blocks = page.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    let joined = blocks.collect::<String>().replace("\\\n", " ");
    joined.lines().map(str::to_owned).collect()
}

/// Replaces the ports of the README with ports that begin at `first`.
fn move_ports(text: &str, first: u16) -> String {
    PORTS.fold(text.to_owned(), |text, port| {
        let moved = first + port - PORTS.start;
        let text = text.replace(&format!(":{port}"), &format!(":{moved}"));
        text.replace(&format!(" {port}"), &format!(" {moved}"))
    })
}

/// The section of a page that demonstrates a failover.
fn failover_section(page: &str) -> &str {
    let section = page.split("\n## ").find(|section| section.starts_with("Kill the leader\n"));
    section.expect("the page shows a failover")
}

/// Runs a page's failover in one shell. Returns what it prints after the leader has died.
async fn output_after_failover(path: &str) -> String {
    let mut world = World::new();
    let page = fs::read_to_string(path).expect("the page exists");
    let script = commands(failover_section(&page)).join("\n");
    let script = move_ports(&script, world.port()).replace("kill -9 ", "kill_leader ");
    let file = world.directory().join("failover.sh");
    fs::write(file, format!("{FAILOVER_SETUP}{script}\n")).expect("the file can be written");

    // Unlike the test's own time limit, `timeout` also ends the nodes that the script has started.
    let printed = world.shell("", "timeout 50 bash failover.sh").await.exited(0);

    // A shell reports SIGKILL as 128 + 9.
    let Some((_, after)) = printed.split_once("the leader exited with 137\n") else {
        panic!("{path} kills no leader: {printed}");
    };
    after.to_owned()
}

#[tokio::test]
async fn the_guide_reads_its_write_after_killing_the_leader_and_restarts_the_node() {
    let printed = output_after_failover("docs/get-started.md").await;
    assert_eq!(printed.lines().next(), Some("hello"), "{printed}");
    assert!(printed.contains(" is down"), "{printed}");
    assert_eq!(printed.lines().last(), Some("hello again"), "{printed}");
}

#[tokio::test]
#[ignore = "needs curl and redis-cli"]
async fn every_command_of_the_readme_works_after_those_before_it() {
    let mut world = World::new();
    let first = world.port();
    let page = fs::read_to_string("README.md").expect("the README exists");
    let mut servers = Vec::new();
    let mut run = 0;
    for line in commands(&page) {
        if line.starts_with(SKIPPED) {
            continue;
        }
        let command = move_ports(&line, first).replace("cargo run --release -- ", "sage ");
        let argv: Vec<&str> = command.trim_end_matches(" &").split_whitespace().collect();
        if let ["sage", kind @ ("dev" | "shard" | "coordinator"), ..] = argv[..] {
            let flag = |name| argv.iter().position(|word| *word == name).map(|at| argv[at + 1]);
            let port = flag("--port").map_or(first, |port| port.parse().expect("a port"));
            // `sage dev` uses its default port in the README.
            let default = ["--port".to_owned(), port.to_string()];
            let mut server = world.server(port, &argv[1..]);
            let needs_port = kind == "dev" && flag("--port").is_none();
            server.launch.args.extend(default.into_iter().filter(|_| needs_port));
            server.start().expect("sage can be started");
            servers.push(server);
            if matches!(kind, "dev" | "coordinator") {
                world.until_ready(&url_of(port)).await;
            }
            continue;
        }

        // Without `-e`, redis-cli exits with 0 after an error reply.
        let command = command.replace("redis-cli ", "redis-cli -e ");
        let printed = world.shell(&url_of(first), &command).await.exited(0);
        assert!(!printed.contains("\"error\""), "{command}: {printed}");
        if command.contains("ft.search") {
            assert!(printed.contains("Running shoes"), "{command}: {printed}");
        }
        run += 1;
    }
    assert!(run >= 10 && servers.len() == 5, "{run} commands, {} servers", servers.len());
}

/// The quick start of the SageDB for Node.js, whose interface this one keeps.
#[tokio::test]
async fn the_original_quick_start_works() {
    let mut world = World::new();
    let first = world.port();
    let shards = "--shards http://127.0.0.1:4101,http://127.0.0.1:4102,http://127.0.0.1:4103";
    let start = async |port: u16, line: &str| {
        let line = move_ports(line, first);
        let mut server =
            world.server(first + port - PORTS.start, &line.split(' ').collect::<Vec<_>>());
        world.start(&mut server).await;
        server
    };
    let _servers = [
        start(4101, "shard --port 4101 --data data1").await,
        start(4102, "shard --port 4102 --data data2").await,
        start(4103, "shard --port 4103 --data data3").await,
        start(4000, &format!("coordinator --port 4000 {shards} --vnodes 100")).await,
    ];

    // The first is what `curl -d` sends by default.
    let text = Some(("application/x-www-form-urlencoded", "hello"));
    let json = Some(("application/json", r#"{"name":"Ann"}"#));
    for (method, body, path, expected) in [
        (Method::PUT, text, "kv?key=text", r#""ok":true"#),
        (Method::GET, None, "kv?key=text", r#""found":true,"value":"hello""#),
        (Method::PUT, json, "kv?key=user:1", r#""ok":true"#),
        (Method::GET, None, "kv?key=user:1", r#""found":true,"value":{"name":"Ann"}"#),
        (Method::DELETE, None, "kv?key=text", r#""ok":true"#),
        (Method::GET, None, "kv?key=text", r#""found":false"#),
        (Method::GET, None, "route?key=user:1", r#""url":"http://127.0.0.1:"#),
    ] {
        let url = format!("{}/{path}", url_of(first));
        let mut request = world.http.client.request(method.clone(), url);
        if let Some((content_type, body)) = body {
            request = request.header("content-type", content_type).body(body);
        }

        let printed = fetch(request).await.expect("a response").text();
        assert!(printed.contains(expected), "{method} {path}: {printed}");
    }
}

#[tokio::test]
async fn the_containers_of_the_compose_example_form_a_cluster_and_serve() {
    let names = ["m1", "m2", "m3"];
    let mut world = World::new();
    let example = fs::read_to_string("deploy/compose.yaml").expect("the example exists");
    let ports = [world.port(), world.port(), world.port()];
    let local = |text: &str| {
        let places = names.iter().zip(&ports);
        places.fold(text.to_owned(), |text, (name, port)| {
            text.replace(&format!("{name}:4000"), &format!("127.0.0.1:{port}"))
        })
    };
    let is_used = |line: &&str| !line.trim().starts_with('#');
    let lines = example.lines().filter(is_used);
    let argv = lines.flat_map(str::split_whitespace);
    let flags: Vec<&str> = argv.filter_map(|word| word.strip_prefix("--")).collect();
    let own = |flag: &&str| {
        !["advertise", "redis-announce", "data"].iter().any(|own| flag.starts_with(own))
    };
    let mut common: Vec<String> =
        flags.into_iter().filter(own).map(|flag| format!("--{}", local(flag))).collect();
    common.sort_unstable();
    common.dedup();
    let mut nodes: Vec<Node> = Vec::new();
    for port in ports {
        let own = format!("--advertise=127.0.0.1:{port}");
        let data = format!("--data=d{port}");
        let mut line = vec!["node", &own, &data];
        line.extend(common.iter().map(String::as_str));
        let mut node = world.server(port, &line);
        node.start().expect("sage can be started");
        nodes.push(node);
    }
    world.until_ready(&nodes[0].url).await;
    let put = world.http.put(&nodes[0].url, "k", "v").await.expect(200).json();
    assert_eq!(put["quorum"], 2, "the nodes are no shard of three: {put}");
}
