//! The commands on the recipe pages print what the pages show, and the Rust examples work.
//!
//! A recipe is a `##` section with fenced blocks. All its `sh` blocks run in one shell against a
//! new cluster. The `text` block after each contains its output, in which `<n>` stands for any
//! number. Without such a block, the commands print nothing. A `ruby` block is a file, whose name
//! is in its first line.

use std::fs;
use std::path::PathBuf;

use sagedb_client::Client;
use serde_json::json;
use tokio::net::TcpStream;

use crate::common::browser::Browser;
use crate::common::node::Node;
use crate::common::process::Process;
use crate::common::until::until;
use crate::common::world::{World, port_of};

#[expect(dead_code, reason = "its main is for `cargo run --example`")]
#[path = "../examples/lock.rs"]
pub(crate) mod lock;

/// The page and the section of each recipe. Each has a test below, or in `system/test_recipes.py`
/// if it installs packages.
const RECIPES: [(&str, &str); 19] = [
    ("frameworks", "Django"),
    ("frameworks", "Express"),
    ("frameworks", "Spring Boot"),
    ("frameworks", "LangGraph"),
    ("frameworks", "A web page"),
    ("locks", "A lock with a fencing token"),
    ("locks", "Redlock"),
    ("locks", "Redisson"),
    ("locks", "A rate limit"),
    ("locks", "A service registry"),
    ("operations", "A daily backup"),
    ("operations", "Undo a FLUSHALL"),
    ("queues", "Celery"),
    ("queues", "Sidekiq"),
    ("queues", "BullMQ"),
    ("queues", "asynq"),
    ("search", "Semantic search"),
    ("shop", "A shop with a live view"),
    ("shop", "Transfers and unique names"),
];
/// The URL of the cluster on the pages.
const PAGE_URL: &str = "http://127.0.0.1:4000";
/// Separates the outputs of the blocks.
const MARK: &str = "--- next block ---";

/// A fenced block.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Block {
    /// The line number of its start.
    line: usize,
    language: String,
    text: String,
}

/// Commands and their expected output.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Step {
    line: usize,
    commands: String,
    printed: String,
}

#[tokio::test]
#[ignore = "needs curl"]
async fn the_lock_works_as_documented() {
    let (_world, _node, client) = follow("locks", "A lock with a fencing token").await;
    lock::run(&client).await.expect("the example runs");
}

#[tokio::test]
async fn a_backup_works_as_documented() {
    follow("operations", "A daily backup").await;
}

#[tokio::test]
#[ignore = "needs redis-cli"]
async fn a_flush_is_undone_as_documented() {
    follow("operations", "Undo a FLUSHALL").await;
}

#[tokio::test]
async fn transactions_work_as_documented() {
    follow("shop", "Transfers and unique names").await;
}

#[tokio::test]
#[ignore = "needs curl"]
async fn the_registry_works_as_documented() {
    follow("locks", "A service registry").await;
}

#[tokio::test]
#[ignore = "needs Sidekiq"]
async fn sidekiq_works_as_documented() {
    follow("queues", "Sidekiq").await;
}

#[tokio::test]
#[ignore = "needs nginx and Chromium"]
async fn a_web_page_works_as_documented() {
    let mut world = World::new();
    let browser = Browser::start(&mut world).await;
    let mut node = world.dev(&["--shards", "1"]);
    world.start(&mut node).await;
    let block = |language| {
        let mut blocks = blocks(&text_of("frameworks", "A web page")).into_iter();
        blocks.find(|block| block.language == language).expect("a block").text
    };
    let port = world.port();
    let shop = format!("http://shop.test:{port}");
    // Another node serves a page of another site.
    let blog = format!("http://127.0.0.1:{}", port_of(&node.url) + 1);
    let servers = block("nginx")
        .replace(PAGE_URL, &node.url)
        .replace("http://shop.test", &shop)
        .replace("http://blog.test", &blog)
        .replace("listen 80", &format!("listen 127.0.0.1:{port}"))
        .replace("/srv/shop", ".");
    let temporary = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temporary = temporary.map(|name| format!("{name}_temp_path {name};\n")).concat();
    let config = format!(
        "daemon off; master_process off; pid nginx.pid; error_log stderr;\n\
         events {{}}\nhttp {{\naccess_log off;\n{temporary}{servers}}}\n"
    );
    fs::write(world.directory().join("nginx.conf"), config).expect("a file");
    fs::write(world.directory().join("index.html"), block("html")).expect("a file");
    let directory = world.directory().display().to_string();
    let nginx = world.launch("nginx", "nginx", &["-p", &directory, "-c", "nginx.conf"]);
    let _nginx = Process::start(&nginx).expect("nginx can be started");

    let read = format!("{shop}/db/kv?key=likes&raw=true");
    until("the proxy listens", async || {
        let connected = TcpStream::connect(("127.0.0.1", port)).await;
        connected.map_err(|error| error.to_string())
    })
    .await;
    world.http.call("GET", &read.replace("shop.test", "127.0.0.1"), "").await.expect(421);
    browser.open(&shop).await;
    browser.until_shows("#likes", "0").await;
    for likes in ["1", "2"] {
        browser.click("#like").await;
        browser.until_shows("#likes", likes).await;
    }

    // During an outage, the proxy's 502 closes the watch, and fails the page's next read.
    node.kill();
    until("the proxy has refused the watch and a read", async || {
        let log = fs::read_to_string(nginx.log()).expect("a log");
        if log.matches("connect() failed").count() >= 2 { Ok(()) } else { Err(log) }
    })
    .await;
    world.start(&mut node).await;
    for likes in ["3", "4"] {
        browser.click("#like").await;
        browser.until_shows("#likes", likes).await;
    }

    // The pages of another site can read, but not write.
    browser.open(&format!("{blog}/health")).await;
    let fetch = "return fetch(...arguments).then((got) => got.text(), String)";
    let refused = json!([format!("{shop}/db/kv/incr?key=likes"), {"method": "POST"}]);
    let refused = browser.run(fetch, refused).await.to_string();
    assert!(refused.contains("cross_origin"), "{refused}");
    assert_eq!(browser.run(fetch, json!([read])).await, "4");
}

#[test]
fn every_recipe_has_a_test() {
    let mut found = Vec::new();
    for entry in fs::read_dir(root().join("docs/recipes")).expect("the recipes are there") {
        let name = entry.expect("readable").file_name().into_string().expect("a name of text");
        let page = name.strip_suffix(".md").expect("a page");
        for section in read_page(page).split("\n## ") {
            if !blocks(section).is_empty() {
                let title = section.lines().next().expect("a title");
                found.push(format!("{page}: {title}"));
            }
        }
    }

    let mut expected = RECIPES.map(|(page, title)| format!("{page}: {title}")).to_vec();
    expected.sort();
    found.sort();
    assert_eq!(found, expected, "each recipe needs a test");
}

#[test]
fn the_recipes_quote_their_rust_from_the_example() {
    let lines = |text: &str| text.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let example = "examples/lock.rs";
    let code = lines(&fs::read_to_string(root().join(example)).expect("the example exists"));
    for (page, title) in RECIPES {
        for Block { line, language, text } in blocks(&text_of(page, title)) {
            if language == "rust" {
                assert!(code.contains(&lines(&text)), "{page}.md:{line}: not in {example}");
            }
        }
    }
}

#[test]
fn wrong_output_is_found() {
    assert_eq!(drift("a <n>\nb", "a 17\nb"), None);
    for (page, printed) in [
        ("ok (version 1)", "ok (version 2)"),
        ("ok (version <n>)", "ok (version )"),
        ("{\"ts\":<n>}", "{\"ts\":17,\"more\":1}"),
        ("one", "one\ntwo"),
        ("one\ntwo", "one"),
        ("", "error: no"),
    ] {
        assert!(drift(page, printed).is_some(), "{page} matches {printed}");
    }
    let page = "# T\n```sh\necho a\n```\n```text\na\n```\n```sh\ntrue\n```\n```rust\nx\n```\n";
    let step = |line, commands: &str, printed: &str| {
        let commands = commands.into();
        let printed = printed.into();
        Step { line, commands, printed }
    };
    assert_eq!(steps(page), [step(2, "echo a\n", "a\n"), step(8, "true\n", "")]);
}

/// Runs the commands of a recipe against a new cluster, and returns a client of the cluster.
async fn follow(page: &str, title: &str) -> (World, Node, Client) {
    let mut world = World::new();
    let recipe = text_of(page, title);
    let flags = recipe.lines().filter_map(|line| line.strip_prefix("sage dev "));
    let mut node = world.dev(&flags.flat_map(str::split_whitespace).collect::<Vec<_>>());
    world.start(&mut node).await;
    // "Follow a recipe" in `docs/get-started.md` recommends these settings.
    let curlrc = world.directory().join(".curlrc");
    fs::write(curlrc, "silent\nwrite-out = \"\\n\"\n").expect("the file can be written");

    let address = |url: &str| url.trim_start_matches("http://").to_owned();
    let local = |text: &str| {
        text.replace(&address(PAGE_URL), &address(&node.url))
            .replace("-p 4000", &format!("-p {}", port_of(&node.url)))
    };
    for Block { text, .. } in blocks(&recipe).iter().filter(|block| block.language == "ruby") {
        let name = text.split_whitespace().nth(1).expect("a comment with the name");
        fs::write(world.directory().join(name), local(text)).expect("the file can be written");
    }
    let steps = steps(&recipe);
    assert!(!steps.is_empty(), "{title} in {page}.md has no commands");
    let commands = steps.iter().map(|step| local(&step.commands));
    let commands: Vec<_> = commands.map(|text| format!("echo '{MARK}'\n{text}")).collect();
    let script = format!("exec 2>&1\nset -euo pipefail\n{}", commands.concat());
    let ended = world.shell(&node.url, &script).await;
    let printed = ended.stdout.replace(&node.url, PAGE_URL);
    let mut printed =
        printed.split(MARK).skip(1).map(|text| text.strip_prefix('\n').unwrap_or(text));
    for step in &steps {
        let place = format!("docs/recipes/{page}.md:{}", step.line);
        let Some(printed) = printed.next() else { panic!("{place}: not reached: {ended:?}") };
        if let Some(drift) = drift(&step.printed, printed) {
            panic!("{place}: {}\n{drift}", step.commands);
        }
    }
    assert_eq!(ended.code, Some(0), "the last command of {title} failed: {ended:?}");
    let client = Client::new([&node.url]).expect("a URL");
    (world, node, client)
}

/// The first line that differs from the page.
fn drift(page: &str, printed: &str) -> Option<String> {
    let mut said = page.lines();
    let mut came = printed.lines();
    loop {
        match (said.next(), came.next()) {
            (None, None) => return None,
            (Some(said), Some(came)) if fits(said, came) => {}
            (said, came) => {
                let [said, came] = [said, came].map(|line| line.unwrap_or("(no more lines)"));
                return Some(format!("expected: {said}\nprinted: {came}"));
            }
        }
    }
}

/// Whether a line matches the page, where `<n>` is any number.
fn fits(page: &str, line: &str) -> bool {
    let mut parts = page.split("<n>");
    let Some(mut rest) = parts.next().and_then(|first| line.strip_prefix(first)) else {
        return false;
    };
    for part in parts {
        let behind = rest.trim_start_matches(|digit: char| digit.is_ascii_digit());
        match behind.strip_prefix(part) {
            Some(next) if behind.len() < rest.len() => rest = next,
            Some(_) | None => return false,
        }
    }
    rest.is_empty()
}

/// The commands of a recipe with their output.
fn steps(page: &str) -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let mut waits = false;
    for Block { line, language, text } in blocks(page) {
        match language.as_str() {
            "sh" => steps.push(Step { line, commands: text, printed: String::new() }),
            "text" if waits => {
                steps.last_mut().expect("a step waits for its output").printed = text;
            }
            "rust" | "console" | "ruby" => {}
            other => panic!("line {line}: no rule for a block of {other}"),
        }
        waits = steps.last().is_some_and(|step| step.line == line);
    }
    steps
}

/// All fenced blocks of a page.
fn blocks(page: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut open: Option<Block> = None;
    for (at, text) in page.lines().enumerate() {
        match (text.strip_prefix("```"), &mut open) {
            (Some(language), None) => {
                let line = at + 1;
                let language = language.to_owned();
                open = Some(Block { line, language, text: String::new() });
            }
            (Some(_), Some(_)) => blocks.extend(open.take()),
            (None, Some(block)) => block.text.extend([text, "\n"]),
            (None, None) => {}
        }
    }
    assert_eq!(open, None, "every block ends");
    blocks
}

/// One section of a page. The lines before it are left empty, so that its lines keep their numbers.
fn text_of(page: &str, title: &str) -> String {
    let text = read_page(page);
    let Some(start) = text.find(&format!("\n## {title}\n")) else {
        panic!("{page}.md has no section {title}");
    };

    // `start` is at the line break before the heading.
    let (before, rest) = text.split_at(start + 1);
    let section = rest.split_once("\n## ").map_or(rest, |(section, _)| section);
    let mut padded = "\n".repeat(before.lines().count());
    padded.push_str(section);
    padded
}

fn read_page(page: &str) -> String {
    let path = root().join(format!("docs/recipes/{page}.md"));
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}
