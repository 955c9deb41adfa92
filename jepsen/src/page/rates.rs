//! Operations per second and quantiles of their latency, over time.

use std::collections::BTreeMap;

use checker::event::{Action, Operation, Stage};
use serde::Serialize;

use crate::page::points::latency;

/// The approximate number of steps of a run.
const STEPS: u64 = 300;
/// Possible lengths of a step, in milliseconds.
const STEP_MS: [u64; 9] = [100, 200, 500, 1_000, 2_000, 5_000, 10_000, 30_000, 60_000];

/// What happened in each step of a run.
#[derive(Serialize)]
pub(super) struct Rates {
    step_ms: u64,
    /// Successful operations.
    ok: BTreeMap<Action, Vec<u64>>,
    fail: Vec<u64>,
    info: Vec<u64>,
    /// Latency of successful operations, in microseconds.
    p50: Vec<Option<u64>>,
    p99: Vec<Option<u64>>,
}

/// Counts operations by the step in which they completed.
pub(super) fn rates(operations: &[Operation<'_>], last: u64) -> Rates {
    let last_ms = last / 1_000_000;
    let step_ms = STEP_MS.into_iter().find(|step| last_ms / step <= STEPS);
    let step_ms = step_ms.unwrap_or(last_ms / STEPS);
    let steps = usize::try_from(last_ms / step_ms + 1).expect("about as many as `STEPS`");

    let mut ok: BTreeMap<Action, Vec<u64>> = BTreeMap::new();
    let mut fail = vec![0; steps];
    let mut info = vec![0; steps];
    let mut latencies: Vec<Vec<u64>> = vec![Vec::new(); steps];
    for operation in operations {
        let latency = latency(operation, last);
        let at = (operation.invocation.time + latency) / 1_000_000 / step_ms;
        let at = usize::try_from(at).unwrap_or(steps).min(steps - 1);
        match operation.stage() {
            Stage::Ok => {
                ok.entry(operation.invocation.action).or_insert_with(|| vec![0; steps])[at] += 1;
                latencies[at].push(latency / 1_000);
            }
            Stage::Fail => fail[at] += 1,
            Stage::Info | Stage::Invoke => info[at] += 1,
        }
    }

    for step in &mut latencies {
        step.sort_unstable();
    }
    let quantile = |percent: usize| {
        latencies.iter().map(|step| step.get(step.len() * percent / 100).copied()).collect()
    };
    Rates { step_ms, ok, fail, info, p50: quantile(50), p99: quantile(99) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use checker::event::{Event, NS_PER_MS, operations};
    use checker::notation::event;
    use checker::value::Value;

    #[test]
    fn operations_count_where_they_complete() {
        let ends = [(10, Stage::Ok), (150, Stage::Ok), (190, Stage::Fail), (250, Stage::Info)];
        let write = |(process, (end, stage)): (u32, (u64, Stage))| {
            let at = |time, stage| event(time, process, stage, Action::Write, Value::Number(1));
            [at(0, Stage::Invoke), at(end * NS_PER_MS, stage)]
        };
        let events: Vec<Event> = (0..).zip(ends).flat_map(write).collect();
        let rates = rates(&operations(&events), 250 * NS_PER_MS);
        assert_eq!((rates.step_ms, &rates.ok[&Action::Write]), (100, &vec![1, 1, 0]));
        assert_eq!((rates.fail, rates.info), (vec![0, 1, 0], vec![0, 0, 1]));
        assert_eq!(rates.p99, [Some(10_000), Some(150_000), None]);
    }
}
