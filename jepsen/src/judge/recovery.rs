//! Checks that throughput is back at half of its earlier level within 10 s after a fault has ended
//! and each group has a leader.
//!
//! In a metastable failure (Bronson et al., 2021), the retries of clients keep a system overloaded
//! after the trigger is gone. A few writes still succeed, so no gap shows it.

use checker::anomaly::{Anomaly, Kind};
use checker::event::{Action, NS_PER_MS, Stage};
use checker::names::{HOT_KEYS, name_of};

use crate::judge::gaps::groups_of_keys;
use crate::model::fault::Effect;
use crate::model::recording::{Evidence, Recording};
use crate::model::results::Recovery;

const SECOND: u64 = 1_000 * NS_PER_MS;
const RECOVERY_MAX: u64 = 10 * SECOND;
/// Throughput is averaged over this time, because transactions commit in batches.
const WINDOW: u64 = 4 * SECOND;
/// A lower number of commits a second is no level to compare with.
const RATE_MIN: u64 = 10;

/// The throughput around each fault, and an anomaly for each fault after which it stayed low.
pub(super) fn check(run: &Recording, evidence: &Evidence) -> (Vec<Recovery>, Vec<Anomaly>) {
    let increments = run.events.iter().filter(|event| event.action == Action::Increment);
    let commits: Vec<u64> =
        increments.filter(|event| event.stage == Stage::Ok).map(|event| event.time).collect();
    let count_until = |end: u64| commits.partition_point(|time| *time < end) as u64;
    let rate_until =
        |end: u64| (count_until(end) - count_until(end.saturating_sub(WINDOW))) * SECOND / WINDOW;

    let mut recoveries = Vec::new();
    let mut anomalies = Vec::new();
    for fault in run.faults.iter().filter(|fault| fault.effect != Effect::Skipped) {
        // The monitor may notice only after a short fault that a leader is missing.
        let mut ready = fault.end;
        for (from, to) in &evidence.disruptions.leaderless {
            if *from <= fault.end + SECOND {
                ready = ready.max(*to);
            }
        }

        // The window is centered on the deadline. An earlier one could mistake the backlog of the
        // fault for a recovery.
        let end = ready + RECOVERY_MAX + WINDOW / 2;

        // At about that time, a node that has returned takes over a group, which pauses its writes.
        let mut elections = evidence.disruptions.elections.iter();
        let handover = elections.rfind(|(from, _)| (end - WINDOW..end).contains(from));
        let end = handover.map_or(end, |(_, to)| to + WINDOW);

        let is_cut_short = end > evidence.healed
            || run.faults.iter().any(|next| fault.begin < next.begin && next.begin < end);
        let before = rate_until(fault.begin);
        if is_cut_short || before < RATE_MIN {
            continue;
        }

        let after = rate_until(end);
        recoveries.push(Recovery { nemesis: fault.nemesis, before, after });
        if after * 2 < before {
            let detail = format!(
                "{}: {before} commits a second before, and {after} at {} ms",
                fault.what,
                (end - WINDOW / 2) / NS_PER_MS,
            );
            anomalies.push(Anomaly::new(Kind::NotRecovered, "cluster", detail, []));
        }
    }
    (recoveries, anomalies)
}

/// The reasons why the recoveries prove too little.
pub(super) fn unproven(run: &Recording, recoveries: &[Recovery]) -> Vec<String> {
    let mut reasons = Vec::new();
    for nemesis in run.setup.nemeses() {
        if !recoveries.iter().any(|recovery| recovery.nemesis == nemesis) {
            reasons.push(format!("no recovery from {} was measured", name_of(&nemesis)));
        }
    }

    let groups = groups_of_keys(&run.events);
    if run.setup.groups > 1 && groups.get(HOT_KEYS[0]) == groups.get(HOT_KEYS[1]) {
        reasons.push("the hot keys belong to one group".into());
    }
    reasons
}
