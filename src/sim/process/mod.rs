//! The processes of a simulated cluster: `sage shard` and `sage coordinator` without HTTP.
//!
//! They start and stop as in `server`. Redis clients reach the real server of a coordinator.
//! Other clients send their requests over `rpc` ([`Front`]).

pub(in crate::sim) mod backpressure;

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use sagedb_base::limits::DRAIN_TIMEOUT;
use sagedb_base::presence::{Contact, Presence, PresenceMonitor};
use sagedb_base::socket::SocketProbe;
use sagedb_protocol::blocking::BlockingRequest;
use sagedb_protocol::command::{Action, ClientWrite};
use sagedb_protocol::kv::{Acks, KvReply, KvRequest, WriteRequest, Written};
use sagedb_protocol::output::Output;
use sagedb_protocol::peer::{Hello, Request, Response};
use sagedb_rpc::{Dialer, FrameReceiver, FrameSender, Service, Transport};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::ids::NodeId;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::txn::{Op, OpResult, Txn, TxnOutcome};
use sagedb_types::kv::write_id::SessionWriteId;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::time::{sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::backend::{Kv, Options, OutputBuffers};
use crate::coordinator::{Coordinator, CoordinatorOptions};
use crate::raft::{OpenError, Replica, ReplicaEnv, ReplicaOptions, wait_until_replaceable};
use crate::resp;
use crate::sim::net::{HostAddr, Net};
use crate::sim::process::backpressure::SlowWork;
use crate::telemetry::Telemetry;

/// The reply to a request may be delayed by up to this time, until its duplicate arrives.
const REPLY_DELAY_MAX: Duration = Duration::from_millis(70);

/// Why a process has ended by itself.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::sim) enum ProcessExit {
    /// The machine has lost its power.
    NoPower,
    /// The process was asked to stop.
    Stopped,
    /// Its data is corrupt, and its group does not need it. It restarts with an empty disk.
    Replaceable,
    /// Its log could not grow. It must restart without a loss once the disk has space.
    DiskFull,
    /// It failed.
    ByItself(String),
}

/// Handles for inspecting a process.
#[derive(Default)]
pub(in crate::sim) struct Handles {
    pub(in crate::sim) replica: Option<Replica>,
    pub(in crate::sim) coordinator: Option<Arc<Front>>,
    pub(in crate::sim) ended: Option<ProcessExit>,
}

/// The connection between a process and the simulation.
pub(in crate::sim) struct Outside {
    pub(in crate::sim) net: Net,
    pub(in crate::sim) addr: HostAddr,
    pub(in crate::sim) handles: Arc<Mutex<Handles>>,
    pub(in crate::sim) slow_work: Arc<Mutex<SlowWork>>,
    /// Cancelled to stop the process.
    pub(in crate::sim) stop: CancellationToken,
}

impl Outside {
    fn handles(&self) -> MutexGuard<'_, Handles> {
        self.handles.lock()
    }
}

/// Runs a `sage shard`.
pub(in crate::sim) async fn shard(
    options: ReplicaOptions,
    environment: ReplicaEnv,
    outside: Outside,
) {
    let url = options.url.clone();
    let peers = options.peers.clone();
    let timing = options.timing;
    let dialer = environment.dialer.clone();
    let meta = environment.files.meta.clone();

    let replica = match Replica::open(options, environment).await {
        Ok(replica) => replica,
        Err(corruption) if corruption.is_corruption() && !peers.is_empty() => {
            let group = meta.and_then(|meta| meta.identity().group);
            let replaceable = wait_until_replaceable(&url, group, &peers, timing, &dialer);
            let ended = wait_corrupt(&corruption, replaceable, &outside).await;
            outside.handles().ended = Some(ended);
            return;
        }
        Err(error) => {
            outside.handles().ended =
                Some(ProcessExit::ByItself(format!("it can't open its data: {error}")));
            return;
        }
    };

    outside.handles().replica = Some(replica.clone());
    let service = Arc::new(Duplicating {
        replica: replica.clone(),
        net: outside.net.clone(),
        duplicated: Mutex::default(),
    });
    let listener =
        SimListener::open(&outside, move |io, closing| serve(io, Arc::clone(&service), closing));

    let former = replica.clone();
    let mut forming = tokio::spawn(async move { former.form().await });
    let refused = async {
        match (&mut forming).await {
            Ok(Err(reason)) => reason,
            Ok(Ok(())) | Err(_) => std::future::pending().await,
        }
    };

    let reason = tokio::select! {
        biased;
        reason = replica.wait_for_failure() => Some(reason),
        reason = refused => Some(reason),
        // The simulation has no faulty memory.
        reason = replica.wait_for_quarantine() => Some(format!("it was quarantined: {reason}")),
        violation = backpressure::run(&replica, &outside.slow_work) => Some(violation),
        () = outside.stop.cancelled() => None,
    };
    if let Some(reason) = reason {
        outside.handles().ended = Some(ProcessExit::ByItself(reason));
        return;
    }

    // The process was asked to stop, so it shuts down gracefully.
    forming.abort();
    replica.group.leadership.retire();
    replica.transfer_leadership().await;
    replica.deliver_results().await;
    listener.close(&outside).await;
    replica.shutdown().await;
    outside.handles().ended = Some(ProcessExit::Stopped);
}

/// Refuses all connections until the group no longer needs the corrupt replica.
async fn wait_corrupt(
    corruption: &OpenError,
    replaceable: impl Future<Output = ()>,
    outside: &Outside,
) -> ProcessExit {
    let Outside { net, addr, .. } = outside;
    net.record(format_args!("{addr} is corrupt: {corruption}"));
    let refusing = async {
        loop {
            drop(net.accept(*addr).await);
        }
    };
    tokio::select! {
        biased;
        () = outside.stop.cancelled() => ProcessExit::Stopped,
        () = replaceable => ProcessExit::Replaceable,
        () = refusing => ProcessExit::Stopped,
    }
}

/// Runs a `sage coordinator`.
pub(in crate::sim) async fn coordinator(
    options: CoordinatorOptions,
    max_memory: Option<u64>,
    dialer: Dialer,
    outside: Outside,
) {
    let stopping = CancellationToken::new();
    let coordinator = Arc::new(Coordinator::start(
        options,
        dialer.clone(),
        BTreeMap::new(),
        Telemetry::default(),
        stopping.clone(),
    ));
    let redis = resp::RespServer::new(
        &coordinator,
        &Options { unsent: OutputBuffers::within(max_memory), ..Options::default() },
        resp::AdvertisingOptions::default(),
        &dialer,
    );

    let front = Arc::new(Front(coordinator));
    let monitored = Arc::clone(&redis);
    tokio::spawn(async move { monitored.maintain().await });
    let presence = Arc::<PresenceMonitor>::default();
    let monitor = Arc::clone(&presence);
    tokio::spawn(async move { monitor.run(|| Contact::Majority).await });
    outside.handles().coordinator = Some(Arc::clone(&front));

    let listener = SimListener::open(&outside, move |io, closing| {
        // Some clients seem to have closed their sending side. After a gap, their writes are
        // dropped, and the checkers see whether that harms the clients that share a request.
        let seems_closed = host::random().is_multiple_of(4);
        let socket = if seems_closed { SocketProbe::CLOSED } else { SocketProbe::SIMULATED };
        let client = presence.add(socket, host::now());
        serve_client(io, client, Arc::clone(&front), Arc::clone(&redis), closing)
    });

    outside.stop.cancelled().await;
    listener.close(&outside).await;
    stopping.cancel();
    outside.handles().ended = Some(ProcessExit::Stopped);
}

/// Serves a connection to a coordinator. Its first bytes identify the protocol.
async fn serve_client(
    io: Box<dyn Transport>,
    presence: Arc<Presence>,
    front: Arc<Front>,
    redis: Arc<resp::RespServer>,
    closing: CancellationToken,
) {
    let mut io = BufReader::new(io);
    let Some(Ok(first)) = closing.run_until_cancelled(io.fill_buf()).await else { return };

    if let [b'*', b'0'..=b'9', ..] = first {
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let port = (ready(true), ready(()));
        let endpoint = resp::ClientEndpoint {
            remote: address,
            local: address,
            replica: None,
            is_sentinel: false,
            is_http: false,
            probe: SocketProbe::SIMULATED,
            presence,
        };
        drop(redis.serve(io, endpoint, port, closing, Arc::default()).await);
    } else {
        serve(Box::new(io), front, closing).await;
    }
}

async fn serve<S: Service>(io: Box<dyn Transport>, service: Arc<S>, closing: CancellationToken) {
    let _ended = sagedb_rpc::serve(io, service, closing).await;
}

/// A replica that gets some requests again after it has answered them. That happens if a first
/// attempt is delayed on one connection, and its retry succeeds on another.
struct Duplicating {
    replica: Replica,
    net: Net,
    /// The parked commands that arrive twice.
    duplicated: Mutex<BTreeSet<SessionWriteId>>,
}

impl Service for Duplicating {
    fn welcome(&self, hello: &Hello) -> Result<(), String> {
        self.replica.welcome(hello)
    }

    async fn call(&self, from: Option<NodeId>, mut request: Request) -> Response {
        let is_retried = matches!(
            request,
            Request::Kv {
                request: KvRequest::Write(WriteRequest { write_id: Some(_), .. })
                    | KvRequest::CrossShard(_),
                ..
            } | Request::Step { .. }
                | Request::Blocking {
                    request: BlockingRequest::Park(_) | BlockingRequest::Cancel(_),
                    ..
                }
                | Request::Propose { action: Action::EndTxn(_) | Action::EndTxnAfter(..), .. }
        );

        let delay = is_retried.then(|| self.net.duplicate_after()).flatten();
        let duplicate = delay.map(|delay| (request.clone(), delay));
        if let Request::Kv { is_first_attempt, .. } = &mut request {
            *is_first_attempt &= duplicate.is_none();
        }
        match &mut request {
            Request::Blocking { request: BlockingRequest::Park(park), .. }
                if duplicate.is_some() =>
            {
                self.duplicated.lock().insert(park.id);
            }
            Request::Blocking { request: BlockingRequest::Cancel(cancel), .. } => {
                cancel.was_sent_once &= !self.duplicated.lock().contains(&cancel.id);
            }
            _ => {}
        }

        let reply = Service::call(&self.replica, from, request).await;
        // After a refusal, a sender that knows of no other attempt assumes that there is no effect.
        if matches!(
            reply,
            Response::Kv(Ok(_))
                | Response::Stepped(Ok(_))
                | Response::Proposed(Ok(_))
                | Response::Blocking(Ok(_))
        ) && let Some((duplicate, delay)) = duplicate
        {
            let replica = self.replica.clone();
            tokio::spawn(async move {
                sleep(delay).await;
                Service::call(&replica, from, duplicate).await
            });
            // Until the reply arrives, its sender uses the write's slot for no other write.
            if delay < REPLY_DELAY_MAX {
                sleep(delay).await;
            }
        }
        reply
    }

    async fn stream(&self, hello: Hello, sender: FrameSender, receiver: FrameReceiver) {
        self.replica.stream(hello, sender, receiver).await;
    }
}

/// A coordinator that serves requests over `rpc`.
pub(in crate::sim) struct Front(pub(in crate::sim) Arc<Coordinator>);

impl Front {
    /// Reads keys from a backup.
    async fn read_backup(&self, gets: &[Op], deadline: Deadline) -> Result<KvReply, Error> {
        let mut items = BTreeMap::new();
        for group in self.0.back_up(Span::default(), deadline).await? {
            let group = timeout_at(deadline.instant().into(), group.items()).await;
            let group = group.map_err(io::Error::from).flatten();
            items.extend(group.map_err(|error| Error::unavailable(error.to_string()))?);
        }

        let results = gets.iter().map(|get| OpResult::Read(items.get(get.key()).cloned()));
        let outcome = TxnOutcome {
            now: 0,
            succeeded: true,
            results: results.collect(),
            elsewhere: Vec::new(),
        };
        let at = GroupIndex { group: "all".into(), index: 0 };
        let output = Output::Txn(Arc::new(outcome));
        Ok(KvReply::Written(Written { at, ts: 0, output, acks: Acks::default() }))
    }
}

impl Service for Front {
    fn welcome(&self, _hello: &Hello) -> Result<(), String> {
        Ok(())
    }

    async fn call(&self, _from: Option<NodeId>, request: Request) -> Response {
        let Request::Kv { request, deadline, .. } = request else {
            return Response::NotReady("a coordinator serves only keys".into());
        };
        let deadline = Deadline::after(Duration::from_millis(deadline.left_ms.into()));

        // A backup must show what a read-only transaction could have seen.
        if let KvRequest::Write(WriteRequest { write, .. }) = &request
            && let ClientWrite::Txn(Txn::Atomic { then, .. }) = write
            && write.only_reads()
            && host::random().is_multiple_of(4)
        {
            return Response::Kv(self.read_backup(then, deadline).await);
        }

        Response::Kv(match request {
            KvRequest::Get(get) => self.0.get(&get, deadline).await.map(KvReply::Read),
            KvRequest::Write(write) => self.0.write(&write, deadline).await.map(KvReply::Written),
            other => panic!("no client sends this: {other:?}"),
        })
    }

    async fn stream(&self, _hello: Hello, _sender: FrameSender, _receiver: FrameReceiver) {}
}

/// Accepts the connections of a process.
struct SimListener {
    closing: CancellationToken,
    connections: TaskTracker,
}

impl SimListener {
    fn open<F: Future<Output = ()> + Send + 'static>(
        outside: &Outside,
        serve: impl Fn(Box<dyn Transport>, CancellationToken) -> F + Send + 'static,
    ) -> Self {
        let listener = Self { closing: CancellationToken::new(), connections: TaskTracker::new() };
        let net = outside.net.clone();
        let addr = outside.addr;
        let closing = listener.closing.clone();
        let connections = listener.connections.clone();
        tokio::spawn(listener.closing.clone().run_until_cancelled_owned(async move {
            loop {
                let io = net.accept(addr).await;
                connections.spawn(serve(Box::new(io), closing.clone()));
            }
        }));
        listener
    }

    /// Accepts no more connections and waits for those that are open.
    async fn close(self, outside: &Outside) {
        outside.net.close(outside.addr);
        self.closing.cancel();
        self.connections.close();
        drop(tokio::time::timeout(DRAIN_TIMEOUT, self.connections.wait()).await);
    }
}
