//! Shows operators the state of the cluster, changes its groups and their members, and moves keys.

mod activity;
pub(crate) mod changing;
pub(crate) mod cluster_status;
pub(crate) mod members;
pub(crate) mod metadata;
mod problems;
pub(crate) mod replacing;
pub(crate) mod settings;
pub(crate) mod telemetry;
pub(crate) mod time;
pub(crate) mod transfer;
