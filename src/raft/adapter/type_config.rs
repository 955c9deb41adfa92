//! The types that openraft works with.
//!
//! Log ids contain the leader beside the term (openraft's `leader_id_adv`). If two replicas stand
//! for election in the same term, they don't split the vote: the one with the greater node id wins.

use std::time::{Duration, Instant};

use openraft::OptionalSend;
use openraft::RaftTypeConfig;
use openraft::impls::leader_id_adv::LeaderId;
use openraft::impls::{
    BasicNode, BoxedErrorSource, ChangeMembers, Entry, EntryPayload, InlineBatch, Vote,
};
use openraft::raft::responder::Responder;
use openraft::vote::RaftLeaderId;
use sagedb_base::logs;
use sagedb_protocol::command::Batch;
use sagedb_types::host;
use sagedb_types::ids::NodeId;

use crate::raft::adapter::runtime::RaftRuntime;
use crate::store::apply::ApplyVerdict;

/// openraft's type configuration. openraft's macro for it does not accept a responder.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct TypeConfig;

impl RaftTypeConfig for TypeConfig {
    type D = Batch;
    type R = ApplyVerdict;
    type NodeId = NodeId;
    type Node = BasicNode;
    type Term = u64;
    type LeaderId = LeaderId<u64, NodeId>;
    type Vote = Vote<Self::LeaderId>;
    type Membership = MembershipOf;
    type MembershipEdit = ChangeMembers<NodeId, BasicNode>;
    type Payload = EntryPayload<Batch, MembershipOf>;
    type Entry = Entry<<Self::LeaderId as RaftLeaderId>::Committed, Self::Payload>;
    type AsyncRuntime = RaftRuntime;
    type Responder<T>
        = ResultCallback<T>
    where
        T: OptionalSend + 'static;
    type Batch<T>
        = InlineBatch<T>
    where
        T: OptionalSend + 'static;
    type ErrorSource = BoxedErrorSource;
}

pub(crate) type LogIdOf = openraft::alias::LogIdOf<TypeConfig>;
pub(crate) type VoteOf = openraft::alias::VoteOf<TypeConfig>;
pub(crate) type EntryOf = openraft::alias::EntryOf<TypeConfig>;
pub(crate) type MembershipOf = openraft::Membership<NodeId, BasicNode>;
pub(crate) type StoredMembershipOf = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(crate) type SnapshotMetaOf = openraft::alias::SnapshotMetaOf<TypeConfig>;

impl CommitTimes {
    /// Logs the latency of each stage of a write proposed at `started`. `disk` is the time that
    /// this replica's log has spent on disk I/O since. `left_out` is the number of suppressed log
    /// lines.
    pub(crate) fn log_slow_write(self, started: Instant, disk: Duration, left_out: u32) {
        let Self { submitted, committed, applied } = self;
        let took = applied - started;
        let queue = submitted.saturating_duration_since(started);
        let replication = committed.saturating_duration_since(submitted);
        let apply = applied.saturating_duration_since(committed);
        tracing::warn!(target: logs::REQUESTS, ?took, ?queue, ?replication, ?disk, ?apply, left_out, "slow write");
    }
}

/// Takes the result of a batch. openraft keeps the callback until the entry is applied or removed
/// from the log, or until openraft ends. It runs on one of Raft's threads, so it must be short.
pub(crate) struct ResultCallback<T> {
    call: Box<dyn FnOnce(T, CommitTimes) + Send + Sync>,
    progress: CommitTimes,
}

/// When a batch reached each stage.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CommitTimes {
    /// The executor handed the batch to Raft.
    pub(crate) submitted: Instant,
    /// A majority had the batch on disk.
    pub(crate) committed: Instant,
    /// The result of the batch was known.
    pub(crate) applied: Instant,
}

impl<T> ResultCallback<T> {
    pub(crate) fn new(call: impl FnOnce(T, CommitTimes) + Send + Sync + 'static) -> Self {
        let now = host::now();
        let progress = CommitTimes { submitted: now, committed: now, applied: now };
        Self { call: Box::new(call), progress }
    }
}

impl<T: OptionalSend + 'static> Responder<TypeConfig, T> for ResultCallback<T> {
    fn on_commit(&mut self, _: LogIdOf) {
        self.progress.committed = host::now();
    }

    fn on_complete(self, result: T) {
        let progress = CommitTimes { applied: host::now(), ..self.progress };
        (self.call)(result, progress);
    }
}
