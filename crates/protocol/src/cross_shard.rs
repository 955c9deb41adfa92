//! Cross-shard transactions: strict two-phase locking, and two-phase commit.
//!
//! `a` is 70 in the group `north`, and `b` is 10 in `south`. A transaction moves 50 from `a` to
//! `b`:
//!
//! ```text
//! south  Step      locks b, in the leader's memory; b would become 60
//! north  Step      locks a, in the leader's memory; a would become 20
//! south  Prepare   logs the lock and the effect on b
//! north  Decide    logs a = 20: the transaction has committed, and the client gets its reply
//! south  Finish    logs that b = 60, and unlocks b
//! north  Forget    every participant has finished, so the decision can go
//! ```
//!
//! **Steps** execute on a write set in the leader's memory. Their replies are provisional. A
//! transaction waits for locks only in its first step in each group, and visits the groups in
//! descending order of their ids, so there are no deadlocks. If a later step meets a lock, the
//! transaction restarts, and locks that key up front.
//!
//! **A subtransaction** identifies the locks and the write set. It ends if the leader changes, or
//! after a timeout if another request waits. `Prepare` and `Decide` carry the subtransaction and
//! its number of steps, so a transaction can't commit without some of its writes.
//!
//! **Recovery.** The *deciding group* logs the decision. If a coordinator dies after `Prepare`,
//! another one sends `Resolve` there. That aborts an undecided transaction by consuming the write
//! id of `Decide`, so a late `Decide` is rejected. Then `Finish` discards what was prepared.

use std::collections::BTreeSet;
use std::sync::Arc;

use keyspace::Effect;
use keyspace::effect::Predecessors;
use keyspace::encoding::bounded::bounded;
use keyspace::redis::error::Abort;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::{EFFECTS_MAX, GROUPS_MAX, OLD_TXNS_MAX};
use sagedb_types::clock::TimestampMs;
use sagedb_types::error::{Decline, Space};
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::txn::{Failure, Txn, TxnOutcome};
use sagedb_types::kv::write_id::{IdempotencyKey, SessionWriteId};
use serde::{Deserialize, Serialize};

use crate::output::{Acks, Output};
use crate::redis::{RedisClient, Unit};

pub use sagedb_types::kv::write_id::TxnId;

/// What blocks keys for as long as its coordinator [renews](crate::peer::Request::Renew) it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Holder {
    /// A cross-shard transaction.
    Txn(TxnId),
    /// A move of ranges.
    Move {
        /// The group that gets them.
        target: GroupId,
        /// The entry with which that group has begun the move.
        started: Index,
    },
}

/// The idempotency key of a transaction, and the hash of the transaction.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TxnKey {
    /// The idempotency key.
    pub key: IdempotencyKey,
    /// The hash.
    pub hash: u64,
}

/// Identifies a transaction's locks and write set at a participant, as its coordinator knows them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Subtxn {
    /// Chosen at random by the leader in the first step. A duplicate of that step, executed after
    /// the subtransaction has ended, gets a different id.
    pub id: u64,
    /// The number of steps so far.
    pub steps: u32,
}

/// Locks keys of one group, and executes work on the transaction's write set there.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TxnOperation {
    /// The transaction.
    pub txn: TxnId,
    /// From the previous reply; `None` in the first step.
    pub subtxn: Option<Subtxn>,
    /// The keys to lock. The work may use only locked keys.
    #[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")]
    pub lock: BTreeSet<Key>,
    /// Whether the step may wait for other transactions' locks.
    pub waits: bool,
    /// The work.
    pub work: Work,
    /// Steps with the same number execute at the same time, which stands still during a script.
    pub instant: u32,
    /// The time that written items get. Without one, the group chooses it, and the step follows the
    /// earlier writes that wait for its keys.
    pub ts: Option<TimestampMs>,
    /// The client's id for the transaction.
    pub key: Option<TxnKey>,
    /// If no step follows for this long, a waiting request ends the subtransaction.
    pub timeout_ms: u32,
}

impl TxnOperation {
    /// Whether it is a first step that all groups get at once, and that must not wait for anything.
    /// Since version 7.
    pub fn is_trial(&self) -> bool {
        let is_first = self.subtxn.is_none() && self.ts.is_none();
        is_first && !self.waits && !matches!(self.work, Work::Flush { .. })
    }
}

/// The work of a [`TxnOperation`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Work {
    /// None: the step only locks.
    #[default]
    Lock,
    /// Conditions or operations of an HTTP client.
    Txn(Txn),
    /// A Redis client's work.
    Redis {
        /// The client.
        client: Arc<RedisClient>,
        /// Whether the work may add data although memory is full.
        allows_oom: bool,
        /// The work.
        work: RedisWork,
    },
    /// Flushes the databases whose [locks](keyspace::redis::names::database_lock) the step takes.
    /// It is the only step of its transaction in this group. Since version 7.
    Flush {
        /// Refuse this unless the group has owned the same ranges since this entry.
        owner_since: Index,
        /// What becomes of the search indexes, if the step locks their catalog.
        catalog: Option<CatalogChange>,
    },
}

/// The catalog of search indexes before and after a flush.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CatalogChange {
    /// The version that the coordinator has read. The flush starts again if there is a newer one.
    pub version: u64,
    /// The text of the next version; `None` if the flush drops no index.
    pub next: Option<Arc<str>>,
}

/// What [`RedisWork::Survey`] returns of a span.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Survey {
    /// The first keys, at most this many.
    Keys(usize),
    /// The number of keys.
    Count,
    /// A random key, and about the number of keys.
    Sample,
}

/// What a Redis client does in one group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RedisWork {
    /// Executes commands whose keys are all here.
    Units(#[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")] Vec<Unit>),
    /// Returns the items of keys, for a command that executes in the coordinator.
    Fetch(#[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")] Vec<Key>),
    /// Returns this group's keys of a span, for such a command. They are not locked.
    List(Span),
    /// Records the effects of such a command. Their versions are assigned again.
    Record(#[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")] Vec<Effect>),
    /// Returns those of the keys on which commands are parked.
    Awaited(#[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")] Vec<Key>),
    /// Lists or counts this group's keys of a span, and replaces [`RedisWork::List`] since version
    /// 7. The keys are not locked.
    Survey {
        /// The span.
        span: Span,
        /// What to return.
        want: Survey,
        /// Refuse this unless the group has owned the same ranges since this entry.
        owner_since: Index,
    },
    /// As [`RedisWork::Units`], for commands that need a transaction only for their order. It
    /// aborts where a pipeline in one group would differ: at large replies, and at some blocked
    /// commands. Since version 7.
    PlainUnits(#[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")] Vec<Unit>),
}

impl Work {
    /// The span whose keys it lists or counts, if it does.
    pub fn listed(&self) -> Option<&Span> {
        match self {
            Self::Redis {
                work: RedisWork::List(span) | RedisWork::Survey { span, .. }, ..
            } => Some(span),
            _ => None,
        }
    }

    /// The entry since which the group must have owned the same ranges, if the work needs that.
    pub fn owner_since(&self) -> Option<Index> {
        match self {
            Self::Flush { owner_since, .. }
            | Self::Redis { work: RedisWork::Survey { owner_since, .. }, .. } => Some(*owner_since),
            _ => None,
        }
    }

    /// Whether `result` refuses this work, or accounts for all of it.
    pub fn is_answered_by(&self, result: &WorkResult) -> bool {
        match (self, result) {
            (_, WorkResult::Full(_))
            | (Self::Lock | Self::Flush { .. }, WorkResult::None)
            | (Self::Txn(_), WorkResult::Txn(_)) => true,
            (Self::Lock | Self::Txn(_) | Self::Flush { .. }, _) => false,
            (Self::Redis { work, .. }, _) => match (work, result) {
                (RedisWork::Units(units), WorkResult::Replies(replies))
                | (RedisWork::PlainUnits(units), WorkResult::PlainReplies { replies, .. }) => {
                    units.len() == replies.len()
                }
                (RedisWork::Fetch(keys), WorkResult::Items(items)) => keys.len() == items.len(),
                (RedisWork::Record(sent), WorkResult::Recorded(count)) => sent.len() == *count,
                (RedisWork::List(_) | RedisWork::Awaited(_), WorkResult::Keys(_)) => true,
                (RedisWork::Survey { want, .. }, WorkResult::Keys(_) | WorkResult::Counted(..)) => {
                    matches!(want, Survey::Keys(_)) == matches!(result, WorkResult::Keys(_))
                }
                _ => false,
            },
        }
    }
}

/// The reply to a [`TxnOperation`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StepReply {
    /// The step was executed. The result counts only if the transaction commits.
    Executed(Box<Provisional>),
    /// The transaction must abort. [`Abort::Locked`] means that it can start again. If the reason
    /// [reveals values](Abort::reveals_values), the group has confirmed its reads.
    Aborted(Abort),
    /// The subtransaction has ended. The transaction can start again.
    Lost,
    /// The transaction has committed before, under the same idempotency key.
    Recalled {
        /// The entry that has committed it.
        at: GroupIndex,
        /// The time of its writes.
        ts: TimestampMs,
        /// Its result.
        output: Output,
        /// The voters that have it.
        acks: Acks,
    },
}

/// The result of a step that was executed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Provisional {
    /// For the next message.
    pub subtxn: Subtxn,
    /// The time that written items get.
    pub ts: TimestampMs,
    /// The group's time, in microseconds.
    pub now_us: u64,
    /// Whether the write set has effects.
    pub has_effects: bool,
    /// The result of the work.
    pub result: WorkResult,
}

/// The result of [`Work`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WorkResult {
    /// Of [`Work::Lock`] and [`Work::Flush`].
    None,
    /// The work was refused, because it can add data and this is full.
    Full(Space),
    /// Of [`Work::Txn`].
    Txn(Result<TxnOutcome, Failure>),
    /// Of [`RedisWork::Units`].
    Replies(#[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")] Vec<Reply>),
    /// Of [`RedisWork::Fetch`].
    Items(#[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")] Vec<Option<Item>>),
    /// Of [`RedisWork::Record`]: the number of effects.
    Recorded(usize),
    /// Of [`RedisWork::List`], [`RedisWork::Awaited`] and [`Survey::Keys`].
    Keys(#[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")] Vec<Key>),
    /// Of [`Survey::Count`], and with a key of [`Survey::Sample`].
    Counted(Option<Key>, u64),
    /// Of [`RedisWork::PlainUnits`].
    PlainReplies {
        /// One for each unit.
        #[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")]
        replies: Vec<Reply>,
        /// Whether a command is parked on a key that the transaction has written in this group.
        is_awaited: bool,
    },
}

/// Ends the subtransaction of a transaction in one group.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TxnMessage {
    /// The transaction.
    pub txn: TxnId,
    /// The subtransaction that the coordinator has seen last.
    pub subtxn: Subtxn,
    /// How the subtransaction ends.
    pub phase: Phase,
}

/// What a [`TxnMessage`] asks for. Each fails with `Decline::Abandoned` if the subtransaction has
/// ended.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Phase {
    /// Confirms that the replies were current, and unlocks. This commits a transaction that has no
    /// effects in any group.
    Validate,
    /// Logs the locks and the effects.
    Prepare,
    /// Commits the transaction, and applies the effects of the deciding group.
    Decide {
        /// The `Prepare` of each other group.
        prepared: Predecessors,
        /// The client's idempotency key, and the result that a retry gets. If that is a failure,
        /// the effects are discarded.
        keyed: Option<(TxnKey, Result<Output, Decline>)>,
    },
    /// Waits until the writes that the steps have read are committed, and keeps the locks.
    Barrier,
}

/// A step that ends a transaction. It may be delayed, duplicated or lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnStep {
    /// To a participant: apply or discard the effects, and unlock the keys.
    Finish {
        /// The transaction.
        txn: TxnId,
        /// The decision.
        decision: Decision,
    },
    /// To the deciding group: return the decision. If there is none, there never will be.
    Resolve {
        /// The write id of `Decide`.
        write: SessionWriteId,
    },
    /// To the deciding group: all participants have finished.
    Forget {
        /// The write id of `Decide`.
        write: SessionWriteId,
    },
}

/// The outcome of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Decision {
    /// It takes effect in all groups.
    Commit,
    /// It takes effect in none.
    Abort,
}

/// What a participant has prepared.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Prepared {
    /// The effects, in order. Their keys are locked for writing.
    #[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")]
    pub effects: Vec<Effect>,
    /// The other locked keys.
    #[serde(deserialize_with = "bounded::<_, _, EFFECTS_MAX>")]
    pub read: BTreeSet<Key>,
    /// The time that written items get.
    pub ts: TimestampMs,
    /// After this time, other coordinators may end the transaction.
    pub timeout_at: TimestampMs,
}

impl Prepared {
    /// The keys that the transaction writes; a key may occur several times.
    pub fn written(&self) -> impl Iterator<Item = &Key> {
        self.effects.iter().map(|effect| &effect.key)
    }

    /// The databases that it flushes.
    pub fn flushed(&self) -> impl Iterator<Item = u8> {
        self.effects.iter().filter_map(Effect::flushed)
    }
}

/// The record of a committed transaction whose participants may not have finished.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Decided {
    /// The groups that have prepared.
    #[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")]
    pub groups: Vec<GroupId>,
    /// After this time, other coordinators may finish the transaction.
    pub timeout_at: TimestampMs,
}

/// Transactions of a group whose coordinator may have died.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct OldTxns {
    /// Those that the group has prepared.
    #[serde(deserialize_with = "bounded::<_, _, OLD_TXNS_MAX>")]
    pub prepared: Vec<TxnId>,
    /// Those that it has decided.
    #[serde(deserialize_with = "bounded::<_, _, OLD_TXNS_MAX>")]
    pub decided: Vec<(SessionWriteId, Decided)>,
}
