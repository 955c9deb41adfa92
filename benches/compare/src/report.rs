//! The results: a table of medians for people, and JSON with every run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use clap::ValueEnum;
use serde::Serialize;

use crate::lab::Target;
use crate::run::Run;

/// The results of a measurement. Displayed as a table in Markdown.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// Whether everything was measured.
    pub(crate) complete: bool,
    pub(crate) machine: String,
    pub(crate) versions: BTreeMap<Target, String>,
    pub(crate) runs: Vec<Run>,
    /// The results of `compare apps`, `memory` and `scale`, which have no `runs`.
    pub(crate) cells: Vec<Cell>,
    /// The unit of their figures.
    pub(crate) unit: &'static str,
}

/// The result of one workload on one setup.
#[derive(Debug, Serialize)]
pub(crate) struct Cell {
    pub(crate) workload: &'static str,
    pub(crate) setup: &'static str,
    pub(crate) figure: f64,
    pub(crate) errors: u64,
}

type Figure = fn(&Run) -> f64;

/// The columns that have the median of all rounds, and their decimals.
const MEDIANS: [(&str, usize, Figure); 6] = [
    ("seconds", 1, |run| run.event_s),
    ("operations/s", 0, |run| run.report.total.ops_per_s),
    ("p50 ms", 2, |run| run.report.total.p50_us / 1000.0),
    ("p99 ms", 2, |run| run.report.total.p99_us / 1000.0),
    ("server CPU µs/op", 1, |run| run.server_us_per_op),
    ("client CPU µs/op", 1, |run| run.client_us_per_op),
];

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        if !self.cells.is_empty() {
            return write_cells(f, self.unit, &self.cells);
        }
        let headings = MEDIANS.map(|(heading, ..)| heading).join(" | ");
        writeln!(f, "| | | {headings} | slowest ms | errors |")?;
        writeln!(f, "|---|---|{}", "--:|".repeat(MEDIANS.len() + 2))?;
        for case in distinct(self.runs.iter().map(|run| &*run.case.name)) {
            for target in Target::value_variants() {
                let runs =
                    self.runs.iter().filter(|run| (&*run.case.name, run.target) == (case, *target));
                let runs: Vec<&Run> = runs.collect();
                if runs.is_empty() {
                    continue;
                }
                write!(f, "| {case} | {target} |")?;
                for (_, decimals, figure) in MEDIANS {
                    write!(f, " {:.decimals$} |", median(runs.iter().map(|run| figure(run))))?;
                }
                let slowest = runs.iter().map(|run| run.report.total.max_us).fold(0.0, f64::max);
                let errors: u64 = runs.iter().map(|run| run.report.total.errors).sum();
                writeln!(f, " {:.0} | {errors} |", slowest / 1000.0)?;
            }
        }
        Ok(())
    }
}

/// Writes a table with a row for each workload, and a column for each setup.
fn write_cells(f: &mut Formatter<'_>, unit: &str, runs: &[Cell]) -> fmt::Result {
    let mut setups = distinct(runs.iter().map(|run| run.setup));
    setups.sort_unstable();
    writeln!(f, "| {unit} | {} |", setups.join(" | "))?;
    writeln!(f, "|---|{}", "--:|".repeat(setups.len()))?;
    for workload in distinct(runs.iter().map(|run| run.workload)) {
        write!(f, "| {workload} |")?;
        for &setup in &setups {
            let own = runs.iter().filter(|run| (run.workload, run.setup) == (workload, setup));
            if own.clone().next().is_some() {
                write!(f, " {:.0}", median(own.clone().map(|run| run.figure)))?;
            }
            match own.map(|run| run.errors).sum::<u64>() {
                0 => write!(f, " |")?,
                errors => write!(f, " ({errors} errors) |")?,
            }
        }
        writeln!(f)?;
    }
    Ok(())
}

/// Each name once, in the order of its first occurrence.
fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut seen = BTreeSet::new();
    names.filter(|name| seen.insert(*name)).collect()
}

/// The figure in the middle; the higher one if there are two.
fn median(figures: impl Iterator<Item = f64>) -> f64 {
    let mut figures: Vec<f64> = figures.collect();
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}
