//! The evidence for an anomaly: a timeline of its operations and their neighbours, and a table of
//! its operations.

use std::collections::BTreeSet;
use std::time::Duration;

use checker::anomaly::Anomaly;
use checker::event::{Operation, Stage};
use checker::names::name_of;
use maud::{Markup, html};
use serde::Serialize;

use crate::page::format::{clip, grouped, value};
use crate::page::head::DETAIL_CHARS_MAX;

const BARS_MAX: usize = 40;
/// Operations on the same key that are shown before and after each one that shows the anomaly.
const NEIGHBOURS: usize = 4;
/// Operations on the same key that are shown if the anomaly names none.
const LAST: usize = 20;
const ROWS_MAX: usize = 200;
const LABEL_CHARS_MAX: usize = 40;
const CELL_CHARS_MAX: usize = 1_000;

/// An operation in a timeline.
#[derive(Serialize)]
pub(super) struct Bar<'a> {
    process: u32,
    label: String,
    outcome: Stage,
    /// Whether it is one of those that show the anomaly.
    hit: bool,
    /// The positions of its events in the history.
    begin_at: usize,
    end_at: Option<usize>,
    /// When they happened, in microseconds.
    begin: u64,
    end: Option<u64>,
    node: &'a str,
    version: Option<u64>,
    error: Option<&'a str>,
}

/// The operations that show an anomaly, by number. It may name either of their events.
fn hits(anomaly: &Anomaly, operations: &[Operation<'_>]) -> Vec<usize> {
    let events: BTreeSet<usize> = anomaly.events.iter().copied().collect();
    let is_hit = |at: &usize| operations[*at].positions().any(|event| events.contains(&event));
    (0..operations.len()).filter(is_hit).collect()
}

/// The timeline of an anomaly, in order.
pub(super) fn bars<'a>(anomaly: &Anomaly, operations: &[Operation<'a>]) -> Vec<Bar<'a>> {
    let hits = hits(anomaly, operations);
    let has_key = |at: &usize| operations[*at].invocation.key == anomaly.key;
    let of_key: Vec<usize> = (0..operations.len()).filter(has_key).collect();

    let mut shown: BTreeSet<usize> = hits.iter().copied().take(BARS_MAX).collect();
    if hits.is_empty() {
        shown.extend(of_key.iter().rev().take(LAST));
    }

    for hit in &hits {
        let place = of_key.partition_point(|at| at < hit);
        let neighbours = of_key.iter().skip(place.saturating_sub(NEIGHBOURS));
        for at in neighbours.take(2 * NEIGHBOURS + 1) {
            if shown.len() < BARS_MAX {
                shown.insert(*at);
            }
        }
    }

    shown.into_iter().map(|at| bar(&operations[at], hits.contains(&at))).collect()
}

fn bar<'a>(operation: &Operation<'a>, hit: bool) -> Bar<'a> {
    let invocation = operation.invocation;
    let last = operation.last_event();
    Bar {
        process: invocation.process,
        label: format!(
            "{} {}",
            name_of(&invocation.action),
            clip(&value(operation), LABEL_CHARS_MAX)
        ),
        outcome: operation.stage(),
        hit,
        begin_at: operation.invoked_at,
        end_at: operation.completion.map(|(at, _)| at),
        begin: invocation.time / 1_000,
        end: operation.completion.map(|(_, event)| event.time / 1_000),
        node: &last.node,
        version: last.version,
        error: last.error.as_deref(),
    }
}

/// The section of the `at`-th anomaly.
pub(super) fn evidence(at: usize, anomaly: &Anomaly, operations: &[Operation<'_>]) -> Markup {
    let hits = hits(anomaly, operations);
    let more = hits.len().saturating_sub(ROWS_MAX);
    html! {
        section id={ "anomaly-" (at + 1) } {
            h2 { "Anomaly " (at + 1) }
            p.claim { (clip(&anomaly.to_string(), DETAIL_CHARS_MAX)) }
            @if hits.is_empty() {
                p.note { "The checker names no operations. The last ones on the key are drawn." }
            }
            div.legend data-legend {}
            div.scroll { div.timeline data-timeline=(at) {} }
            p.note {
                "Operations on this key, from invocation to completion. Those that show the anomaly are \
                framed, and a dashed line means that the operation may take effect at any later time. \
                Not to scale; a long timeline continues to the right."
            }
            @if !hits.is_empty() {
                h3 { "The operations that show it" }
                div.scroll { table.operations {
                    thead { tr {
                        th.number { "Invoked" } th.number { "Took" } th.number { "Process" }
                        th { "Server" } th { "Operation" } th { "Value" } th { "Outcome" }
                        th.number { "Version" } th { "Error" }
                    } }
                    tbody { @for at in hits.iter().take(ROWS_MAX) { (row(&operations[*at])) } }
                } }
                @if more > 0 { p.note { "and " (grouped(more)) " more" } }
            }
        }
    }
}

fn row(operation: &Operation<'_>) -> Markup {
    let invocation = operation.invocation;
    let last = operation.last_event();
    let outcome = name_of(&operation.stage());
    let took = last.time.saturating_sub(invocation.time);
    html! {
        tr {
            td.number { (format!("{:.6?}", Duration::from_nanos(invocation.time))) }
            td.number {
                @if operation.completion.is_some() { (format!("{:.3?}", Duration::from_nanos(took))) }
                @else { "no end" }
            }
            td.number { (invocation.process) }
            td { (last.node) }
            td { (name_of(&invocation.action)) }
            td.value { (clip(&value(operation), CELL_CHARS_MAX)) }
            td class=(outcome) { (outcome) }
            td.number { @if let Some(version) = last.version { (version) } }
            td.error {
                @if let Some(error) = &last.error { (clip(error, CELL_CHARS_MAX)) }
                @if let Some(lag) = last.lag_ms { " lag " (lag) " ms" }
            }
        }
    }
}
