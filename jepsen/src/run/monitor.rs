//! Polls the `/status` of every replica during the attack, and checks invariants.
//!
//! A node's term never goes back, not even over a restart, because it is on disk. Replicas of a
//! group that have applied the same entry have the same state. They compare their states
//! themselves, too, and a replica that is wrong replaces its own; so what they report of that
//! counts as well.
//!
//! The monitor also records elections and hangs, which excuse some failures.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use checker::anomaly::{Anomaly, Kind};
use checker::event::NS_PER_MS;
use sagedb_client::types::http::Role;
use sagedb_client::types::ids::{Index, LogId, NodeId, StateHash, Term};
use tokio::sync::watch;

use crate::cluster::Cluster;
use crate::model::fault::Span;
use crate::model::recording::Disruptions;
use crate::model::setup::{Nemesis, Setup};
use crate::recorder::Recorder;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// If a round of polls takes this many nanoseconds, a process may have hung for as long as a gap.
const HANG_MIN: u64 = 400 * NS_PER_MS;
/// States that are remembered for comparison.
const STATES_MAX: usize = 100_000;

#[derive(Debug, Default)]
struct Monitor {
    /// A replica reports a new term while it still syncs its vote. On a slow disk, a kill often
    /// loses that vote, so only the term of an applied entry is known to be durable.
    has_slow_disks: bool,
    /// Whether replicas start from older copies of their disks, which have older terms.
    has_rollbacks: bool,
    terms: HashMap<NodeId, Term>,
    /// The state of each group after an entry, and the replica that reported it first.
    states: HashMap<(String, LogId), (StateHash, String)>,
    /// Nodes that have reported a replica with another state.
    reporters: HashMap<NodeId, Index>,
}

/// What a replica reports of itself.
struct Report<'a> {
    replica: &'a str,
    node: NodeId,
    term: Term,
    /// Where the state of another replica differed.
    differs: Option<Index>,
    /// The group, and the last entry that was applied.
    state: Option<(String, LogId)>,
    hash: StateHash,
}

impl Monitor {
    fn observe(&mut self, report: Report<'_>) -> Vec<Anomaly> {
        let Report { replica, node, term, differs, state, hash } = report;
        let mut anomalies = Vec::new();
        let mut report = |kind, detail| anomalies.push(Anomaly::new(kind, replica, detail, []));

        let applied_term = state.as_ref().map_or(0, |(_, applied)| applied.term);
        let durable = if self.has_slow_disks { applied_term } else { term };
        if let Some(before) = self.terms.insert(node, durable).filter(|before| *before > term)
            && !self.has_rollbacks
        {
            report(Kind::TermWentBack, format!("from term {before} to {term}"));
        }

        if let Some(index) = differs
            && self.reporters.insert(node, index).is_none()
        {
            let detail = format!("it reports a replica with another state after {index}");
            report(Kind::ReplicasDiffer, detail);
        }

        if let Some((group, applied)) = state {
            if self.states.len() >= STATES_MAX {
                self.states.clear();
            }
            let first = self.states.entry((group, applied));
            let (other, by) = first.or_insert_with(|| (hash, replica.to_string()));
            if *other != hash {
                let detail =
                    format!("after {applied} its state is {hash}, that of {by} was {other}");
                report(Kind::ReplicasDiffer, detail);
            }
        }

        anomalies
    }
}

/// Polls all replicas until it is told to stop.
pub(super) async fn run(
    setup: Setup,
    cluster: Arc<Cluster>,
    recorder: Arc<Recorder>,
    stop: watch::Receiver<bool>,
) -> Disruptions {
    let mut monitor = Monitor {
        has_slow_disks: setup.delays_syncs(),
        has_rollbacks: setup.nemeses().contains(&Nemesis::RollBack),
        ..Monitor::default()
    };
    let mut disruptions = Disruptions::default();
    let mut leaders = HashMap::new();
    let mut polled = recorder.now();

    while !*stop.borrow() {
        let mut is_leaderless = false;
        let mut has_election = false;
        for group in 0..cluster.layout.groups() {
            let statuses = cluster.group_status(group).await;
            is_leaderless |= !statuses.iter().flatten().any(|status| status.role == Role::Leader);

            for (replica, status) in cluster.layout.replicas_of(group).zip(statuses) {
                let Some(status) = status else { continue };
                let known = (status.term, status.leader);
                let before = leaders.insert((group, replica.process), known).unwrap_or(known);
                has_election |= before != known || status.leader.is_none();

                let report = Report {
                    replica: &cluster.layout.replica_name(replica),
                    node: status.node,
                    term: status.term,
                    differs: status.differs,
                    state: status.name.zip(status.applied),
                    hash: status.hash,
                };
                monitor.observe(report).into_iter().for_each(|anomaly| recorder.report(anomaly));
            }
        }

        let now = recorder.now();
        if is_leaderless {
            add_span(&mut disruptions.leaderless, (polled, now));
        }
        if is_leaderless || has_election {
            add_span(&mut disruptions.elections, (polled, now));
        }
        if now - polled >= HANG_MIN {
            add_span(&mut disruptions.hangs, (polled, now));
        }
        polled = now;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    disruptions
}

/// Appends a span, or extends the last one if the two adjoin.
fn add_span(spans: &mut Vec<Span>, (from, to): Span) {
    match spans.last_mut() {
        Some((_, end)) if *end == from => *end = to,
        _ => spans.push((from, to)),
    }
}
