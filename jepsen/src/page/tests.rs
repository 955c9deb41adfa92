//! The whole page: hostile texts are escaped, lists are limited, and nothing needs the network.

use checker::Workload;
use checker::anomaly::{Anomaly, Kind};
use checker::event::{Action, Event, NS_PER_MS, Stage};
use checker::notation::event;
use checker::value::Value;

use super::*;
use crate::judge::judge;
use crate::model::fault::Effect;
use crate::model::results::Verdict;
use crate::model::setup::{Nemesis, setup};

const HOSTILE: &str =
    "</script><script>alert(1)</script><!--<img src=x onerror=alert(2)>\"'&\u{2028}";

/// A run with one fault and this many operations, 1 ms apart, of which some fail. Every text that
/// comes from the cluster is `text`.
fn run(operations: u32, text: &str) -> (Recording, Results) {
    let fault = Fault {
        nemesis: Nemesis::Kill,
        what: text.into(),
        begin: 0,
        end: 100 * NS_PER_MS,
        group: None,
        down: None,
        effect: Effect::Observed,
        leader: false,
        failover_ms: Some(80),
    };
    let operation = |number: u32| {
        let time = u64::from(number) * NS_PER_MS;
        let stage = if number % 50 == 3 { Stage::Fail } else { Stage::Ok };
        let at = |time, stage, value| Event {
            key: text.into(),
            node: text.into(),
            error: (stage == Stage::Fail).then(|| text.into()),
            ..event(time, number % 20, stage, Action::Read, value)
        };
        let invocation = at(time, Stage::Invoke, Value::None);
        [invocation, at(time + NS_PER_MS / 2, stage, Value::Foreign(text.into()))]
    };
    let events = (0..operations).flat_map(operation).collect();
    let setup = setup(Workload::Register);
    let run = Recording { setup, faults: vec![fault], events, evidence: None };
    let mut results = judge(&run);
    results.anomalies.truncate(60);
    (run, results)
}

/// The page without our own scripts and styles.
fn foreign(page: &str) -> String {
    let ours = SCRIPTS.into_iter().chain([LIBRARY, STYLE]);
    ours.fold(page.to_string(), |page, ours| page.replace(ours, ""))
}

/// What the scripts read.
fn data(page: &str) -> serde_json::Value {
    let start = "<script id=\"data\" type=\"application/json\">";
    let (_, rest) = page.split_once(start).expect("the page has data");
    let (data, _) = rest.split_once("</script>").expect("the data end");
    serde_json::from_str(data).expect("the data are JSON")
}

#[test]
fn hostile_texts_stay_texts() {
    let (run, results) = run(400, HOSTILE);
    let page = render(&run, &results);
    let foreign = foreign(&page);
    assert_eq!(foreign.matches("<script").count(), 2 + SCRIPTS.len());
    assert_eq!(foreign.matches("</script").count(), 2 + SCRIPTS.len());
    for bad in ["<img", "<!--", "alert(1)</script"] {
        assert!(!foreign.contains(bad), "{bad}");
    }
    assert_eq!(data(&page)["points"][0][5], HOSTILE);
}

#[test]
fn the_page_loads_nothing() {
    let (run, results) = run(400, "k");
    let foreign = foreign(&render(&run, &results));
    assert!(foreign.contains("default-src 'none'"));
    for word in [" src=", "http://", "https://", "@import", "url("] {
        assert!(!foreign.contains(word), "{word}");
    }
    for ours in SCRIPTS.iter().chain([&STYLE]) {
        // A shape, in the library's terms.
        let ours = ours.replace("\"path://", "");
        assert!(!ours.contains("://") && !ours.contains("innerHTML") && !ours.contains("</"));
    }
}

#[test]
fn a_long_history_makes_a_page_that_opens() {
    let (run, results) = run(150_000, "a key of usual length");
    let page = render(&run, &results);
    assert!(page.len() < 8_000_000, "{} bytes", page.len());
    let points = data(&page)["points"].as_array().expect("points").len();
    assert!((10_000..60_000).contains(&points), "{points}");
    assert_eq!(page.matches("<h2>Anomaly ").count(), TIMELINES_MAX);
    assert!(page.contains("and 10 more"));
}

#[test]
fn an_empty_run_has_a_page_too() {
    let (run, mut results) = run(0, "k");
    results.anomalies = vec![Anomaly::new(Kind::StaleRead, "k", "no such events", [0, usize::MAX])];
    for verdict in [Verdict::Valid, Verdict::Unknown, Verdict::Void, Verdict::Anomaly] {
        results.verdict = verdict;
        assert!(render(&run, &results).contains(&format!("<h1>{verdict:?}</h1>")));
    }
}
