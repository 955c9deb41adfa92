//! The recording of a run, and its file `history.jsonl`. Each line is a JSON object: first the
//! setup, then faults and events, last the evidence.

use std::fs::File;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::path::Path;

use anyhow::{Context, Result};
use checker::anomaly::Anomaly;
use checker::event::Event;
use serde::{Deserialize, Serialize};

use crate::model::fault::{Fault, Span};
use crate::model::setup::Setup;

/// The name of the recording in the directory of its run.
pub(crate) const HISTORY_FILE: &str = "history.jsonl";

#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Recording {
    pub(crate) setup: Setup,
    pub(crate) faults: Vec<Fault>,
    pub(crate) events: Vec<Event>,
    /// Missing if the run was interrupted.
    pub(crate) evidence: Option<Evidence>,
}

/// Observations besides the clients' operations.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Evidence {
    /// When the last fault was healed, in nanoseconds since the run started.
    pub(crate) healed: u64,
    /// The time from then until writes succeeded in every group; `None` if they never did.
    pub(crate) recovered_ms: Option<u64>,
    /// What the monitor, a nemesis or the final checks of the healed cluster found.
    pub(crate) anomalies: Vec<Anomaly>,
    #[serde(default)]
    pub(crate) disruptions: Disruptions,
}

/// What the monitor saw of the cluster, whether or not a nemesis caused it. Each list is in order.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Disruptions {
    /// When a group had no leader.
    pub(crate) leaderless: Vec<Span>,
    /// When a replica changed its term or its leader, or knew no leader.
    pub(crate) elections: Vec<Span>,
    /// When a process was slow to respond, as on an overloaded machine.
    pub(crate) hangs: Vec<Span>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Line {
    Setup(Setup),
    Fault(Fault),
    Event(Event),
    Evidence(Evidence),
}

impl Recording {
    pub(crate) fn save(&self, path: &Path) -> Result<()> {
        let Self { setup, faults, events, evidence } = self.clone();
        let lines = std::iter::once(Line::Setup(setup))
            .chain(faults.into_iter().map(Line::Fault))
            .chain(events.into_iter().map(Line::Event))
            .chain(evidence.map(Line::Evidence));
        let mut file = BufWriter::new(File::create(path)?);
        for line in lines {
            serde_json::to_writer(&mut file, &line)?;
            file.write_all(b"\n")?;
        }
        Ok(file.flush()?)
    }

    pub(crate) fn load(path: &Path) -> Result<Self> {
        let file = File::open(path).with_context(|| path.display().to_string())?;
        let mut setup = None;
        let mut faults = vec![];
        let mut events = vec![];
        let mut evidence = None;

        for (number, line) in (1..).zip(BufReader::new(file).lines()) {
            let line = serde_json::from_str(&line?).with_context(|| format!("line {number}"))?;
            match line {
                Line::Setup(line) => setup = Some(line),
                Line::Fault(line) => faults.push(line),
                Line::Event(line) => events.push(line),
                Line::Evidence(line) => evidence = Some(line),
            }
        }

        let setup = setup.context("no setup: this is not the history of a run")?;
        Ok(Self { setup, faults, events, evidence })
    }
}
