//! The coordinator: a stateless router that hashes keys to groups.
//!
//! ```text
//!        client's request                        every member of every group
//!               │                                          ▲  who are you?
//!   ┌───────────▼───────────┐                ┌─────────────┴─────────────┐
//!   │ Coordinator: Kv       │◄── who leads ──┤ discovery, in rounds      │
//!   │ ring: key → group     │                │ claiming: how groups      │
//!   │ dispatch: → a member  │─── doubts ────►│ become one ring           │
//!   └───────────┬───────────┘                └───────────────────────────┘
//!               ▼ connections: one to each member
//! ```
//!
//! - **Requests.** [`dispatch`] hashes the key to a group, and sends the request to its leader.
//!   `crate::retry` decides after each attempt what is next. Writes get an id from the
//!   session with their group ([`write_ids`]), so they can be sent again and take effect once.
//!   [`requests`] has those that concern several groups.
//! - **The ring.** [`discovery`] polls the members. From their reports, it decides whether to wait,
//!   to claim the ring for new groups, or to serve the existing ring. It publishes the result as a
//!   [`ring_snapshot`].
//!
//! All coordinators of the same groups route every key to the same group. A coordinator with an old
//! ring can't write a key to the wrong group, because each group checks its ranges itself. While
//! some groups are down, the others are served.
//!
//! Nothing is kept on disk. Without a ring, requests wait, and fail with the reason that `/ready`
//! shows.

mod acknowledgements;
mod connections;
mod discovery;
mod dispatch;
mod group_view;
mod long_results;
mod operations;
mod published_ring;
mod renewer;
mod reports;
mod requests;
pub mod ring;
mod ring_snapshot;
mod shards;
mod slots;
mod topology;
mod write_ids;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use sagedb_base::limits::{ROUTE_MARGIN, ROUTE_PAUSE_MAX};
use sagedb_base::metadata::{ClusterMetadata, MetadataKind};
use sagedb_base::runtime::{self, boxed_in_place, join_all};
use sagedb_protocol::command::{Action, ClientWrite};
use sagedb_protocol::kv::{Batched, Get, Read, WriteRequest, Written};
use sagedb_protocol::settings::Settings;
use sagedb_rpc::{Dialer, within};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::members::{GroupChange, MemberBody, MemberChange};
use sagedb_types::http::replace::{ReplaceBody, ReplaceRequest};
use sagedb_types::http::ring::{RingBody, RingChange};
use sagedb_types::http::settings::SettingChanges;
use sagedb_types::http::telemetry::TelemetryBody;
use sagedb_types::http::{ClusterBody, ReadyBody, RouteBody};
use sagedb_types::ids::{ClusterId, GroupId};
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::eviction::MemoryReport;
use sagedb_types::kv::scan::{Deleted, Scan, Scanned, Span};
use sagedb_types::kv::statistics::ClusterNode;
use sagedb_types::kv::txn::{Op, Txn};
use sagedb_types::kv::write_id::WriteId;
use sagedb_types::ring::partitioner::Partitioner;
#[cfg(test)]
use sagedb_types::ring::topology::Topology;
use sagedb_users::UserStore;
use tokio::sync::watch::Sender;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::backend::{CoordinatorApi, GroupBackup, Kv, ResultFuture};
use crate::coordinator::connections::Connections;
use crate::coordinator::discovery::RingDiscovery;
use crate::coordinator::dispatch::{Dispatcher, RequestCounts};
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::settings::ClusterSettings;
use crate::coordinator::operations::{changing, cluster_status, members, metadata, telemetry};
use crate::coordinator::requests::redis::Router;
use crate::coordinator::requests::{backup, batch, scan, transact, watch, write_all};
use crate::metrics::{Measured, MetricsReport};
use crate::retry::call::{ReadMetadata, RequestKind};
use crate::telemetry::Telemetry;
use crate::watch::{Channels, Hub, MessageFeed, MessageSink, Watch, Watcher};

pub(crate) use self::connections::LocalReplica;
#[cfg(test)]
pub(crate) use self::topology::next_topology;

/// The settings of a coordinator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CoordinatorOptions {
    /// The URLs of members, `http://host:port`: at least one of each group.
    pub shards: Vec<String>,
    /// The partitioner if this coordinator creates the ring; `None` for the original's.
    pub partitioner: Option<Partitioner>,
    /// The zone of the machine. Stale reads prefer replicas there.
    pub zone: Option<String>,
    /// The URL of a replica of each group that this coordinator adds to the ring, if the group has
    /// never been in one.
    pub joining: Vec<String>,
    /// The one of `shards` through which those groups find the ring. If its node has no such
    /// replica, the node's other replicas count instead.
    pub into: Option<String>,
    /// Whether it never creates a ring, because its groups belong to one that others create.
    pub only_joins: bool,
    /// The memory limit of its process, in bytes.
    pub max_memory: Option<u64>,
}

/// A running coordinator. Dropping it stops it.
pub(crate) struct Coordinator {
    dispatcher: Arc<Dispatcher>,
    /// Executes the commands of Redis clients.
    pub(crate) router: Router,
    settings: ClusterSettings,
    watchers: Arc<Hub>,
    /// See [`CoordinatorOptions::max_memory`].
    max_memory: Option<u64>,
    telemetry: Telemetry,
    _tasks: [AbortOnDropHandle<()>; 3],
}

impl Coordinator {
    /// Starts a coordinator. It looks for its ring in the background until `shutdown` is cancelled.
    /// `local` are the replicas in this process, by URL.
    ///
    /// # Panics
    /// Outside a Tokio runtime.
    pub(crate) fn start(
        options: CoordinatorOptions,
        dialer: Dialer,
        local: BTreeMap<String, LocalReplica>,
        telemetry: Telemetry,
        shutdown: CancellationToken,
    ) -> Self {
        Self { telemetry, ..Self::over(Connections::new(dialer, local), options, shutdown) }
    }

    /// Copies the events of other nodes to the telemetry, and records problems. Never returns.
    pub(crate) async fn monitor(&self) {
        telemetry::monitor(&self.dispatcher, &self.telemetry).await;
    }

    /// As [`Coordinator::start`], over the given connections and without telemetry.
    fn over(
        connections: Connections,
        options: CoordinatorOptions,
        shutdown: CancellationToken,
    ) -> Self {
        let dispatcher = Arc::new(Dispatcher::new(connections));
        let max_memory = options.max_memory;
        let router = Router::new(&dispatcher, max_memory);
        let joining = changing::join(Arc::clone(&dispatcher), options.joining.clone());
        let discovery = RingDiscovery::new(Arc::clone(&dispatcher), options);
        let watchers = Hub::new(watch::Groups::new(&dispatcher), max_memory, shutdown.clone());

        let tasks = [
            runtime::spawn(discovery.run(shutdown)),
            runtime::spawn(joining),
            runtime::spawn(acknowledgements::run(Arc::clone(&dispatcher))),
        ];

        Self {
            max_memory,
            router,
            settings: ClusterSettings::new(&dispatcher),
            dispatcher,
            watchers,
            telemetry: Telemetry::default(),
            _tasks: tasks.map(AbortOnDropHandle::new),
        }
    }

    /// Inspects the topology that is served, if there is one.
    #[cfg(test)]
    pub(crate) fn topology<T>(&self, look: impl FnOnce(&Topology) -> T) -> Option<T> {
        self.dispatcher.ring.active().ok().map(|active| look(&active.topology))
    }

    /// The URLs of the members of each group, by its name. Empty while there is no ring.
    pub(crate) fn member_urls(&self) -> BTreeMap<Arc<str>, Vec<Arc<str>>> {
        let Ok(ring) = self.dispatcher.ring.active() else { return BTreeMap::new() };
        let urls =
            |group: &GroupView| group.members().into_iter().map(|member| member.url).collect();
        ring.groups.iter().map(|group| (Arc::clone(&group.name), urls(group))).collect()
    }

    /// The names of the groups without a known leader; `None` while there is no ring.
    pub(crate) fn leaderless_groups(&self) -> Option<Vec<String>> {
        let ring = self.dispatcher.ring.active().ok()?;
        let leaderless = ring.groups.iter().filter(|group| group.leader().is_none());
        Some(leaderless.map(|group| group.name.to_string()).collect())
    }

    /// Whether all replicas of the ring are in this process; `None` while there is no ring.
    pub(crate) fn is_alone(&self) -> Option<bool> {
        let ring = self.dispatcher.ring.active().ok()?;
        let mut members = ring.groups.iter().flat_map(|group| group.members());
        Some(members.all(|member| self.dispatcher.connections.is_here(&member.url)))
    }

    /// Waits until requests for every key can succeed.
    pub(crate) async fn until_ready(&self) {
        loop {
            // Created before the check, so that no change is missed.
            let changed = self.dispatcher.ring.changed.notified();
            let state = self.ready();
            if state.ready && state.reason.is_none() {
                return;
            }

            self.dispatcher.ring.refresh.notify_one();
            changed.await;
        }
    }
}

impl Measured for Coordinator {
    fn report(&self, report: &mut MetricsReport) {
        report.process("coordinator");

        let help = "Requests that were sent to a shard again";
        report.add("sage_retries_total", help, self.dispatcher.retries.clone());
        let RequestCounts { single, cross_shard, .. } = &self.dispatcher.requests;
        let help = "Commands, scripts and transactions that one shard has executed";
        report.add("sage_single_shard_transactions_total", help, single.clone());
        let help = "Commands, scripts and transactions that have needed two-phase commit";
        report.add("sage_cross_shard_transactions_total", help, cross_shard.clone());

        let Ok(active) = self.dispatcher.ring.active() else { return };
        report.gauge("sage_ring_epoch", "Epoch of the ring", active.topology.epoch);
        report.gauge("sage_ring_groups", "Shards in the ring", active.groups.len());
        let has_leader = active.groups.iter().map(|group| {
            ([("group", group.name.to_string())], i64::from(group.leader().is_some()))
        });
        let help = "Whether a leader of the shard is known";
        report.gauges("sage_ring_group_has_leader", help, has_leader);
    }
}

impl Kv for Coordinator {
    fn get<'a>(&'a self, get: &'a Get, deadline: Deadline) -> ResultFuture<'a, Read> {
        Box::pin(async move {
            self.dispatcher.requests.single.inc();
            let deadline = deadline.earlier_by(ROUTE_MARGIN);

            let Dispatcher { ring, connections, .. } = &*self.dispatcher;
            let group = ring.active().ok().map(|ring| ring.owner(&get.key).id);
            if let Some(replica) = group.and_then(|group| connections.replica(group))
                && let Some(read) = replica.get_locally(get, deadline).await
            {
                return Ok(read);
            }
            boxed_in_place(|| self.dispatcher.read(&get.key, get, deadline)).await
        })
    }

    fn write<'a>(
        &'a self,
        request: &'a WriteRequest,
        deadline: Deadline,
    ) -> ResultFuture<'a, Written> {
        boxed_in_place(|| async move {
            let deadline = deadline.earlier_by(ROUTE_MARGIN);
            let result = self.dispatcher.write(request, deadline).await;

            // A transaction needs two-phase commit only if its keys turn out to span groups.
            match (result, request) {
                (
                    Err(Error::CrossShard),
                    WriteRequest { write: ClientWrite::Txn(txn @ Txn::Atomic { .. }), write_id },
                ) => {
                    let transact =
                        transact::transact(&self.dispatcher, txn, write_id.as_ref(), deadline);
                    self.dispatcher.requests.cross_shard.inc();
                    if !txn.only_reads() {
                        self.dispatcher.requests.count_cross_shard_write(txn.keys());
                    }
                    Box::pin(transact).await
                }
                (result, _) => {
                    let writes = usize::from(!request.write.only_reads());
                    self.dispatcher.requests.count_single(1, writes);
                    result
                }
            }
        })
    }

    fn batch(
        &self,
        ops: Vec<Op>,
        write_id: Option<WriteId>,
        deadline: Deadline,
    ) -> ResultFuture<'_, Batched> {
        Box::pin(batch::batch(self, ops, write_id, deadline))
    }

    fn scan(&self, scan: Scan, deadline: Deadline) -> ResultFuture<'_, Scanned> {
        Box::pin(scan::scan(&self.dispatcher, scan, deadline.earlier_by(ROUTE_MARGIN)))
    }

    fn watch(&self, watch: Watch, deadline: Deadline) -> ResultFuture<'_, Watcher> {
        Box::pin(async move {
            let deadline = deadline.earlier_by(ROUTE_MARGIN);
            watch::watch(&self.watchers, &self.dispatcher, watch, deadline).await
        })
    }

    fn back_up(&self, span: Span, deadline: Deadline) -> ResultFuture<'_, Vec<GroupBackup>> {
        Box::pin(async move {
            backup::backup(&self.dispatcher, &span, deadline.earlier_by(ROUTE_MARGIN)).await
        })
    }

    fn write_all(&self, write: ClientWrite, deadline: Deadline) -> ResultFuture<'_, Deleted> {
        Box::pin(async move {
            write_all::write_all(&self.dispatcher, &write, deadline.earlier_by(ROUTE_MARGIN)).await
        })
    }

    fn ready(&self) -> ReadyBody {
        let active = match self.dispatcher.ring.active() {
            Ok(active) => active,
            Err(error) => return ReadyBody { ready: false, reason: Some(error.to_string()) },
        };

        // One group with a leader is enough, because its keys can be served.
        ReadyBody {
            ready: active.groups.iter().any(|group| group.leader().is_some()),
            reason: active.leaderless(),
        }
    }

    fn ready_for_writes(&self) -> ReadyBody {
        let Ok(active) = self.dispatcher.ring.active() else { return self.ready() };

        let mut reasons = Vec::from_iter(active.leaderless());
        reasons.extend(active.groups.iter().find_map(|group| group.voter_shortage()));

        let mut led = active.groups.iter().filter(|group| group.leader().is_some());
        ReadyBody {
            ready: led.any(|group| group.voter_shortage().is_none()),
            reason: if reasons.is_empty() { None } else { Some(reasons.join("; ")) },
        }
    }

    fn read_settings(&self, deadline: Deadline) -> ResultFuture<'_, Settings> {
        Box::pin(self.settings.read(deadline.earlier_by(ROUTE_MARGIN)))
    }

    fn members(&self, deadline: Deadline) -> ResultFuture<'_, Vec<MemberBody>> {
        Box::pin(members::list(&self.dispatcher, deadline))
    }

    fn change_members(
        &self,
        change: MemberChange,
        group: Option<String>,
        deadline: Deadline,
    ) -> ResultFuture<'_, Vec<GroupChange>> {
        Box::pin(async move {
            let deadline = deadline.earlier_by(ROUTE_MARGIN);
            members::change(&self.dispatcher, &change, group.as_deref(), deadline).await
        })
    }
}

/// What Redis connections need besides the [`Router`].
impl Coordinator {
    /// Starts to pass the messages of these channels to `sink`.
    pub(crate) async fn messages(
        &self,
        channels: Arc<Channels>,
        sink: MessageSink,
        deadline: Deadline,
    ) -> Result<MessageFeed, Error> {
        self.dispatcher.ring.active_by(deadline).await?;
        MessageFeed::start(&self.watchers, channels, sink, deadline).await
    }

    /// Keeps raising `replicas` to the number of followers that serve all writes that were
    /// acknowledged before this call, in one group or in each. Runs until it is dropped.
    pub(crate) async fn count_replicas(&self, group: Option<GroupId>, replicas: &Sender<usize>) {
        requests::replicas::count(&self.dispatcher, group, replicas).await;
    }

    /// Whether any group has a leader that this process knows, or responds with all its members.
    pub(crate) fn reaches_a_group(&self) -> bool {
        let Ok(ring) = self.dispatcher.ring.active() else { return false };
        ring.groups.iter().any(|group| group.outage().is_none())
    }

    /// Waits until the time of a request to all groups is over. A [soft](Deadline::soft) deadline
    /// counts only while a group is unreachable.
    pub(crate) async fn until_timeout(&self, deadline: Deadline) {
        let has_outage = || {
            let Ok(ring) = self.dispatcher.ring.active() else { return true };
            ring.groups.iter().any(|group| group.outage().is_some())
        };

        within(deadline, pending::<()>()).await.ok();
        while !deadline.hard().has_passed() && !has_outage() {
            sleep(ROUTE_PAUSE_MAX).await;
        }
    }

    /// Asks the replicas of all groups to take snapshots. Returns once each group has logged that.
    pub(crate) async fn request_snapshots(&self, deadline: Deadline) -> Result<(), Error> {
        let active = self.dispatcher.ring.active_by(deadline).await?;
        let action = || Action::Snapshot;
        let proposals = active.groups.iter().map(|group| {
            self.dispatcher.propose(group, RequestKind::IdempotentWrite, &action, deadline)
        });
        join_all(proposals).await.into_iter().try_for_each(|proposed| proposed.map(drop))
    }

    /// The memory limit and the evictions, as all groups or one have last reported them.
    pub(crate) fn memory(&self, only: Option<GroupId>) -> MemoryReport {
        let Ok(active) = self.dispatcher.ring.active() else { return MemoryReport::default() };
        let groups = active.groups.iter().filter(|group| only.is_none_or(|id| id == group.id));
        groups.map(|group| group.memory()).reduce(MemoryReport::and).unwrap_or_default()
    }

    /// The newest cluster settings that this process has read, or that a group has reported.
    pub(crate) fn settings(&self) -> Settings {
        self.settings.known()
    }

    /// The nodes that have replicas, sorted by their URLs. Separate replicas are left out.
    pub(crate) fn nodes(&self) -> Vec<ClusterNode> {
        self.dispatcher.ring.active().map(|active| active.nodes()).unwrap_or_default()
    }

    /// The identity of the ring, once it is known.
    pub(crate) fn cluster_id(&self) -> Option<ClusterId> {
        Some(self.dispatcher.ring.active().ok()?.topology.cluster)
    }
}

impl CoordinatorApi for Coordinator {
    fn route(&self, key: &Key) -> Result<RouteBody, Error> {
        let active = self.dispatcher.ring.active()?;
        let token = active.token(key);
        let group = active.owner(key);
        let replicas: Vec<String> =
            group.members().iter().map(|member| member.url.to_string()).collect();
        let leader = group.leader().map(|leader| leader.url.to_string());

        Ok(RouteBody {
            key: key.as_str().to_owned(),
            shard: group.name.to_string(),
            url: leader.or_else(|| replicas.first().cloned()).unwrap_or_default(),
            replicas,
            hash: format!("{:016x}", token.0),
            epoch: active.topology.epoch,
        })
    }

    fn replicas(&self) -> Result<Vec<String>, Error> {
        let active = self.dispatcher.ring.active()?;
        let members = active.groups.iter().flat_map(|group| group.members());
        Ok(members.map(|member| member.url.to_string()).collect())
    }

    async fn ring(&self, deadline: Deadline) -> Result<RingBody, Error> {
        changing::show(&self.dispatcher, deadline.earlier_by(ROUTE_MARGIN)).await
    }

    async fn change_ring(&self, change: RingChange, deadline: Deadline) -> Result<RingBody, Error> {
        changing::change(&self.dispatcher, &change, deadline.earlier_by(ROUTE_MARGIN)).await
    }

    async fn replace_shards(
        &self,
        request: &ReplaceRequest,
        deadline: Deadline,
    ) -> Result<ReplaceBody, Error> {
        let deadline = deadline.earlier_by(ROUTE_MARGIN);
        Box::pin(operations::replacing::replace(&self.dispatcher, request, deadline)).await
    }

    async fn change_settings(
        &self,
        changes: &SettingChanges,
        deadline: Deadline,
    ) -> Result<Settings, Error> {
        self.settings.change(changes, deadline.earlier_by(ROUTE_MARGIN)).await
    }

    async fn step_time(&self, deadline: Deadline) -> Result<Vec<GroupChange>, Error> {
        operations::time::step(&self.dispatcher, deadline.earlier_by(ROUTE_MARGIN)).await
    }

    async fn cluster(&self, deadline: Deadline) -> Result<ClusterBody, Error> {
        cluster_status::cluster(&self.dispatcher, deadline).await
    }

    async fn telemetry(&self, last: Option<Duration>, deadline: Deadline) -> TelemetryBody {
        telemetry::gather(&self.dispatcher, &self.telemetry, last, deadline).await
    }
}

impl UserStore for Coordinator {
    fn read_users(
        &self,
        known: u64,
        consistency: Consistency,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Option<ClusterMetadata>, Error>> {
        let call = ReadMetadata { kind: MetadataKind::Users, known, consistency };
        Box::pin(metadata::read(&self.dispatcher, call, deadline))
    }

    fn write_users(
        &self,
        users: ClusterMetadata,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Option<ClusterMetadata>, Error>> {
        Box::pin(metadata::write(&self.dispatcher, MetadataKind::Users, users, deadline))
    }
}
