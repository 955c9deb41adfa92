//! A group's log: its entries, and the group's membership.
//!
//! The encoding of these types is part of the formats of the log and of snapshots.

use std::collections::{BTreeMap, BTreeSet};

use keyspace::encoding::bounded::bounded;
use sagedb_base::limits::{NODES_MAX, VOTER_SETS_MAX};
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::{LogId, NodeId};
use serde::{Deserialize, Deserializer, Serialize};

use crate::command::{Batch, RaftCommand};

/// One entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The entry's leader, term and index.
    pub id: LogId,
    /// The content.
    pub payload: Payload,
}

impl Entry {
    /// Its commands, if it is a batch.
    pub fn commands(&self) -> &[RaftCommand] {
        if let Payload::Batch(batch) = &self.payload { &batch.commands } else { &[] }
    }

    /// The group's time of its last command.
    pub fn time(&self) -> Option<TimestampMs> {
        self.commands().last().map(RaftCommand::group_ms)
    }

    /// The number of keys that the entry names, as far as it can name many.
    pub fn keys(&self) -> usize {
        if let Payload::Batch(batch) = &self.payload { batch.keys() } else { 0 }
    }
}

/// The content of an entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Payload {
    /// Nothing. A new leader commits a blank entry to learn what is committed (Raft thesis §6.4).
    Blank,
    /// Work for the state machine.
    Batch(Batch),
    /// A new membership, in force from this entry on (Raft thesis §4.3).
    Membership(Membership),
}

/// The voters and learners of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Membership {
    /// One set of voters, or two during joint consensus, when a decision needs a quorum of each.
    #[serde(deserialize_with = "voter_sets")]
    pub voters: Vec<BTreeSet<NodeId>>,
    /// The URL of every member, voters and learners.
    #[serde(deserialize_with = "bounded::<_, _, NODES_MAX>")]
    pub urls: BTreeMap<NodeId, String>,
}

impl Membership {
    /// Whether `node` is a voter of the newest configuration.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.last().is_some_and(|voters| voters.contains(&node))
    }
}

fn voter_sets<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<BTreeSet<NodeId>>, D::Error> {
    #[derive(Deserialize)]
    struct Voters(#[serde(deserialize_with = "bounded::<_, _, NODES_MAX>")] BTreeSet<NodeId>);

    let sets: Vec<Voters> = bounded::<_, _, VOTER_SETS_MAX>(from)?;
    Ok(sets.into_iter().map(|Voters(voters)| voters).collect())
}

/// A membership and the entry that introduced it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoredMembership {
    /// The entry; `None` before the group has formed.
    pub id: Option<LogId>,
    /// The membership.
    pub membership: Membership,
}
