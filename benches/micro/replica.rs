//! A replica that returns constant replies at once, so that only the path to it is measured.

use std::sync::Arc;

use axum::Router;
use sagedb::api::{Rpc, replica_router};
use sagedb::backend::{GroupBackup, Kv, Options, ReplicaApi, ResultFuture};
use sagedb::metrics::{Measured, MetricsReport};
use sagedb::watch::{Watch, Watcher};
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{Acks, Batched, Get, KvReply, KvRequest, Read, WriteRequest, Written};
use sagedb_protocol::output::Output;
use sagedb_protocol::peer::{Hello, Request, Response};
use sagedb_protocol::settings::Settings;
use sagedb_rpc::{FrameReceiver, FrameSender, Service};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::members::{GroupChange, MemberBody, MemberChange};
use sagedb_types::http::{ReadyBody, ReplicaStatus};
use sagedb_types::ids::NodeId;
use sagedb_types::item::{Expiry, Item};
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::{Deleted, Scan, Scanned, Span};
use sagedb_types::kv::txn::Op;
use sagedb_types::kv::write::KeyWritten;
use sagedb_types::kv::write_id::WriteId;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::data;

/// The constant replies.
#[derive(Debug)]
struct Replica {
    written: Written,
    read: Read,
}

/// The HTTP API and the rpc endpoint of the replica.
pub(crate) fn router() -> Router {
    let replica = Arc::new(Replica::new());
    let rpc = Rpc {
        service: Arc::clone(&replica),
        shutdown: CancellationToken::new(),
        tracker: TaskTracker::new(),
        permits: Arc::new(Semaphore::new(1)),
    };
    replica_router(replica, Options::default(), rpc)
}

impl Replica {
    fn new() -> Self {
        let at = GroupIndex { group: "shard-1".into(), index: 1_234_567 };
        let ts = 1_755_248_123_456;
        let version = 17;
        let key = KeyWritten { version, existed: true, expires: None, value: None, score: None };
        let output = Output::Written(key);
        let acks = Acks { acks: 2, quorum: 2 };
        let written = Written { at: at.clone(), ts, output, acks };
        let item = Item { value: data::value(0), ts, version, expires: Expiry::NEVER };
        Self { written, read: Read { at, now: 0, item: Some(item), lag_ms: None, page: None } }
    }

    fn answer(&self, request: &KvRequest) -> KvReply {
        if request.is_write() {
            KvReply::Written(self.written.clone())
        } else {
            KvReply::Read(self.read.clone())
        }
    }
}

impl Measured for Replica {
    fn report(&self, _: &mut MetricsReport) {}
}

impl Kv for Replica {
    fn get<'a>(&'a self, _get: &'a Get, _deadline: Deadline) -> ResultFuture<'a, Read> {
        Box::pin(async move { Ok(self.read.clone()) })
    }

    fn write<'a>(
        &'a self,
        _request: &'a WriteRequest,
        _deadline: Deadline,
    ) -> ResultFuture<'a, Written> {
        Box::pin(async move { Ok(self.written.clone()) })
    }

    fn scan(&self, _scan: Scan, _deadline: Deadline) -> ResultFuture<'_, Scanned> {
        Box::pin(async move { Err(not_here()) })
    }

    fn batch(
        &self,
        _ops: Vec<Op>,
        _once: Option<WriteId>,
        _deadline: Deadline,
    ) -> ResultFuture<'_, Batched> {
        Box::pin(async move { Err(not_here()) })
    }

    fn watch(&self, _watch: Watch, _deadline: Deadline) -> ResultFuture<'_, Watcher> {
        Box::pin(async move { Err(not_here()) })
    }

    fn back_up(&self, _span: Span, _deadline: Deadline) -> ResultFuture<'_, Vec<GroupBackup>> {
        Box::pin(async move { Err(not_here()) })
    }

    fn write_all(&self, _write: ClientWrite, _deadline: Deadline) -> ResultFuture<'_, Deleted> {
        Box::pin(async move { Err(not_here()) })
    }

    fn ready(&self) -> ReadyBody {
        ReadyBody { ready: true, reason: None }
    }

    fn read_settings(&self, _deadline: Deadline) -> ResultFuture<'_, Settings> {
        Box::pin(async move { Err(not_here()) })
    }

    fn members(&self, _deadline: Deadline) -> ResultFuture<'_, Vec<MemberBody>> {
        Box::pin(async move { Err(Error::UnknownPath) })
    }

    fn change_members(
        &self,
        _change: MemberChange,
        _group: Option<String>,
        _deadline: Deadline,
    ) -> ResultFuture<'_, Vec<GroupChange>> {
        Box::pin(async move { Err(Error::UnknownPath) })
    }
}

impl ReplicaApi for Replica {
    fn status(&self) -> ReplicaStatus {
        panic!("no benchmark asks for the status");
    }
}

impl Service for Replica {
    fn welcome(&self, _hello: &Hello) -> Result<(), String> {
        Ok(())
    }

    async fn call(&self, _from: Option<NodeId>, request: Request) -> Response {
        match request {
            Request::Kv { request, .. } => Response::Kv(Ok(self.answer(&request))),
            other => Response::NotReady(format!("not measured: {other:?}")),
        }
    }

    async fn stream(&self, _hello: Hello, _sender: FrameSender, _receiver: FrameReceiver) {}
}

fn not_here() -> Error {
    Error::unavailable("not measured")
}
