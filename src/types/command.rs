//! Commands: what goes through a group's log, and what the state machine makes of it.
//!
//! The leader turns a request into a [`Command`] and stamps it with its clock. `store::apply` turns
//! the command into an [`Outcome`], the same one on every replica. A client's mistake is an outcome
//! and never an error, because every replica applies every committed entry.
//!
//! The encoding of these types is part of the log's format.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::clock::TimestampMs;
use crate::types::distributed::{Decide, Decided, TxnId, TxnPart, TxnStep};
use crate::types::effect::Applied;
use crate::types::elements::Growth;
use crate::types::error::Decline;
use crate::types::hash::Token;
use crate::types::ids::{ClusterId, GroupId, Index, SessionId};
use crate::types::item::Version;
use crate::types::key::Key;
use crate::types::limits::SPAN_DELETES_MAX;
use crate::types::moves::MoveStep;
use crate::types::scan::Span;
use crate::types::topology::{Claim, Epoch, Topology};
use crate::types::txn::{Reservation, Txn};
use crate::types::write::KeyWrite;
use crate::types::write_id::WriteId;

/// Work for the state machine: one entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Command {
    /// The leader's wall clock when it took the command.
    pub ts: TimestampMs,
    /// The group's time minus `ts`, in milliseconds: 0 unless somebody has set a clock.
    pub offset_ms: i64,
    /// The work.
    pub action: Action,
}

impl Command {
    /// The group's time when the leader took the command. Keys expire by this time.
    pub fn group_ms(&self) -> TimestampMs {
        self.ts.saturating_add_signed(self.offset_ms)
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command@{}", self.ts)
    }
}

/// The work of a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Action {
    /// Gives the group its identity and name: the first command of every group.
    CreateGroup {
        /// The identity, drawn by the replica that forms the group.
        group: GroupId,
        /// The name.
        name: String,
    },
    /// Makes the group part of a ring, or tells it a newer topology of the same ring. What the
    /// group owns does not change with the topology.
    Claim(Box<Claim>),
    /// Changes the topology. Only the home group accepts it, and only the next epoch.
    ChangeRing(Box<Topology>),
    /// Makes a claim final.
    Confirm {
        /// The ring that claimed the group.
        cluster: ClusterId,
    },
    /// Withdraws a claim that was never confirmed.
    Release {
        /// The ring that claimed the group.
        cluster: ClusterId,
    },
    /// Opens a coordinator's session.
    OpenSession {
        /// The session's identity, drawn by the coordinator.
        session: SessionId,
    },
    /// Advances the group's time and removes expired keys, a limited number at a time.
    Expire,
    /// Carries out a client's write.
    Write {
        /// The write.
        write: ClientWrite,
        /// The id under which the write takes effect once, however often it is sent.
        write_id: Option<WriteId>,
    },
    /// Raises the group's level: the version of the protocol that its log may use.
    RaiseLevel(u8),
    /// Moves hash ranges from one group to another.
    Move(MoveStep),
    /// Ends a transaction over several groups.
    EndTxn(TxnStep),
    /// For `Bug::NextVersion`: another action, as a later version might encode it.
    #[cfg(feature = "planted-bugs")]
    Next(#[serde(deserialize_with = "crate::types::program::next")] Box<Action>),
}

/// A client's write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClientWrite {
    /// Writes one key.
    Key(KeyWrite),
    /// Carries out several operations at once.
    Txn(Txn),
    /// Deletes the first keys of a span.
    DeleteSpan {
        /// The span. Keys in it that belong to other groups stay.
        span: Span,
        /// The most keys to delete; never more than
        /// [`SPAN_DELETES_MAX`].
        limit: u32,
        /// Refuse this unless the group has owned the same ranges since this entry.
        owner_since: Option<Index>,
    },
    /// Gives keys without a value higher versions than this one when they are written again, as if
    /// a key with this version had been deleted.
    RaiseVersions(Version),
    /// Locks the keys of a group's part of a transaction, and asks what the part would do.
    Prepare(TxnId, Box<TxnPart>),
    /// Decides a transaction over several groups.
    Decide(Box<Decide>),
}

impl ClientWrite {
    /// Deletes as many keys of a span as one entry may.
    pub fn delete(span: Span) -> Self {
        let limit = u32::try_from(SPAN_DELETES_MAX).unwrap_or(u32::MAX);
        Self::DeleteSpan { span, limit, owner_since: None }
    }

    /// The keys that the write names; a key may occur several times.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let key = if let Self::Key(write) = self { Some(&write.key) } else { None };
        let txn = if let Self::Txn(txn) = self { Some(txn.keys()) } else { None };
        let part = self.part().map(TxnPart::keys);
        key.into_iter().chain(txn.into_iter().flatten()).chain(part.into_iter().flatten())
    }

    /// What the write can add.
    pub fn growth(&self) -> Growth {
        let most = match self {
            Self::Key(write) => Some(write.write.growth()),
            Self::Txn(txn) => txn.writes().map(|(_, write)| write.growth()).max(),
            Self::Prepare(..) | Self::Decide(_) => self.part().map(TxnPart::growth),
            Self::DeleteSpan { .. } | Self::RaiseVersions(_) => None,
        };
        most.unwrap_or_default()
    }

    /// Whether the write can give a key a value, or its entry may be large.
    pub fn carries_values(&self) -> bool {
        match self {
            Self::Key(write) => write.write.carries_value(),
            Self::Txn(txn) => txn.carries_values(),
            Self::Prepare(..) | Self::Decide(_) => true,
            Self::DeleteSpan { .. } | Self::RaiseVersions(_) => false,
        }
    }

    /// The hashes of its keys.
    pub fn tokens(&self) -> BTreeSet<Token> {
        self.keys().map(Token::of_key).collect()
    }

    /// Whether the write changes nothing, whatever the state: a transaction that only reads.
    pub fn only_reads(&self) -> bool {
        match self {
            Self::Txn(txn) => txn.only_reads(),
            Self::Key(_)
            | Self::Prepare(..)
            | Self::Decide(_)
            | Self::DeleteSpan { .. }
            | Self::RaiseVersions(_) => false,
        }
    }

    /// The reservation that a transaction uses in this group.
    pub fn reservation(&self) -> Option<Reservation> {
        if let Self::Txn(txn) = self {
            return txn.reservation();
        }
        self.part()?.compare.iter().find_map(|(_, compare)| compare.holds.reservation())
    }

    /// The group's part of a transaction over several groups.
    pub fn part(&self) -> Option<&TxnPart> {
        match self {
            Self::Prepare(_, part) => Some(part),
            Self::Decide(decide) => Some(&decide.part),
            Self::Key(_) | Self::Txn(_) | Self::DeleteSpan { .. } | Self::RaiseVersions(_) => None,
        }
    }
}

impl From<KeyWrite> for Action {
    /// A write without an id.
    fn from(write: KeyWrite) -> Self {
        Self::Write { write: ClientWrite::Key(write), write_id: None }
    }
}

/// What the state machine made of a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The command was carried out and has no result. Raft's own entries end like this, too.
    Done,
    /// A client's write was carried out or declined: by this entry or, if the write had been sent
    /// before, by an earlier one.
    Applied(Applied),
    /// The group refused a change of its place in the ring. Nothing changed.
    Refused(Refusal),
    /// The session is not open, or has ended. Nothing changed.
    NoSession,
    /// A later write has used the slot, so the coordinator no longer waits for this one. Nothing
    /// changed now; the fate of earlier attempts is unknown.
    Superseded,
    /// The idempotency key belongs to another write. Nothing changed now.
    Declined(Decline),
    /// The group holds as many idempotency keys as it may. Nothing changed.
    KeysFull,
    /// The branch that a transaction takes, and the groups that have to carry it out.
    Decided(Decided),
    /// A transaction has locked a key that the write needs. Nothing changed.
    Locked,
    /// The group has as many open transactions as it may. Nothing changed.
    TxnsFull,
}

/// Why a group refuses a change of its place in a ring.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The group is part of another ring.
    #[error("the group already belongs to cluster {cluster} (epoch {epoch})")]
    OtherCluster {
        /// That ring.
        cluster: ClusterId,
        /// Its epoch.
        epoch: Epoch,
    },
    /// The group already follows this topology's epoch or a newer one.
    #[error("the group is already at epoch {epoch}")]
    OldEpoch {
        /// The group's epoch.
        epoch: Epoch,
    },
    /// The group holds keys that the topology gives to other groups.
    #[error(
        "the group holds {keys} keys that the ring gives to other groups; move or delete them first"
    )]
    ForeignKeys {
        /// The number of such keys.
        keys: u64,
    },
    /// The step of a move is not possible now.
    #[error("this step of the move is not possible now")]
    NotNow,
    /// Another group decides about changes of the ring.
    #[error("the group is not the home group of the ring")]
    NotHome,
    /// There is no such claim to confirm or release.
    #[error("the group has no claim of that cluster")]
    NotClaimed,
    /// The claim is final.
    #[error("the claim is confirmed and can't be released")]
    Confirmed,
    /// The group already has another identity.
    #[error("the group already is {group}")]
    Founded {
        /// That identity.
        group: GroupId,
    },
}
