//! Starts, serves and stops the replicas and the coordinator of a process, for the command line.
//!
//! The port is bound before a data directory is opened, so a port in use changes nothing. A process
//! stops in this order: it hands leadership over, delivers the results that it has committed, asks
//! clients to close their connections, finishes the requests in flight, and closes the logs.

mod access;
mod connections;
mod contact;
mod guard;
mod hosted;
mod http;
mod listener;
mod loading;
mod node;
mod opening;
mod peer_router;
mod refusal;
mod sampler;
mod site;
mod statistics;
mod traffic;
mod unsent;

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::pin::pin;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Fuse, select_all};
use parking_lot::Mutex;
use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, VALUE_BYTES_DEFAULT};
use sagedb_base::program;
use sagedb_base::runtime::{self, join_all};
use sagedb_base::tls::TlsFiles;
use sagedb_rpc::{Dialer, PeerGate, PeerSecret};
use sagedb_types::deadline::Deadline;
use sagedb_types::http::DATA_OPENING;
use sagedb_types::http::telemetry::ClusterEventKind;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::url::{node_of, path_of};
use sagedb_users::Users;
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::api::{Rpc, coordinator_router, peers_router, refusing_router};
use crate::backend;
use crate::coordinator::{Coordinator, LocalReplica};
use crate::raft::{PATH_PEERS, Replica, Siblings, memory_for_cursors};
use crate::resp::{self, RespServer};
use crate::search::ClusterSearch;
use crate::server::access::PROCESS_SECRET;
use crate::server::connections::ConnectionLimiter;
use crate::server::contact::Contacts;
use crate::server::guard::{LoneServer, PeerPolicy, ProtectedMode};
use crate::server::hosted::Hosted;
use crate::server::http::HttpServer;
use crate::server::listener::BoundPort;
use crate::server::node::readiness::add_health_checks;
use crate::server::node::shard_names::ShardLearner;
use crate::server::peer_router::PeerRouter;
use crate::server::site::Site;
use crate::server::traffic::Traffic;
use crate::store::load_meter::LoadMeter;
use crate::telemetry::Telemetry;

pub(crate) use self::access::AccessOptions;
pub(crate) use self::node::shard_names::{LearnedShards, ShardNames};
pub(crate) use self::node::with_node;
pub(crate) use crate::api::AllowedOrigin;
pub(crate) use crate::coordinator::CoordinatorOptions;
pub(crate) use crate::raft::{ReplicaOptions, Timing};
pub(crate) use crate::resp::AdvertisingOptions;

/// Limits the watches of this process, so that other clients find a connection.
static WATCHES: LazyLock<backend::Pool> = LazyLock::new(|| {
    let clients = ConnectionLimiter::of_process().clients_max();
    backend::Pool::new("the list of watches", clients - clients.div_ceil(16))
});

/// What a process serves on one port.
#[derive(Clone, Debug)]
pub(crate) struct ServerOptions {
    /// 0 for any free port.
    pub(crate) port: u16,
    pub(crate) listen: IpAddr,
    /// For all outgoing connections.
    pub(crate) proxy: Option<String>,
    pub(crate) tls: Option<TlsFiles>,
    pub(crate) access: AccessOptions,
    /// Whether a server without users and TLS may be addressed by any name.
    pub(crate) any_host: bool,
    pub(crate) max_value_bytes: usize,
    /// Lowers the number of clients that the process admits.
    pub(crate) clients_max: Option<usize>,
    /// Closes the connections of Redis clients that are idle for this long.
    pub(crate) idle_timeout: Option<Duration>,
    /// See [`backend::Options::parameters`].
    pub(crate) parameters: BTreeMap<String, i64>,
    /// See [`backend::Options::save_path`].
    pub(crate) save_path: Option<PathBuf>,
    /// See [`backend::Options::save_rules`].
    pub(crate) save_rules: Option<backend::SaveRules>,
    /// Whether those rules include a save when the process is told to stop.
    pub(crate) saves_at_stop: bool,
    pub(crate) advertising: AdvertisingOptions,
    /// Each is served at the path of its URL.
    pub(crate) replicas: Vec<ReplicaOptions>,
    /// Served at `/`.
    pub(crate) coordinator: Option<CoordinatorOptions>,
    /// For a node, whose shards must be those of its peers.
    pub(crate) learner: Option<ShardLearner>,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self {
            port: 0,
            listen: IpAddr::V4(Ipv4Addr::LOCALHOST),
            proxy: None,
            tls: None,
            access: AccessOptions::default(),
            any_host: false,
            max_value_bytes: VALUE_BYTES_DEFAULT,
            clients_max: None,
            idle_timeout: None,
            parameters: BTreeMap::new(),
            save_path: None,
            save_rules: None,
            saves_at_stop: false,
            advertising: AdvertisingOptions::default(),
            replicas: Vec::new(),
            coordinator: None,
            learner: None,
        }
    }
}

/// A port, and what its replicas and its coordinator share.
struct Port {
    site: Site,
    dialer: Dialer,
    traffic: Traffic,
    api: backend::Options,
    siblings: Siblings,
}

impl Port {
    /// The token that ends requests and connections when it is cancelled.
    fn stopping(&self) -> &CancellationToken {
        &self.api.stopping
    }

    /// Serves the connections of other processes with `service`, until `shutdown` is cancelled.
    fn rpc<S>(&self, service: Arc<S>, shutdown: CancellationToken) -> Rpc<S> {
        let permits = ConnectionLimiter::of_process().peers();
        Rpc { service, shutdown, tracker: self.traffic.upgrades.clone(), permits }
    }

    /// Accepts the connections of other nodes to this one, which has that many `replicas`.
    fn serve_peers(&self, replicas: usize) {
        let router = PeerRouter { siblings: self.siblings.clone(), replicas };
        let peers = self.rpc(Arc::new(router), self.stopping().clone());
        self.site.mount(PATH_PEERS, peers_router(peers));
    }

    /// See [`ShardLearner::run`]. Without a learner, the future never ends.
    fn learn_shards(
        &self,
        learner: Option<ShardLearner>,
        slots: &BTreeMap<String, LocalReplica>,
    ) -> Fuse<BoxFuture<'static, anyhow::Result<()>>> {
        let Some(learner) = learner else { return Fuse::terminated() };
        learner.run(self.dialer.clone(), slots.values().cloned().collect()).boxed().fuse()
    }

    /// Records until `stopping` when the server hangs or is cut off, so that it can drop the writes
    /// that clients have abandoned meanwhile.
    fn look_for_gaps(
        &self,
        replicas: &[ReplicaOptions],
        slots: &BTreeMap<String, LocalReplica>,
        coordinator: Option<Arc<Coordinator>>,
        stopping: &CancellationToken,
    ) {
        let expects_peers = replicas.iter().all(|replica| !replica.peers.is_empty());
        let replicas = slots.values().cloned().collect();
        let contacts = Contacts { replicas, coordinator, expects_peers };

        let monitor = Arc::clone(&self.traffic.presence);
        let monitoring = async move { monitor.run(|| contacts.current()).await };
        runtime::spawn(stopping.clone().run_until_cancelled_owned(monitoring));
    }

    /// Refuses all requests to the replica at `url`. While it loads, the error has its progress.
    fn refuse(&self, url: &str, reason: String) {
        let meter = self.api.load_meters[url].clone();
        let reason = move || match meter.status() {
            Some(progress) => format!("{reason}: {progress}"),
            None => reason.clone(),
        };
        self.site.mount(path_of(url), refusing_router(reason));
    }
}

/// A running server.
pub(crate) struct RunningServer {
    http: HttpServer,
    replicas: Vec<Hosted>,
    coordinator: Option<Arc<Coordinator>>,
    redis: Option<Arc<RespServer>>,
    users: Arc<Users>,
    /// Whether the server has cluster ports, which need a ring that hashes keys to slots.
    needs_slots: bool,
    /// Fails if the node has to start again with other shards.
    learning: Fuse<BoxFuture<'static, anyhow::Result<()>>>,
    /// Ends the coordinator after its last request.
    stopping: CancellationToken,
}

impl RunningServer {
    /// Binds the port, and starts everything in the background. `own_urls` are those of all
    /// replicas in this process.
    fn start(options: ServerOptions, own_urls: &BTreeSet<String>) -> anyhow::Result<Self> {
        let users = Arc::new(options.access.read_users()?);
        let first_replica = options.replicas.first().map(|replica| replica.url.clone());

        // Each replica gets a slot, through which the coordinator calls it once it is open.
        let urls = options.replicas.iter().map(|replica| replica.url.clone());
        let slot = |url| (url, Arc::new(Mutex::new(Err(DATA_OPENING.to_owned()))));
        let slots: BTreeMap<String, LocalReplica> = urls.map(slot).collect();
        let meters = slots.keys().map(|url| (url.clone(), LoadMeter::default()));

        let (policy, secret) = peer_access(&options, own_urls, &users, &slots)?;
        let listener = BoundPort::bind(&options)?;
        let traffic = traffic_of(&options, &listener, &users, policy, secret.clone());
        let stopping = CancellationToken::new();
        let site = Site::default();
        let other_ports = bind_other_ports(&options, &listener, &site)?;
        let main_port = listener.socket.local_addr()?.port();
        let needs_slots = options.replicas.iter().any(|replica| replica.cluster_port.is_some());

        let port = Arc::new(Port {
            dialer: listener.dialer(options.proxy.as_deref(), secret),
            api: backend::Options {
                stopping: stopping.child_token(),
                users: Arc::clone(&users),
                load_meters: Arc::new(meters.collect()),
                ..api_options(&options, &traffic)
            },
            traffic: traffic.clone(),
            site: site.clone(),
            siblings: Siblings::default(),
        });

        port.serve_peers(slots.len());
        let learning = port.learn_shards(options.learner, &slots);

        let telemetry = start_telemetry(options.advertising.url.clone().or(first_replica));

        // Start the coordinator, and serve it to Redis clients and at `/`.
        let coordinator = options.coordinator.map(|coordinator_options| {
            let advertising = AdvertisingOptions {
                main_port,
                zone: coordinator_options.zone.clone(),
                ..options.advertising
            };
            let coordinator = Coordinator::start(
                coordinator_options,
                port.dialer.clone(),
                slots.clone(),
                telemetry.clone(),
                stopping.clone(),
            );
            let coordinator = Arc::new(coordinator);
            users.set_store(Arc::<Coordinator>::downgrade(&coordinator));
            traffic.peer_policy.set_coordinator(&coordinator);

            let mut api = port.api.clone();
            api.search = Some(start_search(&coordinator, &options.replicas, &stopping));
            let local = slots.clone();
            let traffic = traffic.clone();
            api.statistics = Arc::new(move || statistics::collect(&local, &traffic));
            add_health_checks(&mut api, &coordinator, slots.clone(), &options.replicas);

            let redis = RespServer::new(&coordinator, &api, advertising, &port.dialer);
            let clients = port.rpc(Arc::clone(&redis), port.stopping().clone());
            site.mount(resp::PATH_CLIENTS, peers_router(clients));
            port.siblings.set_clients(Arc::<RespServer>::downgrade(&redis));
            api.commands = Some(Arc::<RespServer>::clone(&redis));
            site.add_redis(redis);
            site.mount("", coordinator_router(Arc::clone(&coordinator), api));
            tracing::info!(port = options.port, "coordinator serves");
            coordinator
        });
        port.look_for_gaps(&options.replicas, &slots, coordinator.clone(), &stopping);

        // The replicas open their data in the background, and refuse requests until then.
        let start = |replica: ReplicaOptions| {
            let slot = Arc::clone(&slots[&replica.url]);
            let replica = ReplicaOptions {
                tls: listener.tls.clone(),
                users: Some(Arc::clone(&users)),
                peer_authentication: Some(Arc::<PeerPolicy>::downgrade(&traffic.peer_policy)),
                telemetry: telemetry.clone(),
                ..replica
            };
            Hosted::start(replica, slot, Arc::clone(&port))
        };
        let replicas = options.replicas.into_iter().map(start).collect();

        let redis = site.redis();
        let http = HttpServer::serve(listener, site, port.stopping().clone(), traffic);
        for (listener, site) in other_ports {
            http.add_port(listener, site);
        }

        // Keep the users up to date. A coordinator has further background work.
        let own = coordinator.clone();
        let counters = port.api.counters.clone();
        let polled = Arc::clone(&users);
        runtime::spawn(stopping.clone().run_until_cancelled_owned(async move {
            let Some(coordinator) = own else { return polled.poll().await };
            tokio::join!(
                polled.poll(),
                polled.store_seed(options.access.reseeds_users),
                sampler::run(&counters, &telemetry),
                coordinator.monitor(),
            );
        }));

        Ok(Self { http, replicas, coordinator, redis, users, needs_slots, learning, stopping })
    }

    /// Waits until the server can't continue, and returns the reason. Can be cancelled and called
    /// again.
    pub(crate) async fn wait_for_failure(&mut self) -> anyhow::Error {
        if self.replicas.is_empty() {
            return pending().await;
        }

        let failed = select_all(
            self.replicas.iter_mut().map(|replica| Box::pin(replica.wait_for_failure())),
        );
        let coordinator = if self.needs_slots { self.coordinator.as_ref() } else { None };
        tokio::select! {
            (error, ..) = failed => error,
            Err(error) = &mut self.learning => error,
            Some(reason) = async { coordinator?.require_slots().await.err() } => {
                anyhow::anyhow!("--redis-cluster-port needs slots, but this ring uses sha256: {reason}")
            }
        }
    }

    /// Waits until requests for every key can succeed, and replicas that have moved are known at
    /// their new URLs.
    pub(crate) fn ready(&self) -> impl Future<Output = ()> + use<> {
        let coordinator = self.coordinator.clone();
        let users = Arc::clone(&self.users);
        let moves = join_all(self.replicas.iter().map(Hosted::until_move_is_committed));
        async move {
            if let Some(coordinator) = coordinator {
                coordinator.until_ready().await;

                // Until it knows its users, a lone server refuses peers. A copy of its data would
                // take that for its absence. After a failure, the polling of the users goes on.
                let deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
                users.load(Consistency::Linearizable, deadline).await.ok();
            }
            moves.await;
        }
    }

    /// Delivers what the replicas have committed, and returns them. With `hand_over`, leaders hand
    /// over first.
    async fn retire(&mut self, hand_over: bool) -> Vec<Replica> {
        let replicas: Vec<_> = self.replicas.drain(..).filter_map(Hosted::release).collect();
        join_all(replicas.iter().map(async |replica| {
            replica.group.leadership.retire();
            if replica.is_quarantined() {
                // Stop at once: a quarantined replica has corrupt data, and as a leader would send
                // that data to others.
                return replica.shutdown().await;
            }

            if hand_over {
                replica.transfer_leadership().await;
            }
            replica.deliver_results().await;
        }))
        .await;
        replicas
    }

    /// Finishes the requests in flight, and stops the port and its retired replicas.
    async fn stop(self, replicas: Vec<Replica>, hand_over: bool) {
        if hand_over {
            self.http.drain().await;
        }
        self.http.stop().await;
        self.stopping.cancel();
        join_all(replicas.iter().map(Replica::shutdown)).await;
    }
}

/// Whether a server authenticates its peers, and with which secret.
fn peer_access(
    options: &ServerOptions,
    own_urls: &BTreeSet<String>,
    users: &Arc<Users>,
    slots: &BTreeMap<String, LocalReplica>,
) -> anyhow::Result<(PeerPolicy, Option<PeerSecret>)> {
    let secret = options.access.read_secret(&users.table(), options.tls.is_some())?;
    if secret.is_some() || options.tls.is_some() {
        return Ok((PeerPolicy::Always, secret));
    }

    let is_own = |url: &String| own_urls.iter().any(|own| node_of(own) == node_of(url));
    let is_lone = !slots.is_empty()
        && options.replicas.iter().flat_map(|replica| &replica.peers).all(is_own)
        && options.coordinator.as_ref().is_some_and(|own| own.shards.iter().all(is_own));
    if !is_lone {
        return Ok((PeerPolicy::Never, None));
    }

    let server = LoneServer {
        users: Arc::clone(users),
        own_urls: own_urls.clone(),
        replicas: slots.values().cloned().collect(),
        coordinator: OnceLock::new(),
    };
    Ok((PeerPolicy::WhileAlone(server), Some(PROCESS_SECRET.clone().optional())))
}

/// The traffic of a server that has just bound its port, with its limits.
fn traffic_of(
    options: &ServerOptions,
    listener: &BoundPort,
    users: &Arc<Users>,
    peer_policy: PeerPolicy,
    secret: Option<PeerSecret>,
) -> Traffic {
    let first_replica = options.replicas.first();
    let max_memory = first_replica.and_then(|replica| replica.max_memory);
    let url = first_replica.map(|replica| replica.url.as_str());
    Traffic {
        peer_gate: secret.map(|secret| Arc::new(PeerGate::new(secret, url))),
        peer_policy: Arc::new(peer_policy),
        protected_mode: ProtectedMode {
            is_on: Arc::new(options.access.is_protected.into()),
            users: Arc::clone(users),
        },
        unsent: backend::OutputBuffers::within(max_memory),
        idle_timeout: options.idle_timeout,
        tls: listener.tls.clone(),
        allowed_origins: options.access.allowed_origins[..].into(),
        ..Traffic::default()
    }
}

/// The limits and settings that all routers of a server share.
fn api_options(options: &ServerOptions, traffic: &Traffic) -> backend::Options {
    let max_memory = options.replicas.first().and_then(|replica| replica.max_memory);
    backend::Options {
        watches: WATCHES.clone(),
        max_value_bytes: options.max_value_bytes,
        max_memory,
        lease_reads: options.replicas.first().is_some_and(|replica| replica.lease_reads),
        received: backend::Pool::for_requests(max_memory, options.max_value_bytes),
        responses: backend::ResponseBudget::within(max_memory),
        unsent: traffic.unsent.clone(),
        server: Arc::new(traffic.clone()),
        is_protected: Arc::clone(&traffic.protected_mode.is_on),
        parameters: options.parameters.clone(),
        save_path: options.save_path.clone(),
        save_rules: options.save_rules.clone(),
        ..backend::Options::default()
    }
}

/// Binds the cluster ports and the Sentinel port.
fn bind_other_ports(
    options: &ServerOptions,
    main: &BoundPort,
    site: &Site,
) -> anyhow::Result<Vec<(BoundPort, Site)>> {
    let mut ports = Vec::new();
    for ReplicaOptions { url, cluster_port, .. } in &options.replicas {
        if let Some(port) = cluster_port {
            ports.push((main.sibling(*port)?, site.cluster_port(url)));
        }
    }
    if let Some(port) = options.advertising.sentinel_port {
        ports.push((main.sibling(port)?, site.sentinel_port()));
    }
    Ok(ports)
}

/// Starts the search over the groups of a coordinator, until `stopping`.
fn start_search(
    coordinator: &Arc<Coordinator>,
    replicas: &[ReplicaOptions],
    stopping: &CancellationToken,
) -> Arc<dyn backend::Search> {
    let max_memory = replicas.first().and_then(|replica| replica.max_memory);
    let search = Arc::new(ClusterSearch::new(coordinator, memory_for_cursors(max_memory)));
    let expiring = Arc::clone(&search).expire_cursors();
    runtime::spawn(stopping.clone().run_until_cancelled_owned(expiring));
    search
}

/// Creates the telemetry of the process at `url`, and records the start as its first event.
fn start_telemetry(url: Option<String>) -> Telemetry {
    let process = url.as_deref().unwrap_or("This coordinator");
    let text = format!("{process} has started, with version {}.", program::version());
    let telemetry = Telemetry::new(url);
    telemetry.record(ClusterEventKind::Start, text);
    telemetry
}

/// Runs servers until they are told to stop. Fails if a replica can't continue. Calls `ready` once
/// requests can succeed.
pub(crate) async fn run(
    servers: Vec<ServerOptions>,
    ready: Option<Box<dyn FnOnce() + Send>>,
) -> anyhow::Result<()> {
    crate::install_extensions();

    // `ready` is for a whole cluster in this process. When that stops, no replica is left to hand
    // over to.
    let hand_over = ready.is_none();
    let mut stop = pin!(stop_requested(hand_over)?);

    let saves_at_stop = servers.iter().any(|server| server.saves_at_stop);
    let replicas = servers.iter().flat_map(|server| &server.replicas);
    let own_urls = replicas.map(|replica| replica.url.clone()).collect();
    let started = servers.into_iter().map(|options| RunningServer::start(options, &own_urls));
    let mut servers = started.collect::<Result<Vec<_>, _>>()?;
    let main_ports = servers.iter().filter_map(|server| server.redis.clone()).collect();
    let _script_host = resp::host_scripts(main_ports);
    let _waiting = ready.map(|ready| {
        let are_ready = join_all(servers.iter().map(RunningServer::ready));
        AbortOnDropHandle::new(runtime::spawn(async {
            are_ready.await;
            ready();
        }))
    });

    let failures = select_all(servers.iter_mut().map(|server| Box::pin(server.wait_for_failure())));
    let failure = tokio::select! {
        (error, ..) = failures => Some(error),
        () = &mut stop => None,
    };

    runtime::spawn(exit_on_ctrl_c()?);
    tracing::info!("stopping after the requests in flight; Ctrl-C exits at once");

    // If files were deleted, memory may have the last copy. Until that is saved, backups must work.
    let replicas = servers.iter().flat_map(|server| &server.replicas);
    join_all(replicas.map(Hosted::until_durable)).await;

    if saves_at_stop && failure.is_none() {
        let ports = servers.iter().filter_map(|server| server.redis.as_deref());
        join_all(ports.map(RespServer::save_before_stop)).await;
    }

    // No server stops before all have delivered their results, which needs a quorum.
    let retired = join_all(servers.iter_mut().map(|server| server.retire(hand_over))).await;
    let servers = servers.into_iter().zip(retired);
    join_all(servers.map(|(server, replicas)| server.stop(replicas, hand_over))).await;

    match failure {
        // A signal during the shutdown cancels the restart.
        Some(error) if error.is::<LearnedShards>() && stop.now_or_never().is_some() => Ok(()),
        Some(error) => Err(error),
        None => Ok(()),
    }
}

/// Ends a process that is stopping at its next Ctrl-C. As in Redis, the exit code is 1.
fn exit_on_ctrl_c() -> anyhow::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        interrupt.recv().await;
        tracing::warn!("exiting without waiting for the requests in flight");
        sagedb_base::logs::flush();

        #[expect(clippy::exit, reason = "each acknowledged write is durable already")]
        std::process::exit(1);
    })
}

/// Handles signals from now on. The future waits for Ctrl-C or SIGTERM.
///
/// Programs that renew certificates or rotate logs send other signals, which are only logged.
/// SIGHUP also comes when a terminal is closed: that ends the process unless it
/// `outlives_terminal`.
fn stop_requested(outlives_terminal: bool) -> anyhow::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = if outlives_terminal { Some(signal(SignalKind::hangup())?) } else { None };
    let mut user_1 = signal(SignalKind::user_defined1())?;
    let mut user_2 = signal(SignalKind::user_defined2())?;

    Ok(async move {
        loop {
            let signal = tokio::select! {
                _ = terminate.recv() => return,
                _ = interrupt.recv() => return,
                Some(()) = async { hang_up.as_mut()?.recv().await } => "SIGHUP",
                _ = user_1.recv() => "SIGUSR1",
                _ = user_2.recv() => "SIGUSR2",
            };
            tracing::info!(signal, "nothing to do: certificates are read again when they change");
        }
    })
}
