//! Changes to the groups of the ring, and their progress.

use std::collections::{BTreeMap, BTreeSet};

use keyspace::redis::names;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::key::Key;
use crate::ring::colocation::ColocationRule;
use crate::ring::topology::Epoch;

/// The most prefixes of [`RecentWrites`], and the most keys of a transaction that it looks at.
const PREFIXES_MAX: usize = 32;
const PREFIX_CHARACTERS_MAX: usize = 32;

/// A change of the ring. What is done already is not done twice.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RingChange {
    /// Adds shards.
    Add {
        /// The URL of any member of each shard.
        urls: Vec<String>,
        /// Whether to add a second shard although [`ShardingAdvice::queues`] lack their rules.
        force: bool,
    },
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
    /// What more shards would mean for the clients. Only a ring of one shard has this, and only
    /// for users who may read all keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<ShardingAdvice>,
    /// The shards, by name.
    pub groups: Vec<RingGroup>,
    /// The moves under way.
    pub moves: Vec<RingMove>,
}

/// The colocation rules that a ring should get before its second shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ShardingAdvice {
    /// The number of sampled commands, scripts and transactions that can write.
    pub sampled: u32,
    /// Those that could become cross-shard transactions.
    pub cross_shard: u32,
    /// Colocation rules, each with the number of those that it would keep in one shard. Rules that
    /// would pin more than a quarter of the data to one shard are left out.
    pub suggestions: BTreeMap<String, u32>,
    /// The queue libraries that have keys without a hash tag or a rule, each with the rule that it
    /// needs. While there are any, a second shard is refused.
    #[serde(default)]
    pub queues: BTreeMap<String, String>,
    /// The rules of the ring that separate the keys of those libraries, and must be removed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub conflicts: BTreeSet<String>,
}

/// The numbers of commands, scripts and transactions that can write, by how they were executed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct RecentWrites {
    /// In one shard.
    pub single_shard: u64,
    /// As cross-shard transactions, including those that have failed.
    pub cross_shard: u64,
    /// The cross-shard transactions that have timed out because they needed several shards.
    pub timeouts: u64,
    /// The most frequent prefixes of keys, each with about its number of cross-shard transactions.
    /// A user sees only those whose keys it may list.
    pub prefixes: BTreeMap<String, u64>,
}

impl RecentWrites {
    /// One cross-shard transaction with these keys.
    pub fn of_transaction<'a>(keys: impl Iterator<Item = &'a Key>) -> Self {
        let keys = keys.filter(|key| !names::is_internal(key)).take(PREFIXES_MAX);
        let prefixes = keys.map(|key| (prefix(key), 1)).collect();
        Self { cross_shard: 1, prefixes, ..Self::default() }
    }

    /// Adds other writes. If there are too many prefixes, all lose the least count, so that
    /// frequent ones outlast rare ones (Misra and Gries, "Finding repeated elements", 1982).
    pub fn add(&mut self, other: &Self) {
        self.single_shard = self.single_shard.saturating_add(other.single_shard);
        self.cross_shard = self.cross_shard.saturating_add(other.cross_shard);
        self.timeouts = self.timeouts.saturating_add(other.timeouts);

        for (prefix, count) in &other.prefixes {
            let sum = self.prefixes.entry(prefix.clone()).or_default();
            *sum = sum.saturating_add(*count);

            if self.prefixes.len() > PREFIXES_MAX {
                let least = self.prefixes.values().copied().min().unwrap_or_default();
                self.prefixes.values_mut().for_each(|count| *count -= least);
                self.prefixes.retain(|_, count| *count > 0);
            }
        }
    }
}

/// The start of a key up to its first colon, or else without its final digits: `bull:` for
/// `bull:mail:17`, and `account-` for `account-17`.
fn prefix(key: &Key) -> String {
    let segment = key.as_str().split_inclusive(':').next().unwrap_or_default();
    let prefix = segment.trim_end_matches(|character: char| character.is_ascii_digit());
    prefix.chars().take(PREFIX_CHARACTERS_MAX).collect()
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
