//! `sage migrate`, `sage restore` and `sage backup` succeed only if all data has arrived.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use redis::{Commands, cmd};
use rustix::process::Signal;

use super::{
    LIBRARY, Redis, assert_equal, call, check, fill, finish, migrate, start_redis, until_logged,
};
use crate::common::node::Node;
use crate::common::process::{Launch, Process};
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};

async fn start_node(world: &mut World, flags: &[&str]) -> Node {
    let port = world.port();
    let url = format!("http://127.0.0.1:{port}");
    let data = format!("data-{port}");
    let args = ["node", "--join", &url, "--advertise", &url, "--data", &data, "--insecure"];
    let mut node = world.server(port, &[&args, flags].concat());
    world.start(&mut node).await;
    node
}

/// Executes `body` for each `n` from 1 to `count`.
fn repeat(server: &Redis, count: usize, body: &str) {
    let script = format!("for n = 1, {count} do redis.call({body}) end");
    cmd("EVAL").arg((script, 0)).exec(&mut redis(&server.url)).expect("written");
}

async fn until_reply_has(server: &Redis, line: &str, text: &str) {
    until(text, async || {
        let reply = format!("{:?}", call(&mut redis(&server.url), line));
        if reply.contains(text) { Ok(()) } else { Err(reply) }
    })
    .await;
}

/// Ends a migration as soon as it has copied all keys, while `meanwhile` is called repeatedly.
/// The migration must fail for this reason.
async fn assert_fails(
    (launch, mut process): (Launch, Process),
    reason: &str,
    mut meanwhile: impl FnMut(),
) {
    let log = || fs::read_to_string(launch.log()).expect("a log");
    let mut is_stopped = false;
    let status = until("it ends", async || {
        meanwhile();
        if !is_stopped && ["keeping up", "no more writes"].iter().any(|it| log().contains(it)) {
            process.signal(Signal::TERM);
            is_stopped = true;
        }
        process.ended().ok_or_else(log)
    })
    .await;
    assert!(!status.success() && log().contains(reason), "{}", log());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_cache_refuses_an_import_that_it_would_have_to_evict() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    repeat(&old, 2000, "'set', n, string.rep('v', 20000)");
    call(&mut redis(&old.url), "SAVE");
    let flags = ["--max-memory", "32MiB", "--max-memory-policy", "allkeys-lru"];
    let migrated = start_node(&mut world, &flags).await;
    assert_fails(migrate(&world, "migrate", &old.url, &migrated.url), "OOM", || ()).await;
    let restored = start_node(&mut world, &flags).await;
    world.sage(&restored.url, &["restore", "dump.rdb"]).await.refused(&["--max-memory"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_replica_is_a_source_only_while_its_primary_confirms_it() {
    let mut world = World::new();
    let mut primary = start_redis(&mut world, &[]).await;
    let flags = ["--replicaof", "127.0.0.1", &port_of(&primary.url).to_string()];
    let replica = start_redis(&mut world, &flags).await;
    let new = start_node(&mut world, &[]).await;
    let link = async |status| until_reply_has(&replica, "INFO replication", status).await;
    link("master_link_status:up").await;
    let first = migrate(&world, "first", &replica.url, &new.url);
    until_logged(&first.0, "no more writes").await;
    call(&mut redis(&replica.url), "CONFIG SET masteruser later masterauth secret");
    for line in ["CLIENT KILL TYPE replica", "SET missed 1"] {
        call(&mut redis(&primary.url), line);
    }
    assert_fails(first, "its link is down", || ()).await;
    world.sage(&new.url, &["migrate", &replica.url, "--compare"]).await.refused(&["link is down"]);

    call(&mut redis(&primary.url), "ACL SETUSER later on >secret +@all");
    link("master_link_status:up").await;
    primary.process.signal(Signal::STOP);
    world.sage(&new.url, &["migrate", &replica.url]).await.refused(&["may lack writes"]);
    primary.process.signal(Signal::CONT);
    finish(migrate(&world, "second", &replica.url, &new.url)).await;
    assert_eq!(redis(&new.url).get("missed"), Ok(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_server_without_the_data_of_a_redis_is_refused_before_any_key_is_deleted() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    repeat(&old, 10_000, "'set', n, string.rep(n, 10)");
    call(&mut redis(&old.url), "SAVE");
    fs::write(world.directory().join("sentinel.conf"), "").expect("written");
    let new = start_node(&mut world, &[]).await;
    call(&mut redis(&new.url), "SET kept 1");
    for (flags, started, reason) in [
        ("sentinel.conf --sentinel", "Sentinel ID", "is a Sentinel"),
        (
            "--key-load-delay 10000 --loading-process-events-interval-bytes 1024",
            "Loading RDB",
            "still loading",
        ),
    ] {
        let port = world.port();
        let args = format!("{flags} --bind 127.0.0.1 --port {port}");
        let launch = world.launch("other", "redis-server", &args.split(' ').collect::<Vec<_>>());
        let _server = Process::start(&launch).expect("started");
        until_logged(&launch, started).await;
        let url = format!("127.0.0.1:{port}");
        world.sage(&new.url, &["migrate", &url, "--restart"]).await.refused(&[reason]);
    }
    let itself = new.url.replace("http", "redis");
    for flag in ["--restart", "--compare"] {
        world.sage(&new.url, &["migrate", &itself, flag]).await.refused(&["is a SageDB"]);
    }
    assert_eq!(redis(&new.url).get("kept"), Ok(1));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn deletions_by_clients_prevent_the_cutover_but_expiry_does_not() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let mut source = redis(&old.url);
    repeat(&old, 1000, "'set', n, 'token'");
    repeat(&old, 200, "'set', 'session' .. n, 1, 'px', n * 1000");
    repeat(&old, 200, "'hsetex', 'fields', 'px', n * 1000, 'fields', 1, n, 1");
    call(&mut source, "ACL SETUSER scan on >pass ~* +@all -psync");
    let mut token = 0;
    for (name, url) in [("psync", old.url.clone()), ("scan", old.url.replace("//", "//scan:pass@"))]
    {
        let new = start_node(&mut world, &[]).await;
        let mut used = Instant::now();
        let use_token = || {
            // Slowly, so that the migration is rarely behind.
            if used.elapsed() < Duration::from_millis(400) {
                return;
            }
            used = Instant::now();
            token += 1;
            call(&mut source, &format!("GETDEL {token}"));
        };
        assert_fails(migrate(&world, name, &url, &new.url), "still being written", use_token).await;
        finish(migrate(&world, &format!("after-{name}"), &old.url, &new.url)).await;
        assert_eq!(redis(&new.url).exists(&[token, token + 1]), Ok(1));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_migration_is_complete_only_if_both_sides_agree() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let new = start_node(&mut world, &[]).await;
    call(&mut redis(&old.url), "SET counter 1");
    let first = migrate(&world, "first", &old.url, &new.url);
    until_logged(&first.0, "no more writes").await;
    call(&mut redis(&new.url), "INCR counter");
    assert_fails(first, "\"counter\" has another value", || ()).await;
    call(&mut redis(&new.url), "DECR counter");
    finish(migrate(&world, "second", &old.url, &new.url)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn what_the_source_denies_is_named_and_is_no_success() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let new = start_node(&mut world, &[]).await;
    let mut source = redis(&old.url);
    for line in ["SET public 1", "SET secret 1", "SELECT 3", "SET public 1"] {
        call(&mut source, line);
    }
    cmd("FUNCTION").arg(("LOAD", LIBRARY)).exec(&mut source).expect("loaded");
    let url = old.url.replace("//", "//scan:pass@");
    for (rules, named) in [
        ("~* -function", "can't read the functions (libraries: 1)"),
        ("~public", "key \"secret\""),
        ("~* -select", "can't read database 3"),
        ("~* -scan", "can't list the keys of database 0"),
        ("~* -dump", "'dump'"),
        ("~* -pttl -pexpiretime", "'pttl'"),
    ] {
        call(&mut source, &format!("ACL SETUSER scan reset on >pass +@all -psync {rules}"));
        for flags in [&[][..], &["--compare"]] {
            let args = [&["migrate", &url], flags].concat();
            world.sage(&new.url, &args).await.refused(&[named, "NOPERM"]);
        }
        assert_eq!(cmd("DBSIZE").query(&mut redis(&new.url)), Ok(0), "{rules}");
    }
    // Without functions, none is left out.
    for line in ["FUNCTION FLUSH", "ACL SETUSER scan +@all -psync -function"] {
        call(&mut source, line);
    }
    let said = world.sage(&new.url, &["migrate", &url]).await.exited(0);
    assert!(said.contains("same 3 keys"), "{said}");
    assert!(
        said.trim_end().ends_with(&format!("redis://127.0.0.1:{}", port_of(&new.url))),
        "{said}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn files_from_redis_cli_and_from_newer_versions_are_restored() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    fill(&old.url);
    let piped = format!("redis-cli -p {} --rdb - > piped.rdb", port_of(&old.url));
    call(&mut redis(&old.url), "SAVE");
    world.shell("", &piped).await.exited(0);
    let file = fs::read(world.directory().join("dump.rdb")).expect("a file");
    let newer = [b"REDIS0015", &file[9..file.len() - 8], &[0; 8]].concat();
    fs::write(world.directory().join("newer.rdb"), newer).expect("written");
    for name in ["piped.rdb", "newer.rdb"] {
        let new = start_node(&mut world, &[]).await;
        world.sage(&new.url, &["restore", name]).await.exited(0);
        assert_equal(&world, &old.url, &new.url).await;
        check(&new.url);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_migration_follows_the_successor_of_a_frozen_primary() {
    let mut world = World::new();
    let buses = [world.port(), world.port()];
    let mut nodes = Vec::new();
    for bus in buses {
        let flags =
            format!("--cluster-enabled yes --cluster-port {bus} --cluster-config-file {bus}.conf");
        nodes.push(start_redis(&mut world, &flags.split(' ').collect::<Vec<_>>()).await);
    }
    let [primary, replica] = &mut nodes[..] else { panic!("two nodes") };
    let mut first = redis(&primary.url);
    let mut second = redis(&replica.url);
    let id: String = cmd("CLUSTER").arg("MYID").query(&mut first).expect("an id");
    call(&mut first, "CLUSTER ADDSLOTSRANGE 0 16383");
    call(&mut second, &format!("CLUSTER MEET 127.0.0.1 {} {}", port_of(&primary.url), buses[0]));
    until_reply_has(replica, "CLUSTER NODES", &id).await;
    call(&mut second, &format!("CLUSTER REPLICATE {id}"));
    until_reply_has(primary, "CLUSTER INFO", "cluster_state:ok").await;
    until_reply_has(replica, "INFO replication", "master_link_status:up").await;
    call(&mut first, "INCR counter");
    until_reply_has(primary, "CLUSTER SLOTS", &format!("({})", port_of(&replica.url))).await;
    let cluster_port = world.port().to_string();
    let new = start_node(&mut world, &["--redis-cluster-port", &cluster_port]).await;
    let migration = migrate(&world, "migrate", &primary.url, &new.url);
    until_logged(&migration.0, "no more writes").await;

    primary.process.signal(Signal::STOP);
    call(&mut second, "CLUSTER FAILOVER TAKEOVER");
    until_reply_has(replica, "CLUSTER INFO", "cluster_state:ok").await;
    call(&mut second, "INCR counter");
    until("the write arrives", async || match redis(&new.url).get("counter") {
        Ok(2) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    let said = finish(migration).await;
    assert!(said.contains(&format!("cluster ports redis://127.0.0.1:{cluster_port}")), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_response_of_another_web_server_does_not_replace_a_backup() {
    let world = World::new();
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        let (mut socket, _) = listener.accept()?;
        BufReader::new(&socket).lines().map_while(Result::ok).find(String::is_empty);
        socket.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 7\r\n\r\n<html>\n")
    });
    let file = world.directory().join("backup.jsonl");
    fs::write(&file, "yesterday").expect("written");
    world.sage(&url, &["backup", "backup.jsonl"]).await.refused(&["not a backup"]);
    assert_eq!(fs::read_to_string(file).expect("a file"), "yesterday");
}
