//! Compares all installed targets for a moment, and interrupts that: every target has results, and
//! nothing is left.
//!
//! Ignored by default, because it builds `sage` unless `COMPARE_SAGE` names one.

#[path = "../../../tests/common/process.rs"]
mod process;

use std::path::Path;
use std::time::{Duration, Instant};

use procfs::process::all_processes;
use rustix::process::Signal;
use serde_json::Value;

use crate::process::{Launch, Process};

const TIMEOUT: Duration = Duration::from_secs(600);

/// How many processes work in a directory.
fn servers(data: &Path) -> usize {
    let processes = all_processes().expect("a Linux machine").flatten();
    processes.filter(|process| process.cwd().is_ok_and(|cwd| cwd.starts_with(data))).count()
}

#[tokio::test]
#[ignore = "starts servers, and builds sage unless COMPARE_SAGE names one"]
async fn every_target_has_results_and_nothing_is_left_after_an_interruption() {
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let data = directory.path().join("data");
    let flags = "--rounds 100 --duration 300ms --warmup 100ms --keys 100 --clients 2 --data data";
    let mut args: Vec<String> = flags.split(' ').map(str::to_owned).collect();
    if let Ok(sage) = std::env::var("COMPARE_SAGE") {
        args.extend(["--sage".to_owned(), sage]);
    }
    let launch = Launch {
        name: "compare".into(),
        program: env!("CARGO_BIN_EXE_compare").into(),
        args,
        directory: directory.path().to_owned(),
        env: Vec::new(),
    };
    let mut comparison = Process::start(&launch).expect("a program that starts");
    let start = Instant::now();
    let mut until = async |what: &str, done: &mut dyn FnMut(&mut Process, &str) -> bool| loop {
        let log = std::fs::read_to_string(launch.log()).expect("a log");
        if done(&mut comparison, &log) {
            return log;
        }
        assert!(start.elapsed() < TIMEOUT, "still waiting until {what}:\n{log}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    until("the second round runs", &mut |comparison, log| {
        assert_eq!(comparison.ended(), None, "{log}");
        log.contains("round 2") && servers(&data) > 0
    })
    .await;
    let log = until("it has ended", &mut |comparison, _| {
        comparison.signal(Signal::INT);
        comparison.ended().is_some()
    })
    .await;

    assert_eq!(servers(&data), 0, "servers are left");
    assert_eq!(data.read_dir().expect("the data directory").count(), 0, "data is left");
    let report = std::fs::read(directory.path().join("compare.json")).expect("a file with results");
    let report: Value = serde_json::from_slice(&report).expect("the results are JSON");
    assert_eq!(report["complete"], false);
    for target in report["versions"].as_object().expect("an object").keys() {
        for workload in ["put", "get"] {
            assert!(log.contains(&format!("| {workload}, clients: 2 | {target} |")), "{log}");
        }
    }
}
