//! Client requests that span several groups.

pub(crate) mod backup;
pub(crate) mod batch;
pub(super) mod flush;
mod read_txn;
pub(crate) mod redis;
pub(crate) mod replicas;
pub(crate) mod scan;
mod search;
pub(crate) mod transact;
mod transaction;
pub(crate) mod two_phase;
pub(crate) mod watch;
pub(crate) mod write_all;
