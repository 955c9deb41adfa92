//! Tasks that run in the background for as long as a replica does.

pub(crate) mod archiving;
pub(crate) mod compaction;
pub(crate) mod comparison;
pub(crate) mod defragmentation;
pub(crate) mod disk_space;
pub(crate) mod elections;
pub(crate) mod eviction;
pub(crate) mod expiry;
pub(crate) mod heartbeats;
pub(crate) mod leader_disk;
pub(crate) mod leader_failure;
pub(crate) mod outage;
pub(crate) mod placement;
pub(crate) mod redelivery;
pub(crate) mod scrub;
pub(crate) mod shedding;
