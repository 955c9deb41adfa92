//! The top of the page: the verdict, how to repeat the run, figures, and lists of anomalies and
//! faults.

use checker::names::name_of;
use maud::{Markup, html};

use crate::model::results::{Results, Verdict};
use crate::model::setup::Setup;
use crate::page::TIMELINES_MAX;
use crate::page::format::{clip, grouped, milliseconds, spread};

/// Anomalies in the list.
const LISTED_MAX: usize = 50;
/// Characters of an anomaly or of a reason.
pub(super) const DETAIL_CHARS_MAX: usize = 600;

pub(super) fn title(results: &Results) -> String {
    let Setup { workload, .. } = &results.setup;
    let nemeses = results.setup.nemesis_names(", ");
    format!("{:?}: {} under {nemeses}", results.verdict, name_of(workload))
}

pub(super) fn head(results: &Results) -> Markup {
    let meaning = match results.verdict {
        Verdict::Valid => "Every promise was kept, and enough happened to say so.",
        Verdict::Anomaly => "A promise was broken.",
        Verdict::Unknown => "A checker reached its step limit, or the run was interrupted.",
        Verdict::Void => "Too little happened to prove anything.",
    };

    html! {
        header class=(name_of(&results.verdict)) {
            p.project { "SageDB fault injection" }
            h1 { (format!("{:?}", results.verdict)) }
            p.meaning { (meaning) " Model: " (results.setup.workload.model()) "." }
            @for reason in results.reasons.iter().take(LISTED_MAX) {
                p.reason { (clip(reason, DETAIL_CHARS_MAX)) }
            }
        }
        section.facts { (setup(&results.setup)) (figures(results)) }
        @if !results.anomalies.is_empty() { (anomalies(results)) }
        @if !results.faults.is_empty() { (faults(results)) }
    }
}

fn setup(setup: &Setup) -> Markup {
    let Setup { groups, replicas, coordinators, clients, seed, .. } = setup;
    html! {
        dl.setup {
            div { dt { "Workload" } dd { (setup.workload_options()) } }
            div { dt { "Faults" } dd { (setup.nemesis_names(", ")) } }
            div { dt { "Cluster" } dd {
                @if let Some(coordinators) = coordinators {
                    (groups) " × " (replicas) " replicas, " (coordinators) " coordinators"
                } @else {
                    (replicas) " nodes, " (groups) " groups"
                }
            } }
            div { dt { "Clients" } dd { (clients) } }
            div { dt { "Duration" } dd { (format!("{:?}", setup.duration)) } }
            div { dt { "Seed" } dd { (seed) } }
        }
        pre.command { code { (setup.command_line()) } }
    }
}

fn figures(results: &Results) -> Markup {
    let counts = results.counts;
    let total = counts.total();
    let percent = |part: u64| {
        let tenths = part * 1_000 / total.max(1);
        format!("{}.{} %", tenths / 10, tenths % 10)
    };
    let rate = u128::from(total) * 1_000 / results.setup.duration.as_millis().max(1);
    let observed: u64 = results.faults.values().map(|figures| figures.observed).sum();
    let recovered = results.recovered_ms.map_or_else(|| "never".into(), milliseconds);

    let mut tiles = vec![
        ("Operations", grouped(total), format!("{}/s", grouped(rate))),
        ("Succeeded", percent(counts.ok), grouped(counts.ok)),
        ("Failed", percent(counts.failed), grouped(counts.failed)),
        ("Unknown outcome", percent(counts.unknown), grouped(counts.unknown)),
        ("Faults", grouped(observed), "with an effect".into()),
        ("Longest gap", milliseconds(results.longest_gap_ms), "without a write".into()),
        ("Recovered in", recovered, "after healing".into()),
    ];

    if results.excused > 0 {
        let excused = grouped(results.excused);
        tiles.push(("Excused errors", excused, "while a group could not serve".into()));
    }
    if let Some(watches) = results.watches {
        let restarts = format!("{} resumed, {} restarted", watches.resumed, watches.restarted);
        tiles.push(("Changes", grouped(watches.changes), "received by watchers".into()));
        tiles.push(("Watchers", grouped(watches.watchers), restarts));
    }

    html! {
        dl.tiles {
            @for (name, figure, more) in tiles {
                div { dt { (name) } dd { strong { (figure) } span { (more) } } }
            }
        }
    }
}

fn anomalies(results: &Results) -> Markup {
    let more = results.anomalies.len().saturating_sub(LISTED_MAX);
    html! {
        section {
            h2 { "Anomalies (" (grouped(results.anomalies.len())) ")" }
            ol.anomalies {
                @for (at, anomaly) in results.anomalies.iter().take(LISTED_MAX).enumerate() {
                    @let text = clip(&anomaly.to_string(), DETAIL_CHARS_MAX);
                    li {
                        @if at < TIMELINES_MAX { a href={ "#anomaly-" (at + 1) } { (text) } }
                        @else { (text) }
                    }
                }
            }
            @if more > 0 { p.note { "and " (grouped(more)) " more, in results.json" } }
        }
    }
}

fn faults(results: &Results) -> Markup {
    html! {
        section {
            h2 { "Faults" }
            div.scroll { table.figures {
                thead { tr {
                    th { "Nemesis" } th.number { "Had an effect" } th.number { "Skipped" }
                    th.number { "Effect not seen" }
                    th.number { "Next leader after" } th.number { "Gap without a write" }
                } }
                tbody { @for (nemesis, figures) in &results.faults {
                    tr {
                        th data-kind=(name_of(nemesis)) { (name_of(nemesis)) }
                        td.number { (grouped(figures.observed)) }
                        td.number { (grouped(figures.skipped)) }
                        td.number { (grouped(figures.unobserved)) }
                        td.number { (spread(&figures.failovers_ms)) }
                        td.number { (spread(&figures.gaps_ms)) }
                    }
                } }
            } }
            p.note { "Times are median / longest, over all faults of a nemesis." }
        }
    }
}
