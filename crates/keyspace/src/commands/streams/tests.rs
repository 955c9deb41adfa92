//! What a comparison with Redis can't show: effects, limits and timeouts.

use std::time::Duration;

use bytes::Bytes;

use crate::redis::args::Args;
use crate::redis::reply::Reply;
use crate::testing::TestDb;
use crate::{Effect, commands};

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
    let mut db = TestDb::new();
    db.run("XGROUP CREATE s g $ MKSTREAM");
    for (elapsed_ms, effects) in [(0, 1), (1000, 0), (1, 1), (1, 0)] {
        db.context.now_us += elapsed_ms * 1000;
        assert_eq!(db.run("XREADGROUP GROUP g ann STREAMS s >"), Reply::NilArray);
        assert_eq!(db.effects.len(), effects);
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
