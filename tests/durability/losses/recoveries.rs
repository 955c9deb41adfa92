//! What a restore or a repair must not repeat, mix or forget.

use crate::archive::start_node;
use crate::common::http::fetch;
use crate::common::resp::connect;
use crate::common::world::World;

async fn put(world: &World, url: &str, key: &str) -> u64 {
    let written = world.http.put(url, key, "value").await.expect(200).json();
    written["version"].as_u64().expect("a version")
}

#[tokio::test]
async fn no_version_repeats_after_a_restore_even_of_the_same_backup() {
    let mut world = World::new();
    let source = start_node(&mut world, "").await;
    put(&world, &source.url, "old").await;
    world.sage(&source.url, &["backup", "backup.jsonl"]).await.exited(0);
    let mut highest = put(&world, &source.url, "old").await;

    for _ in 0..2 {
        let target = start_node(&mut world, "--shards 2").await;
        let url = &target.url;
        world.sage(url, &["restore", "backup.jsonl"]).await.exited(0);

        let versions = [put(&world, url, "old").await, put(&world, url, "new").await];
        assert!(versions.iter().all(|version| (highest + 1..1 << 53).contains(version)));
        let stale = world.http.client.put(format!("{url}/kv?key=old")).body("stale");
        fetch(stale.header("if-match", format!("\"{highest}\""))).await.unwrap().expect(412);
        highest = versions[0].max(versions[1]);
    }

    // A merge into the same cluster loses no write.
    world.sage(&source.url, &["restore", "backup.jsonl", "--merge", "cluster"]).await.exited(0);
    assert_eq!(put(&world, &source.url, "old").await, 3);
}

#[tokio::test]
async fn no_version_repeats_after_a_repair_that_loses_writes() {
    let mut world = World::new();
    let mut group = world.start_group("red", 1, &[]).await;
    let url = group.url(0).to_owned();
    put(&world, &url, "old").await;
    world.http.put(&url, "marker", "corrupt-this-entry").await.expect(200);
    let mut highest = 0;
    for _ in 0..5 {
        highest = put(&world, &url, "old").await;
    }
    group.kill_all();

    let repair = format!(
        "cd {} && LC_ALL=C sed -i s/corrupt-this-entry/corrupt-that-entry/ wal/* &&
         sage repair . $(sage check . | grep -o -e '--lose-after [0-9]*' | head -1)",
        group.data(0).display()
    );
    world.shell("", &repair).await.exited(0);
    group.start_all();
    group.until_ready().await;

    world.http.get(&url, "marker").await.expect(404);
    assert!(put(&world, &url, "old").await > highest);
    assert!(put(&world, &url, "marker").await > highest);
}

#[tokio::test]
#[ignore = "slow"]
async fn concurrent_restores_do_not_mix_the_pages_of_a_collection() {
    let mut world = World::new();
    let node = start_node(&mut world, "").await;
    let mut client = connect(&node.url);
    client.eval("for i = 1, 12000 do redis.call('rpush', 'list', string.rep('x', 1000)) end", &[]);

    // Two files of another program, whose lists differ only in their elements.
    let files = r#"sage backup - | grep '"page"' > x.jsonl
        sed s/xxxx/yyyy/g x.jsonl > y.jsonl && [ $(wc -l < y.jsonl) -gt 4 ]"#;
    world.shell(&node.url, files).await.exited(0);

    for _ in 0..5 {
        assert_eq!(client.call("DEL list"), ":1");
        let both =
            "sage restore x.jsonl --merge file & sage restore y.jsonl --merge file && wait $!";
        world.shell(&node.url, both).await.exited(0);

        let count = "local all, same = redis.call('lrange', 'list', 0, -1), 0
            for _, element in ipairs(all) do same = same + (element == all[1] and 1 or 0) end
            return same";
        assert_eq!(client.eval(count, &[]), ":12000");
    }
}

#[tokio::test]
async fn a_restore_into_an_empty_cluster_brings_redelivery_but_no_eviction() {
    let mut world = World::new();
    let source = start_node(&mut world, "").await;
    let settings = "CONFIG SET redeliver-keys jobs:* maxmemory-policy allkeys-lru";
    assert_eq!(connect(&source.url).call(settings), "OK");
    put(&world, &source.url, "key").await;
    world.sage(&source.url, &["backup", "backup.jsonl"]).await.exited(0);

    for (flags, expected) in [("", true), ("--merge file", false)] {
        let target = start_node(&mut world, "").await;
        world.shell(&target.url, &format!("sage restore backup.jsonl {flags}")).await.exited(0);
        let mut client = connect(&target.url);
        assert_eq!(client.call("CONFIG GET redeliver-keys").contains("jobs:*"), expected);
        assert!(client.call("CONFIG GET maxmemory-policy").contains("noeviction"));
    }
}
