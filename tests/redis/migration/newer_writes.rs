//! The writes that Redis 8 has added arrive through the snapshot and the replication stream.

use redis::{Value, cmd};

use super::{assert_equal, call, finish, migrate, start_redis, until_logged};
use crate::common::until::until;
use crate::common::world::{World, redis};

/// `@` stands for a key.
const WRITES: &[&str] = &[
    "INCREX @n BYINT 9 UBOUND 5 SATURATE EX 1000",
    "SET @n 7 IFDNE 0000000000000000",
    "BITOP DIFF @b @n none",
    "XGROUP CREATE @ g 0 MKSTREAM",
    "XADD @ 1 a b",
    "XADD @ 2 a b",
    "XADD @ 3 a b",
    "XADD @ 4 a b",
    "XREADGROUP GROUP g ann STREAMS @ >",
    "XNACK @ g FAIL IDS 2 2 1",
    "XREADGROUP GROUP g bob COUNT 1 CLAIM 100000 STREAMS @ >",
    "XACKDEL @ g ACKED IDS 1 2",
    "XDELEX @ DELREF IDS 1 3",
    "XACK @ g 4",
    "XTRIM @ MAXLEN ~ 0 ACKED",
    "XCFGSET @ IDMP-DURATION 1000",
    "XIDMPRECORD @ p i 1",
    "XADD @ IDMPAUTO p * a b",
    "XADD @ IDMPAUTO p * a b",
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Redis 8.8"]
async fn the_writes_of_redis_8_8_are_migrated() {
    let mut world = World::new();
    let old = start_redis(&mut world, &[]).await;
    let mut source = redis(&old.url);
    let newest = call(&mut source, "COMMAND INFO XNACK");
    assert_ne!(newest, Value::Array(vec![Value::Nil]), "this Redis is older than 8.8");
    let (_groups, coordinator) = world.cluster([1]).await;
    let new = &coordinator.url;
    for line in WRITES {
        call(&mut source, &line.replace('@', "early"));
    }
    let migration = migrate(&world, "migrate", &old.url, new);
    until_logged(&migration.0, "safe to switch").await;
    for line in WRITES {
        call(&mut source, &line.replace('@', "late"));
    }
    call(&mut source, "SET done 1");
    until("the writes arrive", async || {
        cmd("GET").arg("done").query::<u8>(&mut redis(new)).map_err(|error| error.to_string())
    })
    .await;
    finish(migration).await;
    assert_equal(&world, &old.url, new).await;
    let mut target = redis(new);
    for key in ["early", "late"] {
        for line in ["XADD @ IDMPAUTO p * a b", "XPENDING @ g - + 9"] {
            let line = line.replace('@', key);
            assert_eq!(call(&mut target, &line), call(&mut source, &line), "{line}");
        }
    }
    // No write wakes the second read: the entries only become idle again.
    for _ in 0..2 {
        let read = "XREADGROUP GROUP g bob BLOCK 20000 CLAIM 300 STREAMS late >";
        assert_ne!(call(&mut target, read), Value::Nil);
    }
}
