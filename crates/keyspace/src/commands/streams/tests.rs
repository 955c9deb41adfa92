//! What a comparison with Redis can't show: effects, limits and timeouts.

use std::time::Duration;

use bytes::Bytes;

use crate::collections::{Collection, Kind, Stream};
use crate::redis::args::Args;
use crate::redis::reply::Reply;
use crate::testing::TestDb;
use crate::value::Value;
use crate::{Effect, commands, rdb};

#[test]
fn commands_emit_the_events_of_redis() {
    let mut db = TestDb::new();
    for (command, events) in [
        ("XGROUP CREATE s g $ MKSTREAM", &["xgroup-create"][..]),
        ("XADD s MAXLEN 1 1 a b", &["xadd"]),
        ("XADD s MAXLEN = 1 2 a b", &["xadd", "xtrim"]),
        ("XREADGROUP GROUP g ann STREAMS s >", &["xgroup-createconsumer"]),
        ("XCLAIM s g bob 0 2", &["xgroup-createconsumer"]),
        ("XAUTOCLAIM s g ann 0 -", &[]),
        ("XACK s g 2", &[]),
        ("XGROUP DELCONSUMER s g ann", &["xgroup-delconsumer"]),
        ("XGROUP SETID s g 0", &["xgroup-setid"]),
        ("XDEL s 2", &["xdel"]),
        ("XSETID s 9", &["xsetid"]),
        ("XGROUP DESTROY s g", &["xgroup-destroy"]),
    ] {
        db.run(command);
        assert!(!db.effects.is_empty(), "{command}");
        assert_eq!(db.events(), events, "{command}");
    }
}

#[test]
fn an_idle_consumer_writes_at_most_once_a_second() {
    let attempts =
        ["XREADGROUP GROUP g ann STREAMS s >", "XAUTOCLAIM s g ann 0 -", "XCLAIM s g ann 0 1"];
    for attempt in attempts {
        let mut db = TestDb::new();
        db.run("XGROUP CREATE s g $ MKSTREAM");
        for (elapsed_ms, effects) in [(0, 1), (1000, 0), (1, 1), (1, 0)] {
            db.context.now_us += elapsed_ms * 1000;
            assert!(!matches!(db.run(attempt), Reply::Error(_)), "{attempt}");
            assert_eq!(db.effects.len(), effects, "{attempt}");
        }
    }
}

#[test]
fn delivering_and_trimming_log_counts_instead_of_entries() {
    let mut db = TestDb::new();
    db.run("XGROUP CREATE s g $ MKSTREAM");
    for _ in 0..300 {
        db.run("XADD s * a b");
    }
    assert_eq!(db.run("XTRIM s MAXLEN ~ 0 LIMIT 130"), Reply::Integer(100));
    for command in ["XREADGROUP GROUP g ann STREAMS s >", "XTRIM s MAXLEN ~ 0"] {
        db.run(command);
        assert!(db.effects.iter().map(Effect::bytes).sum::<usize>() < 300, "{command}");
    }
    assert_eq!(db.run("XLEN s"), Reply::Integer(0));
    assert_eq!(db.run("XGROUP DELCONSUMER s g ann"), Reply::Integer(200));
}

#[test]
fn only_reads_of_new_entries_block() {
    for (command, expected) in [
        ("XREAD STREAMS s $", None),
        ("XREAD BLOCK 0 STREAMS s $", Some(Duration::MAX)),
        ("XREADGROUP GROUP g c BLOCK 5 STREAMS s t > >", Some(Duration::from_millis(5))),
        ("XREADGROUP GROUP g c BLOCK 5 STREAMS s t > 0", None),
    ] {
        let args: Vec<_> = command.split(' ').map(Bytes::from).collect();
        let timeout = commands::find(&args[0]).unwrap().timeout.unwrap();
        assert_eq!(timeout(&mut Args::new(&args, 0)), Ok(expected), "{command}");
    }
}

#[test]
fn approximate_trimming_keeps_as_many_large_entries_as_redis() {
    for (bytes, expected) in [(1000, 23), (1024, 22), (5000, 20)] {
        let mut db = TestDb::new();
        for len in (1..=expected).chain([20]) {
            db.run(&format!("XADD s MAXLEN ~ 20 * f {}", "v".repeat(bytes)));
            assert_eq!(db.run("XLEN s"), Reply::Integer(len));
        }
    }
}

fn stream(db: &TestDb) -> &Stream {
    let value = db.items.values().next().and_then(|item| item.value.as_collection());
    let Some(Collection::Stream(stream)) = value else { panic!("{value:?} is no stream") };
    stream
}

#[test]
fn released_entries_are_claimed_first_and_then_the_longest_idle() {
    let mut db = TestDb::new();
    db.run("XGROUP CREATE s g $ MKSTREAM");
    for id in 1..=5 {
        db.run(&format!("XADD s {id} a b"));
        db.run(&format!("XCLAIM s g ann 0 {id} FORCE IDLE {id} LASTID {id}"));
    }
    db.run("XNACK s g FAIL IDS 2 3 2");
    let read = "XREADGROUP GROUP g bob COUNT 1 CLAIM 4 STREAMS s >";
    for id in ["3", "2", "5", "4"] {
        db.run(read);
        let entry = stream(&db).group(b"g").unwrap().pending_entry(id.parse().unwrap());
        assert_eq!(entry.unwrap().owner_name(), b"bob", "{id}");
    }
    assert_eq!(db.run(read), Reply::NilArray);
}

#[test]
fn idmp_entries_expire_and_later_writes_remove_them() {
    let mut db = TestDb::new();
    let first = db.run("XADD s IDMP p 1 * a b");
    db.run("XADD s IDMP q 1 * a b");
    db.context.now_us += 99_999_000;
    assert_eq!(db.run("XADD s IDMP p 1 * a b"), first);
    db.context.now_us += 1000;
    assert_ne!(db.run("XADD s IDMP p 1 * a b"), first);
    assert_eq!(stream(&db).idmp().count(), 1);
}

#[test]
fn an_import_leaves_it_to_redis_what_a_duplicate_is() {
    let mut db = TestDb::new();
    db.context.is_importing = true;
    for (id, len) in [("1", 1), ("*", 1), ("1700000000000", 2), ("1700000000001", 3)] {
        let reply = db.run(&format!("XADD s IDMP p 1 {id} a b"));
        assert!(!matches!(reply, Reply::Error(_)), "{reply:?}");
        assert_eq!(stream(&db).len(), len);
    }
}

#[test]
fn an_automatic_idempotent_id_is_that_of_redis() {
    let mut db = TestDb::new();
    db.run("XADD s IDMPAUTO p * g w f v");
    let expected = 0x845d_0993_5adc_e8c4_9c7b_2395_50de_2bcd_u128.to_be_bytes();
    assert_eq!(stream(&db).idmp().iter().next().unwrap().iid[..], expected);
}

#[test]
fn released_entries_and_idmp_entries_survive_dumps_and_pages() {
    let mut db = TestDb::new();
    db.run("XGROUP CREATE s g $ MKSTREAM");
    assert_eq!(rdb::dump(&db.items.values().next().unwrap().value)[0], 21, "the type of Redis 7.2");
    for number in 0..6000 {
        db.run(&format!("XADD s IDMP {} {number} * a b", number % 70));
        db.run(&format!("XNACK s g FAIL IDS 1 1700000000000-{number} FORCE"));
    }
    let value = &db.items.values().next().unwrap().value;
    assert!(rdb::restore(&rdb::dump(value), None).unwrap() == *value);
    let whole = value.as_collection().unwrap();
    assert_eq!(whole.records(), 18_001);
    let mut copy = Collection::new(Kind::Stream);
    let mut target = TestDb::new();
    while copy.records() < whole.records() {
        let (page, bounds) = whole.page(copy.records());
        copy.append(&page);
        assert_eq!(copy.records(), bounds.to);
        let dump = rdb::dump(&Value::collection(page)).into();
        let restore = ["RESTORE".into(), "s".into(), "0".into(), dump, "APPEND".into()];
        assert_eq!(target.call(&restore), Reply::OK);
    }
    assert!(stream(&target) == stream(&db));
    assert!(copy == *whole);
}

#[test]
fn claiming_does_not_visit_many_deleted_entries_twice() {
    let mut db = TestDb::new();
    db.run("XGROUP CREATE s g $ MKSTREAM");
    for _ in 0..2500 {
        db.run("XADD s * a b");
    }
    db.run("XREADGROUP GROUP g ann STREAMS s >");
    db.run("XTRIM s MAXLEN 1");
    for is_empty in [true, true, false] {
        let reply = db.run("XREADGROUP GROUP g ann CLAIM 0 STREAMS s >");
        assert_eq!(reply == Reply::NilArray, is_empty);
    }
    assert_eq!(stream(&db).group(b"g").unwrap().claimable().count(), 500);
}
