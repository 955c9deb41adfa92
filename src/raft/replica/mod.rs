//! One member of one group: its data directory, its Raft, and what its tasks share. A process can
//! run several replicas.
//!
//! `raft::open` opens a replica and starts its tasks; `raft::requests` answers clients and peers. A
//! replica that can't continue reports that through [`Replica::wait_for_failure`], and its
//! process is expected to exit.

mod chain;
pub(crate) mod execution;
pub(crate) mod group;
mod health;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod proposals;
pub(crate) mod quorum;
pub(crate) mod read_index;
mod replacement;
mod settings;
pub(crate) mod siblings;
#[cfg(test)]
pub(crate) mod simulation;
pub(crate) mod standing;
pub(crate) mod status;
pub(crate) mod workload;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use futures::future::BoxFuture;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use sagedb_base::runtime::when_woken;
use sagedb_protocol::peer::IndexHealth;
use sagedb_protocol::search::{GroupSearch, SearchReply};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, Term};
use sagedb_types::key::Key;
use tokio::sync::{RwLock, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::archive::progress::ArchiveProgress;
use crate::executor::renewals::Renewals;
use crate::metrics::MetricsReport;
use crate::raft::replica::group::RaftGroup;
use crate::raft::replica::metrics::ReplicaCounters;
use crate::raft::replica::options::ReplicaOptions;
use crate::raft::replica::proposals::{JobQueues, QueuedJob};
use crate::raft::replica::read_index::nearest::NearestQuorum;
use crate::raft::replica::read_index::rounds::ReadWaiter;
use crate::raft::replica::siblings::Siblings;
use crate::raft::replica::standing::RingStanding;
use crate::raft::replica::workload::Workload;
use crate::raft::replication::snapshot_stream::{SnapshotReceiver, SnapshotSends};
use crate::raft::shared::change_feed::ChangeFeed;
use crate::raft::shared::comparison::DivergenceCheck;
use crate::raft::shared::group_time::GroupTime;
use crate::raft::shared::long_results::LongResults;
use crate::raft::shared::mailboxes::Mailboxes;
use crate::raft::shared::memory_budget::MemoryBudget;
use crate::raft::shared::shared_state::SharedState;
use crate::raft::shared::storage::ReplicaStorage;
use crate::store::state::State;
use crate::store::threads::on_thread;

/// One member of one group. Clones share it.
#[derive(Clone)]
pub(crate) struct Replica(pub(crate) Arc<ReplicaInner>);

/// The components of a replica. A background task gets only those that it needs.
pub(crate) struct ReplicaInner {
    pub(crate) options: ReplicaOptions,
    pub(crate) storage: Arc<ReplicaStorage>,
    pub(crate) group: Arc<RaftGroup>,
    pub(crate) state: SharedState,
    pub(crate) changes: ChangeFeed,
    pub(crate) comparison: Arc<DivergenceCheck>,
    pub(crate) time: Arc<GroupTime>,
    pub(crate) archive: Arc<ArchiveProgress>,
    pub(crate) siblings: Siblings,
    /// The term in which the replica saw its group founded; `None` if it was opened with data.
    pub(crate) first_term: Option<OnceLock<Term>>,
    pub(crate) standing: RingStanding,

    /// The queue of jobs for the executor.
    pub(crate) proposals: JobQueues<mpsc::Sender<QueuedJob>>,
    /// The results of the commands that were parked in the executor.
    pub(crate) mailboxes: Arc<Mailboxes>,
    pub(crate) long_results: LongResults,
    /// When this leader first saw each [kept pop](keyspace::KeptPop), or was last asked for more
    /// time to deliver it.
    pub(crate) pop_timers: Mutex<BTreeMap<Key, Instant>>,
    pub(crate) renewals: Renewals,
    /// Reads that wait for the next `ReadIndex` round.
    pub(crate) reads: mpsc::Sender<ReadWaiter>,
    pub(crate) nearest_quorum: Mutex<NearestQuorum>,
    /// The number of client requests in flight.
    pub(crate) requests: AtomicUsize,
    /// A permit for each worker thread. Reads queue here, instead of filling the runtime's queue.
    pub(crate) inline_reads: Semaphore,
    /// One permit, for the read that [logs the time](Replica::log_time).
    pub(crate) time_entries: Semaphore,
    /// Bounds the number of backups, and of moves to other groups. Each holds a state in memory and
    /// a connection of a peer.
    pub(crate) backups: Semaphore,
    pub(crate) memory_budget: Arc<MemoryBudget>,
    /// Steps that open a transaction take this lock shared. A move takes it exclusively while it
    /// waits for keys to be unlocked, so that new transactions can't starve it.
    pub(crate) opening_txns: RwLock<()>,
    pub(crate) snapshot_receiver: SnapshotReceiver,
    pub(crate) snapshot_sends: SnapshotSends,
    /// Unset in simulations.
    pub(crate) search_service: OnceLock<Box<dyn SearchService>>,

    pub(crate) counters: Arc<ReplicaCounters>,
    pub(crate) workload: Workload,
    pub(crate) stopping: CancellationToken,
    pub(crate) tasks: TaskTracker,
}

/// Reads the search indexes of a replica. A higher layer implements it.
pub(crate) trait SearchService: Send + Sync {
    /// Answers a search, after [`Replica::make_fresh`].
    fn answer<'a>(
        &'a self,
        replica: &'a Replica,
        search: &'a GroupSearch,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<SearchReply, Error>>;

    /// What the indexes lack.
    fn health(&self, state: &State) -> IndexHealth;

    /// Adds the metrics of the indexes.
    fn report(&self, state: &State, report: &mut MetricsReport);
}

impl Deref for Replica {
    type Target = ReplicaInner;

    fn deref(&self) -> &ReplicaInner {
        &self.0
    }
}

impl Replica {
    /// Waits until this replica can't continue, because its disk or Raft has failed, and returns
    /// the reason.
    pub(crate) async fn wait_for_failure(&self) -> String {
        tokio::select! {
            biased;
            error = self.storage.wal.wait_for_failure() => {
                format!("the log can't be written: {error}")
            }
            () = self.raft_ended() => self.raft_failure("raft has ended"),
            () = self.queues_closed() => self.raft_failure("a task that passes requests to raft has ended"),
        }
    }

    async fn raft_ended(&self) {
        // These metrics change seldom; others change with each write. All end with Raft.
        let mut metrics = self.group.changes.clone();
        while metrics.changed().await.is_ok() {}
    }

    /// Waits until a task that passes requests to Raft ends although the replica is not stopping.
    async fn queues_closed(&self) {
        tokio::select! {
            () = self.proposals.normal.closed() => {}
            () = self.reads.closed() => {}
        }
        if self.stopping.is_cancelled() {
            std::future::pending::<()>().await;
        }
    }

    fn raft_failure(&self, otherwise: &str) -> String {
        match &self.group.raft.metrics().borrow_watched().running_state {
            Err(fatal) => fatal.to_string(),
            Ok(()) => otherwise.into(),
        }
    }

    /// Runs `task` until the replica stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(task));
    }

    /// Not generic, because tokio's code for a task is compiled again for each type of future.
    fn spawn_boxed(&self, task: BoxFuture<'static, ()>) {
        let stopping = when_woken(self.stopping.clone().cancelled_owned());
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                () = stopping => {}
                () = task => {}
            }
        });
    }

    /// The group's name, once the group is founded.
    pub(crate) fn group_name(&self) -> Option<Arc<str>> {
        self.state.group_name().cloned()
    }

    /// Makes this replica a member of `group` at once. That is durable when the future completes.
    pub(crate) fn adopt(&self, group: GroupId) -> impl Future<Output = Result<(), String>> {
        let meta = self.group.meta.clone();
        meta.assign_group(group);
        async { on_thread(move || meta.save()).await.flatten().map_err(|error| error.to_string()) }
    }

    /// Whether this replica has no entries, no state and no vote, so that it has promised nothing.
    pub(crate) fn is_fresh(&self) -> bool {
        let wal = &self.storage.wal;
        let voted = wal.vote().is_some_and(|vote| vote.term > 0 || vote.committed);
        wal.last().is_none() && !voted && self.state.applied_index().is_none()
    }

    /// Whether this replica has at most the entry with the founders, and so no timestamp.
    pub(crate) fn awaits_first_leader(&self) -> bool {
        self.storage.wal.last().is_none_or(|last| last.index == 0)
            && self.state.applied_index().is_none()
    }

    /// Whether a majority has found this replica's state to be wrong. It serves nothing any more.
    pub(crate) fn is_quarantined(&self) -> bool {
        self.comparison.quarantined_for.get().is_some()
    }

    /// Waits until this replica is quarantined, and returns the reason. Then shut it down, set its
    /// data aside, and open it again as a new member.
    pub(crate) async fn wait_for_quarantine(&self) -> String {
        self.comparison.quarantined.cancelled().await;
        self.comparison.quarantined_for.get().cloned().unwrap_or_default()
    }

    /// Fails once this replica is quarantined, or its group is replaced.
    pub(crate) fn check_trusted(&self) -> Result<(), Error> {
        if self.standing.is_replaced.load(Relaxed) {
            return Err(Error::unavailable("this shard was lost, and another one has replaced it"));
        }
        match self.comparison.quarantined_for.get() {
            None => Ok(()),
            Some(reason) => {
                Err(Error::unavailable(format!("this replica is quarantined: {reason}")))
            }
        }
    }
}
