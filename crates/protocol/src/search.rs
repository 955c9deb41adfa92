//! A search between a coordinator and one group.
//!
//! Both sides parse the client's arguments against the same definition of the index. So these
//! messages know neither the query language nor the format of a result.

use bytes::Bytes;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_types::ids::Index;
use sagedb_types::kv::consistency::Consistency;
use serde::{Deserialize, Serialize};

use crate::redis::Argv;

/// One group's share of a search. The coordinator has checked the user's rights.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct GroupSearch {
    /// What the group does.
    pub task: SearchTask,
    /// How fresh the reply must be.
    pub consistency: Consistency,
    /// Whether the coordinator asks no other group.
    pub is_only_group: bool,
}

/// What a coordinator asks each group to do.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SearchTask {
    /// Reads an index.
    Query(IndexQuery),
    /// Checks that the indexes of this catalog would fit into memory. The result is empty.
    CheckMemory(ClusterMetadata),
}

/// A command that reads an index, such as `FT.SEARCH`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct IndexQuery {
    /// The id of the index.
    pub index: u64,
    /// The command.
    pub args: Argv,
    /// Decides its random numbers.
    pub seed: u64,
    /// The version of the catalog in which the coordinator has looked up the index.
    pub catalog_version: u64,
    /// Whether the coordinator has read that catalog after the command arrived. If not, the name of
    /// the index may have another meaning by now.
    pub is_catalog_fresh: bool,
}

/// The reply to a [`GroupSearch`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SearchReply {
    /// The group has done its share.
    Done {
        /// The entry with which the group's ranges last changed.
        owner_since: Index,
        /// What the coordinator merges.
        result: Bytes,
    },
    /// The coordinator must look up the index again, in this catalog.
    NewerCatalog(ClusterMetadata),
    /// Too many keys are not indexed yet.
    Loading,
    /// The error reply for the client.
    Refused(String),
    /// The search has used up its time.
    TimedOut,
}
