//! Changes to the groups of the ring, and their progress.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::ring::colocation::ColocationRule;
use crate::ring::topology::Epoch;

/// A change of the ring. What is done already is not done twice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RingChange {
    /// Adds the shards with members at these URLs.
    Add(Vec<String>),
    /// Moves all keys out of the shard with this name, and takes it out of the ring.
    Remove(String),
    /// Switches a ring of one shard to Redis Cluster's slots.
    UseSlots,
    /// Adds a colocation rule to a ring of one shard, and switches it to slots.
    Colocate(ColocationRule),
    /// Removes such a rule.
    Uncolocate(ColocationRule),
}

/// Body of `/ring`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RingBody {
    /// The topology's epoch.
    pub epoch: Epoch,
    /// Whether each shard has the keys that it should, and no others, and none is leaving.
    pub done: bool,
    /// What the ring waits for, if it can't go on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<String>,
    /// How keys are hashed: `slots`, as in Redis Cluster, or `sha256`.
    pub partitioner: String,
    /// The colocation rules, in the order in which they are tried.
    pub rules: Vec<String>,
    /// What more shards would mean for recent writes. Only a ring of one shard has this, and only
    /// for users who may read all keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<ShardingAdvice>,
    /// The shards, by name.
    pub groups: Vec<RingGroup>,
    /// The moves under way.
    pub moves: Vec<RingMove>,
}

/// A sample of a leader's recent commands, scripts and transactions that can write.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ShardingAdvice {
    /// The size of the sample.
    pub sampled: u32,
    /// Those whose declared keys could belong to several shards.
    pub cross_shard: u32,
    /// Colocation rules, each with the number of those that it would keep in one shard.
    pub suggestions: BTreeMap<String, u32>,
}

/// One shard of the ring.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RingGroup {
    /// Its name.
    pub name: String,
    /// The share of the ring that it owns, from 0 to 1; absent if it does not respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub share: Option<f64>,
    /// The share that it should own.
    pub planned: f64,
    /// The number of its keys, including those that are about to move; absent if it does not
    /// respond.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
    /// Whether it leaves the ring.
    pub leaving: bool,
}

/// Keys on their way from one shard to another.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct RingMove {
    /// The name of the shard that they leave.
    pub from: String,
    /// The name of the shard that they go to.
    pub to: String,
    /// Their share of the ring, from 0 to 1.
    pub share: f64,
    /// The number of keys that were copied.
    pub keys: u64,
    /// About how many there are.
    pub total: u64,
}
