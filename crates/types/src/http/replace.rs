//! `POST /ring/replace`: the exchange with which `sage ring replace` replaces lost shards.
//!
//! The command reads the source of the keys, and a coordinator changes the shards. The command
//! sends `check`, then `fence`, and then `copy` until the response is `done`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::clock::TimestampMs;
use crate::ids::{ClusterId, GroupId};
use crate::item::Version;
use crate::key::Key;
use crate::kv::write::MoveId;
use crate::kv::write_id::TxnId;
use crate::ring::hash::HashRange;
use crate::ring::partitioner::Partitioner;
use crate::ring::ranges;

/// Replaces lost shards.
pub const PATH_REPLACE: &str = "/ring/replace";

/// One step of a replacement. Each can be repeated.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(tag = "step", rename_all = "snake_case")]
pub enum ReplaceRequest {
    /// Changes nothing. The response is a `plan`, or `done`.
    Check {
        /// The lost shards.
        shards: Vec<LostShard>,
    },
    /// Takes the lost shards out of the ring for good. The response is `fenced`.
    Fence {
        /// The lost shards.
        shards: Vec<LostShard>,
        /// What the source of the keys shows.
        #[schema(value_type = Object)]
        source: SourceFacts,
    },
    /// Prepares the next replacement for its keys. The response is `waiting`, `restore` or `done`.
    Copy {
        /// See [`SourceFacts::completed_moves`].
        #[schema(value_type = Vec<Object>)]
        completed_moves: Vec<MoveId>,
        /// The move of the last `restore`, once all its keys are written.
        #[schema(value_type = Option<Object>)]
        restored: Option<MoveId>,
    },
}

/// A lost shard, and where its replacement runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LostShard {
    /// The name of the lost shard.
    pub name: String,
    /// A replica or a node of the new shard. By default, the addresses of the lost one.
    pub url: Option<String>,
}

/// What an archive, a backup or a data directory shows besides the keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SourceFacts {
    /// The highest version of any key, present or deleted.
    pub highest_version: Version,
    /// Transactions that have committed, and may not have ended in all shards.
    pub committed: Vec<TxnId>,
    /// Transactions that are prepared in the source, and whose outcome it doesn't show.
    pub undecided: Vec<TxnId>,
    /// The moves that the source has completed. It has newer keys than the shards that they left.
    pub completed_moves: Vec<MoveId>,
}

/// The response to a [`ReplaceRequest`].
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum ReplaceBody {
    /// The replacement is possible.
    Plan(ReplacePlan),
    /// The ring has the new shards, which serve no keys yet.
    Fenced {
        /// The transactions of the remaining shards that were ended, and the source's undecided
        /// ones.
        transactions: Vec<EndedTxn>,
    },
    /// Send the request again.
    Waiting {
        /// What is happening.
        reason: String,
    },
    /// Send these keys to `POST /restore`, with the parameter `move`.
    Restore {
        /// The move.
        #[serde(rename = "move")]
        #[schema(value_type = Object)]
        moving: MoveId,
        /// The keys.
        #[schema(value_type = Object)]
        keys: KeyRanges,
    },
    /// The new shards serve their keys.
    Done,
}

/// What a replacement would do.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReplacePlan {
    /// The cluster.
    pub cluster: ClusterId,
    /// For each lost shard, in the order of the request, the new one.
    pub replacements: Vec<NewShard>,
    /// The ids of the lost shards, including those that were replaced earlier.
    pub lost: Vec<GroupId>,
    /// The lost shards that are fenced already, each with the time. Their later writes don't count.
    #[serde(default)]
    #[schema(value_type = Vec<Object>)]
    pub fenced: Vec<(GroupId, TimestampMs)>,
    /// The share of the ring that no shard serves, from 0 to 1.
    pub share: f64,
    /// The keys that only the source can have.
    #[schema(value_type = Object)]
    pub keys: KeyRanges,
    /// The open transactions that a lost shard was to decide.
    #[schema(value_type = Vec<Object>)]
    pub in_doubt: Vec<TxnId>,
    /// Always `false`. The command of 0.7.0 requires this field during a rolling upgrade.
    pub finalizes: bool,
    /// Whether keys will move between the shards afterwards.
    pub rebalances: bool,
}

/// The replacement of a lost shard.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct NewShard {
    /// Its name.
    pub name: String,
    /// The URLs of its members.
    pub urls: Vec<String>,
}

/// A transaction that was open when a shard was lost.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct EndedTxn {
    /// The transaction.
    #[schema(value_type = Object)]
    pub id: TxnId,
    /// Whether it commits.
    pub commits: bool,
    /// The keys that it was to write in the remaining shards.
    pub keys: Vec<String>,
}

/// The keys in some ranges of a ring.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct KeyRanges {
    /// How the ring hashes keys.
    pub partitioner: Partitioner,
    /// The ranges.
    pub ranges: Vec<HashRange>,
}

impl KeyRanges {
    /// Whether the key is one of them.
    pub fn holds(&self, key: &Key) -> bool {
        ranges::contains(&self.ranges, self.partitioner.token(key))
    }
}
