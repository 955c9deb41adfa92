//! Authorization: every endpoint of a server with users requires the right permission.

use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;

use reqwest::header::{CONNECTION, UPGRADE};
use sagedb_client::http;
use sagedb_types::http::{PATH_RPC, UPGRADE_PROTOCOL};

use crate::common::command::Ended;
use crate::common::node::Node;
use crate::common::resp::{connect, log_in, until_secure};
use crate::common::until::until;
use crate::common::world::{World, port_of};
use crate::security::tls::certificates;

/// What a request needs, and what a user has: each level includes those before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Level {
    Anonymous,
    User,
    Reader,
    Writer,
    Admin,
    /// Another process, which has a certificate instead of a token.
    Peer,
}
use Level::{Admin, Anonymous, Peer, Reader, User, Writer};

/// Requests about keys that begin with `ci:`, or about all keys.
const DOORS: &[(&str, &str, &str, Level)] = &[
    ("GET", "/health", "", Anonymous),
    ("GET", "/ready", "", Anonymous),
    ("GET", "/", "", User),
    ("GET", "/docs", "", User),
    ("GET", "/openapi.json", "", User),
    ("GET", "/metrics", "", User),
    ("GET", "/kv?key=ci:k", "", Reader),
    ("PUT", "/kv?key=ci:k", "v", Writer),
    ("POST", "/kv/touch?key=ci:k&ttl=1h", "", Writer),
    ("POST", "/kv/incr?key=ci:n", "", Writer),
    ("POST", "/txn", r#"{"then":[{"op":"get","key":"ci:k"}]}"#, Reader),
    ("POST", "/txn", r#"{"then":[{"op":"put","key":"ci:k","value":1}]}"#, Writer),
    ("POST", "/txn", r#"{"if":[{"key":"x","exists":true}],"then":[]}"#, Admin),
    ("POST", "/batch", r#"{"ops":[{"op":"get","key":"ci:k"}]}"#, Reader),
    ("POST", "/batch", r#"{"ops":[{"op":"delete","key":"ci:k"}]}"#, Writer),
    ("GET", "/keys?prefix=ci:", "", Reader),
    ("GET", "/keys", "", Admin),
    ("GET", "/count?prefix=ci:", "", Reader),
    ("GET", "/count", "", Admin),
    ("GET", "/watch?key=ci:k", "", Reader),
    ("GET", "/watch?prefix=ci:", "", Reader),
    ("GET", "/watch?prefix=", "", Admin),
    ("GET", "/backup?prefix=ci:", "", Reader),
    ("GET", "/backup", "", Admin),
    ("POST", "/restore", r#"{"key":"ci:k","value":1}"#, Writer),
    ("DELETE", "/kv?key=ci:k", "", Writer),
    ("DELETE", "/keys?prefix=ci:", "", Admin),
    ("GET", "/members", "", User),
    ("POST", "/members?remove=https://127.0.0.1:9", "", Admin),
    // Every message between processes comes after this request.
    ("GET", "/rpc", "", Peer),
];

/// Adds a user to the seed, and returns the token.
async fn add(world: &World, name: &str, rights: &[&str]) -> String {
    let added =
        world.sage("", &[&["user", "add", name, "--users", "users.acl"], rights].concat()).await;
    added.exited(0).trim().to_owned()
}

/// Runs `sage user` on a cluster.
async fn user(world: &World, url: &str, token: &str, args: &str) -> Ended {
    let args: Vec<_> = ["user"].into_iter().chain(args.split(' ')).collect();
    world.sage_with(url, &args, &[("SAGE_TLS_CA", "certs/ca.pem"), ("SAGE_TOKEN", token)]).await
}

/// A client that trusts the servers.
fn client(world: &World) -> reqwest::Client {
    let authority = world.directory().join("certs/ca.pem");
    http(Some(&authority)).expect("an authority").build().expect("a client")
}

/// A replica and a coordinator with certificates and users.
async fn start(world: &mut World) -> [Node; 2] {
    certificates(world, "certs", "a").await;
    let mut group = world.group("red", 1, &[]);
    let mut coordinator = world.coordinator(group.urls());
    let mut shard = group.nodes.remove(0);
    for node in [&mut shard, &mut coordinator] {
        node.secure("certs", "a", Some("users.acl"));
        node.launch.args.extend(["--log", "info,sagedb::requests=debug"].map(String::from));
        node.start().expect("the server can be started");
    }
    [shard, coordinator]
}

#[tokio::test]
async fn every_request_needs_the_right_for_its_keys() {
    let mut world = World::new();
    let mut users = vec![(None, Anonymous), (Some("wrong".to_owned()), Anonymous)];
    for (name, rights, level) in [
        ("other", &["--prefix", "other:", "--admin"][..], User),
        ("reader", &["--prefix", "ci:"], Reader),
        ("writer", &["--prefix", "ci:", "--write"], Writer),
        ("admin", &["--all", "--admin"], Admin),
    ] {
        users.push((Some(add(&world, name, rights).await), level));
    }
    let [shard, coordinator] = start(&mut world).await;
    let client = client(&world);
    let status = async |method: &str, url: String, body: &str, token: Option<&String>| {
        let method = method.parse().expect("a method");
        let mut request = client.request(method, &url).body(body.to_owned());
        if url.ends_with(PATH_RPC) {
            request = request.header(CONNECTION, "upgrade").header(UPGRADE, UPGRADE_PROTOCOL);
        }
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        let response = request.send().await.map_err(|error| format!("{error:?}"))?;
        Ok::<_, String>(response.status().as_u16())
    };
    let of_shard = [("GET", "/status", "", User), ("GET", "/stats", "", User)];
    let of_coordinator = [
        ("GET", "/cluster", "", User),
        ("GET", "/route?key=ci:k", "", User),
        ("POST", "/time/step", "", Admin),
    ];
    let own = [&of_shard[..], &of_coordinator];
    for (node, own) in [&shard, &coordinator].into_iter().zip(own) {
        until("the server is ready", async || {
            let ready = status("GET", format!("{}/ready", node.url), "", None).await?;
            if ready == 200 { Ok(()) } else { Err(format!("{ready}")) }
        })
        .await;
        for (method, path, body, needed) in DOORS.iter().chain(own) {
            for (token, level) in &users {
                let url = format!("{}{path}", node.url);
                let status = status(method, url, body, token.as_ref()).await.expect("a response");
                let expected: &[u16] = match (level >= needed, level) {
                    (true, _) => &[200, 404],
                    (false, Anonymous) if *needed != Peer => &[401, 429],
                    (false, _) => &[403],
                };
                assert!(expected.contains(&status), "{method} {path} as {level:?}: {status}");
            }
        }
    }
}

#[tokio::test]
async fn the_command_line_sends_a_token_and_a_removed_user_is_out() {
    let mut world = World::new();
    let token = add(&world, "ann", &["--prefix", "a", "--write"]).await;
    let root = add(&world, "root", &["--all", "--admin"]).await;
    let [_shard, coordinator] = start(&mut world).await;
    let url = &coordinator.url;
    let trusted = ("SAGE_TLS_CA", "certs/ca.pem");
    let with_token = [trusted, ("SAGE_TOKEN", token.as_str())];
    until("the user can write", async || {
        let put = world.sage_with(url, &["put", "a1", "v"], &with_token).await;
        if put.code == Some(0) { Ok(()) } else { Err(format!("{put:?}")) }
    })
    .await;
    std::fs::write(world.directory().join("token"), &token).expect("a file");
    let get = ["get", "a1", "--token-file", "token"];
    assert_eq!(world.sage_with(url, &get, &[trusted]).await.exited(0), "v\n");
    world.sage_with(url, &["get", "a1"], &[trusted]).await.refused(&["token"]);
    world.sage_with(url, &["get", "b"], &with_token).await.refused(&["ann has no permissions"]);
    world.sage_with(url, &get, &with_token).await.refused(&["SAGE_TOKEN and --token-file"]);

    user(&world, url, &token, "remove root").await.refused(&["ann has no permissions"]);
    user(&world, url, &root, "remove ann").await.exited(0);
    until("the user is refused", async || {
        let get = world.sage_with(url, &["get", "a1"], &with_token).await;
        if get.code == Some(2) { Ok(()) } else { Err(format!("{get:?}")) }
    })
    .await;
}

#[tokio::test]
async fn a_token_works_until_it_is_dropped() {
    let mut world = World::new();
    let old = add(&world, "ann", &["--all", "--admin"]).await;
    let [_shard, coordinator] = start(&mut world).await;
    let client = client(&world);
    let url = format!("{}/metrics", coordinator.url);
    let until_works = async |token: &str, expected: bool| {
        until("the token has the expected effect", async || {
            let response = client.get(&url).bearer_auth(token).send().await;
            let status = response.map_err(|error| format!("{error:?}"))?.status();
            if status.is_success() == expected { Ok(()) } else { Err(format!("{status}")) }
        })
        .await;
    };
    until_works(&old, true).await;
    let made = user(&world, &coordinator.url, &old, "token ann").await;
    assert_eq!(made.stderr, "user ann on sanitize-payload #... #... ~* &* +@all\n");
    let new = made.exited(0).trim().to_owned();
    until_works(&new, true).await;
    until_works(&old, true).await;
    let both = client.get(&url).bearer_auth(&old).bearer_auth(&new).send().await;
    assert_eq!(both.expect("a response").status(), 401, "one of them may be unchecked");
    user(&world, &coordinator.url, &new, "token ann --drop-old").await.exited(0);
    until_works(&old, false).await;
    until_works(&new, true).await;
}

#[tokio::test]
async fn logs_name_the_users_of_requests_and_of_refused_ones() {
    let mut world = World::new();
    let token = add(&world, "ann", &["--prefix", "ci:"]).await;
    let [_shard, coordinator] = start(&mut world).await;
    let client = client(&world);
    until("the user can read", async || {
        let url = format!("{}/count?prefix=ci:", coordinator.url);
        let response = client.get(url).basic_auth("ann", Some(&token)).send().await;
        let status = response.map_err(|error| format!("{error:?}"))?.status();
        if status == 200 { Ok(()) } else { Err(format!("{status}")) }
    })
    .await;
    let refused = [
        ("/kv?key=other", "ann", &token[..], r#"user="ann""#),
        ("/keys?prefix=c", "ann", &token, r#"user="ann""#),
        ("/kv?key=ci:1", "ann", "wrong-token", r#"user="ann""#),
        ("/kv?key=ci:2", "wrong-token", "", "from=127.0.0.1"),
    ];
    for (path, name, token, _) in refused {
        let request = client.get(format!("{}{path}", coordinator.url));
        let response = request.basic_auth(name, Some(token)).send().await.expect("a response");
        assert!([401, 403].contains(&response.status().as_u16()), "{path}: {response:?}");
    }
    let log = || std::fs::read_to_string(coordinator.launch.log()).expect("a log");
    until("the requests are logged", async || {
        let log = log();
        let has = |words: &[&str]| log.lines().any(|line| words.iter().all(|it| line.contains(it)));
        let is_logged = |(_, _, _, user): &(&str, &str, &str, &str)| {
            has(&["WARN", "refused a request", user, "from=127.0.0.1", "operation="])
        };
        let request = [" request ", "/count?prefix=ci:", r#"user="ann""#, "from=127.0.0.1"];
        if refused.iter().all(is_logged) && has(&request) { Ok(()) } else { Err(log) }
    })
    .await;
    let log = log();
    assert!(!log.contains(&token) && !log.contains("wrong-token"), "{log}");
}

#[tokio::test]
async fn changes_of_users_at_the_same_time_are_all_kept() {
    let world = World::new();
    add(&world, "ann", &["--all", "--admin"]).await;
    let add_all =
        (0..8).map(async |number| add(&world, &format!("user{number}"), &["--all"]).await);
    futures::future::join_all(add_all).await;
    let users = world.sage("", &["user", "list", "--users", "users.acl"]).await.exited(0);
    assert_eq!(users.lines().count(), 10, "{users}");
}

#[tokio::test]
async fn no_right_is_given_by_accident() {
    let world = World::new();
    let run = async |args: &[&str]| {
        world.sage("", &[&["user"], args, &["--users", "users.acl"]].concat()).await
    };
    run(&["add", "bob"]).await.refused(&["--prefix", "--all"]);
    run(&["add", "bob", "--prefix", "", "--write"]).await.refused(&["--prefix is empty"]);
    run(&["add", "bob", "--prefix", "a* ~"]).await.refused(&["Syntax error"]);
    run(&["token", "bob"]).await.refused(&["no user bob"]);
    run(&["add", "bob", "--all", "--write"]).await.exited(0);
    run(&["add", "bob", "--all", "--read"]).await.refused(&["bob exists"]);
}

/// The users of the cluster may allow `SELECT`, and the writes after it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_command_follows_a_select_that_only_the_seed_denies() {
    let mut world = World::new();
    let seed = "user default on >pass ~* +@all -select";
    std::fs::write(world.directory().join("users.acl"), seed).expect("a file");
    let [mut shard, mut coordinator] = start(&mut world).await;
    shard.kill();
    coordinator.kill();
    coordinator.start().expect("the server can be started");
    let address = ("127.0.0.1", port_of(&coordinator.url));
    until("it listens", async || TcpStream::connect(address).map_err(|it| it.to_string())).await;
    let mut client = log_in(&world, &coordinator.url, "pass");
    assert_eq!(["SELECT 1", "CLIENT ID"].map(|command| client.call(command)), ["NOPERM", "closed"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_only_seeds_a_cluster_unless_an_administrator_is_recovered() {
    let mut world = World::new();
    let ann = add(&world, "ann", &["--all", "--admin"]).await;
    let [mut shard, mut coordinator] = start(&mut world).await;
    let url = coordinator.url.clone();
    until_secure(&world, &url).await;
    let bob = user(&world, &url, &ann, "add bob --all").await.exited(0);
    user(&world, &url, &ann, "set default on nopass").await.refused(&["must be off"]);
    user(&world, &url, &ann, "remove ann").await.exited(0);
    for node in [&mut shard, &mut coordinator] {
        node.kill();
        node.start().expect("the server can be started");
    }
    until_secure(&world, &url).await;
    let name = |token: &str| log_in(&world, &url, token.trim()).call("ACL WHOAMI");
    assert_eq!([name(&ann), name(&bob)], ["NOAUTH", "bob"]);

    coordinator.kill();
    coordinator.launch.args.push("--reseed-users".into());
    coordinator.start().expect("the server can be started");
    until_secure(&world, &url).await;
    until("ann is back", async || {
        Some(name(&ann)).filter(|it| it == "ann").ok_or_else(String::new)
    })
    .await;
    assert_eq!(name(&bob), "bob");
}

#[tokio::test]
async fn other_users_of_the_machine_can_read_no_data() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &[]).await;
    let mode = std::fs::metadata(group.data(0)).expect("a directory").permissions().mode();
    assert_eq!(mode & 0o077, 0, "{mode:o}");
}

#[tokio::test]
async fn a_server_is_never_open_to_the_network_by_accident() {
    let world = World::new();
    let shard = ["shard", "--listen", "0.0.0.0", "--port", "1", "--data", "none"];
    world.sage("", &shard).await.refused(&["--users", "--insecure"]);
    let empty = [&shard[..], &["--requirepass", ""]].concat();
    world.sage("", &empty).await.refused(&["--insecure"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_says_what_it_leaves_out() {
    const LEFT_OUT: &str = "left out: users, settings";
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut root = connect(&dev.url);
    root.call("ACL SETUSER ann on >pass ~* +@all -acl|setuser");
    root.call("SET k v");
    let as_ann = dev.url.replace("http://", "redis://ann:pass@");

    for (url, command, expected) in [
        (&dev.url, "backup all.jsonl", None),
        (&dev.url, "backup verify all.jsonl", None),
        (&as_ann, "backup keys.jsonl", Some(LEFT_OUT)),
        (&as_ann, "backup verify keys.jsonl", Some(LEFT_OUT)),
        (&dev.url, "backup some.jsonl --prefix k", Some(LEFT_OUT)),
        (&dev.url, "backup all.rdb", Some("users and settings are left out")),
    ] {
        let ended = world.sage(url, &command.split(' ').collect::<Vec<_>>()).await;
        let is_right = match expected {
            Some(text) => ended.stderr.contains(text),
            None => !ended.stderr.contains("left out"),
        };
        assert!(is_right && ended.code == Some(0), "{command}: {ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_of_settings_accepts_a_whole_backup_that_has_none() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    connect(&dev.url).call("ACL SETUSER ann on");
    world.sage(&dev.url, &["backup", "all.jsonl"]).await.exited(0);
    world.sage(&dev.url, &["restore", "all.jsonl", "--with-settings"]).await.exited(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_says_if_it_has_ended_its_own_token() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut root = connect(&dev.url);
    root.call("ACL SETUSER ann on >old ~* &* +@all");
    world.sage(&dev.url, &["backup", "all.jsonl"]).await.exited(0);
    root.call("ACL SETUSER ann resetpass >new");

    for (password, is_ended) in [("new", true), ("old", false)] {
        let url = dev.url.replace("http://", &format!("redis://ann:{password}@"));
        let ended = world.sage(&url, &["restore", "all.jsonl", "--with-users"]).await;
        assert_eq!(ended.code, Some(0), "{ended:?}");
        assert_eq!(ended.stderr.contains("the token of this command"), is_ended, "{ended:?}");
    }
}
