//! Replicated users: no command or route bypasses a rule, and a change reaches all nodes.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use keyspace::commands;
use keyspace::redis::names;
use redis::cmd;

use crate::common::http::fetch;
use crate::common::node::url_of;
use crate::common::resp::{Client, connect};
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::redis::connections::Raw;
use crate::redis::migration::start_redis;

fn log_in(url: &str, name: &str) -> Client<TcpStream> {
    let mut client = connect(url);
    assert_eq!(client.call(&format!("AUTH {name} pass")), "OK");
    client
}

/// Calls that name keys in other ways than by their position.
const SPECIAL_CALLS: &str = "sort K store K,georadius K 0 0 1 m store K,georadiusbymember K a 1 m storedist K,\
    xread streams K K 0 0,xreadgroup group g c streams K >,set K v get,bitfield K get u1 0,\
    bitfield K set u1 0 1,msetex 2 K v K v,bitop or K K K,memory usage K,object encoding K,\
    lmpop 2 K K left,blmpop 0.01 2 K K left,zunionstore K 2 K K,mset K v K v,eval return 2 K K,\
    json.mget K K $,json.mset K $ 1 K $ 1,json.debug memory K";

/// A call of each command and subcommand, with `K` for its keys.
fn all_calls() -> Vec<String> {
    let mut calls: Vec<String> = SPECIAL_CALLS.split(',').map(Into::into).collect();
    for command in commands::all() {
        let subcommands = command.subcommands.iter().map(|(name, arity, _)| (Some(*name), *arity));
        let plain = command.subcommands.is_empty().then_some((None, command.arity));
        for (subcommand, arity) in subcommands.chain(plain) {
            let mut args: Vec<_> = [command.name].into_iter().chain(subcommand).collect();
            args.resize(arity.unsigned_abs().try_into().expect("an arity"), "1");
            let bytes: Vec<bytes::Bytes> = args.iter().map(|arg| (*arg).into()).collect();
            let is_key = |arg| command.keys_of(&bytes).any(|key| std::ptr::eq(key, arg));
            let args =
                args.iter().zip(&bytes).map(|(text, arg)| if is_key(arg) { "K" } else { text });
            calls.push(args.collect::<Vec<_>>().join(" "));
        }
    }
    calls
}

/// A call for each `K`, with that key as `odd`, and the others as `own`.
fn with_keys(call: &str, odd: &str) -> Vec<String> {
    let with = |at| call.replacen('K', "own", at).replacen('K', odd, 1).replace('K', "own");
    (0..call.matches('K').count()).map(with).collect()
}

/// Checks that a call fails alone, in a transaction, and in a script on one or on several groups.
fn assert_denied(client: &mut Client<TcpStream>, call: &str) {
    assert_eq!(client.call(call), "NOPERM", "{call}");
    let replies = ["MULTI", call, "EXEC"].map(|line| client.call(line));
    assert!(replies.iter().any(|it| it.contains("NOPERM")), "{call}: {replies:?}");
    if call == "exec" {
        client.call("DISCARD");
    }
    let script = format!("return redis.pcall('{}').err", call.replace(' ', "','"));
    for keys in [&[][..], &["own1", "own2", "own3", "own4"]] {
        let error = client.eval(&script, keys);
        assert!(error.contains("ACL failure") || error.starts_with("NOPERM"), "{call}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_command_bypasses_a_denied_command_or_key() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let mut root = connect(&dev.url);
    root.call("SET secret 1");
    root.call("ACL SETUSER keys on >pass ~own* &* +@all");
    root.call("ACL SETUSER commands on >pass ~* &*");
    let [mut keys, mut commands] = ["keys", "commands"].map(|name| log_in(&dev.url, name));
    for call in all_calls() {
        let name = call.split(' ').next().expect("a name");
        // These need no right, and a main port doesn't have `SENTINEL`.
        if !["auth", "hello", "quit", "reset", "sentinel"].contains(&name) {
            assert_eq!(root.call(&format!("ACL SETUSER commands +@all -{name}")), "OK");
            assert_denied(&mut commands, &call);
        }
        for call in with_keys(&call, "secret") {
            assert_denied(&mut keys, &call);
        }
    }
    // These name no key.
    for call in "keys *,scan 0,randomkey,dbsize,flushdb,flushall,monitor,sort own get *".split(',')
    {
        assert_denied(&mut keys, call);
    }
    assert_eq!(root.call("KEYS *"), "[secret]");
    let replies = ["SELECT 3", "SET own 1", "KEYS own*", "GET secret"].map(|call| keys.call(call));
    assert_eq!(replies, ["OK", "OK", "[own]", "NOPERM"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis 8.8"]
async fn rules_allow_the_same_calls_as_in_redis() {
    let mut world = World::new();
    let oracle = start_redis(&mut world, &[]).await;
    let dev = world.start_dev(1).await;
    let mut both = [&oracle.url, &dev.url].map(|url| connect(url));
    let categories = both[1].call("ACL CAT");
    let rules = categories
        .trim_matches(['[', ']'])
        .split(' ')
        // This Redis has no modules.
        .filter(|category| !["json", "search"].contains(category))
        .map(|category| (format!("~* +@{category}"), "own"));
    let by_key = ["read", "write"].map(|key| ("~own %R~read %W~write +@all".into(), key));
    let mut different = BTreeSet::new();
    for (rules, key) in rules.chain(by_key) {
        let mut ask = |call: &str| both.each_mut().map(|client| client.call(call));
        assert_eq!(ask(&format!("ACL SETUSER ann reset &* {rules}")), ["OK", "OK"]);
        for call in all_calls() {
            for call in with_keys(&call, key).into_iter().chain([call.replace('K', "own")]) {
                let [expected, actual] = ask(&format!("ACL DRYRUN ann {call}"));
                if expected != "ERR" && expected != actual {
                    assert_ne!(actual, "OK", "{rules}: {call}");
                    different.extend(call.split(' ').next().map(String::from));
                }
            }
        }
    }
    // These show or delete all keys, or change a consumer group.
    let stricter = "dbsize flushall flushdb keys monitor randomkey scan xreadgroup";
    assert_eq!(Vec::from_iter(different).join(" "), stricter);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Redis 8.8"]
async fn a_script_checks_the_rights_of_its_user_as_in_redis() {
    let mut world = World::new();
    let oracle = start_redis(&mut world, &[]).await;
    let dev = world.start_dev(3).await;
    let calls = "'get','own' 'get','other' 'del','own' 'set','own',1 'publish','news',1 'get' \
        'unknown' 'object','unknown','own' 'get',{} ";
    let [expected, actual] = [&oracle.url, &dev.url].map(|url| {
        let mut root = connect(url);
        root.call("ACL SETUSER ann on >pass ~own* +@all -del");
        let mut clients = [root, log_in(url, "ann")];
        let mut replies = Vec::new();
        for call in calls.split(' ') {
            let script = format!(
                "local ok, result = pcall(function() return redis.acl_check_cmd({call}) end)
                return ok and tostring(result)"
            );
            for keys in [&[][..], &["own1", "own2", "own3", "own4"]] {
                replies.push((call, clients.each_mut().map(|client| client.eval(&script, keys))));
            }
        }
        replies
    });
    assert_eq!(actual, expected);
}

/// Each operation that needs a right, with `K` for its keys, and the commands that it stands for.
const ROUTES: &[(&str, &str, &str)] = &[
    ("GET /kv?key=K", "", "get dump"),
    ("GET /kv?key=K:z&top=1", "", "zrange"),
    ("PUT /kv?key=K", "1", "set"),
    ("POST /kv/touch?key=K&ttl=1h", "", "expire persist"),
    ("POST /kv/incr?key=K:n", "", "incrby"),
    ("POST /kv/incr?key=K:z&member=m", "", "zincrby"),
    ("POST /txn", r#"{"if":[{"key":"K","exists":true}]}"#, "multi get"),
    ("POST /txn", r#"{"then":[{"op":"put","key":"K","value":1}]}"#, "set"),
    ("POST /txn", r#"{"else":[{"op":"delete","key":"K"}]}"#, "del"),
    ("POST /batch", r#"{"ops":[{"op":"get","key":"own"},{"op":"incr","key":"K"}]}"#, "get incrby"),
    ("GET /keys?prefix=K", "", "scan get"),
    ("GET /keys?match=K*&db=1", "", "scan select"),
    ("GET /count?prefix=K", "", "scan"),
    ("GET /search?index=K&query=*", "", "ft.search"),
    ("GET /indexes?db=1", "", "ft._list ft.info select"),
    ("GET /watch?key=K", "", "subscribe get"),
    ("GET /watch?key=own&prefix=K", "", "subscribe get"),
    ("GET /backup?prefix=K", "", "scan dump"),
    ("POST /restore", r#"{"key":"K","value":1}"#, "restore"),
    ("DELETE /kv?key=K", "", "del"),
    ("DELETE /keys?prefix=K", "", "flushdb flushall"),
    ("GET /slowlog", "", "slowlog"),
    ("GET /users", "", "acl|list acl|setuser"),
    ("POST /users", r#"{"changes":[{"name":"x","delete":true}]}"#, "acl|setuser acl|deluser"),
    ("GET /settings", "", "config|get"),
    ("POST /settings", r#"{"changes":{"leader-zones":"a"}}"#, "@admin config|set"),
    ("POST /members?remove=http://127.0.0.1:9", "", "@admin"),
    ("POST /ring?remove=none", "", "@admin"),
    ("POST /ring/replace", r#"{"step":"copy","completed_moves":[]}"#, "@admin"),
    ("POST /time/step", "", "@admin"),
];
/// The paths that every user may read. They show no keys.
const OPEN_PATHS: &str = "/ /cluster /docs /health /members /metrics /metrics/targets /openapi.json \
                          /ready /ring /route /telemetry";
/// `tests/http/commands/rights.rs` has these.
const COMMAND_ROUTES: [&str; 3] = ["POST /", "POST /pipeline", "POST /multi-exec"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_http_route_bypasses_a_denied_command_or_key() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let document = world.http.json(&format!("{}/openapi.json", dev.url)).await;
    for (path, methods) in document["paths"].as_object().expect("paths") {
        for method in methods.as_object().expect("methods").keys() {
            let route = format!("{} {path}", method.to_uppercase());
            let is_tested = ROUTES.iter().any(|(it, ..)| it.split('?').next() == Some(&route))
                || COMMAND_ROUTES.contains(&&*route);
            assert!(
                is_tested || method == "get" && OPEN_PATHS.split(' ').any(|it| it == path),
                "{route}"
            );
        }
    }
    let mut root = connect(&dev.url);
    for name in ["own", "secret"] {
        assert_eq!(root.call(&format!("FT.CREATE {name} PREFIX 1 {name} SCHEMA color TAG")), "OK");
    }
    for (route, body, commands) in ROUTES {
        let (method, target) = route.split_once(' ').expect("a method");
        let mut status = async |rule: &str, key| {
            assert_eq!(root.call(&format!("ACL SETUSER ann on >pass ~own* +@all {rule}")), "OK");
            let url = format!("{}{}", dev.url, target.replace('K', key));
            let request = world.http.client.request(method.parse().expect("a method"), url);
            let request = request.basic_auth("ann", Some("pass")).body(body.replace('K', key));
            request.send().await.expect("a response").status().as_u16()
        };
        assert!([200, 404].contains(&status("on", "own").await), "{route}");
        if target.contains('K') || body.contains('K') {
            assert_eq!(status("on", "secret").await, 403, "{route} {body}");
        }
        for command in commands.split(' ') {
            assert_eq!(status(&format!("-{command}"), "own").await, 403, "{route} {command}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stored_scripts_are_no_ordinary_keys_over_http() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut root = connect(&dev.url);
    root.call("ACL SETUSER ann on >pass ~* +@all -acl -@scripting +script|load");
    let sha = log_in(&dev.url, "ann").call("SCRIPT LOAD return(1)");
    let key = names::script(&sha);
    let key = key.as_str();
    let as_ann = dev.url.replace("http://", "redis://ann:pass@");
    for args in [&["get", key][..], &["put", key, "x"], &["del", key], &["backup", "-"]] {
        world.sage(&as_ann, args).await.refused(&["function|dump"]);
    }
    assert_eq!(world.sage(&as_ann, &["scan", key]).await.exited(1), "");
    root.call("ACL SETUSER ann +function|dump");
    assert_eq!(world.sage(&as_ann, &["get", key]).await.exited(0).trim(), "return(1)");
    world.sage(&as_ann, &["del", key]).await.refused(&["acl|setuser"]);

    assert_eq!(world.sage(&dev.url, &["count", key]).await.exited(0), "0\n");
    let status = world.http.json(&format!("{}/shards/shard-1/status", dev.url)).await;
    assert_eq!(status["keys"], 0);
    assert_eq!(
        world.sage(&dev.url, &["del", "--all", "--yes"]).await.exited(0),
        "ok (0 deleted)\n"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_revoked_user_loses_its_connections_at_all_nodes() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let other = url_of(port_of(&dev.url) + 1);
    let mut root = connect(&dev.url);
    for revocation in ["DELUSER ann", "SETUSER ann off", "SETUSER ann <pass"] {
        root.call("ACL SETUSER ann on >pass ~* &* +@all");
        let mut clients = [(); 3].map(|()| log_in(&other, "ann"));
        clients[0].call("SUBSCRIBE news");
        clients[1].send("BLPOP jobs 0");
        let watch = world.http.client.get(format!("{other}/watch?prefix="));
        let watch = watch.basic_auth("ann", Some("pass")).send().await.expect("a stream");
        root.call(&format!("ACL {revocation}"));
        let mut ends = clients.each_mut().map(Client::next);
        // A blocked command may notice the revocation before its connection does.
        if ends[1] == "NOAUTH" {
            ends[1] = clients[1].next();
        }
        assert_eq!(ends, ["closed"; 3], "{revocation}");
        assert!(watch.text().await.expect("an end").contains("rights of the user have changed"));
        assert_eq!(connect(&other).call("AUTH ann pass"), "WRONGPASS");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_cannot_outlast_its_revocation() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut root = connect(&dev.url);
    root.call("ACL SETUSER ann on >pass ~* &* +@all");
    root.call("SETRANGE large 4000000 x");
    let begin = |request: String, awaited: &str| {
        let mut socket = TcpStream::connect(("127.0.0.1", port_of(&dev.url))).expect("a socket");
        socket.write_all(request.as_bytes()).expect("sent");
        let mut socket = BufReader::new(socket);
        assert!(socket.by_ref().lines().any(|line| line.expect("a line").contains(awaited)));
        socket
    };
    // It reads slowly, withholds a body, or replaces its own password.
    let gets = "GET large\r\nCLIENT ID\r\n".repeat(20);
    let pipeline = begin(format!("AUTH ann pass\r\n{gets}FLUSHALL\r\n"), "$4000001");
    let body = r#"{"changes": [{"name": "eve", "rules": ["on"]}]}"#;
    let head = format!(
        "POST /users?timeout=60s HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
         authorization: Bearer ann:pass\r\nexpect: 100-continue\r\n\
         content-type: application/json\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let mut post = begin(head, "100 Continue");
    let mut thief = log_in(&dev.url, "ann");
    assert_eq!(thief.call("ACL SETUSER ann resetpass >own"), "OK");

    root.call("ACL SETUSER ann resetpass >new");
    assert_eq!(thief.next(), "closed");
    post.get_mut().write_all(body.as_bytes()).expect("sent");
    assert!(std::io::read_to_string(post).expect("a response").contains("have changed"));
    std::io::read_to_string(pipeline).ok();
    assert_eq!(root.call("EXISTS large"), ":1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_at_several_nodes_are_all_kept() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    std::thread::scope(|scope| {
        for node in 0..3 {
            let mut client = connect(&url_of(port_of(&dev.url) + node));
            scope.spawn(move || {
                for number in 0..5 {
                    assert_eq!(client.call(&format!("ACL SETUSER user-{node}-{number}")), "OK");
                }
            });
        }
    });
    assert_eq!(world.sage(&dev.url, &["user", "list"]).await.exited(0).lines().count(), 16);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_that_was_down_gets_the_users_and_serves_them_without_the_home_group() {
    let mut world = World::new();
    let mut home = world.start_group("a", 1, &[]).await;
    let mut other = world.start_group("b", 1, &[]).await;
    let mut coordinator = world.start_coordinator([&home, &other]).await;
    other.kill_all();
    let mut root = connect(&coordinator.url);
    for change in ["ann on >pass ~* +@all", "default off"] {
        assert_eq!(root.call(&format!("ACL SETUSER {change}")), "OK");
    }
    other.start_all();
    let until_refused = async |url: &str| {
        until("a password is needed", async || {
            let response = fetch(world.http.client.get(format!("{url}/kv?key=k"))).await;
            response.map_err(|error| error.to_string())?.check(401)
        })
        .await
    };
    until_refused(other.url(0)).await;

    home.kill_all();
    other.kill_all();
    coordinator.kill();
    coordinator.start().expect("the server can be started");
    let port = port_of(&coordinator.url);
    until("it listens", async || {
        TcpStream::connect(("127.0.0.1", port)).map_err(|it| it.to_string())
    })
    .await;
    // It can't know yet that this needs a password.
    let mut early = connect(&coordinator.url);
    early.send("ACL WHOAMI");
    other.start_all();
    assert_ne!(early.next(), "default");
    until_refused(&coordinator.url).await;
    assert_eq!(log_in(&coordinator.url, "ann").call("ACL WHOAMI"), "ann");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_command_follows_a_password_that_could_not_be_checked() {
    let mut world = World::new();
    let down = world.group("down", 1, &[]);
    for login in ["AUTH ann pass", "HELLO 2 AUTH ann pass"] {
        let mut coordinator = world.coordinator(down.urls());
        coordinator.start().expect("the server can be started");
        let connect = async || Raw::connect(&coordinator.url).map_err(|error| error.to_string());
        let mut client = until("it listens", connect).await;
        client.send(format!("{login}\r\nINFO\r\n"));
        client.expect("-UNAVAILABLE ");
        assert_eq!(client.line(), "", "after {login}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_exec_discards_its_transaction() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    assert_eq!(connect(&dev.url).call("ACL SETUSER ann on >pass ~* +@all -exec"), "OK");
    let mut ann = log_in(&dev.url, "ann");
    let replies = ["MULTI", "INCR k", "EXEC", "INCR k"].map(|command| ann.call(command));
    assert_eq!(replies, ["OK", "QUEUED", "NOPERM", ":1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_administrators_get_the_hashes_of_passwords() {
    /// How the SHA-256 of `pass` begins.
    const HASH: &str = "d74ff0ee8da3b980";
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut root = connect(&dev.url);
    root.call("ACL SETUSER ann on >pass ~* +@all -acl|setuser");
    let mut ann = log_in(&dev.url, "ann");
    for call in ["ACL LIST", "ACL GETUSER ann"] {
        assert_eq!([&mut root, &mut ann].map(|it| it.call(call).contains(HASH)), [true, false]);
    }
    assert_eq!(ann.call("CONFIG SET requirepass mine"), "NOPERM");
    let as_ann = dev.url.replace("http://", "redis://ann:pass@");
    for (url, has_hash) in [(&as_ann, false), (&dev.url, true)] {
        world.sage(url, &["backup", "all.jsonl"]).await.exited(0);
        let backup = std::fs::read_to_string(world.directory().join("all.jsonl")).expect("a file");
        assert_eq!(backup.contains(HASH), has_hash);
    }

    // A library is no key that would stop a restore.
    let library = "#!lua name=one\nredis.register_function('f', function() end)";
    cmd("FUNCTION").arg("LOAD").arg(library).exec(&mut redis(&dev.url)).expect("loaded");
    root.call("ACL DELUSER ann");
    for (flags, reply) in [(&[][..], "WRONGPASS"), (&["--with-users"], "OK")] {
        world.sage(&dev.url, &[&["restore", "all.jsonl"], flags].concat()).await.exited(0);
        assert_eq!(connect(&dev.url).call("AUTH ann pass"), reply);
    }
}
