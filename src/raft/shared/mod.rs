//! Components of a replica that several of its tasks share.

pub(crate) mod change_feed;
pub(crate) mod checkpoints;
pub(crate) mod comparison;
pub(crate) mod disk_reserve;
pub(crate) mod fragmentation;
pub(crate) mod group_time;
pub(crate) mod lease;
pub(crate) mod long_results;
pub(crate) mod lost_files;
pub(crate) mod mailboxes;
pub(crate) mod memory_budget;
pub(crate) mod shared_state;
pub(crate) mod snapshot_demand;
pub(crate) mod storage;
