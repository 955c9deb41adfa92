//! Decides from a history alone whether a guarantee was violated. Pure: no clock, no network.
//!
//! The harness checks real clusters with it, and `src/sim/` simulated ones.

#![expect(
    missing_docs,
    clippy::missing_panics_doc,
    reason = "only the harness and the simulation use this crate"
)]

pub mod anomaly;
mod bank;
mod credit;
pub mod event;
mod lists;
pub mod names;
pub mod notation;
pub mod online;
mod order;
mod parts;
mod pipelines;
mod queue;
mod register;
mod resend;
#[cfg(test)]
mod tests;
pub mod value;
mod watch;
mod wgl;

use std::collections::BTreeMap;

use clap::ValueEnum;
use serde::{Deserialize, Serialize};

use crate::anomaly::Anomaly;
use crate::event::{Event, Operation, operations};
use crate::online::Online;

/// What the clients of a run do.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Workload {
    /// Write, delete, compare-and-set and read shared keys: is each key linearizable?
    Register,
    /// Write new keys and overwrite shared ones: is every acknowledged write still there?
    Ledger,
    /// As `ledger`, mostly with stale reads: are they as fresh as they claim?
    Stale,
    /// Append to lists by conditional writes: is an update lost?
    ListAppend,
    /// Move money between accounts in transactions: are they atomic?
    Bank,
    /// Watch keys that others change: does every change arrive once and in order?
    Watch,
    /// Add jobs to queues and take them: is a job lost, or done twice?
    Queue,
    /// Time out and resend at another node, as go-redis does: does an old attempt execute late?
    Resend,
    /// Crowd two keys with cross-shard transactions, and time out: does throughput recover?
    HotKeys,
    /// Write hashes and JSON documents, and read them through an index: is a search ever stale?
    Search,
    /// Write all keys of a database together, flush it, and read any key: is a flush atomic?
    Flush,
    /// Increment and read counters in pipelines: do several shards answer like one server?
    Pipelines,
}

impl Workload {
    /// The consistency model that [`check`] holds a history of this workload to.
    pub fn model(self) -> &'static str {
        match self {
            Self::Register | Self::Ledger | Self::Search => "linearizability of each key",
            Self::Flush => "linearizability of the whole database",
            Self::Pipelines => "linearizability of each command, in the order of its connection",
            Self::Stale => "linearizability of each key, and bounded staleness of stale reads",
            Self::ListAppend | Self::Bank => "strict serializability",
            Self::Watch => "exactly-once, ordered delivery of changes",
            Self::Queue => "at-most-once delivery of jobs, or at-least-once with redelivery",
            Self::Resend => "monotonic writes",
            Self::HotKeys => "exactly-once increments",
        }
    }
}

#[derive(Clone, Debug, Default)]
pub struct Checked {
    pub anomalies: Vec<Anomaly>,
    /// What a checker could not decide, and why.
    pub unknown: Vec<String>,
}

/// Checks a history. `keys_move` says whether keys may have moved between groups.
pub fn check(workload: Workload, keys_move: bool, history: &[Event]) -> Checked {
    let mut online = Online::new(keys_move);
    for (at, event) in history.iter().enumerate() {
        online.observe(at, event);
    }

    let keys = by_key(history);
    let mut checked = match workload {
        Workload::Register
        | Workload::Ledger
        | Workload::Stale
        | Workload::Search
        | Workload::Flush => register::check(&keys),
        Workload::ListAppend => {
            let check = |parts: &[Event]| lists::check(&by_key(parts));
            let anomalies = [lists::check_sets(&keys), of_parts(history, check)].concat();
            Checked { anomalies, unknown: Vec::new() }
        }
        Workload::Bank => {
            let anomalies = keys.iter().flat_map(|(name, operations)| {
                let check = if names::is_credit_bank(name) { credit::check } else { bank::check };
                check(name, operations)
            });
            Checked { anomalies: anomalies.collect(), unknown: Vec::new() }
        }
        Workload::Queue => Checked { anomalies: queue::check(&keys), unknown: Vec::new() },
        Workload::Resend => Checked { anomalies: resend::check(&keys), unknown: Vec::new() },
        Workload::HotKeys => {
            Checked { anomalies: resend::check_hot_keys(&keys), unknown: Vec::new() }
        }
        Workload::Pipelines => {
            Checked { anomalies: Vec::from_iter(pipelines::check(history)), unknown: Vec::new() }
        }
        Workload::Watch => Checked { anomalies: watch::check(history), unknown: Vec::new() },
    };

    checked.anomalies.extend_from_slice(online.anomalies());
    // A key that is wrong by itself has a clearer name.
    if checked.anomalies.is_empty() {
        let check = |parts: &[Event]| order::check(parts).into_iter().collect();
        checked.anomalies.extend(of_parts(history, check));
    }
    checked
}

/// Checks a history with each transaction split by key.
fn of_parts(history: &[Event], check: impl Fn(&[Event]) -> Vec<Anomaly>) -> Vec<Anomaly> {
    let (places, parts): (Vec<usize>, Vec<Event>) = parts::take_apart(history).into_iter().unzip();
    let mut anomalies = check(&parts);
    for anomaly in &mut anomalies {
        anomaly.events.iter_mut().for_each(|at| *at = places[*at]);
        anomaly.events.dedup();
    }
    anomalies
}

/// The operations on each key, by invocation.
type Keys<'a> = BTreeMap<&'a str, Vec<Operation<'a>>>;

fn by_key(history: &[Event]) -> Keys<'_> {
    let mut keys = Keys::new();
    for operation in operations(history) {
        keys.entry(&operation.invocation.key).or_default().push(operation);
    }
    keys
}
