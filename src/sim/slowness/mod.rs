//! Slow disks and thin links. They are no faults: they last, and the cluster must work under them.
//!
//! ```text
//! conditions  the sync time of each disk, and the bandwidth of each link
//! liveness    what a cluster must achieve under them, and how soon
//! ```

pub(in crate::sim) mod conditions;
mod liveness;
