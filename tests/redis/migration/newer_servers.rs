//! Redis 8.12 and Valkey 9.2, which have no package. They have written the files in `fixtures`, and
//! an older Redis replicates their commands for them.

use std::fs;

use redis::{Commands, Value};

use super::{call, migrate, start_redis, until_logged};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::{World, redis};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/crates/keyspace/src/rdb/fixtures");
const FLAG: &str = "--skip-unsupported-types";

#[tokio::test(flavor = "multi_thread")]
async fn a_file_of_redis_8_12_is_restored_and_its_other_types_are_skipped_on_request() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let file = format!("{FIXTURES}/redis-8.12.rdb");
    world.sage(&dev.url, &["restore", &file]).await.refused(&["which SageDB lacks", FLAG]);

    let said = world.sage(&dev.url, &["restore", &file, FLAG]).await;
    for line in [
        "skipped \"few\" (set with expiring members)",
        "skipped \"many\" (set with expiring members)",
        "skipped \"sparse\" (bitmap above 64 MiB)",
        "SageDB has no BLESS",
    ] {
        assert!(said.stderr.contains(line), "{line}: {said:?}");
    }
    said.exited(0);

    let mut client = connect(&dev.url);
    assert_eq!(client.call("KEYS *"), "[bits blessed persisted]");
    assert_eq!(client.call("PEXPIRETIME blessed"), ":4102444800123");
    assert_eq!(client.call("GETRANGE bits 0 4"), "hello");
    let bits = ["BITCOUNT bits", "BITPOS bits 1 5", "STRLEN bits"].map(|line| client.call(line));
    assert_eq!(bits, [":22", ":100000", ":25001"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compressed_file_of_valkey_9_2_is_restored_unless_it_is_corrupt() {
    let mut world = World::new();
    let dev = world.start_dev(1).await;
    let file = fs::read(format!("{FIXTURES}/valkey-9.2-lz4.rdb")).expect("a fixture");
    let restore = async |bytes: &[u8]| {
        fs::write(world.directory().join("dump.rdb"), bytes).expect("written");
        world.sage(&dev.url, &["restore", "dump.rdb", FLAG]).await
    };

    let changed = |at: usize| [&file[..at], &[file[at] ^ 3], &file[at + 1..]].concat();
    restore(&changed(4)).await.refused(&["`rdbcompression` other than lzf or lz4"]);
    restore(&changed(file.len() / 2)).await.refused(&["LZ4 frame"]);
    restore(&file[..file.len() / 2]).await.refused(&["truncated"]);

    let said = restore(&file).await;
    assert!(said.stderr.contains("skipped \"paths\" (pathhash)"), "{said:?}");
    said.exited(0);
    assert_eq!(connect(&dev.url).call("KEYS *"), "[long text]");
    assert_eq!(redis(&dev.url).strlen("long"), Ok(200_001));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn the_writes_of_redis_8_12_are_replayed() {
    let mut world = World::new();
    let old = start_redis(&mut world, &["--enable-debug-command", "yes"]).await;
    let dev = world.start_dev(3).await;
    let mut source = redis(&old.url);
    call(&mut source, "RPUSH list a b c d");
    call(&mut source, "ZADD scores 1 a 2 b 3 c");
    let (launch, _process) = migrate(&world, "migrate", &old.url, &dev.url);
    until_logged(&launch, "safe to switch").await;

    for line in [
        "BLESS SET list NO-EVICT",
        "LMOVEM list taken RIGHT LEFT EXACTLY 3 BULK",
        "ZMOVE scores best MAX",
        "ZMOVEMEMBER scores best MEMBERS 1 a",
        "MOVE scores 1 REPLACE",
        "BITCONVERT bits",
        "SETBIT bits 1 1",
        "BITROAROP OR copy bits",
        "SADDEX set MNX MEMBERS 1 a",
    ] {
        call(&mut source, &format!("DEBUG REPLICATE {line}"));
    }
    let mut target = redis(&dev.url);
    until("the writes arrive", async || match call(&mut target, "SCARD set") {
        Value::Int(1) => Ok(()),
        _ => Err(fs::read_to_string(launch.log()).expect("a log")),
    })
    .await;

    let mut client = connect(&dev.url);
    let reads = ["LRANGE taken 0 -1", "ZRANGE best 0 -1", "GET copy"].map(|line| client.call(line));
    assert_eq!(reads, ["[b c d]", "[a c]", "@"]);

    call(&mut source, "DEBUG REPLICATE SPEXPIREAT set 4102444800123 MEMBERS 1 a");
    until_logged(&launch, "Redis has executed SPEXPIREAT, whose type SageDB lacks").await;
}
