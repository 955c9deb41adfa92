//! What Redis clients learn about the groups and nodes of a cluster: for `INFO`, `WAIT`, and
//! discovery.

use keyspace::encoding::bounded::bounded;
use keyspace::redis::names::DATABASES;
use serde::{Deserialize, Serialize};

use crate::ids::Index;
use crate::limits::NODES_MAX;

/// What the leader of a group counts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupStatistics {
    /// The keys of each database.
    pub databases: [KeyCounts; DATABASES as usize],
    /// The keys that have expired since the leader started.
    pub expired_keys: u64,
    /// The lookups of its process, which may lead other groups too.
    pub lookups: ProcessLookups,
    /// The last entry that it has applied.
    pub applied: Index,
    /// The other members that have answered it lately.
    #[serde(deserialize_with = "bounded::<_, _, NODES_MAX>")]
    pub followers: Vec<Follower>,
    /// The number of followers that have each acknowledged write on disk.
    pub copies: usize,
}

/// The keys of a database.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct KeyCounts {
    /// All of them.
    pub keys: u64,
    /// Those with a time to live.
    pub expiring: u64,
}

/// The keys that read commands have looked up since a process started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct ProcessLookups {
    /// A random number that stands for the process.
    pub process: u64,
    /// Those that existed.
    pub hits: u64,
    /// The others.
    pub misses: u64,
}

/// A member of a group that doesn't lead.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Follower {
    /// Its URL.
    pub url: String,
    /// The last entry that it has on disk.
    pub matched: Index,
    /// The time since its last reply, in milliseconds.
    pub silent_ms: u64,
}

/// A node that serves Redis clients, as a coordinator knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClusterNode {
    /// Its URL.
    pub url: String,
    /// Whether it has answered the last request.
    pub is_up: bool,
}
