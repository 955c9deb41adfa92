//! Acknowledged writes survive crashes, corruption and full disks.

pub(crate) mod backup;
pub(crate) mod bounded_disk;
pub(crate) mod corrupt_replica;
pub(crate) mod dead_log;
#[cfg(feature = "planted-bugs")]
pub(crate) mod differing_replica;
mod disk;
mod formats;
pub(crate) mod full_disk;
mod lone_node;
pub(crate) mod losses;
mod offline_tools;
pub(crate) mod rejoining;
mod restore;
mod round_trips;
pub(crate) mod scrub;
mod slow_disks;
mod snapshots;
