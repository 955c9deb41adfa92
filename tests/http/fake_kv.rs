//! Stores that fail, hang or return the wrong kind of reply, behind the real HTTP API.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use sagedb::api::{Rpc, coordinator_router, replica_router};
use sagedb::backend::{CoordinatorApi, GroupBackup, Kv, Options, ReplicaApi, ResultFuture};
use sagedb::metrics::{Measured, MetricsReport};
use sagedb::watch::{Watch, Watcher};
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{Acks, Batched, Get, Read, WriteRequest, Written};
use sagedb_protocol::output::Output;
use sagedb_protocol::peer::{Hello, Request, Response};
use sagedb_protocol::settings::Settings;
use sagedb_rpc::{FrameReceiver, FrameSender, Service};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::members::{GroupChange, MemberBody, MemberChange};
use sagedb_types::http::replace::{ReplaceBody, ReplaceRequest};
use sagedb_types::http::ring::{RingBody, RingChange};
use sagedb_types::http::settings::SettingChanges;
use sagedb_types::http::telemetry::TelemetryBody;
use sagedb_types::http::{ClusterBody, ReadyBody, ReplicaStatus, RouteBody};
use sagedb_types::ids::NodeId;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::{Deleted, Found, Scan, Scanned, Span, Want};
use sagedb_types::kv::txn::Op;
use sagedb_types::kv::write_id::WriteId;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

/// How a store misbehaves.
#[derive(Clone, Debug)]
pub(crate) enum Fake {
    /// Every call fails.
    Fails(Error),
    /// No call ever returns.
    Hangs,
    /// Writes return the output of another write. The same goes for lists and counts.
    Confused,
}

impl Fake {
    async fn fail<T>(&self) -> Result<T, Error> {
        match self {
            Self::Fails(error) => Err(error.clone()),
            Self::Hangs => pending().await,
            Self::Confused => panic!("no test asks a confused store for this"),
        }
    }
}

impl Measured for Fake {
    fn report(&self, _: &mut MetricsReport) {}
}

impl Kv for Fake {
    fn get<'a>(&'a self, _get: &'a Get, _deadline: Deadline) -> ResultFuture<'a, Read> {
        Box::pin(self.fail())
    }

    fn write<'a>(
        &'a self,
        _request: &'a WriteRequest,
        _deadline: Deadline,
    ) -> ResultFuture<'a, Written> {
        Box::pin(async move {
            let Self::Confused = self else { return self.fail().await };
            let at = GroupIndex { group: "fake".into(), index: 1 };
            Ok(Written { at, ts: 1, output: Output::Done, acks: Acks::default() })
        })
    }

    fn scan(&self, scan: Scan, _deadline: Deadline) -> ResultFuture<'_, Scanned> {
        Box::pin(async move {
            let Self::Confused = self else { return self.fail().await };
            let found = match scan.want {
                Want::Count => Found::page(std::iter::empty(), 1, 1),
                _ => Found::Count(1),
            };
            Ok(Scanned { at: Vec::new(), lag_ms: None, found })
        })
    }

    fn batch(
        &self,
        _ops: Vec<Op>,
        _once: Option<WriteId>,
        _deadline: Deadline,
    ) -> ResultFuture<'_, Batched> {
        Box::pin(self.fail())
    }

    fn watch(&self, _watch: Watch, _deadline: Deadline) -> ResultFuture<'_, Watcher> {
        Box::pin(self.fail())
    }

    fn back_up(&self, _span: Span, _deadline: Deadline) -> ResultFuture<'_, Vec<GroupBackup>> {
        Box::pin(self.fail())
    }

    fn write_all(&self, _write: ClientWrite, _deadline: Deadline) -> ResultFuture<'_, Deleted> {
        Box::pin(self.fail())
    }

    fn ready(&self) -> ReadyBody {
        let reason = if let Self::Fails(error) = self { error.to_string() } else { "fake".into() };
        ReadyBody { ready: false, reason: Some(reason) }
    }

    fn read_settings(&self, _deadline: Deadline) -> ResultFuture<'_, Settings> {
        Box::pin(self.fail())
    }

    fn members(&self, _deadline: Deadline) -> ResultFuture<'_, Vec<MemberBody>> {
        Box::pin(self.fail())
    }

    fn change_members(
        &self,
        _change: MemberChange,
        _group: Option<String>,
        _deadline: Deadline,
    ) -> ResultFuture<'_, Vec<GroupChange>> {
        Box::pin(self.fail())
    }
}

impl ReplicaApi for Fake {
    fn status(&self) -> ReplicaStatus {
        ReplicaStatus::default()
    }
}

impl CoordinatorApi for Fake {
    fn route(&self, _key: &Key) -> Result<RouteBody, Error> {
        Err(Error::unavailable("a fake has no ring"))
    }

    fn replicas(&self) -> Result<Vec<String>, Error> {
        Err(Error::unavailable("a fake has no ring"))
    }

    async fn cluster(&self, _deadline: Deadline) -> Result<ClusterBody, Error> {
        self.fail().await
    }

    async fn telemetry(&self, _last: Option<Duration>, _deadline: Deadline) -> TelemetryBody {
        TelemetryBody::default()
    }

    async fn ring(&self, _deadline: Deadline) -> Result<RingBody, Error> {
        self.fail().await
    }

    async fn change_settings(
        &self,
        _changes: &SettingChanges,
        _deadline: Deadline,
    ) -> Result<Settings, Error> {
        self.fail().await
    }

    async fn step_time(&self, _deadline: Deadline) -> Result<Vec<GroupChange>, Error> {
        self.fail().await
    }

    async fn replace_shards(
        &self,
        _request: &ReplaceRequest,
        _deadline: Deadline,
    ) -> Result<ReplaceBody, Error> {
        self.fail().await
    }

    async fn change_ring(
        &self,
        _change: RingChange,
        _deadline: Deadline,
    ) -> Result<RingBody, Error> {
        self.fail().await
    }
}

impl Service for Fake {
    fn welcome(&self, _hello: &Hello) -> Result<(), String> {
        Err("a fake has no peers".into())
    }

    async fn call(&self, _from: Option<NodeId>, _request: Request) -> Response {
        Response::NotReady("a fake".into())
    }

    async fn stream(&self, _hello: Hello, _sender: FrameSender, _receiver: FrameReceiver) {}
}

/// A server on a free port. It ends when it is dropped.
#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) url: String,
    _task: AbortOnDropHandle<()>,
}

impl Server {
    /// Serves the store with the API of a replica.
    pub(crate) async fn shard(fake: Fake) -> Self {
        let fake = Arc::new(fake);
        let rpc = Rpc {
            service: Arc::clone(&fake),
            shutdown: CancellationToken::new(),
            tracker: TaskTracker::new(),
            permits: Arc::new(Semaphore::new(1)),
        };
        Self::start(replica_router(fake, Options::default(), rpc)).await
    }

    /// Serves the store with the API of a coordinator.
    pub(crate) async fn coordinator(fake: Fake) -> Self {
        Self::start(coordinator_router(Arc::new(fake), Options::default())).await
    }

    async fn start(router: axum::Router) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let serve = async move { axum::serve(listener, router).await.expect("the server runs") };
        Self { url, _task: AbortOnDropHandle::new(tokio::spawn(serve)) }
    }
}
