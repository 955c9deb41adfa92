//! Checks that a client that sends a burst of writes and closes at once loses none of them.
//!
//! A node may drop a burst only if the close was late, or around an outage: a process hung or died,
//! the node had no majority, or a leader changed. A full link counts as an outage, because it loses
//! heartbeats. Slow disks and busy neighbors are no excuse.

use std::collections::HashMap;

use checker::anomaly::{Anomaly, Kind};
use checker::event::{Action, NS_PER_MS, Operation, operations};
use checker::names::name_of;

use crate::model::fault::{BURST_STALL_MAX, Effect, Span};
use crate::model::recording::{Disruptions, Recording};
use crate::model::results::BurstFigures;
use crate::model::setup::{Nemesis, Setup};

/// The nemeses under which every burst must execute.
const HARMLESS: [Nemesis; 2] = [Nemesis::SlowDisks, Nemesis::BusyNeighbors];
/// The time from the first byte to the close. A node allows 50 ms, but must also see the close.
const CLOSE_MAX: u64 = 20 * NS_PER_MS;
/// A node distrusts new connections for half a second after a hang, and for 4 s after a long time
/// without a majority. After a fault, it must first reconnect to its peers.
const AFTER_HANG: u64 = 1_500 * NS_PER_MS;
const AFTER_ELECTION: u64 = 5_000 * NS_PER_MS;
const AFTER_FAULT: u64 = 10_000 * NS_PER_MS;
const STALL_MAX: u64 = BURST_STALL_MAX.as_secs() * 1_000 * NS_PER_MS;

/// Counts the bursts, and returns an anomaly for each that is incomplete without an excuse.
pub(super) fn check(run: &Recording, disruptions: &Disruptions) -> (BurstFigures, Vec<Anomaly>) {
    let outages = outages(run, disruptions);
    let operations = operations(&run.events);
    let mut reads = HashMap::new();
    for (at, event) in operations.iter().filter_map(Operation::ok) {
        if event.action.is_read() {
            reads.insert((&event.key, event.action), (at, event));
        }
    }

    let mut figures = BurstFigures::default();
    let mut anomalies = Vec::new();
    for burst in operations.iter().filter(|one| one.invocation.action == Action::SendAndClose) {
        let sent = burst.invocation;
        let Some((_, closed)) = burst.ok() else { continue };
        let Some((_, watched)) = reads.get(&(&sent.key, Action::Read)) else { continue };
        let Some((read_at, last)) = reads.get(&(&sent.key, Action::FinalRead)) else { continue };
        let writes = sent.value.number();
        let missing = writes.saturating_sub(last.value.number());

        // A complete burst counts as checked only if its loss would not have been excused.
        let until = watched.time.max(closed.time + STALL_MAX);
        let meets_outage = outages.iter().any(|(from, to)| *from <= until && sent.time <= *to);
        if meets_outage || closed.time - sent.time > CLOSE_MAX {
            figures.excused += 1;
            figures.excused_incomplete += u64::from(missing > 0);
            continue;
        }

        figures.checked += 1;
        figures.checked_writes += writes;
        for fault in run.faults.iter().filter(|fault| (fault.begin..fault.end).contains(&sent.time))
        {
            *figures.checked_under.entry(fault.nemesis).or_default() += 1;
        }

        if missing > 0 {
            let sent_ms = sent.time / NS_PER_MS;
            let detail =
                format!("{} dropped {missing} of {writes} writes, sent at {sent_ms} ms", sent.node);
            let events = burst.positions().chain([*read_at]);
            anomalies.push(Anomaly::new(Kind::DroppedWrite, &sent.key, detail, events));
        }
    }
    (figures, anomalies)
}

/// The reasons why the bursts prove too little.
pub(super) fn unproven(setup: &Setup, figures: &BurstFigures) -> Vec<String> {
    let mut reasons = Vec::new();
    if figures.checked == 0 && figures.excused == figures.excused_incomplete {
        reasons.push("no burst was executed".into());
    }
    for nemesis in HARMLESS {
        if setup.nemesis.contains(&nemesis) && !figures.checked_under.contains_key(&nemesis) {
            reasons.push(format!("no burst was checked under {}", name_of(&nemesis)));
        }
    }
    reasons
}

/// When a node may drop a burst.
fn outages(run: &Recording, disruptions: &Disruptions) -> Vec<Span> {
    let mut outages = Vec::new();
    for fault in &run.faults {
        if fault.effect != Effect::Skipped && !HARMLESS.contains(&fault.nemesis) {
            outages.push((fault.begin, fault.end + AFTER_FAULT));
        }
    }
    outages.extend(disruptions.elections.iter().map(|(from, to)| (*from, to + AFTER_ELECTION)));
    outages.extend(disruptions.hangs.iter().map(|(from, to)| (*from, to + AFTER_HANG)));
    outages
}
