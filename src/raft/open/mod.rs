//! Opens a replica: reads its data directory, replays the committed log, starts Raft and the
//! background tasks. Also stops them.
//!
//! The order matters. Once Raft runs, the replica can take part in its group. So the state is
//! rebuilt and the replica's URL is checked first: a copy of another replica's data must never
//! vote. The background tasks come last, because some of them propose entries.
//!
//! A new replica serves no keys until [`Replica::form`] has founded or joined a group. A restarted
//! voter is a member already.

pub(crate) mod elsewhere;
pub(crate) mod environment;
pub(crate) mod loading;
pub(crate) mod replay;

use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;
use sagedb_base::limits::{BACKUPS_IN_FLIGHT_MAX, DRAIN_TIMEOUT};
use sagedb_base::runtime::on_raft_threads;
use sagedb_types::ring::topology::Member;
use tokio::runtime::Handle;
use tokio::sync::{RwLock, Semaphore, mpsc};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::archive::progress::ArchiveProgress;
use crate::executor::renewals::Renewals;
use crate::raft::adapter::config::config;
use crate::raft::adapter::log_store::LogStore;
use crate::raft::adapter::server_changes;
use crate::raft::adapter::state_machine::{Raft, StateMachine};
use crate::raft::membership::{formation, joining};
use crate::raft::open::environment::ReplicaEnv;
use crate::raft::open::loading::{OpenError, Recovered, recover};
use crate::raft::open::replay::replay;
use crate::raft::replica::group::RaftGroup;
use crate::raft::replica::options::ReplicaOptions;
use crate::raft::replica::proposals::{self, JobQueues, QueuedJob};
use crate::raft::replica::read_index::rounds::{self, ReadWaiter};
use crate::raft::replica::standing::RingStanding;
use crate::raft::replica::workload::Workload;
use crate::raft::replica::{Replica, ReplicaInner, execution};
use crate::raft::replication::addresses::Addresses;
use crate::raft::replication::append_stream::Extras;
use crate::raft::replication::follower_staleness::FollowerStaleness;
use crate::raft::replication::leader_staleness::LeaderStaleness;
use crate::raft::replication::leadership_handle::{LeadershipHandle, QueuedEvent};
use crate::raft::replication::network::Network;
use crate::raft::replication::peers::Peers;
use crate::raft::replication::rollbacks::RollbackGuard;
use crate::raft::replication::snapshot_stream::{SnapshotReceiver, SnapshotSends};
use crate::raft::shared::comparison::DivergenceCheck;
use crate::raft::shared::disk_reserve::snapshot_margin;
use crate::raft::shared::group_time::GroupTime;
use crate::raft::shared::lease::LeaderLease;
use crate::raft::shared::long_results::LongResults;
use crate::raft::shared::mailboxes::Mailboxes;
use crate::raft::shared::memory_budget::MemoryBudget;
use crate::raft::shared::storage::ReplicaStorage;
use crate::raft::tasks::redelivery;
use crate::raft::tasks::scrub::{self, Scrub};
use crate::raft::tasks::{
    archiving, clocks, compaction, comparison, defragmentation, disk_space, eviction, expiry,
    leadership, lost_files, shedding,
};
use crate::store::snapshot::Snapshots;
use crate::store::state::State;

impl Replica {
    /// Opens the data directory and starts Raft. The replica serves nothing until its group has
    /// formed: see [`Replica::form`].
    pub(crate) async fn open(
        options: ReplicaOptions,
        ReplicaEnv { clock, dialer, files, siblings }: ReplicaEnv,
    ) -> Result<Self, OpenError> {
        let Recovered { directory, meta, node, wal, snapshots, state, time } =
            recover(options.data.clone(), files).await?;
        wal.set_cache_limit(options.log_cache);
        let first_term = wal.last().is_none().then(OnceLock::new);

        // Create the parts that openraft's log, state machine and network share with the replica.
        let time = Arc::new(GroupTime::new(Arc::clone(&clock), time));
        let archive = Arc::new(ArchiveProgress::new(time.now().group_ms()));
        let leader_staleness = Arc::new(LeaderStaleness::new(Arc::clone(&clock)));
        let dialer = dialer.of(Some(node));
        let addresses = Addresses::default();
        let snapshot_sends = SnapshotSends::new(options.keep_log_entries);
        let lease = Arc::new(LeaderLease::new(node, wal.vote(), Arc::clone(&clock)));

        let mut log = LogStore::new(wal.clone(), Arc::clone(&lease), options.follower_window);
        let mut machine = state_machine(state, &snapshots, &options);
        let memory_budget = Arc::clone(&machine.memory_budget);

        let (leadership, events) = LeadershipHandle::new(options.timing);
        let state = machine.state().clone();
        let peers = Arc::new(Peers::new(node, &dialer, &meta, &addresses));
        let rollbacks = Arc::new(RollbackGuard::new(state.clone()));
        let net = Network {
            rollbacks: Arc::clone(&rollbacks),
            peers: Arc::clone(&peers),
            extras: Extras {
                staleness: Arc::clone(&leader_staleness),
                time: Arc::clone(&time),
                lease: Arc::clone(&lease),
                archive: Arc::clone(&archive),
                leadership: Arc::clone(&leadership),
                wal: wal.clone(),
                window_bytes: options.follower_window,
            },
            appended: log.last_appended(),
            awaited: machine.changes().awaited().subscribe(),
            sends: snapshot_sends.clone(),
            stall: options.timing.stall(),
        };

        // Apply the committed log, and check the URL before Raft starts: a copy of another
        // replica's data must never vote.
        replay(&mut machine, &mut log, &wal, &snapshots).await.map_err(OpenError::internal)?;
        elsewhere::check(node, &options, machine.state(), &wal, &dialer, &addresses).await?;

        // Start Raft, which takes the log and the state machine.
        let changes = machine.changes().clone();
        let comparison = Arc::new(DivergenceCheck::new(machine.checkpoints().clone()));
        let raft = Box::pin(Raft::new(node, raft_config(&options)?, net, log, machine));
        let raft = on_raft_threads(raft).await.map_err(OpenError::internal)?;
        addresses.watch(&raft);
        leader_staleness.watch(&raft);

        let group = RaftGroup {
            me: Member { node, url: options.url.clone() },
            meta,
            changes: server_changes::watch(&raft),
            raft,
            timing: options.timing,
            dialer,
            addresses,
            peers,
            formation: Mutex::default(),
            changes_members: false.into(),
            rollbacks: Arc::clone(&rollbacks),
            lease,
            leader_staleness,
            follower_staleness: FollowerStaleness::new(clock, state.clone()),
            leadership,
            received: Arc::default(),
        };

        // Assemble the replica, and start its tasks.
        let storage = ReplicaStorage::new(directory, wal, snapshots.clone(), options.min_free_disk);
        let (proposals, commands) = proposals::queue();
        let (reads, waiters) = rounds::queue();
        let replica = Self(Arc::new(ReplicaInner {
            storage: Arc::new(storage),
            group: Arc::new(group),
            state,
            changes,
            comparison,
            time,
            archive,
            siblings,
            first_term,
            standing: RingStanding::load(&options),
            proposals,
            mailboxes: Arc::new(Mailboxes::within(options.max_memory)),
            long_results: LongResults::default(),
            pop_timers: Mutex::default(),
            renewals: Renewals::default(),
            reads,
            nearest_quorum: Mutex::default(),
            requests: 0.into(),
            workload: Workload::default(),
            inline_reads: Semaphore::new(Handle::current().metrics().num_workers()),
            time_entries: Semaphore::new(1),
            backups: Semaphore::new(BACKUPS_IN_FLIGHT_MAX),
            memory_budget,
            opening_txns: RwLock::default(),
            snapshot_receiver: SnapshotReceiver::new(snapshots, rollbacks, options.timing.stall()),
            snapshot_sends,
            search_service: OnceLock::new(),
            counters: Arc::default(),
            stopping: CancellationToken::new(),
            tasks: TaskTracker::new(),
            options,
        }));

        Ok(replica.start(events, commands, waiters))
    }

    /// Waits until this replica's state is on its disk, even if its files were deleted.
    pub(crate) async fn until_durable(&self) {
        lost_files::until_durable(self).await;
    }

    /// Stops the replica. When this returns, its state is on disk and the data directory is free.
    pub(crate) async fn shutdown(&self) {
        self.stopping.cancel();
        self.tasks.close();
        if tokio::time::timeout(DRAIN_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!("tasks of the replica did not end in time");
        }

        if let Err(error) = self.group.raft.shutdown().await {
            tracing::warn!(%error, "raft did not shut down cleanly");
        }
        self.until_durable().await;
        self.storage.close().await;
    }

    /// Starts the tasks that pass requests to Raft, and the background tasks.
    fn start(
        self,
        events: mpsc::Receiver<QueuedEvent>,
        commands: JobQueues<mpsc::Receiver<QueuedJob>>,
        waiters: mpsc::Receiver<ReadWaiter>,
    ) -> Self {
        self.siblings.add(&self);
        self.spawn(on_raft_threads(leadership::run(self.clone(), events)));
        self.time.resume_conversion(self.state.read(|state| state.clock));
        clocks::find_local_clusters();
        self.spawn(execution::run(self.clone(), commands));

        let replica = self.clone();
        let timeout = 2 * self.group.timing.election_timeout_max;
        let round = move |deadline| {
            let replica = replica.clone();
            async move { replica.confirm_leader(deadline).await }
        };
        self.spawn(rounds::run(waiters, timeout, round));

        self.start_tasks();
        self
    }

    /// Starts the background tasks. Those that propose entries need the whole replica.
    fn start_tasks(&self) {
        let options = &self.options;
        let group = || Arc::clone(&self.group);
        let storage = || Arc::clone(&self.storage);
        let comparison = Arc::clone(&self.comparison);

        if let Some(archive) = options.archive.clone() {
            self.spawn(archiving::checks::run(self.clone(), archive.clone()));
            // This task is not cancelled when the replica stops: it ends after a last upload.
            self.tasks.spawn(archiving::run(self.clone(), archive));
        }

        self.spawn(clocks::run(self.clone()));
        self.spawn(clocks::watch_cluster(self.clone()));
        self.spawn(compaction::run(self.clone()));
        self.spawn(comparison::run(group(), comparison, storage()));
        self.spawn(defragmentation::run(self.clone()));
        self.spawn(disk_space::run(storage()));
        self.spawn(disk_space::probe_syncs(storage()));
        self.spawn(eviction::run(self.clone()));
        self.spawn(expiry::run(self.clone()));
        self.spawn(lost_files::run(self.clone()));
        self.spawn(self.clone().report_settings());
        self.spawn(self.clone().monitor_mailboxes());
        self.spawn(self.clone().purge_long_results());
        self.spawn(redelivery::run(self.clone()));
        self.spawn(shedding::run(self.clone()));

        self.spawn(formation::found(self.clone()));
        self.spawn(formation::stay_voter(self.clone()));
        self.spawn(joining::complete_changes(group()));
        self.spawn(scrub::run(Scrub::of(self), options.scrub_interval));
    }
}

fn raft_config(options: &ReplicaOptions) -> Result<Arc<openraft::Config>, OpenError> {
    let is_archived = options.archive.is_some();
    config(options.timing, options.keep_log_entries, is_archived).map_err(OpenError::internal)
}

/// A state machine within the replica's limits of memory and disk space.
fn state_machine(state: State, snapshots: &Snapshots, options: &ReplicaOptions) -> StateMachine {
    let mut machine = StateMachine::new(state, snapshots, options.watch_history);
    machine.snapshot_margin = snapshot_margin(options.min_free_disk);
    machine.memory_budget = Arc::new(MemoryBudget::new(options.max_memory));
    machine
}
