//! What a process remembers of the recent past, for the console: its load, and the cluster's
//! events.
//!
//! Only one process records each event: the leader for its group, and one node for problems. The
//! nodes of the home group copy the events and samples of all others, so both outlive the process
//! that has recorded them (`coordinator::operations::telemetry`). Nothing is written to disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use sagedb_base::small::SmallMap;
use sagedb_types::clock::{Clock, SystemClock, TimestampMs};
use sagedb_types::http::Problem;
use sagedb_types::http::telemetry::{
    ClusterEvent, ClusterEventKind, LoadSample, NodeLoad, ProblemKey, TelemetryBody,
};

/// The interval between two samples, and between two checks for problems.
pub(crate) const TELEMETRY_INTERVAL: Duration = Duration::from_secs(5);
/// One hour of samples.
const SAMPLES_MAX: usize = 720;
/// The most copied samples: one hour of seven nodes, or less time of more nodes.
const COPIES_MAX: usize = 7 * SAMPLES_MAX;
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
    /// The samples of all nodes, by their time and the node's URL.
    copies: BTreeMap<(TimestampMs, Arc<str>), LoadSample>,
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

    /// Keeps the samples of these nodes, and forgets the oldest.
    pub(crate) fn copy_samples(&self, nodes: Vec<NodeLoad>) {
        let copies = &mut self.state.lock().copies;
        for node in nodes {
            let Some(url) = node.url.map(Arc::<str>::from) else { continue };
            for sample in node.samples {
                copies.insert((sample.ts, Arc::clone(&url)), sample);
                if copies.len() > COPIES_MAX {
                    copies.pop_first();
                }
            }
        }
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

    /// Records which problems have appeared, and which are gone. `problems` are all that are
    /// reported now. An earlier one stays open while `is_masked` holds for its id.
    pub(crate) fn record_problems(&self, problems: &[Problem], is_masked: impl Fn(&str) -> bool) {
        let now = SystemClock.now_ms();
        let node = self.url.as_deref();
        let changes = problem_events(&self.state.lock().events, problems, is_masked, now, node);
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
        let nodes = if with_samples { state.loads(self.url.clone(), since) } else { Vec::new() };
        let events = state.events.iter().filter(|event| event.ts >= since).cloned().collect();
        TelemetryBody { nodes, unreachable: Vec::new(), events }
    }
}

impl Recorded {
    /// The load of this process, which has `own_url`, and the copies.
    fn loads(&self, own_url: Option<String>, since: TimestampMs) -> Vec<NodeLoad> {
        let mut copies = SmallMap::<&str, Vec<LoadSample>>::new();
        for ((_, url), sample) in self.copies.range((since, Arc::default())..) {
            copies.entry(url).or_default().push(*sample);
        }

        let samples = self.samples.iter().filter(|sample| sample.ts >= since).copied().collect();
        let mut loads = vec![NodeLoad { url: own_url, samples, commands: self.commands.clone() }];
        for (url, samples) in copies {
            loads.push(NodeLoad { url: Some(url.into()), samples, commands: BTreeMap::new() });
        }
        merge_loads(loads)
    }
}

/// Joins the reports about each node. It keeps the newest hour of its samples, each of them once.
pub(crate) fn merge_loads(reports: Vec<NodeLoad>) -> Vec<NodeLoad> {
    let mut nodes = SmallMap::<_, NodeLoad>::new();
    for NodeLoad { url, samples, commands } in reports {
        let node = nodes.entry(url.clone()).or_default();
        node.url = url;
        node.samples.extend(samples);
        node.commands.extend(commands);
    }

    for NodeLoad { samples, .. } in nodes.values_mut() {
        samples.sort_by_key(|sample| sample.ts);
        samples.dedup_by_key(|sample| sample.ts);
        samples.drain(..samples.len().saturating_sub(SAMPLES_MAX));
    }
    nodes.into_values().collect()
}

/// The events that make `events` agree with the current `problems`. It depends on no other state,
/// so another node can take over at any time.
fn problem_events(
    events: &BTreeSet<ClusterEvent>,
    problems: &[Problem],
    is_masked: impl Fn(&str) -> bool,
    now: TimestampMs,
    node: Option<&str>,
) -> Vec<ClusterEvent> {
    let mut latest = SmallMap::new();
    for event in events {
        if let Some(key) = &event.problem {
            latest.insert(&key.id, (key, event));
        }
    }

    let event = |kind, key: ProblemKey, text: &str| ClusterEvent {
        // The last event may be from a node whose clock is ahead.
        ts: latest.get(&key.id).map_or(now, |(_, last)| now.max(last.ts.saturating_add(1))),
        kind,
        text: text.to_owned(),
        node: node.map(str::to_owned),
        problem: Some(key),
    };

    let mut open = latest.clone();
    open.retain(|_, (_, last)| last.kind == ClusterEventKind::Problem);
    let capacity = OPEN_PROBLEMS_MAX.saturating_sub(open.len());
    let mut new = Vec::new();
    for Problem { id, severity, text, .. } in problems {
        let key = ProblemKey { id: id.clone(), severity: *severity };
        let needs_event = match open.remove(id) {
            Some((recorded, _)) => recorded.severity != *severity,
            None => new.len() < capacity,
        };
        if needs_event {
            new.push(event(ClusterEventKind::Problem, key, text));
        }
    }

    // The open problems that remain are no longer reported.
    for (key, last) in open.into_values() {
        if !is_masked(&key.id) {
            new.push(event(ClusterEventKind::Resolved, key.clone(), &last.text));
        }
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
            events.extend(problem_events(&events, &problems, |_| false, now, None));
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
        telemetry.record_problems(&problems, |_| false);
        telemetry.record_problems(&problems, |_| false);
        assert_eq!(telemetry.read(None, false).events.len(), OPEN_PROBLEMS_MAX);
        for number in 0..2 * EVENTS_MAX {
            telemetry.record(ClusterEventKind::Start, number.to_string());
            let sample = LoadSample { ts: number as u64, ..LoadSample::default() };
            telemetry.add_sample(sample, BTreeMap::new());
            let node = |at| NodeLoad {
                url: Some(format!("m{at}")),
                samples: vec![sample],
                ..NodeLoad::default()
            };
            telemetry.copy_samples((0..10).map(node).collect());
        }
        let body = telemetry.read(None, true);
        assert_eq!((body.events.len(), body.nodes[0].samples.len()), (EVENTS_MAX, SAMPLES_MAX));
        assert_eq!(body.nodes[1].samples.len(), COPIES_MAX / 10);
    }
}
