//! What scripts rely on: the exit status tells whether a run was valid, broke a promise, or proved
//! nothing.

use std::process::Command;

use serde_json::{Value, json};

/// The history of a key that is written once, with 1, and read twice: `read` by a client, and 1 at
/// the end.
fn history(read: u64) -> Vec<Value> {
    let event = |stage: &str, action: &str, value: Value| {
        json!({"event": {"time": 1, "process": 0, "stage": stage, "action": action, "key": "k",
                         "value": value, "node": "coordinator-1", "group": "g1"}})
    };
    vec![
        json!({"setup": {"workload": "register", "nemesis": ["none"], "target": "any", "groups": 1,
                         "replicas": 3, "coordinators": 1, "clients": 1, "seed": 1, "tls": false, "bug_on": "",
                         "duration": {"secs": 1, "nanos": 0}, "deadline": {"secs": 2, "nanos": 0}}}),
        event("invoke", "write", json!({"number": 1})),
        event("ok", "write", json!({"number": 1})),
        event("invoke", "read", json!("none")),
        event("ok", "read", json!({"number": read})),
        event("invoke", "final-read", json!("none")),
        event("ok", "final-read", json!({"number": 1})),
        json!({"evidence": {"healed": 1_000_000_000, "recovered_ms": 1, "anomalies": []}}),
    ]
}

/// Judges a stored history, by the program itself: given its file, and given its directory.
fn assert_check(history: &[Value], status: i32, printed: &str) {
    let run = tempfile::tempdir().expect("the temporary directory can be written");
    let file = run.path().join("history.jsonl");
    let lines: Vec<String> = history.iter().map(Value::to_string).collect();
    std::fs::write(&file, lines.join("\n")).expect("the file can be written");

    for path in [&*file, run.path()] {
        let mut jepsen = Command::new(env!("CARGO_BIN_EXE_jepsen"));
        let output = jepsen.arg("check").arg(path).output().expect("the harness starts");
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text);
        assert_eq!(output.status.code(), Some(status), "{text}");
        assert!(text.contains(printed), "{printed:?} is not in:\n{text}");
    }
}

#[test]
fn a_valid_run_ends_with_0_and_an_anomaly_with_1() {
    assert_check(&history(1), 0, "valid (model: linearizability of each key)");
    assert_check(&history(2), 1, "not-linearizable");
}

#[test]
fn a_run_that_proves_nothing_ends_with_2() {
    let whole = history(1);
    assert_check(&[&whole[..5], &whole[7..]].concat(), 2, "void");
    assert_check(&whole[..7], 2, "the run was interrupted");
}

#[test]
fn a_file_that_is_no_history_ends_with_2() {
    let mut corrupt = history(1);
    corrupt[3]["event"]["stage"] = json!("begun");
    assert_check(&corrupt, 2, "line 4");
    assert_check(&[], 2, "not the history of a run");
}
