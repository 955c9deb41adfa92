//! What the harness prints: a line a second during a run, and a summary after it.

use std::time::Duration;

use checker::event::Counts;
use checker::names::name_of;

use crate::model::results::{
    FaultFigures, Recovery, Results, Verdict, WatchFigures, median_and_longest,
};

/// Anomalies that are printed.
const SHOWN_MAX: usize = 10;

#[expect(clippy::print_stdout, reason = "the harness speaks to people")]
pub(crate) fn say(text: &str) {
    println!("{text}");
}

pub(crate) fn summary(results: &Results) -> String {
    let mut lines = Vec::new();
    let mut line = |name: &str, text: String| lines.push(format!("{name:<11} {text}"));
    for anomaly in results.anomalies.iter().take(SHOWN_MAX) {
        line("anomaly", anomaly.to_string());
    }
    if results.anomalies.len() > SHOWN_MAX {
        line("", format!("and {} more", results.anomalies.len() - SHOWN_MAX));
    }

    let Counts { ok, failed, unknown } = results.counts;
    line("operations", format!("{ok} ok, {failed} failed, {unknown} with unknown outcome"));

    for (nemesis, figures) in &results.faults {
        let FaultFigures { observed, skipped, unobserved, .. } = figures;
        let nemesis = name_of(nemesis);
        let effects =
            format!("{observed} faults, {skipped} skipped, {unobserved} without visible effect");
        line(&nemesis, effects);
        let times = [
            ("writes stopped for", &figures.gaps_ms),
            ("where a leader was struck, for", &figures.leader_gaps_ms),
            ("next leader after", &figures.failovers_ms),
        ];
        for (what, times) in times {
            if let Some((median, longest)) = median_and_longest(times) {
                line("", format!("{what} {median} ms (median), {longest} ms (longest)"));
            }
        }
    }

    line("longest gap", format!("{} ms without an acknowledged write", results.longest_gap_ms));
    if let Some(recovered) = results.recovered_ms {
        line("recovered", format!("{recovered} ms after healing"));
    }
    if results.excused > 0 {
        line("excused", format!("{} errors, while a group could not serve", results.excused));
    }
    if let Some(WatchFigures { watchers, changes, resumed, restarted }) = results.watches {
        let moves = format!("{resumed} times resumed, {restarted} times restarted");
        line("watches", format!("{watchers} watchers received {changes} changes; {moves}"));
    }

    if let Some(bursts) = &results.bursts {
        line(
            "bursts",
            format!("{} checked, with {} writes", bursts.checked, bursts.checked_writes),
        );
        for (nemesis, count) in &bursts.checked_under {
            line("", format!("{count} of them under {}", name_of(nemesis)));
        }
        let incomplete = bursts.excused_incomplete;
        line("", format!("{} excused, of which {incomplete} are incomplete", bursts.excused));
    }
    for Recovery { nemesis, before, after } in &results.recoveries {
        line("recovery", format!("{before}/s before {}, {after}/s after", name_of(nemesis)));
    }

    let model = results.setup.workload.model();
    line("verdict", format!("{} (model: {model})", verdict(results)));
    lines.join("\n")
}

/// The verdict and its reasons in one line.
pub(crate) fn verdict(results: &Results) -> String {
    let reasons = results.reasons.join("; ");
    match results.verdict {
        Verdict::Valid => "valid".into(),
        Verdict::Anomaly => format!("{} ANOMALIES", results.anomalies.len()),
        Verdict::Unknown => format!("unknown: {reasons}"),
        Verdict::Void => format!("void: {reasons}"),
    }
}

/// One line during a run; `before` was counted a second ago.
pub(super) fn progress(
    elapsed: Duration,
    counts: Counts,
    before: Counts,
    faults: &str,
    anomalies: usize,
) -> String {
    let elapsed = elapsed.as_secs();
    let total = counts.total();
    let rate = total - before.total();
    let ok = counts.ok * 100 / total.max(1);
    format!(
        "{elapsed:>4} s  {total:>7} operations ({ok} % ok)  {rate:>5}/s  anomalies {anomalies}  {faults}"
    )
}
