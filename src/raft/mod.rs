//! A replica: one member of one Raft group. Only this module knows openraft.
//!
//! Each folder imports only from those below it:
//!
//! ```text
//! open         start of a replica: recovery, replay, tasks
//! requests     answers to clients, coordinators and peers: writes, reads, scans, watches
//! tasks        background work: compaction, expiry, scrub, the driver of leadership, …
//! membership   forming a group, joining it, rejoining it without data
//! replica      the components of a replica, its group, and the queues into Raft
//! replication  from the leader to its followers: entries and snapshots
//! adapter      openraft's traits on top of `store`
//! shared       the state, the files, the group's time, the limits
//! leadership   when to stand for election, and when to yield: a state machine without I/O
//! ```

mod adapter;
mod leadership;
mod membership;
mod open;
mod replica;
mod replication;
mod requests;
mod shared;
mod tasks;
#[cfg(test)]
mod tests;

pub(crate) use leadership::events::ClientPause;
pub(crate) use leadership::health::ClientWrites;
pub(crate) use leadership::placement::Layout;
pub(crate) use leadership::timing::Timing;
pub(crate) use membership::rejoin::wait_until_replaceable;
pub(crate) use open::environment::ReplicaEnv;
#[cfg(test)]
pub(crate) use open::environment::ReplicaFiles;
pub(crate) use open::loading::OpenError;
pub(crate) use replica::metrics::CorruptFile;
pub(crate) use replica::options::{PeerAuthentication, ReplicaOptions};
pub(crate) use replica::siblings::{NodeClients, Siblings};
#[cfg(test)]
pub(crate) use replica::simulation::Inspection;
pub(crate) use replica::{Replica, SearchService};
pub(crate) use replication::peers::PATH_PEERS;
pub(crate) use shared::memory_budget::memory_for_cursors;
pub(crate) use shared::shared_state::{IndexStartup, SharedState};
