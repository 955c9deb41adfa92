//! A server doesn't start empty beside Redis files, and the commands that it prints work.

use std::fs;

use super::redis_server::start;
use super::{call, start_redis};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};

/// The commands that a refused `sage redis-server` prints.
async fn advice(world: &World, flags: &[&str], named: &str) -> String {
    let ended = world.sage("", &[&["redis-server", "--bind", "127.0.0.1"], flags].concat()).await;
    ended.refused(&[named, "Redis data"]);
    ended.stderr.split_inclusive('\n').filter(|line| line.starts_with("  ")).collect()
}

#[tokio::test]
async fn no_server_starts_empty_beside_the_files_of_redis() {
    let mut world = World::new();
    let port = world.port().to_string();
    for (create, advised) in [
        ("touch old/dump.rdb", "sage restore"),
        ("touch old/appendonly.aof", "sage migrate"),
        ("rm old/appendonly.aof; mkdir old/appendonlydir", "sage migrate"),
    ] {
        let files = world.shell("", &format!("mkdir -p old; {create}; ls old")).await.exited(0);
        for server in ["node", "dev", "shard"] {
            world.sage("", &[server, "--port", &port, "--data", "old"]).await.refused(&[advised]);
        }
        assert_eq!(world.shell("", "ls old").await.exited(0), files);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn the_printed_commands_import_an_rdb_file_completely_or_not_at_all() {
    let mut world = World::new();
    let flags = ["--dir", "ann's volume", "--dbfilename", "own.rdb"];
    let volume = world.directory().join(flags[1]);
    fs::create_dir(&volume).expect("created");
    let old = start_redis(&mut world, &flags).await;
    call(&mut redis(&old.url), "SET k v");
    call(&mut redis(&old.url), "SAVE");
    let path = volume.join("own.rdb");
    let saved = fs::read(&path).expect("a file");

    for (content, exit_code) in [(&saved[..saved.len() - 1], 1), (&saved[..], 0)] {
        fs::write(&path, content).expect("written");
        let commands = advice(&world, &flags, "own.rdb").await;
        world.shell("", &commands).await.exited(exit_code);
    }

    let node = start(&mut world, &flags).await;
    assert_eq!(connect(&node.url).call("GET k"), "v");
    let kept = until("the file is renamed", async || {
        fs::read(volume.join("own.rdb.kept-1")).map_err(|error| error.to_string())
    });
    assert_eq!(kept.await, saved);
    assert!(!path.exists());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn the_printed_commands_import_the_writes_that_only_an_aof_has() {
    let mut world = World::new();
    let old = start_redis(&mut world, &["--appendonly", "yes"]).await;
    // Without `PSYNC`, the migration ends by itself, and needs no Ctrl-C.
    for line in ["SET k stale", "SAVE", "SET k new", "ACL SETUSER default -psync"] {
        call(&mut redis(&old.url), line);
    }

    let commands = advice(&world, &[], "appendonlydir").await;
    world.shell("", &format!("REDIS_URL={}\n{commands}", old.url)).await.exited(0);

    let node = start(&mut world, &["--requirepass", "secret"]).await;
    let mut client = connect(&node.url);
    assert_eq!(client.call("GET k"), "NOAUTH");
    assert_eq!(client.call("AUTH secret"), "OK");
    assert_eq!(client.call("GET k"), "new");
}
