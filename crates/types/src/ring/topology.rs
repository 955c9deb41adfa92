//! The groups of the ring, and the ranges that each group owns.
//!
//! One group, the *home group*, decides about changes of the topology: they go through its log. The
//! claim of every other group contains a copy. Every change increases the epoch, and a copy with a
//! greater epoch replaces an older one.
//!
//! The topology says which ranges a group *should* own. [`Claim::owned`] says which it really owns:
//! they follow as soon as their keys have moved.

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, GroupId, Index, NodeId};
use crate::limits::{GROUPS_MAX, MEMBERS_MAX, RANGES_MAX};
use crate::ring::hash::{HashRange, Token};
use crate::ring::partitioner::Partitioner;
use crate::ring::ranges;
use keyspace::encoding::bounded::bounded;

/// The version of the topology. The first is 1; a group without a claim is at epoch 0.
pub type Epoch = u64;

/// The replacement of lost groups raises the epoch to the next multiple of this. So the new
/// topology outranks all that a lost home group may have written unseen.
pub const EPOCHS_PER_LOSS: Epoch = 1_000_000;

/// One replica of a group.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// The identity of its data directory.
    pub node: NodeId,
    /// Its advertised URL: `http://host:port`, with a path if it belongs to a node.
    pub url: String,
}

/// One group of the ring.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Group {
    /// Its identity.
    pub id: GroupId,
    /// Its name.
    pub name: String,
    /// The URLs of its members when the topology was written, and of some former ones.
    #[serde(deserialize_with = "bounded::<_, _, MEMBERS_MAX>")]
    pub urls: Vec<String>,
    /// Whether it should own nothing, because it leaves the ring.
    pub leaving: bool,
}

/// The ring's groups at one epoch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Topology {
    /// The ring's identity.
    pub cluster: ClusterId,
    /// Its version.
    pub epoch: Epoch,
    /// How keys and groups get their tokens.
    pub partitioner: Partitioner,
    /// The home group.
    pub home: GroupId,
    /// The groups, sorted by name. Names and ids are unique.
    #[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")]
    pub groups: Vec<Group>,
}

impl Topology {
    /// The group that decides about changes of the topology.
    pub fn home(&self) -> Option<&Group> {
        self.group(self.home)
    }

    /// Whether the group should own a part of the ring.
    pub fn has_place(&self, id: GroupId) -> bool {
        self.group(id).is_some_and(|group| !group.leaving)
    }

    /// A group of the ring.
    pub fn group(&self, id: GroupId) -> Option<&Group> {
        self.groups.iter().find(|group| group.id == id)
    }
}

/// A group's membership in a ring: the topology, and the ranges that the group owns.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// The topology.
    pub topology: Topology,
    /// The ranges that the group owns, sorted by their upper end. They don't overlap.
    #[serde(deserialize_with = "bounded::<_, _, RANGES_MAX>")]
    pub owned: Vec<HashRange>,
    /// The entry with which these ranges last changed; 0 in a proposal.
    pub owner_since: Index,
}

/// The group does not own a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[error("wrong shard")]
pub struct WrongShard {
    /// The epoch of the group's claim.
    pub epoch: Epoch,
    /// The group that has taken the key over, if this one still knows it.
    pub successor: Option<GroupId>,
}

impl Claim {
    /// Whether the group owns `token`. Takes O(log n) for n ranges.
    pub fn owns(&self, token: Token) -> bool {
        ranges::contains(&self.owned, token)
    }

    /// Whether the group owns the whole ring, so that no key needs to be hashed.
    pub fn owns_all(&self) -> bool {
        matches!(self.owned[..], [only] if only.after == only.upto)
    }
}
