//! Data moves from a real Redis and back: live, and as RDB files.

mod configured_users;
mod evidence;
mod foreign_types;
mod indexes;
mod newer_servers;
mod newer_writes;
mod old_volume;
mod other_images;
pub(crate) mod redis_server;
mod sources;

use std::fs;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use redis::{Commands, Connection, Value, cmd, pipe};
use rustix::process::Signal;

use crate::common::process::{Launch, Process};
use crate::common::until::until;
use crate::common::world::{World, redis, sage};

const LIBRARY: &str = "#!lua name=lib\nredis.register_function('seven', function() return 7 end)";
const LARGE: usize = 30_000;

pub(crate) struct Redis {
    pub(crate) url: String,
    process: Process,
}

pub(crate) async fn start_redis(world: &mut World, flags: &[&str]) -> Redis {
    let port = world.port().to_string();
    let common = [
        "--port",
        &port,
        "--bind",
        "127.0.0.1",
        "--save",
        "",
        "--repl-backlog-size",
        "64mb",
        "--repl-diskless-sync-delay",
        "0",
    ];
    let launch = world.launch(&format!("redis-{port}"), "redis-server", &[&common, flags].concat());
    let process = Process::start(&launch).expect("redis-server is installed");
    let url = format!("redis://127.0.0.1:{port}");
    until("Redis is ready", async || {
        let mut client = redis::Client::open(&*url).and_then(|it| it.get_connection());
        let pinged = client.as_mut().map_err(|error| error.to_string())?;
        cmd("PING").exec(pinged).map_err(|error| error.to_string())
    })
    .await;
    Redis { url, process }
}

fn call(client: &mut Connection, line: &str) -> Value {
    redis::Cmd::new().arg(line.split(' ').collect::<Vec<_>>()).query(client).expect(line)
}

/// All types in all encodings, a list of several pages, and a function.
fn fill(url: &str) {
    let mut client = redis(url);
    for line in include_str!("../../../crates/keyspace/src/rdb/fixtures/commands.txt").lines() {
        call(&mut client, &line.replace('@', &"long".repeat(5000)));
    }
    let jobs: Vec<_> = (0..LARGE).map(|number| format!("{number:020}")).collect();
    cmd("RPUSH").arg("large").arg(jobs).exec(&mut client).expect("pushed");
    cmd("SET").arg(b"\xff\0").arg(b"\xfe").exec(&mut client).expect("set");
    call(&mut client, "SET forever 1 EX 9007199254740991");
    // Redis 8.8 has changed the back-length of the second value.
    for len in 16_377..16_380 {
        call(&mut client, &format!("XADD lengths * field {}", "v".repeat(len)));
    }
    cmd("FUNCTION").arg("LOAD").arg(LIBRARY).exec(&mut client).expect("loaded");
}

/// Checks some of what [`fill`] has written, without relying on `--compare`.
fn check(url: &str) {
    let mut client = redis(url);
    assert_eq!(client.lindex("large", -1), Ok(format!("{:020}", LARGE - 1)));
    assert_eq!(client.get(b"\xff\0"), Ok(vec![0xfe_u8]));
    for (line, expected) in [
        ("FCALL seven 0", 7),
        ("PFCOUNT sketch", 7),
        ("PEXPIRETIME expiring", 4_102_444_800_123),
        ("XACK stream g 1-1 2-5 9-9", 2),
        ("SELECT 15", 0),
        ("DBSIZE", 1),
    ] {
        let reply = call(&mut client, line);
        assert!(reply == Value::Int(expected) || reply == Value::Okay, "{line}: {reply:?}");
    }
}

fn migrate(world: &World, name: &str, from: &str, to: &str) -> (Launch, Process) {
    let launch = world.launch(name, sage(), &["migrate", from, "--url", to]);
    let process = Process::start(&launch).expect("started");
    (launch, process)
}

async fn until_logged(launch: &Launch, text: &str) {
    until(text, async || {
        let log = fs::read_to_string(launch.log()).expect("a log");
        if log.contains(text) { Ok(()) } else { Err(log) }
    })
    .await;
}

/// Returns what the migration has printed.
async fn finish((launch, mut process): (Launch, Process)) -> String {
    until_logged(&launch, "safe to switch").await;
    process.signal(Signal::TERM);
    let status = until("it ends", async || process.ended().ok_or_else(String::new)).await;
    let log = fs::read_to_string(launch.log()).expect("a log");
    assert!(status.success(), "{log}");
    log
}

async fn assert_equal(world: &World, from: &str, to: &str) {
    let said = world.sage(to, &["migrate", from, "--compare"]).await.exited(0);
    assert!(said.contains("both sides are equal"), "{said}");
}

/// Writes that count if they are applied twice, until `stop` is set.
async fn keep_writing(url: String, stop: Arc<AtomicBool>) {
    let mut client = redis(&url);
    for number in (0..200_000).take_while(|_| !stop.load(Relaxed)) {
        let mut writes = pipe();
        writes.atomic().incr("counter", 1).rpush("log", number).append("text", "x");
        writes.cmd("XADD").arg(("events", "*", "n", number)).exec(&mut client).expect("written");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_migration_survives_its_own_crash_and_a_failover_and_applies_each_write_once() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let ([mut red, _green], coordinator) = world.cluster([3, 1]).await;
    let (new, stop) = (&coordinator.url, Arc::new(AtomicBool::new(false)));
    fill(&old.url);
    let writer = tokio::spawn(keep_writing(old.url.clone(), Arc::clone(&stop)));
    let advance = async || {
        let goal =
            redis(&old.url).get::<_, Option<u64>>("counter").expect("read").unwrap_or(0) + 50;
        until("writes arrive", async || match redis(new).get::<_, u64>("counter") {
            Ok(counter) if counter > goal => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    };
    let (_, mut first) = migrate(&world, "first", &old.url, new);
    // The first counter may come from the snapshot, but the second one only from the stream.
    advance().await;
    advance().await;
    first.kill();
    let (_, mut stopped) = migrate(&world, "stopped", &old.url, new);
    advance().await;
    stopped.signal(Signal::TERM);
    let status = until("it ends", async || stopped.ended().ok_or_else(String::new)).await;
    assert!(!status.success(), "a migration isn't complete while the source is written to");
    let second = migrate(&world, "second", &old.url, new);
    advance().await;
    red.restart_leader().await;
    advance().await;
    call(&mut redis(&old.url), "CLIENT KILL TYPE replica");
    advance().await;
    stop.store(true, Relaxed);
    writer.await.expect("no write fails");
    finish(second).await;
    assert_equal(&world, &old.url, new).await;
    let counter: u64 = redis(&old.url).get("counter").expect("read");
    assert_eq!((redis(new).get("counter"), redis(new).llen("log")), (Ok(counter), Ok(counter)));
    let syncs: String = cmd("INFO").arg("stats").query(&mut redis(&old.url)).expect("read");
    assert!(syncs.contains("sync_full:3\r"), "one copy, and two comparisons: {syncs}");

    check(new);
    let said = world.sage(new, &["migrate", &old.url, "--compare"]).await.exited(1);
    assert!(said.contains("\"stream\" has another value"), "{said}");
    world.sage(new, &["migrate", &old.url]).await.refused(&["--restart"]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_resumed_migration_fences_the_last_batch_of_its_predecessor() {
    let mut world = World::new();
    // A ping would move the checkpoint, too.
    let old = start_redis(&mut world, &["--repl-ping-replica-period", "3600"]).await;
    let dev = world.start_dev(1).await;
    let (launch, mut first) = migrate(&world, "first", &old.url, &dev.url);
    until_logged(&launch, "safe to switch").await;
    first.kill();
    let key = keyspace::redis::names::checkpoint(b"");
    let checkpoint = world.sage(&dev.url, &["get", key.as_str()]).await.exited(0);
    assert!(checkpoint.starts_with("stream "), "{checkpoint}");

    let (launch, _second) = migrate(&world, "second", &old.url, &dev.url);
    until_logged(&launch, "safe to switch").await;
    let mut late = cmd("SAGE.CHECKPOINT");
    late.arg(("", checkpoint.trim_end(), "stream late 1 0"));
    let refusal = late.exec(&mut redis(&dev.url)).expect_err("the checkpoint has changed");
    assert_eq!(refusal.code(), Some("CHECKPOINT"));

    // A migration from another Redis fails before it fences this one.
    let other = start_redis(&mut world, &[]).await;
    let mistaken = world.sage(&dev.url, &["migrate", &other.url]).await;
    assert_eq!(mistaken.code, Some(2), "{mistaken:?}");

    call(&mut redis(&old.url), "INCR counter");
    until("the write arrives", async || match redis(&dev.url).get::<_, u64>("counter") {
        Ok(1) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_key_whose_life_is_extended_during_a_pause_is_not_lost() {
    let mut world = World::new();
    let old = start_redis(&mut world, &["--repl-diskless-sync", "no"]).await;
    let dev = world.start_dev(1).await;
    let mut source = redis(&old.url);
    let (launch, mut first) = migrate(&world, "first", &old.url, &dev.url);
    until_logged(&launch, "safe to switch").await;
    for line in ["SET flushed 1", "FLUSHALL", "SET session 1 PX 5000"] {
        call(&mut source, line);
    }
    assert_eq!(call(&mut source, "WAIT 1 0"), Value::Int(1));
    first.kill();
    call(&mut source, "PERSIST session");
    let has_expired = async || match redis(&dev.url).exists("session") {
        Ok(false) => Ok(()),
        other => Err(format!("{other:?}")),
    };
    until("the old deadline has passed", has_expired).await;
    finish(migrate(&world, "second", &old.url, &dev.url)).await;
    assert_eq!(redis(&dev.url).keys("*"), Ok(vec!["session".to_owned()]));
    assert_eq!(world.sage(&dev.url, &["count"]).await.exited(0).trim(), "1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_server_that_forbids_psync_is_copied_once() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let dev = world.start_dev(1).await;
    fill(&old.url);
    call(&mut redis(&old.url), "ACL SETUSER ann on >p@ss ~* +@all -psync");
    let url = old.url.replace("://", "://ann:p%40ss@");
    world.sage(&dev.url, &["migrate", &url.replace("%40", "")]).await.refused(&["WRONGPASS"]);
    world.sage(&dev.url, &["migrate", &url]).await.exited(0);
    assert_equal(&world, &old.url, &dev.url).await;
    check(&dev.url);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn rdb_files_and_dumps_work_in_both_directions_and_corrupt_files_write_nothing() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let dev = world.start_dev(3).await;
    fill(&old.url);
    call(&mut redis(&old.url), "SAVE");
    let file = fs::read(world.directory().join("dump.rdb")).expect("a file");
    let mut changed = file.clone();
    *changed.last_mut().expect("a byte") ^= 1;
    for (bytes, reason) in [(&file[..file.len() / 2], "truncated"), (&changed[..], "checksum")] {
        fs::write(world.directory().join("bad.rdb"), bytes).expect("written");
        world.sage(&dev.url, &["restore", "bad.rdb"]).await.refused(&["offset", reason]);
    }
    assert_eq!(world.sage(&dev.url, &["count"]).await.exited(0).trim(), "0");
    world.sage(&dev.url, &["restore", "dump.rdb"]).await.exited(0);
    assert_equal(&world, &old.url, &dev.url).await;

    world.sage(&dev.url, &["backup", "out.rdb"]).await.exited(0);
    world.sage(&dev.url, &["backup", "verify", "out.rdb"]).await.exited(0);
    let flags = ["--dbfilename", "out.rdb", "--sanitize-dump-payload", "yes"];
    let back = start_redis(&mut world, &flags).await;
    for (from, to) in [(&dev.url, &back.url), (&back.url, &dev.url)] {
        let mut from = redis(from);
        let mut to = redis(to);
        for key in ["text", "list", "ints64", "ranks", "deadlines", "stream", "lengths", "large"] {
            let payload: Vec<u8> = cmd("DUMP").arg(key).query(&mut from).expect(key);
            cmd("RESTORE").arg((key, 0, payload, "REPLACE")).exec(&mut to).expect(key);
        }
    }
    assert_equal(&world, &back.url, &dev.url).await;
    check(&back.url);
    check(&dev.url);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn the_global_data_of_modules_is_skipped_with_a_warning() {
    let mut world = World::new();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/redis/migration/global_data.c");
    world.shell("", &format!("cc -shared -fPIC -o module.so '{source}'")).await.exited(0);
    let old = start_redis(&mut world, &["--loadmodule", "./module.so"]).await;
    let dev = world.start_dev(1).await;
    call(&mut redis(&old.url), "SET plain 1");
    call(&mut redis(&old.url), "SAVE");

    let restored = world.sage(&dev.url, &["restore", "dump.rdb"]).await;
    assert!(restored.stderr.contains("scdtype00"), "{restored:?}");
    assert!(restored.stderr.contains("search indexes, is left out"), "{restored:?}");
    restored.exited(0);
    assert_eq!(redis(&dev.url).get_del("plain"), Ok(1));

    let printed = finish(migrate(&world, "migrate", &old.url, &dev.url)).await;
    assert!(printed.contains("scdtype00"), "{printed}");
    assert_eq!(redis(&dev.url).get("plain"), Ok(1));
}
