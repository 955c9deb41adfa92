//! Replication from a leader to its followers: entries and snapshots, and the followers' staleness.

pub(crate) mod abandoned_leader;
pub(crate) mod addresses;
pub(crate) mod append_stream;
pub(crate) mod commit_delay;
pub(crate) mod follower_staleness;
pub(crate) mod leader_changes;
pub(crate) mod leader_staleness;
pub(crate) mod network;
pub(crate) mod peers;
pub(crate) mod snapshot_stream;
pub(crate) mod stalls;
