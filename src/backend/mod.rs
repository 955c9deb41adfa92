//! The interface between the two client protocols and the store behind them.
//!
//! ```text
//!         api (HTTP)    resp (Redis)
//!              │            │
//!              Kv           │
//!           ┌──┴────────┐   │
//!      forwarding    coordinator
//!     (one replica)  (the whole ring)
//! ```
//!
//! The protocols also share their [`Options`], the [`Pool`]s that bound requests in flight, the
//! `rights` that an operation needs, and the `download` of a backup. Redis commands over HTTP pass
//! from one protocol to the other as [`Commands`].

mod backup;
mod commands;
mod counters;
pub(crate) mod download;
mod limiter;
mod options;
mod output;
mod pool;
mod responses;
pub(crate) mod rights;
mod save_rules;
mod search;
mod shards;
mod slow_log;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures::future::BoxFuture;
use keyspace::effect::Predecessors;
use parking_lot::Mutex;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::cross_shard::TxnKey;
use sagedb_protocol::kv::{Batched, Get, Read, WriteRequest, Written};
use sagedb_protocol::redis::{Receipt, RedisClient, UnitResult};
use sagedb_protocol::settings::Settings;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::members::{GroupChange, MemberBody, MemberChange};
use sagedb_types::http::replace::{ReplaceBody, ReplaceRequest};
use sagedb_types::http::ring::{RingBody, RingChange};
use sagedb_types::http::settings::SettingChanges;
use sagedb_types::http::telemetry::TelemetryBody;
use sagedb_types::http::{ClusterBody, ReadyBody, ReplicaStatus, RouteBody};
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{Deleted, Scan, Scanned, Span};
use sagedb_types::kv::txn::Op;
use sagedb_types::kv::write_id::WriteId;

use crate::metrics::Measured;
use crate::watch::{Watch, Watcher};

pub use backup::GroupBackup;
pub use commands::{ClientSocket, CommandRequest, Commands, Delivery, ResultSink};
pub use counters::RouterCounters;
pub use limiter::ConcurrencyLimit;
pub use options::{LoadStage, Options, ProcessStatistics};
pub use output::OutputBuffers;
pub(crate) use output::{OutputGuard, ReplyReader, Reservation};
pub use pool::Pool;
pub(crate) use pool::{COUNTED_BYTES_MIN, Permit};
pub use responses::{ResponseBudget, ResponseMemory};
pub use save_rules::SaveRules;
pub use search::{Search, SearchError, SearchHit, SearchHits, Searcher};
pub(crate) use shards::{LocalShard, Shard, ShardMember};
pub(crate) use slow_log::SlowCommand;
pub use slow_log::SlowLog;

/// What an asynchronous method of a trait object returns.
///
/// `#[async_trait]` would hide this type, but is very slow to compile (`CONTRIBUTING.md`).
pub type ResultFuture<'a, T, E = Error> = BoxFuture<'a, Result<T, E>>;

/// A key-value store: a replica of one group, or a coordinator over all groups.
///
/// Every method returns before its deadline, unless that is soft. [`Error::outcome`] tells whether
/// a failed write may have taken effect.
///
/// Its futures are boxed, so that the HTTP handlers are compiled once for both stores.
pub trait Kv: Measured + Send + Sync + 'static {
    /// Reads one key.
    fn get<'a>(&'a self, get: &'a Get, deadline: Deadline) -> ResultFuture<'a, Read>;

    /// Writes keys of one group, or executes a transaction on any keys.
    fn write<'a>(
        &'a self,
        request: &'a WriteRequest,
        deadline: Deadline,
    ) -> ResultFuture<'a, Written>;

    /// Lists or counts the keys of a span.
    fn scan(&self, scan: Scan, deadline: Deadline) -> ResultFuture<'_, Scanned>;

    /// Executes operations on keys of any groups. The operations of one group share one log entry.
    /// Each operation has its own result.
    fn batch(
        &self,
        ops: Vec<Op>,
        write_id: Option<WriteId>,
        deadline: Deadline,
    ) -> ResultFuture<'_, Batched>;

    /// Starts to watch keys. The watcher gets every change that is acknowledged after this returns.
    fn watch(&self, watch: Watch, deadline: Deadline) -> ResultFuture<'_, Watcher>;

    /// Starts to read all keys of a span, each group's from one state.
    fn back_up(&self, span: Span, deadline: Deadline) -> ResultFuture<'_, Vec<GroupBackup>>;

    /// Executes a write without a key, in several steps: the deletion of a span, or
    /// [`ClientWrite::RaiseVersions`].
    fn write_all(&self, write: ClientWrite, deadline: Deadline) -> ResultFuture<'_, Deleted>;

    /// Fails unless a span here covers exactly the keys of the group named `group`, or those of all
    /// groups if that is `None`. By default, a store has all groups.
    fn check_scope(&self, group: Option<&str>) -> Result<(), Error> {
        let Some(group) = group else { return Ok(()) };
        Err(Error::BadRequest(format!(
            "this is a coordinator, which serves all shards; use the URL of a replica of {group}, \
             as `sage member list` shows it"
        )))
    }

    /// Whether requests can succeed now.
    fn ready(&self) -> ReadyBody;

    /// As [`Self::ready`], but a shard that only serves reads counts as down.
    fn ready_for_writes(&self) -> ReadyBody {
        self.ready()
    }

    /// Reads the cluster settings. A replica returns those that it has applied.
    fn read_settings(&self, deadline: Deadline) -> ResultFuture<'_, Settings>;

    /// The members of all groups that this process knows, sorted by group and URL.
    fn members(&self, deadline: Deadline) -> ResultFuture<'_, Vec<MemberBody>>;

    /// Does the next step of a change in each group that it concerns, or only in `group`.
    fn change_members(
        &self,
        change: MemberChange,
        group: Option<String>,
        deadline: Deadline,
    ) -> ResultFuture<'_, Vec<GroupChange>>;
}

/// The Redis connection that sends units, and what it asks of their execution.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin<'a> {
    /// The client.
    pub(crate) client: &'a Arc<RedisClient>,
    /// The positions of the connection's earlier messages. Execution updates them.
    pub(crate) published: &'a Mutex<Predecessors>,
    /// If set, execution adds the changes that the units are known to have made.
    pub(crate) receipt: Option<&'a Mutex<Receipt>>,
    /// If set, there is only one unit, which takes effect once for this key.
    pub(crate) idempotency_key: Option<&'a TxnKey>,
    /// The group that should execute units without keys.
    pub(crate) group: Option<GroupId>,
    /// Whether the client has routed the units: that group owns the slots of their declared keys.
    pub(crate) is_routed: bool,
    /// Set if the units must take effect in their order, even in different groups. It counts the
    /// next units that go run by run, because a faster way has failed for them.
    pub(crate) order: Option<&'a AtomicUsize>,
    /// How fresh reads must be.
    pub(crate) consistency: Consistency,
    /// The deadline.
    pub(crate) deadline: Deadline,
}

/// How a connection follows a command that it parks.
pub(crate) struct Parking<'a> {
    /// Resolves when the command should end.
    pub(crate) stop: Pin<&'a mut (dyn Future<Output = ()> + Send)>,
    /// Called once the leader has parked the command.
    pub(crate) on_parked: &'a (dyn Fn() + Sync),
    /// The memory for the command's reply.
    pub(crate) output: &'a OutputBuffers,
}

/// How a parked command has ended.
#[derive(Debug)]
pub(crate) enum ParkOutcome {
    /// The command has this result, which is not nil.
    Done(UnitResult),
    /// The command had no effect: it was stopped, or has to be parked again.
    Nothing,
    /// The command had no effect, because it can't wait at a leader.
    NotParked,
    /// The command may have taken effect.
    Unknown,
}

/// What only a replica can answer.
pub trait ReplicaApi: Kv {
    /// The state of the replica and its group, as far as the replica knows it.
    fn status(&self) -> ReplicaStatus;
}

/// What only a coordinator can answer.
pub trait CoordinatorApi: Kv {
    /// The group that owns `key`; an error while the coordinator has no ring.
    fn route(&self, key: &Key) -> Result<RouteBody, Error>;

    /// The URLs of all replicas; an error while the coordinator has no ring.
    fn replicas(&self) -> Result<Vec<String>, Error>;

    /// The groups of the ring, and how far moves between them are.
    fn ring(&self, deadline: Deadline) -> impl Future<Output = Result<RingBody, Error>> + Send;

    /// Changes the groups that the ring should have, unless that has happened already.
    fn change_ring(
        &self,
        change: RingChange,
        deadline: Deadline,
    ) -> impl Future<Output = Result<RingBody, Error>> + Send;

    /// Executes one step of the replacement of lost groups.
    fn replace_shards(
        &self,
        request: &ReplaceRequest,
        deadline: Deadline,
    ) -> impl Future<Output = Result<ReplaceBody, Error>> + Send;

    /// Changes cluster settings atomically, and waits until they apply in every group.
    fn change_settings(
        &self,
        changes: &SettingChanges,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Settings, Error>> + Send;

    /// Steps the time of each group that is behind the wall clocks of most of its voters. A group
    /// waits until those clocks have agreed for 30 s. Call this again until no group waits.
    fn step_time(
        &self,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Vec<GroupChange>, Error>> + Send;

    /// The topology, and the status of every replica that answers before `deadline`.
    fn cluster(
        &self,
        deadline: Deadline,
    ) -> impl Future<Output = Result<ClusterBody, Error>> + Send;

    /// The load and the events of the `last` period or of all time, from every node that answers
    /// before `deadline`.
    fn telemetry(
        &self,
        last: Option<Duration>,
        deadline: Deadline,
    ) -> impl Future<Output = TelemetryBody> + Send;
}
