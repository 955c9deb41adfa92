//! A disk that is nearly full: puts are refused, reads and deletes succeed.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use rand::distr::{Alphanumeric, SampleString};
use redis::{Commands, cmd};

use crate::common::command::exit_code;
use crate::common::group::Group;
use crate::common::http::Http;
use crate::common::tools::with_mounts;
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::durability::disk::segments;

/// A value of `--min-free-disk` that is more than any disk has.
const FULL: &str = "1000000GiB";

/// Restarts a replica with another value of `--min-free-disk`.
fn restart_with(group: &mut Group, at: usize, min_free_disk: &str) {
    let mut args = group.nodes[at].launch.args.iter_mut().skip_while(|it| *it != "--min-free-disk");
    min_free_disk.clone_into(args.nth(1).expect("the flag has a value"));
    group.restart(at);
}

/// Waits until puts are refused because the disk is full.
async fn until_full(http: &Http, url: &str) {
    let refused =
        until("puts are refused", async || http.put(url, "refused", "v").await.check(507));
    let body = refused.await.json();
    assert_eq!(body["code"], "disk_full", "{body}");
    assert_eq!(body["outcome"], "not_applied", "{body}");
    assert!(body["error"].as_str().is_some_and(|error| error.contains("--min-free-disk")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nearly_full_disks_refuse_puts_and_nothing_else_until_most_have_space() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &["--min-free-disk", "1MiB"]).await;
    for at in 0..3 {
        restart_with(&mut group, at, FULL);
    }
    group.until_ready().await;
    let coordinator = world.start_coordinator([&group]).await;
    let leader = group.leader().await;
    until_full(&world.http, group.url(leader)).await;
    for url in group.urls().iter().chain([&coordinator.url]) {
        until_full(&world.http, url).await;
        assert_eq!(world.http.get(url, "never").await.expect(404).json()["found"], false);
        assert_eq!(world.http.delete(url, "never").await.expect(200).json()["existed"], false);
    }
    assert!(group.status(leader).await.expect("a status").disk_full);

    for other in group.others(leader) {
        restart_with(&mut group, other, "1MiB");
        group.until_ready().await;
    }
    until("another replica leads", async || {
        world.http.put(&coordinator.url, "k", "v").await.check(200)
    })
    .await;
    let new = group.leader().await;
    assert_ne!(new, leader);
    // The replica with the full disk does not take over again.
    group.restart(leader);
    group.until_ready().await;
    for _ in 0..100 {
        world.http.put(&coordinator.url, "k", "v").await.expect(200);
    }

    // Two full disks would end the group, although the leader has space.
    let full = group.others(leader).into_iter().find(|at| *at != new);
    let full = full.expect("a follower with space");
    restart_with(&mut group, full, FULL);
    until_full(&world.http, &coordinator.url).await;
}

#[test]
#[ignore = "needs mount namespaces"]
fn a_new_server_refuses_a_volume_on_which_it_could_not_write() {
    with_mounts(async || {
        // The second volume is larger than the reserve, but the log takes the rest.
        for size in ["128m", "140m"] {
            let mut world = World::new();
            let _mounted = Mounted::new(world.directory().join("small"), size);
            let port = world.port();
            let flags = ["--port", &port.to_string(), "--data", "small/data"];
            for command in ["node", "shard", "dev"] {
                let ended = world.sage("", &[&[command], &flags[..]].concat()).await;
                ended.refused(&["would refuse every write", "--min-free-disk"]);
            }
            assert!(!world.directory().join("small/data").exists());

            let args = [&["node", "--min-free-disk", "32MiB"], &flags[..]].concat();
            let mut node = world.server(port, &args);
            world.start(&mut node).await;
            world.http.put(&node.url, "k", "v").await.expect(200);
        }
    });
}

/// A small file system in memory.
struct Mounted(PathBuf);

impl Mounted {
    /// Mounts it. Call this within [`with_mounts`].
    fn new(at: PathBuf, size: &str) -> Self {
        std::fs::create_dir_all(&at).expect("a directory can be created");
        let mut mount = Command::new("mount");
        mount.args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(&at);
        let output = mount.output().expect("mount is installed");
        assert!(output.status.success(), "{output:?}");
        Self(at)
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        // A lazy unmount, because a server may still have open files.
        Command::new("umount").arg("-l").arg(&self.0).output().ok();
    }
}

#[test]
#[ignore = "needs mount namespaces"]
fn a_full_disk_corrupts_nothing_and_puts_succeed_when_it_has_capacity() {
    with_mounts(async || {
        let mut world = World::new();
        let mut group = world.group("group", 1, &["--min-free-disk", "64MiB"]);
        let _mounted = Mounted::new(group.data(0), "256m");
        group.start_all();
        group.until_ready().await;
        let url = group.url(0);
        world.http.put(url, "key", "value").await.expect(200);
        let ballast = group.data(0).join("ballast");
        std::fs::write(&ballast, vec![1; 195 << 20]).expect("the disk has free space");
        until_full(&world.http, url).await;
        world.http.get(url, "key").await.expect(200);
        world.http.delete(url, "other").await.expect(200);

        let rest = group.data(0).join("rest");
        fill_up(&rest);
        until("deletes are refused", async || world.http.delete(url, "other").await.check(507))
            .await;
        world.http.get(url, "key").await.expect(200);
        group.kill(0);
        group.start(0);
        assert_eq!(exit_code(&mut group.nodes[0]).await, Some(2));
        assert!(!group.log(0).contains("corrupt"), "{}", group.log(0));
        std::fs::remove_file(rest).expect("the file exists");
        group.start(0);
        group.until_ready().await;
        let url = group.url(0);
        until_full(&world.http, url).await;
        world.http.get(url, "key").await.expect(200);

        std::fs::remove_file(ballast).expect("the file exists");
        until("puts succeed", async || world.http.put(url, "after", "v").await.check(200)).await;
    });
}

/// Other programs may use the space that the server keeps free.
#[test]
#[ignore = "needs mount namespaces"]
fn a_follower_on_a_full_disk_exits_and_catches_up_when_the_disk_has_capacity() {
    const FOLLOWER: usize = 2;
    with_mounts(async || {
        let mut world = World::new();
        let mut group = world.group("group", 3, &["--quorum", "2", "--min-free-disk", "1MiB"]);
        let _mounted = Mounted::new(group.data(FOLLOWER), "96m");
        group.start_all();
        group.until_ready().await;
        let before = group.status(FOLLOWER).await.expect("a status");
        let leader = group.url(group.leader().await).to_owned();
        assert_ne!(leader, group.url(FOLLOWER), "the first replica founds the shard and leads it");
        let ballast = group.data(FOLLOWER).join("ballast");
        fill_up(&ballast);
        let value = "x".repeat(1 << 20);
        for key in 0..40 {
            world.http.put(&leader, &format!("k{key}&timeout=30s"), &value).await.expect(200);
        }
        assert_eq!(exit_code(&mut group.nodes[FOLLOWER]).await, Some(2));
        let log = group.log(FOLLOWER);
        let error = log.lines().rfind(|line| line.starts_with("error")).expect("an error line");
        assert!(error.contains("No space left on device"), "{error}");
        assert!(!log.contains("panicked"), "{log}");

        std::fs::remove_file(ballast).expect("the file exists");
        group.start(FOLLOWER);
        let after = group.until_caught_up(FOLLOWER).await;
        assert_eq!(after.node, before.node, "the replica is the same member");
        for key in ["k0&timeout=30s", "k39&timeout=30s"] {
            let got = world.http.get(group.url(FOLLOWER), key).await.expect(200);
            assert_eq!(got.json()["value"], value.as_str(), "{key}");
        }
    });
}

/// Writes values that LZ4 can't compress to the keys from `start` on, until the disk is full.
/// Returns the key that was refused.
fn write_until_full(url: &str, start: usize) -> usize {
    let value: Vec<u8> = (0..1 << 20).map(|_| rand::random()).collect();
    let mut client = redis(url);
    for key in start..1000 {
        if let Err(error) = client.set::<_, _, ()>(key, &value) {
            assert_eq!(error.code(), Some("MISCONF"), "{error}");
            return key;
        }
    }
    panic!("no write is refused");
}

#[test]
#[ignore = "needs mount namespaces"]
fn deleting_keys_frees_a_full_disk() {
    with_mounts(async || {
        for (nodes, shards, size) in [("1", "1", "300m"), ("1", "3", "400m"), ("3", "1", "500m")] {
            let mut world = World::new();
            let _mounted = Mounted::new(world.directory().join("dev-data"), size);
            let mut dev = world.dev(&["--nodes", nodes, "--shards", shards]);
            world.start(&mut dev).await;
            let until_written = || {
                until("writes succeed again", async || {
                    redis(&dev.url).set::<_, _, ()>("after", 1).map_err(|error| error.to_string())
                })
            };
            until_written().await;
            let first = write_until_full(&dev.url, 0);
            cmd("FLUSHALL").exec(&mut redis(&dev.url)).expect("flushed");
            until_written().await;

            // The replicas free their space one after the other. If each attempt began at the first
            // key, its overwrites would use up that space before the next replica frees more.
            let mut keys = 0;
            until("half as many values fit again", async || {
                keys = write_until_full(&dev.url, keys);
                if keys > first / 2 { Ok(()) } else { Err(format!("{keys} of {first}")) }
            })
            .await;
            redis(&dev.url).del::<_, ()>((0..keys).collect::<Vec<_>>()).expect("deleted");
            until_written().await;
        }
    });
}

/// Only writing a snapshot shows its size.
#[test]
#[ignore = "needs mount namespaces"]
fn a_snapshot_that_does_not_fit_leaves_space_for_deletes() {
    with_mounts(async || {
        let mut world = World::new();
        let flags = ["--min-free-disk", "64MiB", "--snapshot-log-size", "110MiB"];
        let mut group = world.group("group", 1, &flags);
        // Space for the log, its next segment and the reserve, but not for a snapshot of that log.
        let _mounted = Mounted::new(group.data(0), "216m");
        group.start_all();
        group.until_ready().await;
        let coordinator = world.start_coordinator([&group]).await;
        let mut client = redis(&coordinator.url);
        let value: Vec<u8> = (0..1 << 20).map(|_| rand::random()).collect();
        let mut key = 0;
        until("a snapshot is aborted", async || {
            key += usize::from(client.set::<_, _, ()>(key, &value).is_ok());
            client.del::<_, ()>("none").expect("deletes succeed");
            let log = group.log(0);
            if log.contains("no space for a snapshot") { Ok(()) } else { Err(log) }
        })
        .await;
        assert!(!group.log(0).contains("No space left on device"), "{}", group.log(0));
        cmd("FLUSHALL").exec(&mut client).expect("flushed");
        until("the log is purged", async || {
            let segments = segments(&group.data(0)).len();
            if (1..=3).contains(&segments) { Ok(()) } else { Err(format!("{segments} segments")) }
        })
        .await;
    });
}

/// Writes a file until the disk is full.
fn fill_up(path: &Path) {
    let mut file = std::fs::File::create(path).expect("the file can be created");
    let full = loop {
        if let Err(error) = file.write_all(&[1; 4096]) {
            break error;
        }
    };
    assert_eq!(full.kind(), std::io::ErrorKind::StorageFull);
}

#[test]
#[ignore = "needs mount namespaces"]
fn a_replica_without_space_for_a_snapshot_goes_on_and_takes_it_later() {
    const FREE: u64 = 20 << 20;
    with_mounts(async || {
        let mut world = World::new();
        let flags = ["--min-free-disk", "1MiB", "--snapshot-log-size", "65536"];
        let mut group = world.group("group", 1, &flags);
        let _mounted = Mounted::new(group.data(0), "320m");
        group.start_all();
        group.until_ready().await;
        let url = group.url(0).to_owned();
        let long_keys: Vec<String> = (0..100).map(|key| format!("{key:04000}")).collect();
        for key in &long_keys {
            world.http.put(&url, key, "v").await.expect(200);
        }
        // LZ4 does not compress it.
        let value = Alphanumeric.sample_string(&mut rand::rng(), 1 << 20);
        for key in 0..40 {
            world.http.put(&url, &format!("k{key}"), &value).await.expect(200);
        }
        let snapshot = async || group.status(0).await.map(|status| status.snapshot_index);
        let before = until("a snapshot has all keys", async || match snapshot().await? {
            Some(index) if index >= 140 => Ok(index),
            other => Err(format!("{other:?}")),
        })
        .await;
        let ballast = group.data(0).join("ballast");
        fill_up(&ballast);
        let file = std::fs::File::options().write(true).open(&ballast).expect("the file exists");
        let bytes = file.metadata().expect("it has a length").len();
        file.set_len(bytes - FREE).expect("a file can be shortened");
        drop(file);
        until_full(&world.http, &url).await;
        // Deletes make the log long enough for several snapshots. Then the replica checks its
        // length several times.
        let delete = async |key: &str| world.http.delete(&url, key).await;
        // The replica may have measured the disk while the file was longer.
        until("deletes succeed", async || delete("none").await.check(200)).await;
        for key in &long_keys {
            delete(key).await.expect(200);
        }
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(1) {
            delete("none").await.expect(200);
        }
        world.http.get(&url, "k0").await.expect(200);

        std::fs::remove_file(ballast).expect("the file exists");
        until("there is a new snapshot", async || match snapshot().await? {
            Some(index) if index > before => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        until("puts succeed", async || world.http.put(&url, "after", "v").await.check(200)).await;
    });
}
