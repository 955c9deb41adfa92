//! Checks that coordinators retry until the client's deadline.
//!
//! A coordinator has a session with each group, so it may retry a write until the deadline. A `504`
//! or `503` is allowed only if the group had hardly any time to serve. This time excludes faults of
//! the coordinator, periods without a quorum, and one election after each loss of a replica. A
//! `504` long before the deadline is never allowed.
//!
//! If a fault does not name the processes that were down, the whole group may have been down. While
//! a key moves, the faults of both groups count.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use checker::Workload;
use checker::anomaly::{Anomaly, Kind};
use checker::event::{Event, NS_PER_MS, Stage, operations};
use checker::names::group_name;
use sagedb_client::types::key::Key;
use sagedb_client::types::limits::REQUEST_TIMEOUT_DEFAULT;

use crate::judge::gaps::longest_free;
use crate::model::fault::{Effect, Fault, Span};
use crate::model::recording::Recording;
use crate::model::setup::Nemesis;

/// The time for an election and for committing old entries.
const ELECTION: u64 = 3_000 * NS_PER_MS;
/// The time until a started or resumed process serves.
const RESUME: u64 = 1_500 * NS_PER_MS;
/// A group that could serve for this long must have answered.
const AVAILABLE_MIN: u64 = 1_500 * NS_PER_MS;

/// The number of allowed failures, and an anomaly for each failure that was not allowed.
pub(super) fn check(run: &Recording) -> (u64, Vec<Anomaly>) {
    let owners = Owners::new(&run.events);
    let faults = prolonged_by_dns(&run.faults);
    let spare = usize::from((run.setup.replicas - 1) / 2);
    // A transaction, a flush or a pipeline needs all groups, and locks keys that others want. A
    // search needs all, too.
    let needs_all_groups = matches!(
        run.setup.workload,
        Workload::Bank
            | Workload::ListAppend
            | Workload::Queue
            | Workload::Search
            | Workload::Flush
            | Workload::Pipelines
    );
    let all: Vec<String> = (0..run.setup.groups).map(|at| group_name(at.into())).collect();

    let mut outages_of: BTreeMap<(Vec<&str>, &str), Vec<Span>> = BTreeMap::new();
    let mut excused = 0;
    let mut anomalies = Vec::new();
    for operation in operations(&run.events) {
        let Some((_, event)) = operation.completion.filter(|(_, event)| is_unavailable(event))
        else {
            continue;
        };

        let whole = (operation.invocation.time, event.time);
        let moves = run.faults.iter().any(|fault| {
            fault.nemesis == Nemesis::Grow && fault.begin < whole.1 && whole.0 < fault.end
        });
        let groups: Vec<Vec<&str>> = if needs_all_groups {
            vec![all.iter().map(|group| &**group).collect()]
        } else {
            // A key may move through a group that never answered for it.
            let during = || owners.during(&event.key, whole);
            let groups = if moves { owners.groups.clone() } else { during() };
            groups.into_iter().map(|group| vec![group]).collect()
        };

        // Find the longest time during the operation in which its groups could serve.
        let windows = groups.into_iter().map(|groups| {
            let outages = outages_of.entry((groups.clone(), &event.node)).or_insert_with(|| {
                let all = groups.iter();
                let mut all: Vec<Span> =
                    all.flat_map(|group| outages(group, &event.node, spare, &faults)).collect();
                all.sort_unstable();
                all
            });
            (longest_free(whole, outages), groups.join(" and "))
        });
        // The group of a key without any answer is unknown, and so are the faults that matter.
        let Some((window, group)) = windows.min_by_key(|(window, _)| window.1 - window.0) else {
            excused += 1;
            continue;
        };

        // Redis clients can't give the servers another timeout.
        let is_http = event.error.as_ref().is_some_and(|it| it.starts_with(char::is_numeric));
        let deadline = if is_http { run.setup.deadline } else { REQUEST_TIMEOUT_DEFAULT };
        let deadline_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
        let took_ms = (whole.1 - whole.0) / NS_PER_MS;
        let early = event.stage == Stage::Info && took_ms < deadline_ms / 2;
        // An operation with `WATCH` is several commands, each with its own deadline. The one that
        // failed may have run at any time.
        let others = if is_http { 0 } else { took_ms.saturating_sub(deadline_ms) * NS_PER_MS };
        if window.1 - window.0 < AVAILABLE_MIN + others && window != whole && !early {
            excused += 1;
            continue;
        }

        let detail = format!(
            "{} failed after {took_ms} of {deadline_ms} ms, although {group} could serve for {} ms: {}",
            event.node,
            (window.1 - window.0) / NS_PER_MS,
            event.error.as_deref().unwrap_or_default(),
        );
        anomalies.push(Anomaly::new(Kind::EarlyTimeout, &event.key, detail, operation.positions()));
    }
    (excused, anomalies)
}

/// Servers keep addresses only in memory. So a fault that starts a process while DNS fails, or just
/// before, lasts until DNS works again.
pub(super) fn prolonged_by_dns(faults: &[Fault]) -> Vec<Fault> {
    let mut prolonged = faults.to_vec();
    let starts_nothing = [Nemesis::Pause, Nemesis::Partition, Nemesis::Slow];
    for fault in &mut prolonged {
        if fault.nemesis.is_condition() || starts_nothing.contains(&fault.nemesis) {
            continue;
        }
        for dns in faults.iter().filter(|other| other.nemesis == Nemesis::Dns) {
            if dns.begin < fault.end + RESUME {
                fault.end = fault.end.max(dns.end);
            }
        }
    }
    prolonged
}

struct Owners<'a> {
    /// When each group answered requests for the keys with the same hash tag, in order.
    answers: HashMap<Vec<u8>, Vec<(u64, &'a str)>>,
    /// All groups that answered.
    groups: BTreeSet<&'a str>,
}

impl<'a> Owners<'a> {
    fn new(events: &'a [Event]) -> Self {
        let mut answers: HashMap<_, Vec<_>> = HashMap::new();
        for event in events {
            if let Some(group) = &event.group {
                answers.entry(hash_part(&event.key)).or_default().push((event.time, &**group));
            }
        }
        let groups = answers.values().flatten().map(|(_, group)| *group).collect();
        Self { answers, groups }
    }

    /// The groups that may have had a key during an operation: those of the last answer before it,
    /// the first one after it, and all between. Without an answer before it, also that of the last
    /// answer of the run, which has the key whenever the ring is complete.
    fn during(&self, key: &str, (begin, end): Span) -> BTreeSet<&'a str> {
        let answers = self.answers.get(&hash_part(key)).map_or(&[][..], |answers| answers);
        let first = answers.partition_point(|(time, _)| *time <= begin).saturating_sub(1);
        let last = answers.partition_point(|(time, _)| *time < end);
        let near = &answers[first..answers.len().min(last + 1)];
        let home = answers.last().filter(|_| answers[0].0 > begin);
        near.iter().chain(home).map(|(_, group)| *group).collect()
    }
}

fn hash_part(key: &str) -> Vec<u8> {
    Key::new(key).map_or_else(|_| key.into(), |key| key.hash_part().to_vec())
}

/// Whether a coordinator answered that it can't serve, or that the outcome is unknown. An overload
/// does not count.
fn is_unavailable(event: &Event) -> bool {
    let error = event.error.as_deref().unwrap_or_default();
    let starts_with = |codes: &[&str]| codes.iter().any(|code| error.starts_with(code));
    // The HTTP and Redis codes.
    let unavailable =
        starts_with(&["503 ", "LOADING ", "UNAVAILABLE "]) && !error.contains("overloaded");
    event.node.starts_with("coordinator") && (starts_with(&["504 ", "ERR "]) || unavailable)
}

/// When `group` could not be expected to answer `coordinator`, sorted. It has a majority with
/// `spare` replicas down.
fn outages(group: &str, coordinator: &str, spare: usize, faults: &[Fault]) -> Vec<Span> {
    let mut outages = Vec::new();
    // When each replica goes down (+1) or comes back (-1).
    let mut steps: Vec<(u64, i32, &str)> = Vec::new();
    let replicas = format!("{group}-");
    for fault in faults.iter().filter(|fault| fault.effect != Effect::Skipped) {
        if fault.group.as_ref().is_some_and(|struck| struck != group) {
            continue;
        }

        let back = fault.end + RESUME;
        let Some(down) = &fault.down else {
            outages.push((fault.begin, back + ELECTION));
            continue;
        };
        if down.iter().any(|name| name == coordinator) {
            outages.push((fault.begin, back));
        }
        for name in down.iter().filter(|name| name.starts_with(&replicas)) {
            outages.push((fault.begin, fault.begin + ELECTION));
            steps.extend([(fault.begin, 1, &**name), (back, -1, &**name)]);
        }
    }

    steps.sort_unstable();
    // Two faults of the same replica take only one down.
    let mut faults_of: BTreeMap<&str, i32> = BTreeMap::new();
    let mut since = None;
    for (time, step, name) in steps {
        *faults_of.entry(name).or_default() += step;
        let down = faults_of.values().filter(|faults| **faults > 0).count();
        if down > spare {
            since = since.or(Some(time));
        } else if let Some(begin) = since.take() {
            outages.push((begin, time + ELECTION));
        }
    }

    outages.sort_unstable();
    outages
}
