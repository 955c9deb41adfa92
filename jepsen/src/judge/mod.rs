//! Decides the verdict of a run from its recording.

mod bursts;
mod deadlines;
mod gaps;
mod recovery;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use checker::event::{Action, Counts, Event, Stage};
use checker::names::name_of;
use checker::value::Value;
use checker::{self, Checked, Workload};

use crate::judge::gaps::Gaps;
use crate::model::fault::{Effect, Fault};
use crate::model::recording::{Evidence, Recording};
use crate::model::results::{FaultFigures, Results, Verdict, WatchFigures};
use crate::model::setup::{Nemesis, Setup};

/// The percentage of operations that must succeed for a valid run.
const OK_PERCENT_MIN: u64 = 30;
/// The percentage of operations of each action that must succeed. It is low because replicas refuse
/// keys of other groups, and because concurrent compare-and-sets fail.
const ACTION_OK_PERCENT_MIN: u64 = 2;
/// Actions with fewer operations are ignored.
const ACTION_TRIES_MIN: u64 = 50;

pub(crate) fn judge(run: &Recording) -> Results {
    let Recording { setup, events, faults, evidence } = run;
    let keys_move = setup.nemeses().contains(&Nemesis::Grow);
    let Checked { mut anomalies, mut unknown } = checker::check(setup.workload, keys_move, events);
    let evidence = evidence.clone().unwrap_or_else(|| {
        unknown.push("the run was interrupted".into());
        let healed = events.last().map_or(0, |event| event.time);
        Evidence { healed, ..Evidence::default() }
    });
    anomalies.extend_from_slice(&evidence.anomalies);

    let gaps = Gaps::new(events, evidence.healed);
    anomalies.extend(gaps.stalls(&deadlines::prolonged_by_dns(faults)));
    let (excused, unexcused) = deadlines::check(run);
    anomalies.extend(unexcused);

    let mut actions: BTreeMap<Action, Counts> = BTreeMap::new();
    let mut counts = Counts::default();
    for event in events.iter().filter(|event| event.action != Action::FinalRead) {
        counts.add(event.stage);
        actions.entry(event.action).or_default().add(event.stage);
    }

    let mut void = [quiet(counts, &actions, events), harmless(setup, faults)].concat();

    let mut bursts = None;
    if setup.workload == Workload::Resend {
        let (figures, dropped) = bursts::check(run, &evidence.disruptions);
        anomalies.extend(dropped);
        void.extend(bursts::unproven(setup, &figures));
        bursts = Some(figures);
    }

    let mut recoveries = Vec::new();
    if setup.workload == Workload::HotKeys {
        let (measured, collapses) = recovery::check(run, &evidence);
        anomalies.extend(collapses);
        void.extend(recovery::unproven(run, &measured));
        recoveries = measured;
    }

    let (verdict, reasons) = if !anomalies.is_empty() {
        (Verdict::Anomaly, Vec::new())
    } else if !unknown.is_empty() {
        (Verdict::Unknown, unknown)
    } else if !void.is_empty() {
        (Verdict::Void, void)
    } else {
        (Verdict::Valid, Vec::new())
    };

    Results {
        setup: setup.clone(),
        verdict,
        reasons,
        counts,
        faults: figures(faults, &gaps),
        longest_gap_ms: gaps.longest_ms(),
        recovered_ms: evidence.recovered_ms,
        excused,
        watches: watches(events),
        bursts,
        recoveries,
        anomalies,
    }
}

/// The reasons why the clients' operations prove too little.
fn quiet(counts: Counts, actions: &BTreeMap<Action, Counts>, events: &[Event]) -> Vec<String> {
    let mut reasons = Vec::new();
    let total = counts.total();
    if total == 0 || counts.ok * 100 < total * OK_PERCENT_MIN {
        reasons.push(format!("only {} of {total} operations succeeded", counts.ok));
    }
    for (action, counts) in actions {
        let total = counts.total();
        if total >= ACTION_TRIES_MIN && counts.ok * 100 < total * ACTION_OK_PERCENT_MIN {
            let name = name_of(action);
            reasons.push(format!("only {} of {total} operations {name} succeeded", counts.ok));
        }
    }

    // A stale read that does not say how stale it may be promises nothing.
    let is_stale = |event: &&Event| (event.action, event.stage) == (Action::StaleRead, Stage::Ok);
    let stale: Vec<&Event> = events.iter().filter(is_stale).collect();
    let dated = stale.iter().filter(|event| event.lag_ms.is_some()).count();
    if stale.len() as u64 >= ACTION_TRIES_MIN && dated < stale.len() / 2 {
        reasons.push(format!("only {dated} of {} stale reads told their lag", stale.len()));
    }

    let written = events.iter().filter(|event| event.action.writes_its_key());
    let mut unread: BTreeSet<&str> = written.map(|event| &*event.key).collect();
    for event in events {
        if (event.action, event.stage) == (Action::FinalRead, Stage::Ok) {
            unread.remove(&*event.key);
        }
    }
    if !unread.is_empty() {
        reasons.push(format!("{} keys could not be read at the end", unread.len()));
    }
    reasons
}

/// The reasons why the faults prove too little.
fn harmless(setup: &Setup, faults: &[Fault]) -> Vec<String> {
    // Every nemesis on the command line must have had an effect, and so must each one that `mix`
    // has chosen. In a mix, clocks are an exception, because not every machine has libfaketime, and
    // so are faults that another one disturbed.
    let named = setup.nemesis.iter().filter(|one| !matches!(one, Nemesis::Mix | Nemesis::None));
    let mut effects: BTreeMap<Nemesis, bool> = named.map(|nemesis| (*nemesis, false)).collect();
    for fault in faults {
        let Fault { nemesis, effect, .. } = fault;
        let no_clock = (*nemesis, *effect) == (Nemesis::Clock, Effect::Skipped);
        let left_out = no_clock || is_disturbed(fault, faults);
        if !left_out || effects.contains_key(nemesis) {
            *effects.entry(*nemesis).or_default() |= *effect == Effect::Observed;
        }
    }

    let mut reasons: Vec<String> = effects
        .iter()
        .filter(|(_, observed)| !**observed)
        .map(|(nemesis, _)| format!("no fault of {} had an effect", name_of(nemesis)))
        .collect();
    if effects.is_empty() && !setup.nemeses().is_empty() {
        reasons.push("nothing was broken".into());
    }

    let is_left_out =
        |fault: &&Fault| (fault.nemesis, fault.effect) == (Nemesis::Upgrade, Effect::Unobserved);
    if let Some(step) = faults.iter().find(is_left_out) {
        reasons.push(format!("the upgrade ended before the step: {}", step.what));
    }

    let mut of_leaders = faults.iter().filter(|fault| fault.leader).peekable();
    if of_leaders.peek().is_some() && of_leaders.all(|fault| fault.failover_ms.is_none()) {
        reasons.push("no leader was replaced".into());
    }
    reasons
}

/// Whether the effect of a fault could not be seen because another fault struck the same group. For
/// example, a leader that is cut off is not replaced while the other replicas restart.
fn is_disturbed(fault: &Fault, faults: &[Fault]) -> bool {
    let disturbs = |other: &Fault| {
        other.nemesis != fault.nemesis
            && other.effect == Effect::Observed
            && (other.group.is_none() || other.group == fault.group)
            && (other.begin < fault.end && fault.begin < other.end)
    };
    fault.effect == Effect::Unobserved && faults.iter().any(disturbs)
}

fn figures(faults: &[Fault], gaps: &Gaps) -> BTreeMap<Nemesis, FaultFigures> {
    let mut figures: BTreeMap<Nemesis, FaultFigures> = BTreeMap::new();
    for fault in faults {
        let figures = figures.entry(fault.nemesis).or_default();
        match fault.effect {
            Effect::Observed => figures.observed += 1,
            Effect::Unobserved => figures.unobserved += 1,
            Effect::Skipped => {
                figures.skipped += 1;
                continue;
            }
        }

        let gap = gaps.longest_during(fault);
        figures.gaps_ms.push(gap);
        figures.leader_gaps_ms.extend(fault.leader.then_some(gap));
        figures.failovers_ms.extend(fault.failover_ms);
    }

    for FaultFigures { gaps_ms, leader_gaps_ms, failovers_ms, .. } in figures.values_mut() {
        for figures in [gaps_ms, leader_gaps_ms, failovers_ms] {
            figures.sort_unstable();
        }
    }
    figures
}

fn watches(events: &[Event]) -> Option<WatchFigures> {
    let mut figures = WatchFigures::default();
    let mut watchers = BTreeSet::new();
    for event in events.iter().filter(|event| event.stage == Stage::Ok) {
        match (event.action, &event.value) {
            (Action::WatchStart, _) if watchers.insert(event.process) => figures.watchers += 1,
            (Action::WatchStart, _) => figures.restarted += 1,
            (Action::WatchResume, _) => figures.resumed += 1,
            (_, Value::Changes(changes)) => figures.changes += changes.len() as u64,
            _ => {}
        }
    }
    (figures.watchers > 0).then_some(figures)
}
