//! One point for each operation: when it was invoked and how long it took.
//!
//! A browser can't show millions of points. So the page has an even selection of the fast
//! successful operations, and all failed, unknown and slow ones unless there are very many.

use checker::event::{Action, Operation, Stage};
use serde::Serialize;

use crate::page::format::{clip, value};

/// Limits the ordinary points, and separately the others.
const POINTS_MAX: usize = 30_000;
/// One successful operation in this many counts as slow.
const SLOW_ONE_IN: usize = 100;
const VALUE_CHARS_MAX: usize = 24;
const ERROR_CHARS_MAX: usize = 80;

/// An operation as the scripts read it, without field names to keep the page small: when it was
/// invoked and how long it took, in microseconds, how it completed, and what it was.
#[derive(Serialize)]
pub(super) struct Point<'a>(u64, u64, Stage, Action, u32, &'a str, &'a str, String, String);

/// Selects points; an operation that never completed lasts until `last`.
pub(super) fn points<'a>(operations: &[Operation<'a>], last: u64) -> Vec<Point<'a>> {
    let selected = select(operations, last);
    selected.into_iter().map(|at| point(&operations[at], last)).collect()
}

fn point<'a>(operation: &Operation<'a>, last: u64) -> Point<'a> {
    let invocation = operation.invocation;
    let end = operation.last_event();
    let error = end.error.as_deref().unwrap_or_default();
    Point(
        invocation.time / 1_000,
        latency(operation, last) / 1_000,
        operation.stage(),
        invocation.action,
        invocation.process,
        &invocation.key,
        &end.node,
        clip(&value(operation), VALUE_CHARS_MAX),
        clip(error, ERROR_CHARS_MAX),
    )
}

/// How long an operation took, in nanoseconds.
pub(super) fn latency(operation: &Operation<'_>, last: u64) -> u64 {
    let end = operation.completion.map_or(last, |(_, event)| event.time);
    end.saturating_sub(operation.invocation.time)
}

fn select(operations: &[Operation<'_>], last: u64) -> Vec<usize> {
    let is_ok = |operation: &&Operation<'_>| operation.stage() == Stage::Ok;
    let mut latencies: Vec<u64> =
        operations.iter().filter(is_ok).map(|operation| latency(operation, last)).collect();
    latencies.sort_unstable();
    let slow = latencies.len() - latencies.len() / SLOW_ONE_IN;
    let slow = latencies.get(slow).copied().unwrap_or(u64::MAX);

    let (ordinary, others): (Vec<usize>, Vec<usize>) = (0..operations.len())
        .partition(|at| is_ok(&&operations[*at]) && latency(&operations[*at], last) < slow);

    let thin = |all: Vec<usize>| {
        let shown = all.len().min(POINTS_MAX);
        (0..shown).map(move |at| all[at * all.len() / shown])
    };
    let mut selected: Vec<usize> = thin(ordinary).chain(thin(others)).collect();
    selected.sort_unstable();
    selected
}

#[cfg(test)]
mod tests {
    use super::*;
    use checker::event::{Event, operations};
    use checker::notation::event;
    use checker::value::Value;

    #[test]
    fn what_is_slow_or_failed_is_never_left_out() {
        let history = |number: u32| {
            let (stage, took) = match number % 1_000 {
                3 => (Stage::Fail, 10_000),
                4 => (Stage::Info, 10_000),
                5 => (Stage::Ok, 999_000_000),
                _ => (Stage::Ok, 1_000_000 + u64::from(number)),
            };
            let time = u64::from(number) * 1_000_000;
            let at = |time, stage| event(time, number, stage, Action::Write, Value::Number(1));
            [at(time, Stage::Invoke), at(time + took, stage)]
        };
        let events: Vec<Event> = (0..100_000).flat_map(history).collect();
        let points = points(&operations(&events), 0);
        assert!((POINTS_MAX..POINTS_MAX + 2_000).contains(&points.len()), "{}", points.len());
        let count = |stage| points.iter().filter(|point| point.2 == stage).count();
        assert_eq!((count(Stage::Fail), count(Stage::Info)), (100, 100));
        assert_eq!(points.iter().filter(|point| point.1 > 900_000).count(), 100);
    }
}
