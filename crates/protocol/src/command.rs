//! The commands in a group's log, and the client writes from which the executor produces them.
//!
//! The leader's executor turns each [`ClientWrite`] into a [`Commit`], which has only effects. It
//! logs them in a [`Batch`], together with the steps that change the group itself.
//!
//! The encoding of these types is part of the log's format.

use std::fmt;
use std::sync::Arc;

use keyspace::Effect;
use keyspace::effect::{LogPosition, Predecessors};
use keyspace::encoding::bounded::bounded;
use sagedb_base::knobs;
use sagedb_base::limits::{BATCH_COMMANDS_MAX, EFFECTS_MAX, SESSION_SLOTS_MAX};
use sagedb_base::metadata::ClusterMetadata;
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::Decline;
use sagedb_types::ids::{ClusterId, GroupId, Index, SessionId};
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::txn::{Op, Txn};
use sagedb_types::kv::write::{KeyWrite, Merge, MoveId, Restored};
use sagedb_types::kv::write_id::SessionWriteId;
use sagedb_types::ring::topology::{Claim, Epoch, Topology};
use serde::{Deserialize, Serialize};

use crate::cross_shard::{Decided, Decision, Prepared, TxnId, TxnStep};
use crate::moves::replacement::ReplaceStep;
use crate::moves::{KeyedWriteId, MoveStep, Ranges};
use crate::output::{Applied, SpanProgress};
use crate::redis::Pipeline;

/// The most writes in one [`Action::Acknowledge`]: one for each slot of a session.
const ACKNOWLEDGED_MAX: usize = SESSION_SLOTS_MAX as usize;

/// Identifies a batch. An executor counts up from a random number, so no two batches share one.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BatchId(pub u64);

/// One entry of the log. It is applied only to the state that it was computed on: as the entry
/// `index`, and directly after the batch `parent`. Anywhere else, it changes nothing.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Batch {
    /// The id, which the state remembers as its head.
    pub id: BatchId,
    /// The head of the state that it was computed on.
    pub parent: BatchId,
    /// The index that the executor expects the entry to get.
    pub index: Index,
    /// The commands, in order. Without any, the batch only confirms that its parent is current.
    #[serde(deserialize_with = "bounded::<_, _, BATCH_COMMANDS_MAX>")]
    pub commands: Vec<RaftCommand>,
}

impl Batch {
    /// The number of keys that the batch can change, as far as it shows them.
    pub fn keys(&self) -> usize {
        let keys = self.commands.iter().map(|command| match &command.action {
            Action::Commit(commit) => commit.effects.len().max(1),
            Action::Prepare(_, prepared) => prepared.effects.len() + prepared.read.len(),
            Action::Move(MoveStep::Copy { copied, .. }) => copied.chunks.len().max(1),
            _ => 1,
        });
        keys.sum()
    }

    /// Whether the batch asks the replicas to take a snapshot.
    pub fn requests_snapshot(&self) -> bool {
        self.commands.iter().any(|command| match &command.action {
            Action::Snapshot => true,
            // This is how 0.5.0 has logged the request.
            Action::Commit(commit) => commit.version_floor == Some(0),
            _ => false,
        })
    }
}

impl fmt::Display for Batch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} commands", self.commands.len())
    }
}

/// One step of the state machine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RaftCommand {
    /// The leader's wall clock when it accepted the command.
    pub ts: TimestampMs,
    /// The group's time minus `ts`, in milliseconds: 0 unless a wall clock was stepped.
    pub offset_ms: i64,
    /// The work.
    pub action: Action,
}

impl RaftCommand {
    /// The group's time when the leader accepted the command. Keys expire by this time.
    pub fn group_ms(&self) -> TimestampMs {
        self.ts.saturating_add_signed(self.offset_ms)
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
    /// Makes the group part of a ring, or gives it a newer topology of the same ring. The ranges
    /// that the group owns don't change with the topology.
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
    /// Applies the effects of a client's write.
    Commit(Arc<Commit>),
    /// Stores the effects of a cross-shard transaction, and locks its keys.
    Prepare(TxnId, Arc<Prepared>),
    /// Raises the group's level: the version of the protocol that its log may use.
    RaiseLevel(u8),
    /// Moves hash ranges from one group to another.
    Move(MoveStep),
    /// Ends a cross-shard transaction.
    EndTxn(TxnStep),
    /// Records that the next commands depend on entries of other groups. A recovery that lacks
    /// those must stop here.
    After(Predecessors),
    /// Both of the above, as one proposal.
    EndTxnAfter(TxnStep, Predecessors),
    /// Replaces the users, if this is the home group and has the previous version.
    ChangeUsers(ClusterMetadata),
    /// Takes users that the home group has accepted, if they are newer.
    CopyUsers(ClusterMetadata),
    /// As [`Self::ChangeUsers`], for the settings.
    ChangeSettings(ClusterMetadata),
    /// As [`Self::CopyUsers`], for the settings.
    CopySettings(ClusterMetadata),
    /// Frees the results of writes for which their coordinator no longer waits. No attempt of these
    /// writes can take effect afterwards. Since version 4.
    Acknowledge(
        #[serde(deserialize_with = "bounded::<_, _, ACKNOWLEDGED_MAX>")] Vec<SessionWriteId>,
    ),
    /// As [`Self::ChangeUsers`], for the catalog of search indexes. Since version 4.
    ChangeCatalog(ClusterMetadata),
    /// As [`Self::CopyUsers`], for that catalog. Since version 4.
    CopyCatalog(ClusterMetadata),
    /// Asks each replica that applies it to take a snapshot. Since version 5.
    Snapshot,
    /// Replaces a lost group. Since version 6.
    Replace(ReplaceStep),
    /// For `Bug::NextVersion`: another action, as a later version might encode it.
    #[cfg(feature = "planted-bugs")]
    Next(#[serde(deserialize_with = "sagedb_base::program::next")] Box<Action>),
}

impl Action {
    /// The step with which it ends a cross-shard transaction, if it does.
    pub fn txn_step(&self) -> Option<&TxnStep> {
        if let Self::EndTxn(step) | Self::EndTxnAfter(step, _) = self { Some(step) } else { None }
    }

    /// The transaction that it ends in a participant, with the outcome.
    pub fn finishes(&self) -> Option<(TxnId, Decision)> {
        match self {
            Self::EndTxn(TxnStep::Finish { txn, decision })
            | Self::EndTxnAfter(TxnStep::Finish { txn, decision }, _)
            | Self::Replace(ReplaceStep::Finish { txn, decision }) => Some((*txn, *decision)),
            _ => None,
        }
    }

    /// The entries of other groups that it depends on.
    pub fn dependencies(&self) -> &[LogPosition] {
        if let Self::After(after) | Self::EndTxnAfter(_, after) = self { &after.0 } else { &[] }
    }
}

/// The effects of a client's write on the state. None of them is conditional.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Commit {
    /// The changes of keys, in order.
    #[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")]
    pub effects: Vec<Effect>,
    /// Raises the version floor, as if a key with this version had been deleted.
    pub version_floor: Option<Version>,
    /// The id of the coordinator's write, and the result that a retry gets.
    pub session: Option<(SessionWriteId, Applied)>,
    /// The same for the client's idempotency key.
    pub keyed: Option<Box<(KeyedWriteId, Applied)>>,
    /// Makes this the commit of a cross-shard transaction, whose id is that in `session`.
    pub decided: Option<Decided>,
}

/// A client's write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClientWrite {
    /// Writes one key.
    Key(KeyWrite),
    /// Executes several operations atomically.
    Txn(Txn),
    /// Deletes the first keys of a span.
    DeleteSpan {
        /// The span. Keys in it that belong to other groups stay.
        span: Span,
        /// The most keys to delete; never more than
        /// [`knobs::SPAN_DELETES_MAX`].
        limit: u32,
        /// Refuse this unless the group has owned the same ranges since this entry.
        owner_since: Option<Index>,
    },
    /// Gives keys without a value higher versions than this one when they are written again, as if
    /// a key with this version had been deleted.
    RaiseVersions(Version),
    /// Executes a Redis client's commands.
    Redis(Arc<Pipeline>),
    /// As [`ClientWrite::DeleteSpan`], but the result says where the next step begins. Since
    /// version 7.
    DeleteForward {
        /// The rest of the span.
        span: Span,
        /// As in [`ClientWrite::DeleteSpan`].
        limit: u32,
        /// As in [`ClientWrite::DeleteSpan`].
        owner_since: Option<Index>,
        /// Only the keys in these ranges are deleted; `None` for all of the group.
        ranges: Option<Ranges>,
    },
}

impl ClientWrite {
    /// The number of clients that wait for it.
    pub fn clients(&self) -> usize {
        if let Self::Redis(pipeline) = self { pipeline.connections.max(1).into() } else { 1 }
    }

    /// The values of a backup that it writes.
    pub fn restored(&self) -> impl Iterator<Item = &Restored> {
        let ops = if let Self::Txn(Txn::Batch { ops }) = self { &ops[..] } else { &[] };
        ops.iter().filter_map(|op| match op {
            Op::Write { write, .. } => Some(write.restored()?.0),
            Op::Get { .. } | Op::Top { .. } => None,
        })
    }

    /// The move that it belongs to, if it restores the keys of a lost group.
    pub fn restore_move(&self) -> Option<MoveId> {
        let Self::Txn(Txn::Batch { ops }) = self else { return None };
        let Op::Write { write, .. } = ops.first()? else { return None };
        if let (_, Merge::Lost(moving)) = write.restored()? { Some(moving) } else { None }
    }

    /// Deletes as many keys of a span as one entry may.
    pub fn delete(span: Span) -> Self {
        let limit = u32::try_from(knobs::SPAN_DELETES_MAX.get()).unwrap_or(u32::MAX);
        Self::DeleteSpan { span, limit, owner_since: None }
    }

    /// The span whose first keys it deletes, if it does.
    pub fn deleted_span(&self) -> Option<&Span> {
        match self {
            Self::DeleteSpan { span, .. } | Self::DeleteForward { span, .. } => Some(span),
            Self::Key(_) | Self::Txn(_) | Self::RaiseVersions(_) | Self::Redis(_) => None,
        }
    }

    /// Makes the deletion of a span move only forward, in these ranges. Otherwise each step begins
    /// at the start of the span, in all ranges of its group.
    #[must_use]
    pub fn forward(self, ranges: Option<Ranges>) -> Self {
        match self {
            Self::DeleteSpan { span, limit, owner_since } => {
                Self::DeleteForward { span, limit, owner_since, ranges }
            }
            other => other,
        }
    }

    /// Turns the deletion of a span into its next step. Returns whether there is one.
    pub fn advance(&mut self, progress: SpanProgress) -> bool {
        if let (Self::DeleteForward { span, .. }, Some(next)) = (self, progress.next) {
            span.from = next;
        }
        progress.more
    }

    /// The keys that an HTTP write names; a key may occur several times.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let key = if let Self::Key(write) = self { Some(&write.key) } else { None };
        let txn = if let Self::Txn(txn) = self { Some(txn.keys()) } else { None };
        key.into_iter().chain(txn.into_iter().flatten())
    }

    /// Whether an HTTP write can add data, so that it is refused if memory is full.
    pub fn grows(&self) -> bool {
        match self {
            Self::Key(write) => write.write.grows(),
            Self::Txn(txn) => txn.writes().any(|(_, write)| write.grows()),
            Self::DeleteSpan { .. }
            | Self::DeleteForward { .. }
            | Self::RaiseVersions(_)
            | Self::Redis(_) => false,
        }
    }

    /// Whether the write changes nothing, whatever the state.
    pub fn only_reads(&self) -> bool {
        match self {
            Self::Txn(txn) => txn.only_reads(),
            Self::Redis(pipeline) => pipeline.only_reads,
            Self::Key(_)
            | Self::DeleteSpan { .. }
            | Self::DeleteForward { .. }
            | Self::RaiseVersions(_) => false,
        }
    }
}

/// The result of a command, or of a write.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Outcome {
    /// The command was applied and has no result.
    Done,
    /// A client's write was executed or declined: by this entry or, if the write had been sent
    /// before, by an earlier one.
    Applied(Applied),
    /// The group refused a change of its ring membership or ranges. Nothing changed.
    Refused(Refusal),
    /// The session is not open, or has ended. Nothing changed.
    NoSession,
    /// The coordinator no longer waits for this write: it has acknowledged it, or has used its slot
    /// again. Nothing changed now; the outcome of earlier attempts is unknown.
    Superseded,
    /// The idempotency key belongs to another write. Nothing changed now.
    Declined(Decline),
    /// The group has reached its limit of idempotency keys. Nothing changed.
    KeysFull,
    /// The transaction has committed, and these groups have to finish it.
    Decided(Decided),
}

/// Why a group refuses a change of its ring membership or ranges.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The group is part of another ring.
    #[error("the shard already belongs to cluster {cluster} (epoch {epoch})")]
    OtherCluster {
        /// That ring.
        cluster: ClusterId,
        /// Its epoch.
        epoch: Epoch,
    },
    /// The group already follows this topology's epoch or a newer one.
    #[error("the shard is already at epoch {epoch}")]
    OldEpoch {
        /// The group's epoch.
        epoch: Epoch,
    },
    /// The group holds keys that the topology gives to other groups.
    #[error(
        "the shard holds {keys} keys that the ring gives to other shards; move or delete them first"
    )]
    ForeignKeys {
        /// The number of such keys.
        keys: u64,
    },
    /// The step of a move is not possible now.
    #[error("this step of the move is not possible now")]
    NotNow,
    /// Another group decides about changes of the ring.
    #[error("the shard is not the home shard of the ring")]
    NotHome,
    /// There is no such claim to confirm or release.
    #[error("the shard has no claim of that cluster")]
    NotClaimed,
    /// The claim is final.
    #[error("the claim is confirmed and can't be released")]
    Confirmed,
    /// The group already has another identity.
    #[error("the shard already is {group}")]
    Founded {
        /// That identity.
        group: GroupId,
    },
}
