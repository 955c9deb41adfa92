//! The command line and `GET /keys` reach the keys of all Redis databases.

use crate::common::resp::connect;
use crate::common::world::World;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_with_a_database_leave_the_others_alone() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let mut redis = connect(&dev.url);
    for database in [0, 2, 1] {
        redis.call(&format!("SELECT {database}"));
        redis.call(&format!("MSET a {database} b {database}"));
    }
    let run = async |line: &str| world.sage(&dev.url, &line.split(' ').collect::<Vec<_>>()).await;
    let status = world.http.json(&format!("{}/shards/shard-1/status", dev.url)).await;
    let watch = format!("watch --prefix c --limit 1 --since shard-1:{}", status["last_index"]);
    for (line, expected) in [
        ("get a", "1\n"),
        ("incr a 5", "6\n"),
        ("put c new", "ok"),
        ("touch c 1h", "ok"),
        ("count", "3\n"),
        ("scan --start b --end c", "[db 1] b\t1\n"),
        (&watch, "put\t[db 1] c\tnew\n"),
        ("backup one.jsonl", "one.jsonl: 3 keys"),
        ("del c", "ok (deleted)"),
        ("del --prefix a", "ok (1 deleted)"),
        ("del --all --yes", "ok (1 deleted)"),
        ("restore one.jsonl", "3 keys"),
    ] {
        let printed = run(&format!("{line} --db 1")).await.exited(0);
        assert!(printed.starts_with(expected), "{line}: {printed}");
    }
    run("del --all --yes --db 0").await.refused(&["--db 0"]);
    run("get a --db 16").await.exited(2);
    assert_eq!(redis.call("GET c"), "new");
    let all = "a\t0\nb\t0\n[db 1] a\t6\n[db 1] b\t1\n[db 1] c\tnew\n[db 2] a\t2\n[db 2] b\t2\n";
    assert_eq!(run("scan").await.exited(0), all);

    for bounds in ["prefix=a", "end=b", "start=b"] {
        let page = world.http.json(&format!("{}/keys?db=2&{bounds}", dev.url)).await;
        assert!(page["items"][0]["value"] == 2 && page["items"][1].is_null(), "{bounds}: {page}");
    }
}
