//! The point of an archive to which shards go back if their archives end at different times.

use rustix::process::Signal;

use super::{cluster, replace};
use crate::archive::{moment, restored, until_archived};
use crate::common::group::Group;
use crate::common::until::until;
use crate::common::world::World;
use crate::sharding::key_in;

/// Writes a key, and waits until its shard has archived that.
async fn write_and_archive(world: &World, group: &Group, key: &str) {
    moment().await;
    world.http.put(group.url(0), key, "later").await.expect(200);
    until("the write is archived", async || {
        let keys = restored(world, "archive --allow-partial").await?;
        if keys[key] == "later" { Ok(()) } else { Err(keys[key].to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_operator_chooses_the_point_for_shards_that_fell_silent_at_different_times() {
    for point in ["consistent", "newest"] {
        let mut world = World::new();
        let ([_red, mut green, mut blue], coordinator) = cluster(&mut world, [1, 1, 1]).await;
        let url = &coordinator.url;
        let key = key_in(&world, url, "blue").await;
        until_archived(&world, "archive").await;

        green.signal(0, Signal::STOP);
        write_and_archive(&world, &blue, &key).await;
        blue.signal(0, Signal::STOP);

        let pink = world.start_group("pink", 1, &["--id", "green"]).await;
        let teal = world.start_group("teal", 1, &["--id", "blue"]).await;
        let args = format!("green={} blue={} --from archive --yes", pink.url(0), teal.url(0));
        let asked = ["green up to 20", "blue up to 20", "--as-of newest", "nothing was changed"];
        replace(&world, url, &args).await.refused(&asked);

        let said = replace(&world, url, &format!("{args} --as-of {point}")).await;
        for line in ["green goes back to 20", "blue goes back to 20"] {
            assert_eq!(said.stderr.contains(line), point == "newest", "{said:?}");
        }
        said.exited(0);
        let value = world.http.get(url, &key).await.expect(200).json()["value"].clone();
        assert_eq!(value == "later", point == "newest", "{point}: {value}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_lost_shard_keeps_its_writes_although_the_archive_of_another_one_lags() {
    let mut world = World::new();
    let ([mut red, mut green], coordinator) = cluster(&mut world, [1, 1]).await;
    let url = &coordinator.url;
    let key = key_in(&world, url, "green").await;
    until_archived(&world, "archive").await;

    red.kill_all();
    red.nodes[0].launch.args.retain(|arg| !["--archive", "archive"].contains(&arg.as_str()));
    red.start_all();
    red.until_ready().await;
    write_and_archive(&world, &green, &key).await;
    green.signal(0, Signal::STOP);

    let new = world.start_group("new", 1, &["--id", "green"]).await;
    replace(&world, url, &format!("green={} --from archive --yes", new.url(0))).await.exited(0);
    assert_eq!(world.http.get(url, &key).await.json()["value"], "later");
}
