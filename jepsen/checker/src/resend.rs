//! Checks the workloads with impatient clients. In `resend`, each key has one writer.
//!
//! A client that resends writes rising numbers, and reads the previous number with each write. It
//! may read its own number, from an earlier attempt, but none below an acknowledged one.
//!
//! A patient client increments a counter. The count is exact, except that each increment with an
//! unknown outcome may take effect once, at any later time.
//!
//! A client that sends and closes has a new counter for each burst. Whether a burst may be dropped
//! depends on the faults, so the harness judges that.

use std::collections::BTreeSet;

use crate::Keys;
use crate::anomaly::{Anomaly, Kind};
use crate::event::{Action, Operation, Stage};
use crate::names::{BURST_PREFIX, COUNTER_PREFIX};
use crate::value::Value;

pub(super) fn check(keys: &Keys<'_>) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for (key, operations) in keys {
        let check = if key.starts_with(COUNTER_PREFIX) {
            check_counter
        } else if key.starts_with(BURST_PREFIX) {
            check_burst
        } else {
            check_rising
        };
        anomalies.extend(check(key, operations));
    }
    anomalies
}

fn check_rising(key: &str, operations: &[Operation<'_>]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut sent = 0;
    let mut acknowledged = 0;
    for operation in operations {
        sent = sent.max(operation.invocation.value.number());
        let Some((_, event)) = operation.ok() else { continue };
        let mut report =
            |kind, detail| anomalies.push(Anomaly::new(kind, key, detail, operation.positions()));

        match event.value {
            Value::Cas { from: found, .. } | Value::Number(found) if found <= sent => {
                if found < acknowledged {
                    let detail = format!("found {found} after {acknowledged} was acknowledged");
                    report(Kind::LostWrite, detail);
                }
            }
            _ => report(Kind::ForeignValue, format!("{} with {sent} sent last", event.value)),
        }

        if event.action == Action::Swap {
            acknowledged = event.value.number();
        }
    }
    anomalies
}

fn check_counter(key: &str, operations: &[Operation<'_>]) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    let mut count = 0;
    // The increments that may still take effect.
    let mut unknown = 0;
    for operation in operations {
        let added = u64::from(operation.invocation.action == Action::Increment);
        if operation.stage() == Stage::Info {
            unknown += added;
        }
        let Some((_, event)) = operation.ok() else { continue };

        let expected = count + added;
        count = event.value.number();
        if (expected..=expected + unknown).contains(&count) {
            unknown -= count - expected;
            continue;
        }

        let kind = if count < expected { Kind::LostWrite } else { Kind::AppliedTwice };
        let detail = format!("{} instead of {expected}, with {unknown} unknown", event.value);
        anomalies.push(Anomaly::new(kind, key, detail, operation.positions()));
    }
    anomalies
}

/// The count of a burst never falls, and never exceeds what was sent.
fn check_burst(key: &str, operations: &[Operation<'_>]) -> Vec<Anomaly> {
    let Some((burst, reads)) = operations.split_first() else { return Vec::new() };
    let sent = burst.invocation.value.number();

    let mut anomalies = Vec::new();
    let mut seen = 0;
    for (at, event) in reads.iter().filter_map(Operation::ok) {
        let count = event.value.number();
        if !(seen..=sent).contains(&count) {
            let kind = if count < seen { Kind::LostWrite } else { Kind::AppliedTwice };
            let detail = format!("{} after {seen} was read, with {sent} sent", event.value);
            anomalies.push(Anomaly::new(kind, key, detail, [burst.invoked_at, at]));
        }
        seen = count;
    }
    anomalies
}

/// Each transaction increments all keys, whichever its events name. So no count is acknowledged
/// twice, and the final counts include all acknowledged transactions.
pub(super) fn check_hot_keys(keys: &Keys<'_>) -> Vec<Anomaly> {
    let (increments, reads): (Vec<&Operation<'_>>, Vec<_>) =
        keys.values().flatten().partition(|operation| operation.invocation.action.is_write());

    let mut anomalies = Vec::new();
    let mut counts = BTreeSet::new();
    for (at, event) in increments.iter().copied().filter_map(Operation::ok) {
        if !counts.insert(event.value.number()) {
            let detail = format!("two transactions have counted to {}", event.value);
            anomalies.push(Anomaly::new(Kind::LostWrite, &event.key, detail, [at]));
        }
    }

    let highest = counts.last().copied().unwrap_or(0);
    let sent = increments.len() as u64;
    for (at, event) in reads.into_iter().filter_map(Operation::ok) {
        let count = event.value.number();
        if !(highest..=sent).contains(&count) {
            let kind = if count < highest { Kind::LostWrite } else { Kind::AppliedTwice };
            let detail = format!("{count} after {highest} was acknowledged, with {sent} sent");
            anomalies.push(Anomaly::new(kind, &event.key, detail, [at]));
        }
    }
    anomalies
}

#[cfg(test)]
mod tests {
    use crate::anomaly::Kind;
    use crate::notation::history;
    use crate::{Workload, check};

    fn kinds(key: &str, steps: &str) -> Vec<Kind> {
        let steps: Vec<String> = steps.split(' ').map(|step| format!("{key}/{step}")).collect();
        let found = check(Workload::Resend, false, &history(&steps.join(" "))).anomalies;
        found.iter().map(|anomaly| anomaly.kind).collect()
    }

    #[test]
    fn no_reply_is_below_an_acknowledged_number() {
        for (steps, expected) in [
            ("g0>1 g1>2 f2", None),
            // Two attempts of one write took effect, in time.
            ("g0>1 g2>2 g2>3 f3", None),
            ("g0>1 g2? g1>3 g4? f4", None),
            ("g0>1 g1>2 g1>3 f3", Some(Kind::LostWrite)),
            ("g0>1 g1>2 f1", Some(Kind::LostWrite)),
            ("g1? g0>2 g1>3", Some(Kind::LostWrite)),
            ("g0>1 g3>2", Some(Kind::ForeignValue)),
            ("g0>1 f*", Some(Kind::ForeignValue)),
        ] {
            assert_eq!(kinds("rising-0", steps), Vec::from_iter(expected), "{steps}");
        }
    }

    #[test]
    fn a_burst_is_neither_doubled_nor_taken_back() {
        for (steps, expected) in [
            ("b3 r3 f3", None),
            ("b3 r0 f2", None),
            ("b3 r3 f2", Some(Kind::LostWrite)),
            ("b3? f4", Some(Kind::AppliedTwice)),
        ] {
            assert_eq!(kinds("burst-0", steps), Vec::from_iter(expected), "{steps}");
        }
    }

    #[test]
    fn hot_keys_count_each_transaction_once() {
        for (steps, expected) in [
            ("a/i1 b/i2 a/i? a/f3 b/f3", None),
            ("a/i1 b/i1", Some(Kind::LostWrite)),
            ("a/i1 b/i2 a/f1", Some(Kind::LostWrite)),
            ("a/i1 b/i? a/f3", Some(Kind::AppliedTwice)),
        ] {
            let found = check(Workload::HotKeys, false, &history(steps)).anomalies;
            assert_eq!(found.first().map(|anomaly| anomaly.kind), expected, "{steps}");
        }
    }

    #[test]
    fn a_count_is_exact_apart_from_unknown_outcomes() {
        for (steps, expected) in [
            ("i1 i- i2 f2", None),
            ("i1 i? i2 f2", None),
            ("i1 i? i2 i4 i? f5", None),
            ("i1 i1", Some(Kind::LostWrite)),
            ("i1 i2 f1", Some(Kind::LostWrite)),
            ("i1 i3", Some(Kind::AppliedTwice)),
            ("i1 i- i3", Some(Kind::AppliedTwice)),
            ("i1 i? i3 f4", Some(Kind::AppliedTwice)),
        ] {
            assert_eq!(kinds("counter-0", steps), Vec::from_iter(expected), "{steps}");
        }
    }
}
