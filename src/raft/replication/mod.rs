//! Replication from a leader to its followers: entries and snapshots, and the followers' staleness.

pub(crate) mod addresses;
pub(crate) mod append_stream;
pub(crate) mod commit_delay;
pub(crate) mod follower_staleness;
pub(crate) mod leader_staleness;
pub(crate) mod leadership_handle;
pub(crate) mod network;
pub(crate) mod new_bytes;
pub(crate) mod peers;
pub(crate) mod rollbacks;
pub(crate) mod snapshot_stream;
