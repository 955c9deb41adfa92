//! Tasks that run in the background for as long as a replica does.

pub(crate) mod archiving;
pub(crate) mod clocks;
pub(crate) mod compaction;
pub(crate) mod comparison;
pub(crate) mod defragmentation;
pub(crate) mod disk_space;
pub(crate) mod eviction;
pub(crate) mod expiry;
pub(crate) mod leadership;
pub(crate) mod lost_files;
pub(crate) mod redelivery;
pub(crate) mod scrub;
pub(crate) mod shedding;
