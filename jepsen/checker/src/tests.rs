//! Short histories, with and without anomalies.

use super::*;
use crate::anomaly::Kind;
use crate::event::{Action, Stage};
use crate::notation::history;
use crate::value::{Append, List, Value};

fn anomalies(workload: Workload, steps: &str) -> Vec<Anomaly> {
    let checked = check(workload, false, &history(steps));
    assert!(checked.unknown.is_empty(), "{steps}: {checked:?}");
    checked.anomalies
}

fn kinds(workload: Workload, steps: &str) -> Vec<Kind> {
    let mut kinds: Vec<Kind> = anomalies(workload, steps).iter().map(|one| one.kind).collect();
    kinds.sort_unstable();
    kinds.dedup();
    kinds
}

/// The operations of a register's history that have no order.
fn unexplained(steps: &str) -> String {
    let found = anomalies(Workload::Register, steps);
    let [Anomaly { kind: Kind::NotLinearizable, detail, .. }] = &found[..] else {
        panic!("{steps}: {found:?}");
    };
    detail.trim_start_matches("no order explains: ").to_string()
}

#[test]
fn a_linearizable_register_is_valid() {
    let valid = [
        "w1 2:r1 3:c1>2 2:r2 d 2:r0 w3- 2:r0 3:w4? 2:r0 2:r4",
        "x w1( 2:x w1) 2:r1 d 2:x",
        // A read that overlaps a write sees it or not.
        "w1( 2:r0 2:r1 w1) 2:r1",
        "w1 2:w2( r1 r2 2:w2)",
        "w1 2:r( w2 2:r1)",
        "w1 2:d( r1 r0 2:d) r0",
        // Two reads that overlap each other may see either order.
        "2:w1( 3:w2( r1 r2 2:w1) 3:w2)",
        "2:w1( 3:w2( 4:r( 5:r( 6:r( 5:r2) 4:r1) 6:r1) 2:w1) 3:w2)",
        "w1 2:c1>2( 3:c2>3( 2:c1>2) 3:c2>3) r3",
        "w1 c1>2 2:w1( c1>3 2:w1) r3",
        // The run ended before the response, or a read has no result.
        "w1( 2:r1",
        "w1 2:r- 3:r1 4:c1>2- 3:r1",
    ];
    for steps in valid {
        assert_eq!(kinds(Workload::Register, steps), [], "{steps}");
    }
}

#[test]
fn what_has_no_order_is_reduced_to_what_shows_it() {
    assert_eq!(unexplained("w1 w2 r1"), "write 1, write 2, read 1");
    assert_eq!(unexplained("r0 w3 r3 r3 w1 r1 w2 r2 r1 w4 r4"), "write 1, write 2, read 1");
    assert_eq!(unexplained("w1 2:c1>2( 3:c1>3( 2:c1>2) 3:c1>3)"), "write 1, cas 1 2, cas 1 3");
    assert_eq!(unexplained("w1 d r1"), "write 1, delete, read 1");
    assert_eq!(unexplained("w2 d r0 d w3 d r0 w1 d r1"), "write 1, delete, read 1");
    assert_eq!(unexplained("w1 x"), "write 1, read 0");
    assert_eq!(unexplained("w1 r2"), "read 2");
    assert_eq!(unexplained("r1 w1"), "read 1");
    // Two leaders: one client sees 1 then 2, the other 2 then 1.
    unexplained("2:w1( 3:w2( r1 r2 r1 2:w1) 3:w2)");
}

#[test]
fn a_write_of_unknown_outcome_takes_effect_once_late_or_never() {
    let many: Vec<String> = (10..50).map(|process| format!("{process}:w2?")).collect();
    let many = format!("{} w1 r1 w3 r3", many.join(" "));
    let valid = [
        "w1 2:w2? r1 r1",
        "w1 2:w2? r1 r2 r2",
        "w1 2:c1>2? r1 r2",
        "w1 2:d? r1 r0 w2 r2",
        "w1 2:d? 3:d? r0 w2 r0",
        &many,
    ];
    for steps in valid {
        assert_eq!(kinds(Workload::Register, steps), [], "{steps}");
    }
    for steps in ["2:w1? w2 r1 w3 r1", "w1 2:d? r0 w2 r0", "w1 r2 2:w2?"] {
        unexplained(steps);
    }
}

#[test]
fn refused_and_foreign_values_are_named_as_such() {
    assert_eq!(kinds(Workload::Register, "w1- 2:r1"), [Kind::FailedWriteSeen]);
    assert_eq!(kinds(Workload::Register, "2:w1( r1 2:w1-)"), [Kind::FailedWriteSeen]);
    assert_eq!(kinds(Workload::Register, "w1 c1>2- 2:r2 2:r1"), [Kind::FailedWriteSeen]);
    assert_eq!(kinds(Workload::Register, "w1 2:r*"), [Kind::ForeignValue]);
    assert_eq!(kinds(Workload::Stale, "w1- s1@1000"), [Kind::FailedWriteSeen]);
    assert_eq!(kinds(Workload::Stale, "w1 s2@1000"), [Kind::ReadFromFuture]);
}

fn online(history: &[Event]) -> Vec<Kind> {
    let mut online = Online::default();
    for (at, event) in history.iter().enumerate() {
        online.observe(at, event);
    }
    online.anomalies().iter().map(|anomaly| anomaly.kind).collect()
}

#[test]
fn one_write_has_one_version_and_no_other_write_has_it() {
    let online = |steps: &str| online(&history(steps));
    assert_eq!(online("w1v1 r1v1 w2v2 r2v2 dv3 w3v4 r3v4"), []);
    assert_eq!(online("w1v1 r1v2"), [Kind::AppliedTwice]);
    assert_eq!(online("r1v1 r2v1"), [Kind::VersionReused]);
    // A delete has a version only if there was something to delete.
    assert_eq!(online("w1v1 dv2 xv2 xv7 w2v8"), []);
    assert_eq!(online("w1v1 2:d( dv2 2:dv2)"), [Kind::VersionReused]);
    assert_eq!(online("w1v1 2:w2( dv2 2:w2v2)"), [Kind::VersionReused]);
}

#[test]
fn a_read_sees_what_was_acknowledged_or_read_before() {
    let online = |steps: &str| online(&history(steps));
    for stale in ["w1v1 r0", "w1v1 w2v2 r1v1", "w2v2 w1v1", "w1v2 xv1", "w1? 2:r1v1 2:r0"] {
        assert_eq!(online(stale), [Kind::StaleRead], "{stale}");
    }
    assert_eq!(online("w1v1 f0"), [Kind::LostWrite]);
    assert_eq!(online("w1v1 w2v2 f1v1"), [Kind::LostWrite]);
    // It overlaps what it missed, or the key may have been deleted.
    for valid in ["2:r( w1v1 w2v2 2:r1v1)", "2:w1( w2v2 2:w1v1)", "w1v1 2:d( r0 f0"] {
        assert_eq!(online(valid), [], "{valid}");
    }
}

#[test]
fn a_stale_read_is_as_fresh_as_it_claims() {
    let online = |steps: &str| online(&history(steps));
    // The writes are acknowledged at 10 and 30 ms, the read is invoked at 40 ms.
    for valid in ["s2v2@0", "s1v1@10", "s0@30", "s1v1"] {
        assert_eq!(online(&format!("w1v1 w2v2 {valid}")), [], "{valid}");
    }
    for stale in ["s1v1@8", "s0@28"] {
        assert_eq!(online(&format!("w1v1 w2v2 {stale}")), [Kind::StaleRead], "{stale}");
    }
    // What a stale read has seen is committed.
    assert_eq!(online("w1v1 2:w2( s2v2@0 r1v1 2:w2v2)"), [Kind::StaleRead]);
}

#[test]
fn a_key_has_one_owner() {
    let mut history = history("r0 r0");
    history[1].group = Some("g1".into());
    assert_eq!(online(&history), []);
    history[3].group = Some("g2".into());
    assert_eq!(online(&history), [Kind::TwoOwners]);
}

#[test]
fn one_order_explains_all_keys() {
    // Both keys are written. Then process 1 writes both again, while process 2 reads both.
    let read_during_write = |a, b| {
        let write = "a/w1v1 b/w2v1 a/w3( b/w3(";
        let steps = format!("{write} 2:a/r( 2:b/r( 2:a/r{a} 2:b/r{b} a/w3v2) b/w3v2)");
        kinds(Workload::Register, &steps)
    };
    assert_eq!(read_during_write("1v1)", "2v1)"), []);
    assert_eq!(read_during_write("3v2)", "3v2)"), []);
    assert_eq!(read_during_write("3v2)", "2v1)"), [Kind::NotSerializable]);
    assert_eq!(read_during_write("1v1)", "3v2)"), [Kind::NotSerializable]);
    // The same if the writer got no response, or if each key is read on its own.
    for (steps, valid) in [
        ("a/w1v1 b/w2v1 a/w3( b/w3( a/w3?) b/w3?) 2:a/r3v2 2:b/r3v2", true),
        ("b/w2v1 a/w3( b/w3( 2:a/r( 2:b/r( 2:a/r3v1) 2:b/r2v1) a/w3?) b/w3?) b/r3v2", false),
        ("b/w2v1 a/w3( b/w3( 2:a/r3v1 2:b/r3v2 a/w3v1) b/w3v2)", true),
        ("b/w2v1 a/w3( b/w3( 2:a/r3v1 2:b/r2v1 a/w3v1) b/w3v2)", false),
    ] {
        assert_eq!(kinds(Workload::Register, steps).is_empty(), valid, "{steps}");
    }
}

#[test]
fn a_list_that_only_grows_is_valid() {
    let valid = [
        "r[] a1v1 r[1]v1 a2v2 r[12]v2 f[12]v2",
        "a1v1 a2- r[1]v1 3:a3? r[1]v1 r[13]v2 f[13]v2",
        "2:a1( 3:a2( r[] r[2]v1 r[21]v2 2:a1v2) 3:a2v1) f[21]v2",
        "a1v1 2:r( a2v2 2:r[1]v1) f[12]v2",
    ];
    for steps in valid {
        assert_eq!(kinds(Workload::ListAppend, steps), [], "{steps}");
    }
}

#[test]
fn a_broken_list_is_found() {
    let kinds = |steps| kinds(Workload::ListAppend, steps);
    assert_eq!(kinds("a1 a2 r[2]"), [Kind::LostWrite]);
    assert_eq!(kinds("a1 f[]"), [Kind::LostWrite]);
    assert_eq!(kinds("a1 r[1] a2 r[2]"), [Kind::LostWrite, Kind::ListBroken]);
    assert_eq!(kinds("2:a1( 3:a2( r[12] r[2]"), [Kind::ListBroken]);
    assert_eq!(kinds("a1 r[11]"), [Kind::ListBroken]);
    assert_eq!(kinds("a1- r[1]"), [Kind::FailedWriteSeen]);
    assert_eq!(kinds("r[7]"), [Kind::ForeignValue]);
    assert_eq!(kinds("r*"), [Kind::ForeignValue]);
    // Real time is checked by versions.
    assert_eq!(kinds("2:a1( 3:a2( r[12]v2 r[1]v1"), [Kind::StaleRead]);
    assert_eq!(kinds("r[1]v1 a1v1 r[1]v1"), [Kind::StaleRead]);
    assert_eq!(kinds("a1v1 a2v2 r[21]v2"), [Kind::AppliedTwice, Kind::VersionReused]);
}

#[test]
fn one_order_explains_all_transactions_on_lists() {
    let read = |lists: [&[u64]; 2]| {
        let list =
            |numbers: &[u64]| List { numbers: numbers.into(), version: numbers.len() as u64 };
        (Stage::Ok, Action::Read, Value::Lists(lists.map(list).into()))
    };
    let append = |stage, number, lists: &[usize]| {
        let version = (stage == Stage::Ok).then_some(1);
        let to = lists.iter().map(|list| Append { list: *list, version });
        (stage, Action::Append, Value::Appends { number, to: to.collect() })
    };
    let begin = (Stage::Invoke, Action::Read, Value::None);
    let kinds = |steps: &[(u32, &(Stage, Action, Value))]| {
        let event = |(process, (stage, action, value)): &(u32, &(Stage, Action, Value))| Event {
            key: "lists-1".into(),
            ..notation::event(0, *process, *stage, *action, value.clone())
        };
        let history: Vec<Event> = steps.iter().map(event).collect();
        let found = check(Workload::ListAppend, false, &history).anomalies;
        found.iter().map(|anomaly| anomaly.kind).collect::<Vec<_>>()
    };
    let [none, both, first] = [[&[][..]; 2], [&[1][..]; 2], [&[1][..], &[]]].map(read);
    let sent = append(Stage::Invoke, 1, &[0, 1]);
    let done = append(Stage::Ok, 1, &[0, 1]);
    assert_eq!(
        kinds(&[(1, &sent), (2, &begin), (2, &none), (1, &done), (2, &begin), (2, &both)]),
        []
    );
    assert_eq!(kinds(&[(1, &sent), (2, &begin), (2, &first)]), [Kind::NotSerializable], "torn");
    assert_eq!(kinds(&[(1, &sent), (1, &done), (2, &begin), (2, &none)]), [Kind::LostWrite; 2]);

    // Two reads see two appends in different orders.
    let sent = [append(Stage::Invoke, 1, &[0]), append(Stage::Invoke, 2, &[1])];
    let second = read([&[][..], &[2]]);
    let mut steps = vec![(1, &sent[0]), (2, &sent[1]), (3, &begin), (4, &begin), (3, &first)];
    assert_eq!(kinds(&steps), []);
    steps.push((4, &second));
    assert_eq!(kinds(&steps), [Kind::NotSerializable]);
}
