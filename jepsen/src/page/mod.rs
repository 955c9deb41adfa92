//! The report of a run: one HTML page.
//!
//! The page needs no network and no other file. Styles, data, scripts and the chart library (Apache
//! `ECharts`, in `vendor/`) are inside, and its content security policy forbids every request.
//! Keys, values and errors come from a system under attack, so they are treated as hostile:
//! templates escape them, scripts receive them in a JSON block that can't be closed from inside and
//! show them as text. Every list has a limit.

mod evidence;
mod format;
mod head;
mod points;
mod rates;
#[cfg(test)]
mod tests;

use checker::event::operations;
use maud::{DOCTYPE, PreEscaped, html};
use serde::Serialize;

use crate::model::fault::Fault;
use crate::model::recording::Recording;
use crate::model::results::Results;
use crate::page::evidence::{Bar, bars, evidence};
use crate::page::format::grouped;
use crate::page::points::{Point, points};
use crate::page::rates::{Rates, rates};

/// Apache-2.0, see `vendor/LICENSE`.
///
/// To update it, run `npm pack echarts@VERSION`, and copy `dist/echarts.min.js` and the license
/// files. Then look at a `report.html`; `jepsen planted` makes some with anomalies.
const LIBRARY: &str = include_str!("vendor/echarts.min.js");
const SCRIPTS: [&str; 2] = [include_str!("charts.js"), include_str!("timeline.js")];
const STYLE: &str = include_str!("page.css");
const POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
                      img-src data:";
/// Anomalies with a timeline and a table.
const TIMELINES_MAX: usize = 5;
const FAULTS_MAX: usize = 2_000;

/// What the scripts draw.
#[derive(Serialize)]
struct Data<'a> {
    /// The times of the last event and of the end of the attack, in microseconds.
    end: u64,
    attack_end: u64,
    points: Vec<Point<'a>>,
    rates: Rates,
    faults: &'a [Fault],
    /// The bars of each timeline.
    timelines: Vec<Vec<Bar<'a>>>,
}

pub(crate) fn render(run: &Recording, results: &Results) -> String {
    let operations = operations(&run.events);
    let last = run.events.iter().map(|event| event.time).max().unwrap_or(0);
    let anomalies = &results.anomalies[..results.anomalies.len().min(TIMELINES_MAX)];
    let attack_end = u64::try_from(run.setup.duration.as_micros()).unwrap_or(u64::MAX);

    let data = Data {
        end: last / 1_000,
        attack_end,
        points: points(&operations, last),
        rates: rates(&operations, last),
        faults: &run.faults[..run.faults.len().min(FAULTS_MAX)],
        timelines: anomalies.iter().map(|anomaly| bars(anomaly, &operations)).collect(),
    };
    let json = serde_json::to_string(&data).expect("the data have a JSON form");

    let shown = data.points.len();
    let total = operations.len();
    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta name="color-scheme" content="light dark";
                meta http-equiv="Content-Security-Policy" content=(POLICY);
                title { (head::title(results)) }
                style { (PreEscaped(STYLE)) }
            }
            body {
                main {
                    (head::head(results))
                    section {
                        h2 { "Over time" }
                        p.note {
                            "Every point is an operation: when it was invoked, and how long it took. "
                            @if shown < total {
                                (grouped(shown)) " of " (grouped(total)) " operations are shown, first of \
                                all those that were slow, failed or have an unknown outcome. "
                            }
                            "Drag the slider, or scroll with Ctrl, to zoom; click a name to hide it."
                        }
                        div #overview .chart {}
                    }
                    @for (at, anomaly) in anomalies.iter().enumerate() {
                        (evidence(at, anomaly, &operations))
                    }
                }
                footer {
                    "Drawn with Apache ECharts 6.1.0, Apache License 2.0, "
                    "© 2017–2026 The Apache Software Foundation."
                }
                // Without a `<`, no text in the data can end the script.
                script id="data" type="application/json" {
                    (PreEscaped(json.replace('<', "\\u003c")))
                }
                script { (PreEscaped(LIBRARY)) }
                @for script in SCRIPTS { script { (PreEscaped(script)) } }
            }
        }
    };
    page.into_string()
}
