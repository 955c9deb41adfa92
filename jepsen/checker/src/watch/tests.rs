//! Histories of a correct group and its watchers, and the anomalies after a change of one event.

use super::*;
use crate::names::WATCH_ALL as ALL;
use crate::notation;
use crate::value::KeyWrite;

/// Watchers are processes from 100 on.
#[derive(Default)]
struct History(Vec<Event>);

impl History {
    fn event(
        &mut self,
        process: u32,
        stage: Stage,
        action: Action,
        key: &str,
        value: Value,
    ) -> &mut Event {
        self.0.push(Event { key: key.into(), ..notation::event(0, process, stage, action, value) });
        self.0.last_mut().expect("it was just pushed")
    }

    /// Invokes a write of `number`, 0 for a delete.
    fn invoke(&mut self, process: u32, key: &str, number: u64) {
        let action = if number == 0 { Action::Delete } else { Action::Write };
        self.event(process, Stage::Invoke, action, key, Value::Number(number));
    }

    /// Completes it with a version, or as a failure.
    fn complete(&mut self, process: u32, key: &str, number: u64, end: Result<u64, Stage>) {
        let action = if number == 0 { Action::Delete } else { Action::Write };
        let stage = end.err().unwrap_or(Stage::Ok);
        let event = self.event(process, stage, action, key, Value::Number(number));
        event.group = Some("g1".into());
        event.version = end.ok();
        event.existed = (number == 0 && end.is_ok()).then_some(true);
    }

    fn write(&mut self, key: &str, number: u64, end: Result<u64, Stage>) {
        self.invoke(1, key, number);
        self.complete(1, key, number, end);
    }

    /// Writes one number to two keys, which get these versions.
    fn write_pair(&mut self, keys: [&str; 2], number: u64, versions: Option<[u64; 2]>) {
        let pair = |versions: [Option<u64>; 2]| {
            let write =
                |at: usize| KeyWrite { key: keys[at].into(), number, version: versions[at] };
            Value::Pair([write(0), write(1)])
        };
        self.event(1, Stage::Invoke, Action::WritePair, "pair", pair([None; 2]));
        let (stage, versions) = match versions {
            None => (Stage::Info, [None; 2]),
            Some(versions) => (Stage::Ok, versions.map(Some)),
        };
        self.event(1, stage, Action::WritePair, "pair", pair(versions)).group = Some("g1".into());
    }

    fn watcher(&mut self, watcher: u32, action: Action, key: &str, value: Value) -> &mut Event {
        self.event(watcher, Stage::Invoke, action, key, Value::None);
        self.event(watcher, Stage::Ok, action, key, value)
    }

    fn watch(&mut self, watcher: u32, scope: &str) {
        self.watcher(watcher, Action::WatchStart, scope, Value::None);
    }

    /// `a1v3` puts 1 to `a` as version 3; `a0v4` deletes it.
    fn receive(&mut self, watcher: u32, changes: &str) {
        let change = |change: &str| {
            let (what, version) = change.split_once('v').expect("a version");
            let number: u64 = what[1..].parse().expect("a number");
            Change {
                key: what[..1].into(),
                kind: if number == 0 { "delete" } else { "put" }.into(),
                value: Value::Number(number),
                version: version.parse().expect("a version"),
            }
        };
        let changes = changes.split_whitespace().map(change).collect();
        self.watcher(watcher, Action::WatchPoll, ALL, Value::Changes(changes));
    }

    fn read(&mut self, process: u32, action: Action, key: &str, number: u64, version: Option<u64>) {
        self.watcher(process, action, key, Value::Number(number)).version = version;
    }

    /// The last read of `a` finds `number`; after that the watcher finishes.
    fn finish(&mut self, watcher: u32, number: u64, version: Option<u64>) {
        self.read(1, Action::FinalRead, "a", number, version);
        self.watcher(watcher, Action::WatchEnd, ALL, Value::None);
    }

    fn kinds(&self) -> Vec<Kind> {
        let mut kinds: Vec<Kind> = check(&self.0).iter().map(|anomaly| anomaly.kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        kinds
    }
}

/// The anomalies if a watcher receives these changes after three writes to `a` and one to `b`.
fn kinds(changes: &str) -> Vec<Kind> {
    let mut history = History::default();
    history.watch(100, ALL);
    for number in 1..=3 {
        history.write("a", number, Ok(number));
    }
    history.write("b", 4, Ok(1));
    history.receive(100, changes);
    history.read(1, Action::FinalRead, "b", 4, Some(1));
    history.finish(100, 3, Some(3));
    history.kinds()
}

#[test]
fn every_change_is_received_once_and_in_order() {
    assert_eq!(kinds("a1v1 a2v2 a3v3 b4v1"), []);
    assert_eq!(kinds("b4v1 a1v1 a2v2 a3v3"), []);
    let wrong = [
        "a1v1 a3v3 b4v1",
        "a2v2 a3v3 b4v1",
        "a1v1 a2v2 b4v1",
        "a1v1 a2v2 a3v3",
        "",
        "a1v1 a1v1 a2v2 a3v3 b4v1",
        "a1v1 a2v2 a3v3 b4v1 a2v2",
        "a2v2 a1v1 a3v3 b4v1",
    ];
    for changes in wrong {
        assert_eq!(kinds(changes), [Kind::WatchBroken], "{changes}");
    }
}

#[test]
fn a_change_is_what_was_written() {
    let wrong = [
        ("a1v1 a3v2 a3v3 b4v1", Kind::WatchBroken),
        ("a1v1 a2v2 a3v4 b4v1", Kind::AppliedTwice),
        ("a1v1 a2v2 a3v3 b3v1", Kind::ForeignValue),
        ("a1v1 a2v2 a3v3 b4v1 a9v4", Kind::ForeignValue),
        ("a1v1 a2v2 a3v3 b4v1 a0v4", Kind::WatchBroken),
    ];
    for (changes, kind) in wrong {
        assert!(kinds(changes).contains(&kind), "{changes}");
    }
}

#[test]
fn a_refused_write_is_never_received_and_one_of_unknown_outcome_at_most_once() {
    let with = |end, [first, second]: [&str; 2]| {
        let mut history = History::default();
        history.watch(100, ALL);
        history.write("a", 1, Ok(1));
        history.invoke(2, "a", 2);
        history.receive(100, first);
        history.complete(2, "a", 2, Err(end));
        history.receive(100, second);
        history.finish(100, 1, Some(1));
        history.kinds()
    };
    assert_eq!(with(Stage::Fail, ["a1v1", ""]), []);
    assert_eq!(with(Stage::Fail, ["a1v1 a2v2", ""]), [Kind::FailedWriteSeen]);
    assert_eq!(with(Stage::Fail, ["a1v1", "a2v2"]), [Kind::FailedWriteSeen]);
    for changes in [["a1v1", ""], ["a1v1 a2v2", ""], ["", "a1v1 a2v2"]] {
        assert_eq!(with(Stage::Info, changes), [], "{changes:?}");
    }
    assert_eq!(with(Stage::Info, ["a1v1 a2v2", "a2v3"]), [Kind::AppliedTwice]);
}

#[test]
fn a_delete_is_identified_by_its_version() {
    let with = |end, changes, last: Option<u64>| {
        let mut history = History::default();
        history.watch(100, ALL);
        history.write("a", 1, Ok(1));
        history.write("a", 0, end);
        history.receive(100, changes);
        history.finish(100, u64::from(last.is_some()), last);
        history.kinds()
    };
    assert_eq!(with(Ok(2), "a1v1 a0v2", None), []);
    assert_eq!(with(Err(Stage::Info), "a1v1 a0v2", None), []);
    assert_eq!(with(Err(Stage::Info), "a1v1", Some(1)), []);
    assert_eq!(with(Ok(2), "a1v1", None), [Kind::WatchBroken]);
    assert_eq!(with(Ok(2), "a1v1 a0v3", None), [Kind::WatchBroken]);
    assert_eq!(with(Err(Stage::Info), "a1v1 a0v2 a0v3", None), [Kind::WatchBroken]);
    assert_eq!(with(Err(Stage::Fail), "a1v1 a0v2", None), [Kind::WatchBroken]);
    assert_eq!(with(Err(Stage::Fail), "a1v1", None), [Kind::WatchBroken], "the key is gone");
}

#[test]
fn a_change_before_the_watch_need_not_be_received() {
    let with = |read: Option<u64>, changes: &str| {
        let mut history = History::default();
        history.invoke(2, "a", 2);
        history.write("a", 1, Ok(1));
        history.watch(100, ALL);
        if let Some(version) = read {
            history.read(100, Action::Read, "a", version, Some(version));
        }
        history.complete(2, "a", 2, Ok(2));
        history.write("a", 3, Ok(3));
        history.receive(100, changes);
        history.kinds()
    };
    assert_eq!(with(None, "a3v3"), []);
    assert_eq!(with(None, "a1v1 a2v2 a3v3"), []);
    assert_eq!(with(None, "a1v1 a3v3"), [Kind::WatchBroken]);
    assert_eq!(with(Some(2), "a3v3"), []);
    assert_eq!(with(Some(1), "a3v3"), [Kind::WatchBroken], "2 is newer than what was read");
}

#[test]
fn a_watch_that_starts_again_may_miss_what_came_before() {
    let with = |again: bool, changes: &str| {
        let mut history = History::default();
        history.watch(100, ALL);
        history.write("a", 1, Ok(1));
        history.receive(100, "a1v1");
        history.write("a", 2, Ok(2));
        if again {
            history.watch(100, ALL);
        }
        history.write("a", 3, Ok(3));
        history.write("a", 4, Ok(4));
        history.receive(100, changes);
        history.kinds()
    };
    assert_eq!(with(true, "a3v3 a4v4"), []);
    assert_eq!(with(false, "a3v3 a4v4"), [Kind::WatchBroken]);
    assert_eq!(with(true, "a4v4"), [Kind::WatchBroken], "3 was sent after the start");
    assert_eq!(with(true, "a1v1 a3v3 a4v4"), [Kind::WatchBroken], "1 was received before");
}

#[test]
fn all_watchers_receive_the_same() {
    let with = |scope, first: &str, second: &str| {
        let mut history = History::default();
        history.watch(100, ALL);
        history.watch(101, scope);
        history.write("a", 1, Err(Stage::Info));
        history.invoke(2, "a", 2);
        history.receive(100, first);
        history.receive(101, second);
        history.kinds()
    };
    assert_eq!(with(ALL, "a1v1 a2v2", "a1v1 a2v2"), []);
    assert_eq!(with("a", "a1v1 a2v2", "a1v1 a2v2"), []);
    assert!(with(ALL, "a1v1 a2v2", "a2v1 a1v2").contains(&Kind::WatchBroken));
    assert!(with(ALL, "a1v1", "a1v2").contains(&Kind::AppliedTwice));
    assert_eq!(with("b", "a1v1", "a1v1"), [Kind::WatchBroken], "it watches another key");
}

#[test]
fn the_changes_of_a_transaction_follow_each_other() {
    let with = |versions: Option<[u64; 2]>, changes: &str| {
        let mut history = History::default();
        history.watch(100, ALL);
        history.write("c", 1, Ok(1));
        history.write_pair(["a", "b"], 2, versions);
        history.write("a", 3, Ok(2));
        history.write("b", 4, Ok(2));
        history.receive(100, changes);
        history.kinds()
    };
    for acked in [Some([1, 1]), None] {
        assert_eq!(with(acked, "c1v1 a2v1 b2v1 a3v2 b4v2"), []);
        let torn = [
            "c1v1 a2v1 a3v2 b2v1 b4v2",
            "a2v1 c1v1 b2v1 a3v2 b4v2",
            "c1v1 b2v1 a2v1 a3v2 b4v2",
            "c1v1 a2v1 a3v2 b4v2",
        ];
        for changes in torn {
            assert_eq!(with(acked, changes), [Kind::WatchBroken], "{changes}");
        }
    }
    assert_eq!(with(None, "c1v1 a3v2 b4v2"), []);
    assert_eq!(with(Some([1, 1]), "c1v1 a3v2 b4v2"), [Kind::WatchBroken]);
}
