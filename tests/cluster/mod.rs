//! Groups form, fail over and grow, and clients see one consistent store meanwhile.

pub(crate) mod consistency;
pub(crate) mod exactly_once;
pub(crate) mod failover;
pub(crate) mod fencing;
pub(crate) mod forming;
pub(crate) mod growing;
mod leases;
pub(crate) mod members;
pub(crate) mod no_majority;
pub(crate) mod nodes;
pub(crate) mod planted;
pub(crate) mod ring;
pub(crate) mod transactions;
#[cfg(feature = "planted-bugs")]
pub(crate) mod upgrades;
