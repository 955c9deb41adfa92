//! The command line: what commands print, how they exit, and what they refuse.

mod import;
mod mistakes;
mod saved_files;
mod waiting;

use rustix::process::Signal;
use sagedb_types::error::Error;
use serde_json::{Value as Json, json};

use crate::common::command::stop;
use crate::common::until::until;
use crate::common::world::World;
use crate::http::fake_kv::{Fake, Server};

/// A URL where no server listens.
const UNREACHABLE: &str = "http://127.0.0.1:1";

#[tokio::test]
async fn keys_are_written_read_and_deleted() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &["--id", "red"]).await;
    let run = async |args: &[&str]| world.sage(group.url(0), args).await;
    assert_eq!(run(&["put", "k", "hello"]).await.exited(0), "ok (version 1)\n");
    assert_eq!(run(&["get", "k"]).await.exited(0), "hello\n");
    for level in ["linearizable", "stale"] {
        assert_eq!(run(&["get", "k", "--consistency", level]).await.exited(0), "hello\n");
    }
    assert_eq!(run(&["get", "k", "--min-index", "red:1,b:9"]).await.exited(0), "hello\n");
    run(&["get", "k", "--min-index", "red:99999999"]).await.refused(&[]);
    run(&["get", "k", "--min-index", "red"]).await.refused(&[]);
    let address = group.url(0).trim_start_matches("http://");
    assert_eq!(run(&["get", "k", "--url", address]).await.exited(0), "hello\n");
    assert_eq!(run(&["del", "k"]).await.exited(0), "ok (deleted)\n");
    assert_eq!(run(&["del", "k"]).await.exited(0), "ok (was not there)\n");
    let missing = run(&["get", "k"]).await;
    assert_eq!((missing.code, &*missing.stdout, &*missing.stderr), (Some(1), "", ""));
    assert_eq!(run(&["get", "k", "-o", "json"]).await.exited(1), "{\"found\":false}\n");

    assert_eq!(run(&["incr", "n"]).await.exited(0), "1\n");
    assert_eq!(run(&["incr", "n", "-10"]).await.exited(0), "-9\n");
    run(&["put", "k", "text", "--ttl", "30m"]).await.exited(0);
    run(&["incr", "k"]).await.refused(&["the value is text; store numbers with --json"]);
    assert!(run(&["touch", "k", "30m"]).await.exited(0).starts_with("ok (until "));
    assert_eq!(run(&["touch", "k", "none"]).await.exited(0), "ok (for ever)\n");
    let missing = run(&["touch", "missing", "1s"]).await;
    assert_eq!((missing.code, &*missing.stderr), (Some(1), "error: the key has no value\n"));
    let missing = run(&["touch", "missing", "1s", "-o", "json"]).await.exited(1);
    assert_eq!(missing, "{\"code\":\"key_not_found\",\"ok\":false}\n");
    run(&["touch", "k", "0s"]).await.refused(&[]);
    run(&["touch", "k", "soon"]).await.refused(&[]);
}

#[tokio::test]
async fn a_condition_that_does_not_hold_is_exit_1() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let run = async |args: &[&str]| world.sage(group.url(0), args).await;
    let first = run(&["put", "lock", "me", "--if-absent", "-o", "json"]).await.json(0);
    let version = first["version"].to_string();
    let taken = run(&["put", "lock", "you", "--if-absent"]).await;
    assert!(taken.stderr.contains("nothing was changed"), "{taken:?}");
    assert_eq!(taken.exited(1), "");
    let old = ["put", "lock", "you", "--if-version", "99", "-o", "json"];
    let refused = run(&old).await.json(1);
    assert_eq!((&refused["code"], &refused["version"]), (&json!("version_mismatch"), &json!(1)));
    run(&["put", "lock", "still me", "--if-version", &version]).await.exited(0);
    run(&["del", "lock", "--if-version", &version]).await.exited(1);
    run(&["touch", "lock", "1h", "--if-version", "9"]).await.exited(1);
    assert_eq!(run(&["get", "lock"]).await.exited(0), "still me\n");
    run(&["put", "lock", "x", "--if-absent", "--if-version", "1"]).await.exited(2);
    // As in a transaction, version 0 means that there is no value.
    for exit in [0, 1] {
        run(&["put", "new", "x", "--if-version", "0"]).await.exited(exit);
    }

    let absent = r#"{"if":[{"key":"t","exists":false}],"then":[{"op":"put","key":"t","value":1}]}"#;
    assert_eq!(run(&["txn", absent]).await.json(0)["succeeded"], true);
    assert_eq!(run(&["txn", absent]).await.json(1)["succeeded"], false);
    run(&["txn", "{}"]).await.refused(&[]);
    let text = r#"{"ops":[{"op":"get","key":"t"},{"op":"incr","key":"lock"}]}"#;
    run(&["batch", text]).await.exited(2);
    let touch = r#"{"ops":[{"op":"touch","key":"missing","ttl":"1s"},{"op":"get","key":"t"}]}"#;
    run(&["batch", touch]).await.exited(1);
    let get = r#"{"ops":[{"op":"get","key":"t"}]}"#;
    assert_eq!(run(&["batch", get]).await.json(0)["results"][0]["value"], 1);
}

#[tokio::test]
async fn keys_are_listed_and_counted() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let run = async |args: &[&str]| world.sage(group.url(0), args).await;
    assert_eq!(run(&["scan"]).await.exited(1), "");
    for args in [&["a:1", "text"][..], &["a:2", "[1,\n2]", "--json"], &["b", "x", "--bytes"]] {
        run(&[&["put"], args].concat()).await.exited(0);
    }
    assert_eq!(run(&["scan"]).await.exited(0), "a:1\ttext\na:2\t[1,\n2]\nb\teA==\n");
    assert_eq!(run(&["scan", "a:", "--keys-only"]).await.exited(0), "a:1\na:2\n");
    let pattern = run(&["scan", "a*"]).await;
    assert!(pattern.stderr.contains("without *"), "{pattern:?}");
    assert_eq!(pattern.exited(1), "");
    let last = ["scan", "--reverse", "--limit", "2", "--keys-only"];
    assert_eq!(run(&last).await.exited(0), "b\na:2\n");
    let between = ["scan", "--start", "a:2", "--end", "b", "-o", "json"];
    let line = run(&between).await.exited(0);
    assert!(line.starts_with(r#"{"key":"a:2","value":[1, 2],"ts":"#), "{line}");
    assert_eq!(run(&["scan", "--limit", "0"]).await.exited(1), "");
    assert_eq!(run(&["count"]).await.exited(0), "3\n");
    assert_eq!(run(&["count", "a:", "-o", "json"]).await.exited(0), "{\"count\":2}\n");
    assert_eq!(run(&["del", "--prefix", "a:"]).await.exited(0), "ok (2 deleted)\n");
    for unconfirmed in [&["del", "--prefix", ""][..], &["del", "--all"], &["del", "--yes"]] {
        run(unconfirmed).await.refused(&[]);
        assert_eq!(run(&["count"]).await.exited(0), "1\n", "deletion was not confirmed");
    }
    let all = ["del", "--all", "--yes", "-o", "json"];
    assert_eq!(run(&all).await.exited(0), "{\"ok\":true,\"deleted\":1}\n");
    run(&["scan", &"k".repeat(4097)]).await.refused(&["key too large"]);
}

#[tokio::test]
async fn values_keep_every_byte() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let script = r"set -o pipefail; printf '\0\377\n\n' | sage put bytes --file - --bytes &&
        sage get bytes | sage put copy --file - --bytes";
    world.shell(group.url(0), script).await.exited(0);
    for key in ["bytes", "copy"] {
        assert_eq!(world.http.get(group.url(0), key).await.json()["value"], "AP8KCg==");
    }
    let text = world.shell(group.url(0), r"printf '\377' | sage put k --file -").await;
    text.refused(&["--bytes"]);
    let lines = r"printf 'a\nb\n' | sage put lines --file - >&2 && sage get lines";
    assert_eq!(world.shell(group.url(0), lines).await.exited(0), "a\nb\n");

    let stored = r#"{"b":12345678901234567890123,"a":1}"#;
    world.sage(group.url(0), &["put", "k", stored, "--json"]).await.exited(0);
    assert_eq!(world.sage(group.url(0), &["get", "k"]).await.exited(0), format!("{stored}\n"));
    let got = world.sage(group.url(0), &["get", "k", "-o", "json"]).await.exited(0);
    assert!(got.starts_with(&format!("{{\"found\":true,\"value\":{stored},\"ts\":")), "{got}");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: util-linux")]
async fn a_terminal_shows_control_characters_escaped() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    world.sage(group.url(0), &["put", "a\tb", "\x1b[2J\n\u{e9}"]).await.exited(0);
    let listed = world.sage(group.url(0), &["scan"]).await.exited(0);
    assert_eq!(listed, "a\tb\t\x1b[2J\n\u{e9}\n", "a pipe gets every byte");
    let shown = world.shell(group.url(0), "script -qec 'sage scan' /dev/null").await.exited(0);
    assert_eq!(shown, "a\\tb\t\\u{1b}[2J\\n\u{e9}\r\n");
}

#[tokio::test]
async fn a_watch_prints_changes() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let run = async |args: &[&str]| world.sage(group.url(0), args).await;
    let first = run(&["put", "{u}:a", "1", "-o", "json"]).await.json(0);
    let index = first["index"].as_str().expect("an index");
    for args in [&["put", "{u}:a", "2"][..], &["put", "{u}:b", "3"], &["del", "{u}:a"]] {
        run(args).await.exited(0);
    }
    let all = ["watch", "--prefix", "{u}:", "--since", index, "--limit", "3"];
    let lines = "put\t{u}:a\t2\nput\t{u}:b\t3\ndelete\t{u}:a\n";
    assert_eq!(run(&all).await.exited(0), lines);

    let one = ["watch", "{u}:a", "--limit", "1", "-o", "json", "--since"];
    let put = run(&[&one[..], &[index]].concat()).await.json(0);
    assert_eq!((&put["event"], &put["item"]["value"]), (&json!("put"), &json!("2")));
    let id = put["id"].as_str().expect("an id");
    let delete = run(&[&one[..], &[id]].concat()).await.json(0);
    assert_eq!((&delete["event"], delete["item"].get("value")), (&json!("delete"), None));
    run(&["watch"]).await.exited(2);
    run(&["watch", "a", "--since", "nonsense"]).await.exited(2);
}

#[tokio::test]
async fn status_and_route_show_the_cluster_and_groups_without_a_leader() {
    let mut world = World::new();
    let ([mut red, green], coordinator) = world.cluster([1, 1]).await;
    let run = async |args: &[&str]| world.sage(&coordinator.url, args).await;
    let route = run(&["route", "k", "-o", "json"]).await.json(0);
    assert_eq!(route, world.http.json(&format!("{}/route?key=k", coordinator.url)).await);
    let text = run(&["route", "k"]).await.exited(0);
    assert!(text.contains(route["shard"].as_str().expect("a name")), "{text}");
    let table = run(&["status"]).await.exited(0);
    for needle in ["SHARD  REPLICA", "leader", "red", "green", red.url(0), green.url(0)] {
        assert!(table.contains(needle), "{needle}: {table}");
    }
    let status = run(&["status", "-o", "json"]).await.json(0);
    assert_eq!(status["groups"].as_array().map(Vec::len), Some(2), "{status}");

    red.kill(0);
    for (form, leaderless) in [("text", "no leader known"), ("json", "\"leader\":null")] {
        let ended = until("status fails", async || {
            let ended = run(&["status", "-o", form]).await;
            if ended.code == Some(1) { Ok(ended) } else { Err(format!("{ended:?}")) }
        })
        .await;
        assert!(ended.stderr.contains("red") && !ended.stderr.contains("green"), "{ended:?}");
        for needle in ["green", leaderless] {
            assert!(ended.stdout.contains(needle), "{needle} is missing: {ended:?}");
        }
    }
    let replica = world.sage(green.url(0), &["status"]).await.exited(0);
    assert!(replica.contains("MEMBER") && replica.contains("leader"), "{replica}");
}

#[tokio::test]
#[ignore = "slow"]
async fn status_watch_goes_on_until_ctrl_c_even_if_the_server_ends() {
    let mut world = World::new();
    let mut group = world.start_group("group", 1, &[]).await;
    let unused = world.port();
    let mut watch = world.server(unused, &["status", "--watch", "--url", group.url(0)]);
    watch.start().expect("sage can be started");
    let until_printed = async |needle: &str, times: usize| {
        until("the state is printed", async || {
            let log = std::fs::read_to_string(watch.launch.log()).map_err(|it| it.to_string())?;
            if log.matches(needle).count() >= times { Ok(()) } else { Err(log) }
        })
        .await;
    };
    until_printed("leader", 2).await;
    group.kill(0);
    until_printed("error: can't reach", 2).await;
    assert_eq!(stop(&mut watch, Signal::INT).await, Some(0));
}

#[tokio::test]
async fn a_mistake_is_one_error_line_and_exit_2() {
    let world = World::new();
    let cases = [
        ("shrad", "shard"),
        ("dev --shard 3", "--shards"),
        ("shard --colour red", "--colour"),
        ("shard --port 70000", "70000"),
        ("shard --replicas nonsense", "nonsense"),
        ("shard --replicas ftp://127.0.0.1:1", "ftp://127.0.0.1:1"),
        ("shard --replicas https://a:1", "https"),
        ("shard --replicas 127.0.0.1:4102", "127.0.0.1:4102"),
        ("shard --advertise nowhere", "nowhere"),
        ("shard --listen everywhere", "everywhere"),
        ("shard --quorum 2", "--quorum 2"),
        ("shard --quorum 4 --replicas http://127.0.0.1:1,http://127.0.0.1:2", "quorum"),
        ("shard --quorum many", "many"),
        ("shard --election-timeout-min soon", "soon"),
        ("shard --election-timeout-min 2s --election-timeout-max 1s", "election"),
        ("shard --id=", "id"),
        ("shard --max-memory 4KiB", "--max-memory must be at least 1 MiB"),
        ("coordinator", "--shards"),
        ("coordinator --shards=", "shards"),
        ("coordinator --shards nonsense", "nonsense"),
        ("put k", "VALUE"),
        ("put k { --json", "JSON"),
        ("put k v --json --bytes", "--json --bytes"),
        ("put k v --file f", "--file"),
        ("put k --file missing/file", "missing/file:"),
        ("get k --url nonsense", "nonsense"),
        ("get k --url http://a", "--url"),
        ("get k --url https://ann:TOKEN@host:1", "***@host:1"),
        ("get k --url http://127.0.0.1:1", "can't reach http://127.0.0.1:1"),
        ("get k --output yaml", "yaml"),
        ("get k --timeout 61s", "--timeout"),
        ("get k --log sagedb=loud", "--log"),
        ("bench --workload ycsb-z", "ycsb-z ycsb-a"),
        ("bench --workload put,,get", "workload"),
        ("bench --clients 0", "--clients 1"),
        ("bench --keys 0", "--keys 1"),
        ("bench --rate 99999999999", "--rate 10000000"),
        ("bench --rate 0", "--rate"),
        ("bench --duration 0s", "--duration"),
        ("bench --distribution normal", "normal zipfian"),
        ("bench --url http://a:1,http://a:1", "--url twice"),
        ("bench --cleanup --prefix=", "--cleanup every key"),
        ("bench --json missing/result.json", "missing/result.json"),
    ];
    for (command, needles) in cases {
        let ended = world.sage("", &command.split(' ').collect::<Vec<_>>()).await;
        ended.refused(&needles.split(' ').collect::<Vec<_>>());
        assert_eq!(ended.stdout, "", "{command}");
        assert!(!ended.stderr.contains("TOKEN"), "{ended:?}");
    }
    assert!(!world.directory().join("data").exists(), "a mistake created a data directory");
    assert_eq!(world.sage("", &[]).await.exited(2), "");
    assert!(world.sage("", &["--help"]).await.exited(0).contains("Example"));
    assert!(world.sage("", &["--version"]).await.exited(0).starts_with("sage "));
}

#[tokio::test]
async fn the_short_help_of_a_server_fits_on_a_screen_and_the_long_one_has_all_flags() {
    let world = World::new();
    for server in ["dev", "node", "shard", "coordinator"] {
        let short = world.sage("", &[server, "-h"]).await.exited(0);
        assert!(short.lines().count() <= 45, "{short}");
        assert!(short.contains("--port <") && short.contains("Example"), "{short}");
        assert!(!short.contains("--slow-request"), "{short}");

        let long = world.sage("", &[server, "--help"]).await.exited(0);
        assert!(long.contains("--slow-request") && long.contains("SAGE_PORT"), "{long}");

        // The flags of the command itself come first.
        let (_, logging) = long.split_once("\nLogging:\n").expect("a section");
        assert!(logging.contains("--log-format") && !logging.contains("--port <"), "{long}");
    }
}

#[tokio::test]
async fn a_server_error_is_exit_2() {
    let world = World::new();
    let failing = Fake::Fails(Error::unavailable("no leader yet"));
    let server = Server::coordinator(failing).await;
    for args in
        [&["put", "k", "v"][..], &["get", "k"], &["del", "k"], &["scan"], &["count"], &["status"]]
    {
        let ended = world.sage(&server.url, args).await;
        assert_eq!((ended.code, &*ended.stderr), (Some(2), "error: no leader yet\n"));
    }
    let cases: [(&[&str], &str); 4] = [
        (&["put", "k", "v", "-o", "json"], "unavailable"),
        (&["get", "k", "--output=json"], "unavailable"),
        (&["get", "-o", "json"], "failed"),
        (&["get", "k", "-o", "json", "--url", UNREACHABLE], "unreachable"),
    ];
    for (args, code) in cases {
        let ended = world.sage(&server.url, args).await;
        let error: Json = serde_json::from_str(&ended.stderr).expect("one line of JSON");
        assert_eq!(error["code"], code, "{error}");
        assert!(error["error"].as_str().is_some_and(|text| !text.is_empty()), "{error}");
        assert_eq!(ended.exited(2), "");
    }
    let unknown = Server::coordinator(Fake::Fails(Error::outcome_unknown("why"))).await;
    let put = world.sage(&unknown.url, &["put", "k", "v"]).await;
    put.refused(&["the outcome of the write is unknown"]);
}

#[tokio::test]
#[ignore = "slow"]
async fn a_write_is_sent_to_the_next_server_if_one_hangs() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    // The kernel accepts the connection, and no server responds.
    let hanging = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let hanging = format!("http://{}", hanging.local_addr().expect("an address"));
    let urls = format!("{hanging},{}", group.url(0));
    let incr = r#"{"then":[{"op":"incr","key":"n"}]}"#;
    let writes = ["put n 1 --json", "incr n", "touch n 1h"].map(|line| line.split(' ').collect());
    let last = vec!["del", "n", "--if-version", "3"];
    for args in writes.into_iter().chain([vec!["txn", incr], last]) {
        world.sage_with(&urls, &args, &[("SAGE_TIMEOUT", "2s")]).await.exited(0);
    }
    let put = world.sage(&hanging, &["put", "k", "v", "--timeout", "100ms"]).await;
    put.refused(&["the outcome of the write is unknown: no response from"]);
}

/// Only ports, URLs, directories and limits come from the environment, so a forgotten variable
/// changes no data.
#[tokio::test]
async fn the_environment_never_decides_what_happens_to_data() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let env = [
        ("SAGE_PREFIX", ""),
        ("SAGE_ALL", "true"),
        ("SAGE_YES", "true"),
        ("SAGE_FILE", "/etc/hostname"),
        ("SAGE_JSON", "true"),
        ("SAGE_TTL", "1ms"),
        ("SAGE_IF_ABSENT", "true"),
        ("SAGE_IF_VERSION", "99"),
        ("SAGE_LIMIT", "0"),
        ("SAGE_REVERSE", "true"),
        ("SAGE_OUTPUT", "json"),
        ("SAGE_CONSISTENCY", "stale"),
    ];
    let run = async |args: &[&str]| world.sage_with(group.url(0), args, &env).await;
    assert_eq!(run(&["put", "k", "v"]).await.exited(0), "ok (version 1)\n");
    let put = run(&["put", "k", "w"]).await;
    let warning = "SAGE_TTL has no effect on `sage put`; use --ttl";
    assert!(put.stderr.contains(warning), "{put:?}");
    // As `sage del $K` when K is not set.
    run(&["del"]).await.refused(&["the following required arguments"]);
    assert_eq!(run(&["scan"]).await.exited(0), "k\tw\n");

    let empty = [("SAGE_TIMEOUT", ""), ("SAGE_LOG", ""), ("SAGE_PORT", "")];
    let get = world.sage_with(group.url(0), &["get", "k"], &empty).await;
    assert_eq!(get.exited(0), "w\n", "an empty variable counts as not set");
    world.sage_with(group.url(0), &["member", "list"], &empty).await.exited(0);
}

#[tokio::test]
async fn an_invalid_variable_is_named_in_the_error() {
    let world = World::new();
    let cases: [(&[&str], (&str, &str), &str); 6] = [
        (&["shard"], ("SAGE_PORT", "high"), "for SAGE_PORT: invalid"),
        (&["shard"], ("SAGE_QUORUM", "9"), "SAGE_QUORUM"),
        (&["shard"], ("SAGE_REPLICAS", "http://a:1,http://a:1"), "SAGE_REPLICAS lists"),
        (&["coordinator"], ("SAGE_SHARDS", "nonsense"), "SAGE_SHARDS: "),
        (&["get", "k"], ("SAGE_TIMEOUT", "61s"), "SAGE_TIMEOUT must be"),
        // A flag overrides its variable.
        (&["get", "k", "--timeout", "62s"], ("SAGE_TIMEOUT", "1s"), "--timeout must be"),
    ];
    for (args, variable, needle) in cases {
        world.sage_with(UNREACHABLE, args, &[variable]).await.refused(&[needle]);
    }
}

/// Kubernetes sets them in every pod if a service is called `sage`.
#[tokio::test]
async fn a_port_that_kubernetes_sets_is_ignored() {
    let world = World::new();
    for link in ["tcp://10.96.0.12:4000", "udp://[fd00::12]:4000"] {
        let env = [
            ("SAGE_PORT", link),
            ("SAGE_SERVICE_HOST", "10.96.0.12"),
            ("SAGE_PORT_4000_TCP_ADDR", "10.96.0.12"),
            ("SAGE_QUORM", "2"),
            ("SAGE_QUORUM", "9"),
        ];
        let ended = world.sage_with("", &["shard"], &env).await;
        ended.refused(&["SAGE_QUORUM 9"]);
        let warnings: Vec<_> = ended.stderr.lines().filter(|line| line.contains("WARN")).collect();
        let [port, typo] = warnings[..] else { panic!("{ended:?}") };
        assert!(port.contains(link) && typo.contains("SAGE_QUORM "), "{ended:?}");
    }
}

/// Scripts pass keys and values in variables, which may contain anything.
#[tokio::test]
async fn data_is_never_taken_for_a_flag() {
    let mut world = World::new();
    let group = world.start_group("group", 1, &[]).await;
    let run = async |args: &[&str]| world.sage(group.url(0), args).await;
    for data in ["-hotel", "-5", "-", "--", "--file=/etc/hostname", "--help", "-ojson"] {
        run(&["put", "k", "--", data]).await.exited(0);
        assert_eq!(run(&["get", "k"]).await.exited(0), format!("{data}\n"));
        run(&["put", "--", data, "a key"]).await.exited(0);
        assert_eq!(run(&["get", "--", data]).await.exited(0), "a key\n");
    }
    for data in ["-hotel", "-5", "-\u{e9}"] {
        run(&["put", data, data]).await.exited(0);
        let listed = run(&["scan", "--prefix", data]).await.exited(0);
        assert_eq!(listed, format!("{data}\t{data}\n"));
        assert_eq!(run(&["del", data]).await.exited(0), "ok (deleted)\n");
    }
    run(&["put", "k", "before"]).await.exited(0);
    let advice = ["write -- before a key or value"];
    for data in ["-", "--file=/etc/hostname", "--help", "-h", "-open", "--jsn", "--json", "--ttl"] {
        run(&["put", "k", data]).await.refused(&advice);
    }
    run(&["del", "--prefix=k"]).await.refused(&advice);
    assert_eq!(run(&["get", "k"]).await.exited(0), "before\n");
    assert!(run(&["put", "--help"]).await.exited(0).contains("Usage: sage put"));
}

#[tokio::test]
async fn completions_and_manual_pages_cover_every_command() {
    let world = World::new();
    world.sage("", &["man", "man1"]).await.exited(0);
    let page = std::fs::read_to_string(world.directory().join("man1/sage-shard.1"));
    let page = page.expect("sage shard has a manual page");
    assert!(page.contains("SAGE_QUORUM") && page.contains("snapshot"), "{page}");
    for shell in ["bash", "zsh", "fish"] {
        let script = world.sage("", &["completions", shell]).await.exited(0);
        for word in ["coordinator", "idempotency-key"] {
            assert!(script.contains(word), "{shell}: no {word}");
        }
    }
}
