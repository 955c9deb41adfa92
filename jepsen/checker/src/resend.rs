//! Checks keys that have one writer each.
//!
//! A client that resends writes rising numbers, and reads the previous number with each write. It
//! may read its own number, from an earlier attempt, but none below an acknowledged one.
//!
//! A patient client increments a counter. The count is exact, except that each increment with an
//! unknown outcome may take effect once, at any later time.

use crate::Keys;
use crate::anomaly::{Anomaly, Kind};
use crate::event::{Action, Operation, Stage};
use crate::names::COUNTER_PREFIX;
use crate::value::Value;

pub(super) fn check(keys: &Keys<'_>) -> Vec<Anomaly> {
    let mut anomalies = Vec::new();
    for (key, operations) in keys {
        let check = if key.starts_with(COUNTER_PREFIX) { check_counter } else { check_rising };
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
