//! What operators see and do: the command line, logs, metrics, starts and stops.

pub(crate) mod addresses;
pub(crate) mod bench;
pub(crate) mod cli;
mod databases;
pub(crate) mod dev;
pub(crate) mod locking;
pub(crate) mod logs;
pub(crate) mod memory_budget;
pub(crate) mod metrics;
pub(crate) mod monitoring;
pub(crate) mod self_report;
mod settings;
pub(crate) mod startup;
pub(crate) mod stopping;
