//! Keys of types that SageDB lacks. Redis 8.8 has two of them built in: arrays and vector sets.

use redis::{Commands, Value, cmd};

use super::{call, finish, start_redis, until_logged};
use crate::common::process::Process;
use crate::common::world::{World, redis, sage};

const FLAG: &str = "--skip-unsupported-types";

fn fill(url: &str) {
    let mut client = redis(url);
    for line in [
        "ARSET sparse 5 short 12 1.5 a-string-that-is-not-short",
        "ARSET sparse 5000000000 far",
        "ARINSERT inserted one two",
        "VADD vectors VALUES 2 1 2 element",
        "EXPIRE vectors 1000",
        "MSET plain 1 renamed-onto 2 copied-onto 3 restored-onto 4",
    ] {
        call(&mut client, line);
    }
}

/// The lines that list skipped keys.
fn skipped(printed: &str) -> Vec<&str> {
    printed.lines().filter_map(|line| line.strip_prefix("skipped ")).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn keys_of_unsupported_types_are_skipped_only_on_request_and_are_listed() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let dev = world.start_dev(3).await;
    fill(&old.url);

    let refused = world.sage(&dev.url, &["migrate", &old.url]).await;
    assert!(refused.stderr.contains(FLAG), "{refused:?}");
    refused.exited(2);
    assert_eq!(call(&mut redis(&dev.url), "DBSIZE"), Value::Int(0));

    let launch = world.launch("migrate", sage(), &["migrate", &old.url, "--url", &dev.url, FLAG]);
    let process = Process::start(&launch).expect("started");
    until_logged(&launch, "safe to switch").await;

    // The stream changes skipped keys, and moves them onto ordinary ones.
    let mut source = redis(&old.url);
    let payload: Vec<u8> = cmd("DUMP").arg("vectors").query(&mut source).expect("dumped");
    let mut restore = cmd("RESTORE");
    restore.arg(("restored-onto", 0, payload, "REPLACE")).exec(&mut source).expect("restored");
    for line in [
        "VADD vectors VALUES 2 3 4 other",
        "ARSET new 0 x",
        "RENAME new renamed-onto",
        "COPY sparse copied-onto REPLACE",
        "SET inserted text XX",
        "ARSET xx 0 x",
        "MSETEX 2 xx xx plain 1 XX",
        "EXPIRE plain 1000",
        "RENAME plain moved",
        "SELECT 1",
        "SET far 5",
        "SELECT 0",
        "COPY sparse far DB 1 REPLACE",
    ] {
        call(&mut source, line);
    }

    let printed = finish((launch, process)).await;
    let expected = [
        "\"copied-onto\" (array)",
        "\"renamed-onto\" (array)",
        "\"restored-onto\" (vectorset)",
        "\"sparse\" (array)",
        "\"vectors\" (vectorset)",
        "\"far\" in database 1 (array)",
    ];
    assert_eq!(skipped(&printed), expected, "{printed}");
    assert!(printed.contains("the same 3 keys, apart from 6 skipped ones"), "{printed}");
    assert_eq!(redis(&dev.url).mget(&["inserted", "moved"]), Ok(("text".to_owned(), 1)));

    let different = world.sage(&dev.url, &["migrate", &old.url, "--compare"]).await.exited(1);
    assert!(different.contains("\"sparse\" has the type array"), "{different}");
    let equal = world.sage(&dev.url, &["migrate", &old.url, "--compare", FLAG]).await.exited(0);
    assert_eq!(skipped(&equal), expected);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn a_copy_by_scan_skips_and_lists_keys_of_unsupported_types() {
    let mut world = World::new();
    let old = start_redis(&mut world, &["--rename-command", "PSYNC", ""]).await;
    let dev = world.start_dev(1).await;
    fill(&old.url);

    let printed = world.sage(&dev.url, &["migrate", &old.url, FLAG]).await.exited(0);
    let expected = ["\"inserted\" (array)", "\"sparse\" (array)", "\"vectors\" (vectorset)"];
    assert_eq!(skipped(&printed), expected, "{printed}");
    assert_eq!(call(&mut redis(&dev.url), "DBSIZE"), Value::Int(4));
}
