//! The backup jobs of Redis: `BGSAVE` with a copy of `dump.rdb`, and `redis-cli --rdb`.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};

use redis::{Commands, pipe};
use rustix::process::Signal;

use super::until_reply;
use crate::cluster::nodes::{node, nodes};
use crate::common::command::stop;
use crate::common::resp::connect;
use crate::common::tools::{isolate, test_name};
use crate::common::until::until;
use crate::common::world::{World, port_of, redis};
use crate::redis::migration::redis_server::{log_of, start};
use crate::redis::migration::start_redis;

const ACCOUNTS: usize = 30;

/// Moves money between accounts, whose sum stays 0, and counts the transfers in `transfers`.
struct Transfers(Arc<AtomicBool>, JoinHandle<()>);

impl Transfers {
    async fn start(url: &str) -> Self {
        let is_done = Arc::new(AtomicBool::new(false));
        let (mut client, stop) = (redis(url), Arc::clone(&is_done));
        let accounts: Vec<_> = (0..ACCOUNTS).map(|at| (format!("a{at}"), 0)).collect();
        let () = client.mset(&accounts).expect("set");

        let writer = thread::spawn(move || {
            for number in (0..).take_while(|_| !stop.load(Relaxed)) {
                let [from, to] = [number, number * 7 + 1].map(|at| format!("a{}", at % ACCOUNTS));
                let mut transfer = pipe();
                transfer.atomic().decr(from, number).incr(to, number).incr("transfers", 1);
                transfer.exec(&mut client).expect("a transfer");
            }
        });
        until_reply(url, "EXISTS transfers", ":1").await;
        Self(is_done, writer)
    }

    fn stop(self) {
        self.0.store(true, Relaxed);
        self.1.join().expect("no transfer has failed");
    }
}

/// Lets a real Redis load a file. It must have whole transfers, and at least `transfers_min`.
async fn assert_consistent(world: &mut World, file: &str, transfers_min: u64) {
    let loaded = start_redis(world, &["--dbfilename", file]).await;
    let mut client = redis(&loaded.url);
    let accounts: Vec<_> = (0..ACCOUNTS).map(|at| format!("a{at}")).collect();
    let balances: Vec<i64> = client.mget(accounts).expect("all accounts");
    assert_eq!(balances.iter().sum::<i64>(), 0, "{balances:?}");
    assert!(client.get::<_, u64>("transfers").expect("a count") >= transfers_min);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn the_usual_job_copies_a_fresh_and_consistent_file() {
    let mut world = World::new();
    let node = start(&mut world, &["--dir", "data", "--dbfilename", "own.rdb"]).await;
    let transfers = Transfers::start(&node.url).await;

    for copy in ["first.rdb", "second.rdb"] {
        let acknowledged = redis(&node.url).get("transfers").expect("a count");
        let job = format!(
            r#"cli() {{ redis-cli -p {} "$@"; }}
               before=$(cli lastsave); cli bgsave
               while [ "$(cli lastsave)" = "$before" ]; do sleep 0.05; done
               cp "$(cli config get dir | tail -1)/$(cli config get dbfilename | tail -1)" {copy}"#,
            port_of(&node.url)
        );
        world.shell("", &format!("timeout 30 sh <<'END'\n{job}\nEND")).await.exited(0);
        assert_consistent(&mut world, copy, acknowledged).await;
    }
    transfers.stop();

    let mut client = connect(&node.url);
    let info = client.call("INFO persistence");
    let last_save = format!("rdb_last_save_time{}\r", client.call("LASTSAVE"));
    for line in [&last_save, "rdb_saves:2\r", "rdb_last_bgsave_status:ok", "bgsave_in_progress:0"] {
        assert!(info.contains(line), "{line}: {info}");
    }
    assert_eq!(client.call("CONFIG SET dir /tmp"), "ERR");
    assert_eq!(client.call("CONFIG SET dbfilename other.rdb"), "ERR");
    assert!(log_of(&node).contains("without users and search indexes"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn redis_cli_gets_a_consistent_file_of_all_shards_but_a_replica_gets_none() {
    let mut world = World::new();
    let dev = world.start_dev(3).await;
    let transfers = Transfers::start(&dev.url).await;
    for number in 0..3 {
        let acknowledged = redis(&dev.url).get("transfers").expect("a count");
        let file = format!("{number}.rdb");
        let port = port_of(&dev.url) + number;
        world.shell("", &format!("redis-cli -p {port} --rdb {file}")).await.exited(0);
        assert_consistent(&mut world, &file, acknowledged).await;
    }
    transfers.stop();

    let mut client = connect(&dev.url);
    for command in ["SAVE", "BGSAVE", "LASTSAVE"] {
        client.send(command);
        assert!(client.next_error().contains("redis-cli --rdb"), "{command}");
    }

    // The replica tries `PSYNC`, and then `SYNC`.
    let replica = start_redis(&mut world, &[]).await;
    let mut kept = connect(&replica.url);
    kept.call("SET own 1");
    kept.call(&format!("REPLICAOF 127.0.0.1 {}", port_of(&dev.url)));
    until("two attempts are refused", async || {
        let info = client.call("INFO commandstats");
        let line = info.lines().find(|line| line.starts_with("cmdstat_sync:"));
        let failed = line.and_then(|line| line.rsplit_once("failed_calls=")?.1.parse::<u32>().ok());
        if failed >= Some(2) { Ok(()) } else { Err(info) }
    })
    .await;
    assert_eq!(kept.call("KEYS *"), "[own]");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_save_that_is_killed_or_lacks_space_leaves_the_last_one() {
    let mut world = World::new();
    let mut node = start(&mut world, &["--dir", "data"]).await;
    let [path, next] =
        ["data/dump.rdb", "data/dump.rdb.new"].map(|name| world.directory().join(name));
    let mut client = connect(&node.url);
    assert_eq!([client.call("SET k v"), client.call("SAVE")], ["OK", "OK"]);
    let (saved, last_save) = (fs::read(&path).expect("a save"), client.call("LASTSAVE"));

    for chunk in 0..100 {
        let pairs: Vec<_> = (0..1000).map(|at| (format!("{chunk}:{at}"), at)).collect();
        let () = redis(&node.url).mset(&pairs).expect("set");
    }
    client.send_pipeline(&["BGSAVE", "BGSAVE"]).expect("sent");
    assert_eq!(client.next(), "Background saving started");
    assert!(client.next_error().contains("already in progress"));
    while !next.exists() {
        assert_eq!(fs::read(&path).expect("a save").len(), saved.len(), "the save was missed");
    }
    node.kill();

    node.launch.env.push(("SAGE_MIN_FREE_DISK".into(), "1000000GiB".into()));
    node.start().expect("started");
    let address = ("127.0.0.1", port_of(&node.url));
    until("the node listens", async || {
        TcpStream::connect(address).map_err(|error| error.to_string())
    })
    .await;
    until_reply(&node.url, "PING", "PONG").await;
    let mut client = connect(&node.url);
    client.send("SAVE");
    assert!(client.next_error().contains("no space"));

    assert!(client.call("INFO persistence").contains("rdb_last_bgsave_status:err"));
    assert_eq!(client.call("LASTSAVE"), last_save);
    assert_eq!(fs::read(&path).expect("a save"), saved);
    assert!(!next.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_is_not_the_last_save_is_kept_under_another_name() {
    let mut world = World::new();
    let mut node = start(&mut world, &["--dir", "data"]).await;
    let data = world.directory().join("data");
    let read = |name: &str| fs::read(data.join(name)).map_err(|error| error.to_string());
    let save = |value: &str| {
        let mut client = connect(&node.url);
        assert_eq!([client.call(&format!("SET k {value}")), client.call("SAVE")], ["OK", "OK"]);
        read("dump.rdb").expect("a save")
    };

    save("oldest");
    fs::write(data.join("dump.rdb"), "REDIS").expect("written");
    let old = save("old");
    assert_eq!(read("dump.rdb.kept-1"), Ok(b"REDIS".to_vec()));
    save("new");
    assert!(read("dump.rdb.kept-2").is_err());

    // With Redis, an operator restores a save by putting it back.
    node.kill();
    fs::write(data.join("dump.rdb"), &old).expect("written");
    world.start(&mut node).await;
    until("the log says how to restore it", async || match log_of(&node) {
        log if log.contains("sage restore") && log.contains("kept-2") => Ok(()),
        log => Err(log),
    })
    .await;
    assert!(read("dump.rdb").is_err());
    assert_eq!(read("dump.rdb.kept-2"), Ok(old));
    assert_eq!(connect(&node.url).call("GET k"), "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_needs_the_right_of_its_command_and_those_of_a_whole_backup() {
    let mut world = World::new();
    let node = start(&mut world, &["--dir", "data"]).await;
    for (rules, expected) in [
        ("~* +@all -save -bgsave -sync", "NOPERM"),
        ("~shop:* +@all", "NOPERM"),
        ("~* +@all -function", "NOPERM"),
        ("~* +@all -get -dump", "NOPERM"),
        ("%R~* +@read +select +function|dump +save +replconf", "OK"),
    ] {
        let user = format!("ACL SETUSER job reset on >secret {rules}");
        assert_eq!(connect(&node.url).call(&user), "OK");
        let mut client = connect(&node.url);
        assert_eq!(client.call("AUTH job secret"), "OK");

        assert_eq!(client.call("SAVE"), expected, "{rules}");
        assert_eq!(client.call("REPLCONF rdb-only 1"), "OK");
        assert_eq!([client.call("BGSAVE"), client.call("SYNC")], ["NOPERM"; 2], "{rules}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: 127.0.0.2")]
async fn a_save_loses_its_name_once_another_node_has_joined() {
    let mut world = World::new();
    let first = nodes(&mut world, 1, &[]).await.remove(0);
    assert_eq!(connect(&first.url).call("SAVE"), "OK");

    let port = port_of(&first.url);
    let own = format!("127.0.0.2:{port}");
    let mut second = node(&world, 2, port, &first.url, &["--advertise", &own]);
    second.start().expect("started");
    world.sage(&first.url, &["member", "add", &second.url]).await.exited(0);

    let data = world.directory().join("node-1");
    until("the file is renamed", async || {
        fs::metadata(data.join("dump.rdb.kept-1")).map_err(|error| error.to_string())
    })
    .await;
    assert_eq!(connect(&first.url).call("SAVE"), "ERR");
    assert!(!data.join("dump.rdb").exists());
}

#[test]
#[ignore = "needs Linux: unshare"]
fn a_save_succeeds_although_the_last_one_now_belongs_to_another_user() {
    let body = async || {
        let mut world = World::new();
        let node = start(&mut world, &["--dir", "data"]).await;
        let mut client = connect(&node.url);
        assert_eq!(client.call("SAVE"), "OK");

        let data = world.directory().join("data");
        for name in ["dump.rdb", "dump.rdb.saved"] {
            fs::set_permissions(data.join(name), fs::Permissions::from_mode(0o000)).expect("set");
        }
        assert_eq!(client.call("SAVE"), "OK");
        assert!(data.join("dump.rdb.kept-1").exists());
    };

    // In a user namespace without a mapping, even root is subject to the modes of files.
    isolate("-U", test_name(&body), body);
}

/// Whether the last save has this text. Short strings are not compressed.
fn is_saved(world: &World, text: &str) -> bool {
    let file = fs::read(world.directory().join("data/dump.rdb")).unwrap_or_default();
    file.windows(text.len()).any(|bytes| bytes == text.as_bytes())
}

async fn until_saved(world: &World, text: &str) {
    until(text, async || if is_saved(world, text) { Ok(()) } else { Err(String::new()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn once_a_node_has_saved_its_rules_renew_the_file() {
    let mut world = World::new();
    let flags = ["--dir", "data", "--save", "1", "1", "--save", "900 5"];
    let mut node = start(&mut world, &flags).await;
    let mut client = connect(&node.url);
    assert_eq!(client.call("CONFIG GET save"), "[save 1 1 900 5]");
    client.call("SET k first");
    assert_eq!(stop(&mut node, Signal::TERM).await, Some(0));
    assert!(!world.directory().join("data/dump.rdb").exists());

    world.start(&mut node).await;
    let mut client = connect(&node.url);
    assert_eq!([client.call("SAVE"), client.call("SET k second")], ["OK", "OK"]);
    until_saved(&world, "second").await;
    let library = "#!lua name=third\nredis.register_function('f', function() end)";
    redis::cmd("FUNCTION").arg(("LOAD", library)).exec(&mut redis(&node.url)).expect("loaded");
    until_saved(&world, "third").await;

    // A change from before a crash counts, even if a snapshot has it.
    assert_eq!(client.call("CONFIG SET save 3600"), "ERR");
    client.send_pipeline(&["CONFIG SET save ''", "SET k fourth", "BGREWRITEAOF"]).expect("sent");
    assert_eq!([client.next(), client.next()], ["OK", "OK"]);
    node.kill();
    world.start(&mut node).await;
    until_saved(&world, "fourth").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_that_has_saved_saves_at_its_stop_unless_that_is_turned_off() {
    for flags in [&[][..], &["--save", ""], &["--shutdown-on-sigterm", "nosave"]] {
        let mut world = World::new();
        let mut node = start(&mut world, &[&["--dir", "data"], flags].concat()).await;
        let mut client = connect(&node.url);
        assert_eq!(client.call("SAVE"), "OK");

        // The file must have the last write that this client gets acknowledged.
        let mut writer = redis(&node.url);
        let writing = thread::spawn(move || {
            let is_written =
                |number: &u64| writer.set::<_, _, ()>(format!("k{number}."), 1).is_ok();
            (0..u64::MAX).take_while(is_written).last()
        });
        until_reply(&node.url, "EXISTS k9.", ":1").await;
        assert_eq!(stop(&mut node, Signal::TERM).await, Some(0));

        let last = writing.join().expect("no panic").expect("a write");
        assert_eq!(is_saved(&world, &format!("k{last}.")), flags.is_empty(), "{flags:?}");
    }
}
