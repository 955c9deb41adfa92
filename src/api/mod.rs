//! The HTTP API of any [`Kv`]: a replica of one group, or a coordinator over all groups.
//!
//! Both get the same handlers for keys. [`ReplicaApi`] and [`CoordinatorApi`] add what only one of
//! them can answer.
//!
//! ```text
//! operations     what each operation accepts and returns, for the handlers and for /openapi.json
//! routes         from operations to handlers
//! query, headers, body   strict parsers for the parts of a request
//! kv             /kv, /kv/touch, /kv/incr
//! keys           /keys, /count
//! txn            /txn, /batch
//! watch          /watch
//! backup         /backup, /restore
//! console        /: a web page of a coordinator
//! members        /members
//! ring           /ring
//! status         /health, /ready, /status, /stats, /route, /cluster
//! metrics        /metrics, /metrics/targets
//! openapi        /openapi.json, /docs
//! upgrade        /rpc: from HTTP to the protocol between processes
//! sender         who sends a request
//! state          what the handlers share: the backend, if the user may ask it, and limits
//! pool, unsent   limits that one user can't use up alone; memory of responses
//! response, error        responses and their headers
//! cross_origin   refuses requests from web pages of other sites
//! ```
//!
//! Every request ends by its deadline, even if the backend does not answer. A write that may have
//! been applied is never reported as refused. Unknown parameters are refused, never ignored.

mod backup;
mod body;
mod console;
mod counters;
mod cross_origin;
mod error;
mod headers;
mod keys;
mod kv;
mod members;
mod metrics;
mod openapi;
mod operations;
mod pool;
mod query;
mod response;
mod ring;
mod routes;
mod sender;
mod state;
mod status;
mod txn;
mod unsent;
mod upgrade;
mod watch;

use std::future::Future;
use std::sync::Arc;

use keyspace::reply::Reply;

use crate::metrics::Measured;
use crate::types::command::ClientWrite;
use crate::types::deadline::Deadline;
use crate::types::error::Error;
use crate::types::eviction::MemoryReport;
use crate::types::http::{ClusterBody, ReadyBody, ReplicaStatus, RouteBody};
use crate::types::key::Key;
use crate::types::kv::{Batched, KvReply, KvRequest};
use crate::types::members::{GroupChange, MemberBody, MemberChange};
use crate::types::redis::{Client, Unit};
use crate::types::ring::{RingBody, RingChange};
use crate::types::scan::{Deleted, Scan, Scanned, Span};
use crate::types::statistics::ClusterNode;
use crate::types::txn::Op;
use crate::types::watch::Watch;
use crate::types::write_id::WriteId;
use crate::watch::Watcher;

pub use backup::GroupBackup;
pub(crate) use body::drain_unread_body;
pub use counters::Counters;
pub(crate) use cross_origin::refuse_page;
pub(crate) use error::{refuse_connection, refuse_unauthenticated};
pub use pool::Pool;
pub(crate) use pool::{COUNTED_BYTES_MIN, Permit, RECEIVED, UNSENT};
pub(crate) use routes::refusing_router;
pub use routes::{coordinator_router, replica_router};
pub(crate) use sender::ClientAddress;
pub use state::Options;
pub use upgrade::Rpc;

/// A key-value store: a replica of one group, or a coordinator over all groups.
///
/// Every method returns before its deadline. [`Error::outcome`] tells whether a failed write may
/// have taken effect.
pub trait Kv: Measured + Send + Sync + 'static {
    /// Reads or writes keys of one group, or carries out a transaction on any keys.
    fn call(
        &self,
        request: &KvRequest,
        deadline: Deadline,
    ) -> impl Future<Output = Result<KvReply, Error>> + Send;

    /// Lists or counts the keys of a span.
    fn scan(
        &self,
        scan: Scan,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Scanned, Error>> + Send;

    /// Carries out operations on keys of any groups. The operations of one group share one log
    /// entry. Each operation has a result of its own.
    fn batch(
        &self,
        ops: Vec<Op>,
        write_id: Option<WriteId>,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Batched, Error>> + Send;

    /// Starts to watch keys. The watcher gets every change that is acknowledged after this returns.
    fn watch(
        &self,
        watch: Watch,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Watcher, Error>> + Send;

    /// Starts to read all keys of a span, each group's from one state.
    fn back_up(
        &self,
        span: Span,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Vec<GroupBackup>, Error>> + Send;

    /// Carries out a write without a key, in several steps: the deletion of a span, or
    /// [`ClientWrite::RaiseVersions`].
    fn write_all(
        &self,
        write: ClientWrite,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Deleted, Error>> + Send;

    /// Whether requests can succeed now.
    fn ready(&self) -> ReadyBody;

    /// The members of all groups that this process knows, sorted by group and URL.
    fn members(
        &self,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Vec<MemberBody>, Error>> + Send;

    /// Does the next step of a change in each group that it concerns, or only in `group`.
    fn change_members(
        &self,
        change: MemberChange,
        group: Option<String>,
        deadline: Deadline,
    ) -> impl Future<Output = Result<Vec<GroupChange>, Error>> + Send;
}

/// A store that executes the commands of Redis clients.
pub trait RedisKv: Kv {
    /// Executes the first unit, and perhaps others. Returns the reply of each unit, or `None` if it
    /// was not executed; the list may be shorter than `units`. A unit is never executed before an
    /// earlier one with the same key.
    fn execute(
        &self,
        client: &Arc<Client>,
        units: &[Unit],
        deadline: Deadline,
    ) -> impl Future<Output = Vec<Option<Reply>>> + Send;

    /// The memory limit and the evictions, as the groups have last reported them.
    fn memory(&self) -> MemoryReport;

    /// The nodes that have replicas, sorted by their URLs. Separate replicas are left out.
    fn nodes(&self) -> Vec<ClusterNode>;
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

    /// The topology, and the status of every replica that answers before `deadline`.
    fn cluster(
        &self,
        deadline: Deadline,
    ) -> impl Future<Output = Result<ClusterBody, Error>> + Send;
}
