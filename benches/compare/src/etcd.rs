//! Three members of etcd with default settings. Reads are linearizable, as by default.
//!
//! All clients share a few HTTP/2 connections to the leader. More of them, or connections to all
//! members, cost etcd more CPU time.

use std::fmt::Display;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use prost::Message;
use sagedb_bench::{BenchFailure, BenchOperation, BenchOutcome, Connect, Connection};
use tonic::Request;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::{Channel, Endpoint};
use tonic_prost::ProstCodec;

use crate::fleet::Fleet;
use crate::lab::{Lab, Target};
use crate::run::{Cluster, Transact};

/// The connections that all clients share.
const CONNECTIONS: usize = 3;

/// `etcdserverpb.PutRequest`, or a `RangeRequest` of one key if the value is empty.
#[derive(Clone, PartialEq, Message)]
struct KeyRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// `etcdserverpb.TxnRequest` without conditions.
#[derive(Clone, PartialEq, Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

/// `etcdserverpb.RequestOp` of a put.
#[derive(Clone, PartialEq, Message)]
struct RequestOp {
    #[prost(message, tag = "2")]
    request_put: Option<KeyRequest>,
}

/// `etcdserverpb.RangeResponse`. The pairs of keys and values are not decoded.
#[derive(Clone, PartialEq, Message)]
struct RangeResponse {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    kvs: Vec<Bytes>,
}

/// `etcdserverpb.StatusResponse`.
#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(message, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, Message)]
struct ResponseHeader {
    #[prost(uint64, tag = "2")]
    member_id: u64,
}

/// The shared connections.
pub(crate) struct EtcdConnect(Vec<EtcdConnection>);

/// One of them.
#[derive(Clone)]
pub(crate) struct EtcdConnection(Grpc<Channel>);

impl Connect for EtcdConnect {
    type Connection = EtcdConnection;

    async fn connect(&self, client: usize) -> Result<EtcdConnection, BenchFailure> {
        Ok(self.0[client % self.0.len()].clone())
    }
}

impl Connection for EtcdConnection {
    async fn run(&mut self, operation: &BenchOperation) -> Result<BenchOutcome, BenchFailure> {
        match operation {
            BenchOperation::Read(key) => {
                let request = KeyRequest { key: key.clone().into(), value: Bytes::new() };
                let RangeResponse { kvs } = self.call("/etcdserverpb.KV/Range", request).await?;
                Ok(if kvs.is_empty() { BenchOutcome::NotFound } else { BenchOutcome::Done })
            }
            BenchOperation::Update(key, value) => {
                let request = KeyRequest { key: key.clone().into(), value: value.clone() };
                // The response has only a header.
                self.call::<()>("/etcdserverpb.KV/Put", request).await?;
                Ok(BenchOutcome::Done)
            }
        }
    }
}

impl Transact for EtcdConnection {
    async fn transact(&mut self, keys: [String; 2], value: &Bytes) -> Result<(), BenchFailure> {
        let put = |key: String| KeyRequest { key: key.into(), value: value.clone() };
        let success = keys.map(|key| RequestOp { request_put: Some(put(key)) }).into();
        self.call("/etcdserverpb.KV/Txn", TxnRequest { success }).await
    }
}

impl EtcdConnection {
    async fn call<T: Message + Default + Send + 'static>(
        &mut self,
        method: &'static str,
        request: impl Message + 'static,
    ) -> Result<T, BenchFailure> {
        self.0.ready().await.map_err(broken)?;
        let method = PathAndQuery::from_static(method);
        let codec = ProstCodec::default();
        let response = self.0.unary(Request::new(request), method, codec).await;
        Ok(response.map_err(broken)?.into_inner())
    }
}

fn broken(error: impl Display) -> BenchFailure {
    BenchFailure::Broken(format!("etcd: {error}"))
}

/// Starts three members, and connects to their leader.
pub(crate) async fn start(lab: &Lab) -> Result<Cluster<EtcdConnect>> {
    let mut fleet = Fleet::new(&lab.data)?;
    let addresses = fleet.addresses(3);
    let peers = fleet.addresses(3);
    let cluster: Vec<_> = peers.iter().map(|peer| format!("{peer}=http://{peer}")).collect();
    for (client, peer) in addresses.iter().zip(&peers) {
        let arguments = format!(
            "--name {peer} --data-dir data \
             --listen-client-urls http://{client} --advertise-client-urls http://{client} \
             --listen-peer-urls http://{peer} --initial-advertise-peer-urls http://{peer} \
             --initial-cluster {}",
            cluster.join(",")
        );
        fleet.start(Path::new("etcd"), &arguments)?;
    }
    let leader = fleet.until("etcd has a leader", async || leader(&addresses).await).await?;
    let mut connections = Vec::new();
    for _ in 0..CONNECTIONS {
        connections.push(connect(&leader).await?);
    }
    let connect = EtcdConnect(connections).into();
    Ok(Cluster { target: Target::Etcd, fleet, addresses, connect })
}

async fn connect(address: &str) -> Result<EtcdConnection> {
    let channel = Endpoint::from_shared(format!("http://{address}"))?.connect().await?;
    Ok(EtcdConnection(Grpc::new(channel)))
}

/// The member that leads, once all members agree.
async fn leader(addresses: &[String]) -> Result<String> {
    let mut leaders = Vec::new();
    let mut found = None;
    for address in addresses {
        let method = "/etcdserverpb.Maintenance/Status";
        let request = KeyRequest::default();
        let status: StatusResponse = connect(address).await?.call(method, request).await?;
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            found = Some(address.clone());
        }
        leaders.push(status.leader);
    }
    leaders.dedup();
    ensure!(leaders.len() == 1, "members name several leaders");
    found.context("no member leads")
}
