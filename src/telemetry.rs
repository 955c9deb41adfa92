//! What a process remembers of the recent past, for the console: its load, and the cluster's
//! events.
//!
//! Only one process records each event: the leader for its group, and one node for problems. The
//! nodes of the home group copy the events of all others (`coordinator::operations::telemetry`), so
//! events outlive the process that has recorded them. Nothing is written to disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_types::clock::{Clock, SystemClock, TimestampMs};
use sagedb_types::http::Problem;
use sagedb_types::http::telemetry::{
    ClusterEvent, ClusterEventKind, LoadSample, NodeLoad, ProblemKey, TelemetryBody,
};

/// The interval between two samples, and between two checks for problems.
pub(crate) const TELEMETRY_INTERVAL: Duration = Duration::from_secs(5);
/// One hour of samples.
const SAMPLES_MAX: usize = 720;
/// The most events. They are kept at any age.
const EVENTS_MAX: usize = 1000;
/// The most unresolved problems that have events. More would displace each other's events.
const OPEN_PROBLEMS_MAX: usize = EVENTS_MAX / 10;

/// The telemetry of one process. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Telemetry {
    /// See [`NodeLoad::url`].
    url: Option<String>,
    state: Arc<Mutex<Recorded>>,
}

#[derive(Debug, Default)]
struct Recorded {
    samples: VecDeque<LoadSample>,
    commands: BTreeMap<String, u64>,
    events: BTreeSet<ClusterEvent>,
}

impl Telemetry {
    pub(crate) fn new(url: Option<String>) -> Self {
        Self { url, state: Arc::default() }
    }

    /// Adds a sample, with the calls of each command in its interval.
    pub(crate) fn add_sample(&self, sample: LoadSample, commands: BTreeMap<String, u64>) {
        let mut state = self.state.lock();
        if state.samples.len() == SAMPLES_MAX {
            state.samples.pop_front();
        }
        state.samples.push_back(sample);
        state.commands = commands;
    }

    /// Records an event that happens now.
    pub(crate) fn record(&self, kind: ClusterEventKind, text: String) {
        let ts = SystemClock.now_ms();
        self.add_events(vec![ClusterEvent {
            ts,
            kind,
            text,
            node: self.url.clone(),
            problem: None,
        }]);
    }

    /// Records which problems have appeared, and which are gone. `problems` are all that exist now.
    pub(crate) fn record_problems(&self, problems: &[Problem]) {
        let now = SystemClock.now_ms();
        let changes = problem_events(&self.state.lock().events, problems, now, self.url.as_deref());
        self.add_events(changes);
    }

    /// Adds the events that are not known yet, and forgets the oldest.
    pub(crate) fn add_events(&self, events: Vec<ClusterEvent>) {
        let known = &mut self.state.lock().events;
        for event in events {
            known.insert(event);
            if known.len() > EVENTS_MAX {
                known.pop_first();
            }
        }
    }

    /// What this process remembers of the last `last_ms`, or of all time.
    pub(crate) fn read(&self, last_ms: Option<u64>, with_samples: bool) -> TelemetryBody {
        let since = last_ms.map_or(0, |ms| SystemClock.now_ms().saturating_sub(ms));
        let state = self.state.lock();
        let node = with_samples.then(|| NodeLoad {
            url: self.url.clone(),
            samples: state.samples.iter().filter(|sample| sample.ts >= since).copied().collect(),
            commands: state.commands.clone(),
        });
        let events = state.events.iter().filter(|event| event.ts >= since).cloned().collect();
        TelemetryBody { nodes: node.into_iter().collect(), unreachable: Vec::new(), events }
    }
}

/// The events that make `events` agree with the current `problems`. It depends on no other state,
/// so another node can take over at any time.
fn problem_events(
    events: &BTreeSet<ClusterEvent>,
    problems: &[Problem],
    now: TimestampMs,
    node: Option<&str>,
) -> Vec<ClusterEvent> {
    let mut latest = BTreeMap::new();
    for event in events {
        if let Some(key) = &event.problem {
            latest.insert(key, event);
        }
    }
    let event = |kind, key: ProblemKey, text: &str| ClusterEvent {
        // The last event may be from a node whose clock is ahead.
        ts: latest.get(&key).map_or(now, |last| now.max(last.ts.saturating_add(1))),
        kind,
        text: text.to_owned(),
        node: node.map(str::to_owned),
        problem: Some(key),
    };
    let mut open = latest.clone();
    open.retain(|_, last| last.kind == ClusterEventKind::Problem);
    let capacity = OPEN_PROBLEMS_MAX.saturating_sub(open.len());
    let mut new = Vec::new();
    for Problem { id, severity, text, .. } in problems {
        let key = ProblemKey { id: id.clone(), severity: *severity };
        if open.remove(&key).is_none() && new.len() < capacity {
            new.push(event(ClusterEventKind::Problem, key, text));
        }
    }
    for (key, began) in open {
        new.push(event(ClusterEventKind::Resolved, key.clone(), &began.text));
    }
    new
}

#[cfg(test)]
mod tests {
    use sagedb_types::http::Severity;

    use super::*;

    fn problem(id: usize, text: &str) -> Problem {
        let severity = Severity::Warning;
        let text = text.into();
        Problem { id: id.to_string(), severity, group: "red".into(), text, cure: String::new() }
    }

    #[test]
    fn a_problem_has_one_event_at_each_end_whatever_its_text_and_the_clocks_do() {
        let mut events = BTreeSet::new();
        for (now, text) in [
            (50, Some("for 1 s")),
            (60, Some("for 6 s")),
            (10, None),
            (20, None),
            (30, Some("again")),
        ] {
            let problems = Vec::from_iter(text.map(|text| problem(1, text)));
            events.extend(problem_events(&events, &problems, now, None));
        }
        let seen: Vec<_> =
            events.iter().map(|event| (event.ts, event.kind, &*event.text)).collect();
        let expected = [
            (50, ClusterEventKind::Problem, "for 1 s"),
            (51, ClusterEventKind::Resolved, "for 1 s"),
            (52, ClusterEventKind::Problem, "again"),
        ];
        assert_eq!(seen, expected);
    }

    #[test]
    fn telemetry_is_bounded() {
        let telemetry = Telemetry::default();
        let problems: Vec<_> = (0..2 * EVENTS_MAX).map(|id| problem(id, "")).collect();
        telemetry.record_problems(&problems);
        telemetry.record_problems(&problems);
        assert_eq!(telemetry.read(None, false).events.len(), OPEN_PROBLEMS_MAX);
        for number in 0..2 * EVENTS_MAX {
            telemetry.record(ClusterEventKind::Start, number.to_string());
            telemetry.add_sample(LoadSample::default(), BTreeMap::new());
        }
        let body = telemetry.read(None, true);
        assert_eq!((body.events.len(), body.nodes[0].samples.len()), (EVENTS_MAX, SAMPLES_MAX));
    }
}
