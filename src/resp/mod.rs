//! Serves Redis clients, on the port that serves HTTP.
//!
//! ```text
//! driver           runs a connection, or an HTTP request's commands: the only user of a socket
//! connection       that socket, its parser, and the memory that it may take
//! session          the rules of a connection, without I/O: login, database, MULTI, refusals
//! commands         what the node executes itself, and how commands on keys reach their leaders
//! isolation        whether this node reaches no quorum, and sends its clients elsewhere
//! pubsub           hands messages to subscribers, and invalidations to clients with caches
//! other_nodes      calls to the other nodes, which make all main ports one server
//! service          answers their calls
//! script_host      what scripts see of clients
//! libraries        the functions of the cluster
//! advertising      the nodes, as Sentinel and Redis Cluster describe them
//! glide            how searches and JSON differ for valkey-glide
//! info, activity   statistics, the slow log, and monitors
//! reference, unsupported   what commands exist, and at which port
//! ```
//!
//! Commands on keys are functions in the crate [`keyspace`], which the leaders execute.

mod activity;
mod advertising;
mod call;
mod commands;
mod connection;
mod driver;
mod errors;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod glide;
mod info;
mod isolation;
mod libraries;
mod other_nodes;
mod pace;
mod pubsub;
mod reference;
mod script_host;
mod service;
mod session;
mod unsupported;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use futures::future::join_all;
use parking_lot::Mutex;
use sagedb_base::presence::on_behalf_of;
use sagedb_protocol::redis::Awaited;
use sagedb_rpc::Dialer;
use sagedb_scripts::ScriptCache;
use sagedb_types::host;
use sagedb_types::key::Key;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;

use crate::backend::{LoadStage, Options};
use crate::coordinator::Coordinator;
use crate::resp::activity::ClientActivity;
use crate::resp::advertising::Advertiser;
use crate::resp::commands::{Client, ClientTable, Deliveries, Pause, Saves, WaitQueue};
use crate::resp::connection::parser::ParserLimits;
use crate::resp::driver::Driver;
use crate::resp::info::Samples;
use crate::resp::isolation::Isolation;
use crate::resp::libraries::Libraries;
use crate::resp::other_nodes::OtherNodes;
use crate::resp::pubsub::Broker;
use crate::resp::session::COMMAND_BYTES_MAX;

pub(crate) use self::activity::SLOW_ENTRIES_MAX;
pub(crate) use self::advertising::{AdvertisingOptions, ClientEndpoint};
pub(crate) use self::commands::{CLOSE_CONFIRMS_AFTER, DELIVERED_AFTER};
pub(crate) use self::connection::parser::{
    INLINE_BYTES_MAX, is_http_request, split as split_inline,
};
pub(crate) use self::other_nodes::PATH_CLIENTS;
pub(crate) use self::script_host::host_scripts;

/// An idle connection keeps buffers for this many commands. Most clients send one at a time.
const IDLE_COMMANDS_MAX: usize = 2;

/// An argument may have this many bytes, however small `--max-value-size` is.
const ARGUMENT_BYTES_MIN: usize = 16 * 1024;

/// The server of one port, with its own clients and counters. So a tool can add up the statistics
/// of several ports, as in Redis Cluster.
pub(crate) struct RespServer {
    kv: Arc<Coordinator>,
    options: Options,
    node: Arc<NodeState>,
    /// A main port has the servers of the node's cluster ports, by the URLs of their replicas.
    cluster_ports: BTreeMap<Arc<str>, Arc<Self>>,
    /// A main port has the server of the node's Sentinel port.
    sentinel_port: Option<Arc<Self>>,
    /// The main port of a node also shows the clients of the other main ports.
    others: Option<OtherNodes>,
    clients: ClientTable,
    pause: Pause,
    /// The number of clients so far.
    last_client: AtomicU64,
    /// The ids of clients start here. The base has 52 random bits, which makes ids unique across
    /// ports and restarts. Ids stay below 2^53, so JavaScript represents them exactly.
    client_id_base: u64,
    /// The commands that a cluster port has served although its replica didn't lead the slot.
    forwarded: AtomicU64,
    activity: ClientActivity,
    broker: Arc<Broker>,
    samples: Samples,
    /// The `run_id` of `INFO`, which differs after each start.
    run_id: String,
}

/// What the ports of a node share.
struct NodeState {
    started: Instant,
    /// Blocked clients that poll, by key and by what they compete for there.
    waiting: WaitQueue<(Key, Awaited)>,
    deliveries: Deliveries,
    /// The scripts that clients can call by their hashes.
    scripts: Mutex<ScriptCache>,
    libraries: Libraries,
    isolation: Isolation,
    advertising: Advertiser,
    saves: Option<Arc<Saves>>,
    /// The id of the client whose commands have executed last.
    last_served: AtomicU64,
}

impl RespServer {
    /// Creates the server of a main port, with the servers of the node's other ports.
    pub(crate) fn new(
        kv: &Arc<Coordinator>,
        options: &Options,
        advertising: AdvertisingOptions,
        dialer: &Dialer,
    ) -> Arc<Self> {
        let node = Arc::new(NodeState {
            started: host::now(),
            waiting: WaitQueue::default(),
            deliveries: Deliveries::default(),
            scripts: Mutex::default(),
            libraries: Libraries::default(),
            isolation: Isolation::default(),
            advertising: Advertiser::new(advertising),
            saves: options
                .save_path
                .clone()
                .map(|path| Saves::new(path, options.save_rules.clone())),
            last_served: AtomicU64::default(),
        });

        let port = |number, broker| Self {
            kv: Arc::clone(kv),
            options: options.clone(),
            node: Arc::clone(&node),
            cluster_ports: BTreeMap::new(),
            sentinel_port: None,
            others: None,
            clients: ClientTable::default(),
            pause: Pause::default(),
            last_client: AtomicU64::new(0),
            client_id_base: host::random() >> 12,
            forwarded: AtomicU64::new(0),
            activity: ClientActivity::new(
                options.counters.requests.clone(),
                options.slow_log.of_port(number),
            ),
            broker: Arc::new(broker),
            samples: Samples::default(),
            run_id: sagedb_scripts::sha1(&host::random().to_le_bytes()),
        };

        let url = node.advertising.options.url.clone();
        let others = url.map(|url| OtherNodes::new(url, dialer.clone(), options.max_memory));
        let summary = others.as_ref().map(|others| others.summary.clone());
        let mut main =
            Self { others, ..port(None, Broker::for_main_port(summary, options.max_memory)) };
        for (number, replica) in &node.advertising.options.cluster_ports {
            let server = port(Some(*number), main.broker.for_cluster_port(replica));
            main.cluster_ports.insert(Arc::clone(replica), Arc::new(server));
        }
        if let Some(number) = node.advertising.options.sentinel_port {
            let server = port(Some(number), Broker::for_sentinel_port(options.max_memory));
            main.sentinel_port = Some(Arc::new(server));
        }
        main.ports().for_each(Self::apply_parameters);
        Arc::new(main)
    }

    /// The server of a replica's cluster port.
    pub(crate) fn cluster_port(&self, replica: &str) -> Option<Arc<Self>> {
        self.cluster_ports.get(replica).cloned()
    }

    /// The server of the Sentinel port.
    pub(crate) fn sentinel_port(&self) -> Option<Arc<Self>> {
        self.sentinel_port.clone()
    }

    /// This port, and the cluster ports of a main port.
    fn ports(&self) -> impl Iterator<Item = &Self> {
        [self].into_iter().chain(self.cluster_ports.values().map(Arc::as_ref))
    }

    /// Does the periodic work of all ports. Never returns.
    pub(crate) async fn maintain(&self) {
        let sentinel = self.sentinel_port.as_deref();
        let announcing = self.announce();
        let isolation = self.node.isolation.monitor(&self.kv, &self.options);
        let deliveries = self.node.deliveries.report(&self.kv);
        let ports: Vec<_> = self.ports().chain(sentinel).map(Self::maintain_port).collect();
        let events = self.follow_event_classes();
        let others = self.maintain_others();
        let saves = self.maintain_saves();
        let ports = join_all(ports);
        tokio::join!(biased; isolation, announcing, deliveries, events, others, saves, ports);
    }

    async fn announce(&self) {
        if let Some(sentinel) = &self.sentinel_port {
            self.node.advertising.announce(&self.kv, &sentinel.broker).await;
        }
    }

    async fn maintain_others(&self) {
        if let Some(others) = &self.others {
            others.maintain(&self.kv, || !self.clients.lock().is_empty()).await;
        }
    }

    async fn maintain_port(&self) {
        let tracking = self.broker.monitor_tracking(&self.kv);
        tokio::join!(biased; tracking, self.sample(), self.follow_users());
    }

    fn is_isolated(&self) -> bool {
        self.node.isolation.is_isolated(&self.kv)
    }

    /// Whether `INFO` says `loading:1`, and `PING` gets `-LOADING`. Some clients wait until that
    /// ends before they subscribe, and they must not wait at an isolated node.
    fn is_loading(&self) -> bool {
        (self.options.load_stage)() != LoadStage::Done && !self.is_isolated()
    }

    /// The largest command that a client may send.
    fn parser_limits(&self, is_authenticated: bool) -> ParserLimits {
        ParserLimits {
            argument_bytes: self.options.max_value_bytes.max(ARGUMENT_BYTES_MIN),
            bytes: COMMAND_BYTES_MAX,
            is_authenticated,
        }
    }

    /// Serves one client until it leaves. If `stopping` is cancelled or this node becomes isolated,
    /// the connection is closed once it has no pipeline in flight.
    ///
    /// `admit` acquires a connection slot, once the client is authenticated. `refuse` waits until
    /// the port refuses connections. `may_be_silent` exempts the client from the idle timeout.
    pub(crate) async fn serve(
        self: Arc<Self>,
        socket: impl AsyncRead + AsyncWrite + Unpin,
        endpoint: ClientEndpoint,
        (admit, refuse): (impl Future<Output = bool>, impl Future<Output = ()>),
        stopping: CancellationToken,
        may_be_silent: Arc<AtomicBool>,
    ) -> io::Result<()> {
        let isolated = self.node.isolation.next();
        let stop = stopping.clone();
        let stopped = async move { _ = isolated.run_until_cancelled(stop.cancelled()).await };

        let clients = vec![Arc::clone(&endpoint.presence)];
        let client = Client::new(Arc::clone(&self), endpoint, may_be_silent);
        let served =
            on_behalf_of(clients, Driver::new(client, socket, stopped).run(admit, refuse)).await;

        if stopping.is_cancelled() {
            self.flush_deliveries().await;
        }
        served
    }

    /// Reports the confirmed pops now, because the process is about to exit. Otherwise the leaders
    /// would redeliver them.
    pub(crate) async fn flush_deliveries(&self) {
        self.node.deliveries.flush(&self.kv).await;
    }
}
