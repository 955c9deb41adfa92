//! What a restore brings back, and what it refuses.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use redis::Commands;
use rustix::process::Signal;

use crate::archive::{keys_in, moment, names, restored, start_node, until_archived};
use crate::cluster::nodes::nodes;
use crate::common::command::stop;
use crate::common::node::Node;
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_flush_is_listed_and_undone_in_a_cluster_of_another_shape() {
    let mut world = World::new();
    world
        .shell("", "head -c 32 /dev/urandom > key; head -c 32 /dev/urandom > wrong")
        .await
        .exited(0);
    let archive = "archive --archive-key key";
    let old =
        start_node(&mut world, &format!("--shards 2 --colocate job: --archive {archive}")).await;
    let many: Vec<_> = (0..10_000).map(|number| (format!("k{number}"), "plaintext")).collect();
    for pairs in many.chunks(1000) {
        redis(&old.url).mset::<_, _, ()>(pairs).expect("written");
    }
    let mut client = connect(&old.url);
    for command in
        ["SET user:1 Ann EX 1000", "HSET user:2 name Bob", "HEXPIRE user:2 1000 FIELDS 1 name"]
    {
        client.call(command);
    }
    let expiries = ["PEXPIRETIME user:1", "HPEXPIRETIME user:2 FIELDS 1 name"];
    let before = expiries.map(|command| client.call(command));
    moment().await;
    assert_eq!([client.call("FLUSHALL"), client.call("SET later 1")], ["OK"; 2]);
    until_archived(&world, archive).await;
    assert_eq!(names(&world, archive).await, "later");
    let status = world.shell("", &format!("sage archive status {archive} -o json")).await.json(0);
    let flush = &status[0]["deletions"][0];
    assert_eq!((flush["kind"].as_str(), flush["keys"].as_u64()), (Some("flush"), Some(10_002)));
    let restore = format!("sage restore {archive} --at {}", flush["before"]);

    world.shell(&old.url, &restore).await.refused(&["--merge"]);
    assert_eq!(
        world.shell(&old.url, &format!("{restore} --prefix user:")).await.exited(0),
        "2 keys\n"
    );
    assert_eq!(expiries.map(|command| client.call(command)), before);
    let new = start_node(&mut world, "").await;
    assert_eq!(
        world.shell(&new.url, &format!("{restore} --shift-expiry")).await.exited(0),
        "10002 keys\n"
    );
    assert!(
        expiries.iter().zip(before).all(|(command, old)| connect(&new.url).call(command) > old)
    );
    assert!(world.sage(&new.url, &["ring", "status"]).await.exited(0).contains("job:"));

    redis(&old.url).mset::<_, _, ()>(&many[..1000]).expect("written");
    redis(&old.url)
        .del::<_, ()>(many[..1000].iter().map(|it| &it.0).collect::<Vec<_>>())
        .expect("deleted");
    until_archived(&world, archive).await;
    assert!(
        world
            .shell("", &format!("sage archive status {archive}"))
            .await
            .exited(0)
            .contains("mass deletion of")
    );

    world.shell("", "grep -r plaintext archive").await.exited(1);
    world.shell("", "sage restore archive --to -").await.refused(&["is encrypted"]);
    world
        .shell("", "sage restore archive --archive-key wrong --to -")
        .await
        .refused(&["another key"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_bad_object_is_named_with_the_nearest_point_and_nothing_is_written() {
    let mut world = World::new();
    let mut node = start_node(&mut world, "--archive intact").await;
    for key in ["first", "second", "third"] {
        until_archived(&world, "intact").await;
        connect(&node.url).call(&format!("SET {key} 1"));
    }
    stop(&mut node, Signal::TERM).await;
    assert_eq!(names(&world, "intact").await, "first second third", "a stop uploads the rest");
    world.sage("", &["archive", "verify", "intact"]).await.exited(0);

    let target = start_node(&mut world, "").await;
    for (change, reason) in [
        ("rm $f", "are missing"),
        ("truncate -s -1 $f", "truncated"),
        ("printf XXXX | dd of=$f bs=1 seek=30 conv=notrunc", "corrupt"),
        ("cp $(grep -rl first bad) $f", "another name"),
    ] {
        let script = format!("rm -rf bad; cp -r intact bad; f=$(grep -rl second bad); {change}");
        world.shell("", &script).await.exited(0);
        let ended = world.sage(&target.url, &["restore", "bad"]).await;
        ended.refused(&["/log/", reason, "nearest restorable point"]);
        let nearest = ended.stderr.split_whitespace().last().expect("a time");
        assert_eq!(names(&world, &format!("bad --at {nearest}")).await, "first");
        assert!(world.sage("", &["archive", "verify", "bad"]).await.exited(1).contains(reason));
    }
    for time in ["2020-01-01T00:00:00Z", "2999-01-01T00:00:00Z"] {
        world
            .sage(&target.url, &["restore", "intact", "--at", time])
            .await
            .refused(&[&time[..10], "nearest"]);
    }
    let partial = "bad --allow-partial";
    assert_eq!(names(&world, partial).await, "first");
    let remarks = world.shell("", &format!("sage restore {partial} --to -")).await.stderr;
    assert!(remarks.contains("shard-1 is restored only up to"), "{remarks}");
    assert_eq!(connect(&target.url).call("DBSIZE"), ":0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn transfers_are_whole_in_the_archive_and_on_the_disks_of_replicas_that_lag() {
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &["--shards", "3", "--archive", "archive"]).await;
    let transfers = Arc::new(AtomicU64::new(0));
    for _ in 0..4 {
        let mut client = redis(&nodes[0].url);
        let transfers = Arc::clone(&transfers);
        std::thread::spawn(move || {
            loop {
                let [from, to] = [(); 2].map(|()| rand::random_range(0..60));
                let amount = rand::random_range(1..1_000_000);
                match redis::pipe().atomic().decr(from, amount).incr(to, amount).exec(&mut client) {
                    Ok(()) => drop(transfers.fetch_add(1, Relaxed)),
                    Err(error) if error.is_io_error() => return,
                    Err(_) => {}
                }
            }
        });
    }
    let more_transfers = async || {
        let enough = transfers.load(Relaxed) + 20;
        until("transfers go on", async || {
            (transfers.load(Relaxed) >= enough).then_some(()).ok_or(String::new())
        })
        .await;
        moment().await
    };
    let mut times = vec![more_transfers().await, more_transfers().await];
    nodes[2].kill();
    times.extend([more_transfers().await, more_transfers().await]);
    until_archived(&world, "archive").await;
    nodes.iter_mut().for_each(Node::kill);

    let mut results = vec![restored(&world, "archive").await.expect("the newest point")];
    for time in times {
        results.push(restored(&world, &format!("archive --at {time}")).await.expect("a point"));
    }
    for data in [
        "node-1",
        "node-3",
        "node-3,node-1/shard-1",
        "node-3,node-1/shard-2",
        "node-3,node-1/shard-3",
        "node-3/shard-1 --data node-1/shard-2,node-1/shard-3",
    ] {
        results.push(keys_in(
            &world.shell("", &format!("sage backup - --data {data}")).await.exited(0),
        ));
    }
    for (source, accounts) in results.into_iter().enumerate() {
        let balances = accounts.values().map(|it| it.to_string().trim_matches('"').parse::<i64>());
        assert_eq!(balances.sum::<Result<i64, _>>(), Ok(0), "source {source}: {accounts:?}");
        assert!(accounts.len() > 10);
    }
    let one_group = "sage backup - --data node-1/shard-1";
    world.shell("", one_group).await.refused(&["no data of shard-2, shard-3", "--allow-partial"]);
    assert!(
        !keys_in(&world.shell("", &format!("{one_group} --allow-partial")).await.exited(0))
            .is_empty()
    );
}
