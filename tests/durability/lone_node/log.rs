//! A corrupt log.

use crate::archive::until_archived;
use crate::common::metrics::Metrics;
use crate::common::resp::connect;
use crate::durability::disk::{flip, segments};
use crate::durability::lone_node::{Lone, SNAPSHOTS, keys_in, sets};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_in_entries_that_the_snapshot_covers_loses_nothing() {
    let mut lone = Lone::new(SNAPSHOTS).await;
    lone.call(sets("old", 5));
    let covered = lone.index("applied").await;
    lone.snapshot().await;
    lone.start("").await.expect("intact data");
    lone.call(sets("new", 20));
    let keys = lone.keys().await;

    lone.corrupt_entries(&[covered]).await;
    let report = lone.shell("sage check data/shard-1").await.exited(1);
    assert!(report.contains("nothing is lost"), "{report}");
    assert_eq!(keys_in(&lone.shell("sage backup - --data data").await.exited(0)), keys);

    assert_eq!(lone.start("").await, Ok(()));
    assert_eq!(lone.keys().await, keys);
    assert!(lone.shard().join("old-data/wal").exists(), "the corrupt log was deleted");
    let metrics = Metrics::of(&lone.world.http, &format!("{}/shards/shard-1", lone.node.url)).await;
    assert_eq!(metrics.value("sage_corruption_found_total"), Some(1.0));

    lone.call(["SET later 1"]);
    lone.node.kill();
    lone.shell("sage check data/shard-1").await.exited(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_corrupt_segment_header_loses_nothing() {
    let mut lone = Lone::new("").await;
    lone.call(sets("key", 5));
    let keys = lone.keys().await;
    lone.node.kill();

    // The identity that all batches repeat.
    flip(&segments(&lone.shard())[0], 33);
    assert_eq!(lone.start("").await, Ok(()));
    assert_eq!(lone.keys().await, keys);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_corruption_after_the_snapshot_needs_the_operator() {
    let mut lone = Lone::new(SNAPSHOTS).await;
    lone.call(sets("old", 5));
    let covered = lone.index("applied").await;
    lone.snapshot().await;
    lone.start("").await.expect("intact data");
    lone.call(sets("kept", 5));
    let keys = lone.keys().await;
    lone.call(["SET lost 1"]);
    let last = lone.index("applied").await;

    lone.corrupt_entries(&[covered, last]).await;
    let error = lone.start("").await.expect_err("an acknowledged write is lost");
    lone.shell("sage backup - --data data").await.refused(&["no replica has intact data"]);
    let saved = lone.shell("sage backup - --data data --allow-partial").await;
    assert!(saved.stderr.contains("the log is corrupt, so entries from"), "{saved:?}");
    assert!(saved.stdout.contains(r#""users_lost":true"#), "{saved:?}");
    assert!(keys.keys().all(|key| saved.stdout.contains(key)), "{saved:?}");

    lone.follow(&error).await;
    assert_eq!(lone.start("").await, Ok(()));
    let mut repaired = lone.keys().await;
    // The last entry may have been an acknowledgement of that write.
    repaired.remove("lost");
    assert_eq!(repaired, keys);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repair_keeps_a_password_that_was_set_in_a_lost_entry() {
    let mut lone = Lone::new("").await;
    lone.call(sets("key", 5));
    let lost = lone.index("applied").await;
    lone.call(["ACL SETUSER default >secret"]);

    lone.corrupt_entries(&[lost]).await;
    let error = lone.start("").await.expect_err("an acknowledged write is lost");
    lone.follow(&error).await;
    assert_eq!(lone.start("").await, Ok(()));

    let mut client = connect(&lone.node.url);
    assert_eq!(client.call("GET key0"), "NOAUTH");
    assert_eq!([client.call("AUTH secret"), client.call("GET key0")], ["OK", "0"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn the_archive_has_a_gap_only_if_it_lacks_the_corrupt_entries() {
    const ARCHIVES: &str = "--archive archive";
    for is_archived in [true, false] {
        let mut lone = Lone::new(ARCHIVES).await;
        lone.call(sets("archived", 5));
        let archived = lone.index("applied").await;
        lone.call(sets("also-archived", 5));
        until_archived(&lone.world, "archive").await;

        // The archive lacks the entries of this process, before and after its snapshot.
        lone.start(SNAPSHOTS).await.expect("intact data");
        lone.call(sets("unarchived", 5));
        let unarchived = lone.index("applied").await;
        lone.snapshot().await;
        lone.call(sets("new", 5));
        let keys = lone.keys().await;

        lone.corrupt_entries(&[if is_archived { archived } else { unarchived }]).await;
        assert_eq!(lone.start(ARCHIVES).await, Ok(()));
        until_archived(&lone.world, "archive").await;
        let status = lone.shell("sage archive status archive").await.exited(0);
        assert_eq!(status.contains("then a gap"), !is_archived, "{status}");
        assert_eq!(keys_in(&lone.shell("sage restore archive --to -").await.exited(0)), keys);
    }
}
