//! The commands that a node executes itself: about a connection, the node, or all keys.
//!
//! They are methods of [`Client`], which can't touch the [session](super::session). A client has a
//! copy of the session's context, and reports each [`Change`] to the session.

mod acl;
mod blocking;
mod broadcasts;
mod caching;
mod clients;
mod database;
mod deliveries;
mod feeds;
mod functions;
mod login;
mod pubsub;
mod record;
mod saves;
mod scripts;
mod server;
mod units;

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use bytes::Bytes;
use keyspace::command::{Command, Run};
use keyspace::effect::Predecessors;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::{Protocol, Reply};
use parking_lot::Mutex;
use sagedb_protocol::cross_shard::TxnKey;
use sagedb_protocol::peer::clients::ClientsRequest;
use sagedb_protocol::redis::RedisClient;
use sagedb_protocol::redis::{Argv, UnitResult};
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::timeouts::slow_disks::request_timeout;
use sagedb_users::User;
use sagedb_users::commands::AclCommand;

use crate::backend::{LocalShard, ResponseMemory};
use crate::resp::advertising::ClientEndpoint;
use crate::resp::call::LocalCall;
use crate::resp::other_nodes::Gathered;
use crate::resp::pubsub::Subscriber;
use crate::resp::session::{Change, Context, NodeView, Notice, Position, TransactionSize};
use crate::resp::{RespServer, reference};

pub(super) use self::blocking::BlockSignals;
use self::blocking::pause::Pipeline;
pub(super) use self::blocking::pause::{Pause, WritePermit};
pub(super) use self::blocking::wait_queue::WaitQueue;
use self::caching::Caching;
use self::clients::ClientInfo;
pub(super) use self::clients::ClientTable;
pub(super) use self::deliveries::Deliveries;
pub(crate) use self::deliveries::{CLOSE_CONFIRMS_AFTER, DELIVERED_AFTER};
pub(super) use self::feeds::Feeds;
pub(super) use self::functions::describe_running_function;
pub(super) use self::pubsub::{Barriers, Boundary, show_subscriptions, subscription_query};
pub(super) use self::record::Elapsed;
use self::saves::FileRequest;
pub(super) use self::saves::{Export, SaveStatus, Saves};

/// What a node keeps for one connection.
pub(super) struct Client {
    pub(super) server: Arc<RespServer>,
    context: Context,
    /// The client as leaders see it. It follows `context`.
    sender: Arc<RedisClient>,
    /// What the last command has changed about the context.
    pub(super) changes: Vec<Change>,
    /// What `CLIENT LIST` shows; see [`Client::about`].
    pub(super) about: ClientInfo,
    subscriber: Arc<Subscriber>,
    /// See [`Origin::published`](crate::backend::Origin::published).
    published: Mutex<Predecessors>,
    /// See [`Origin::order`](crate::backend::Origin::order).
    units_by_runs: AtomicUsize,
    /// The memory of the response, if the commands are those of an HTTP request.
    pub(super) response: Option<Arc<ResponseMemory>>,
    /// The idempotency key of such a request.
    pub(super) idempotency_key: Option<TxnKey>,
    /// Whether [`Deliveries`] has pops of this client whose replies are not sent yet.
    has_unsent_pops: AtomicBool,
    /// Whether [`Deliveries`] may have pops of this client whose replies are sent.
    has_sent_pops: bool,
    /// Whether this batch has executed `CLIENT PAUSE`.
    pub(super) has_begun_pause: bool,
    /// See [`Client::has_written`].
    pipeline: Pipeline,
    /// Once the connection should be closed, when its `WAIT` and `WAITAOF` stop counting.
    counts_until: OnceLock<tokio::time::Instant>,
    /// Set while the client has enabled tracking. Boxed, so that other connections stay small.
    caching: Option<Box<Caching>>,
    /// All commands of this batch had arrived by then.
    batch_began: Instant,
    /// The replica of a cluster port, as of this batch.
    pub(super) shard: Option<LocalShard>,
    /// Whether a cluster port has forwarded any of its commands.
    has_used_other_shards: AtomicBool,
    file_request: FileRequest,
    /// The deadline of the current request. It is [soft](Deadline::soft) for every command.
    pub(super) deadline: Deadline,
}

impl Drop for Client {
    fn drop(&mut self) {
        self.return_pops();
        self.stop_tracking();
        self.about.invalidations.close();
        self.server.clients.lock().remove(&self.about.id);
    }
}

impl Client {
    pub(super) fn new(
        server: Arc<RespServer>,
        endpoint: ClientEndpoint,
        may_be_silent: Arc<AtomicBool>,
    ) -> Self {
        let id = server.client_id_base + server.last_client.fetch_add(1, Relaxed) + 1;
        let pipeline = if endpoint.is_http { Pipeline::Request } else { Pipeline::Unwritten };
        Self {
            subscriber: Arc::new(Subscriber::new(&server.broker)),
            sender: Self::sender_of(&server, &Context::default()),
            server,
            context: Context::default(),
            changes: Vec::new(),
            about: ClientInfo::new(id, endpoint, may_be_silent),
            published: Mutex::default(),
            units_by_runs: AtomicUsize::new(0),
            response: None,
            idempotency_key: None,
            has_unsent_pops: false.into(),
            has_sent_pops: false,
            has_begun_pause: false,
            pipeline,
            counts_until: OnceLock::new(),
            caching: None,
            batch_began: host::now(),
            shard: None,
            has_used_other_shards: false.into(),
            file_request: FileRequest::None,
            deadline: Deadline::sliding(request_timeout()).soft(),
        }
    }

    fn change_context(&mut self, change: impl FnOnce(&mut Context)) {
        change(&mut self.context);
        self.sender = Self::sender_of(&self.server, &self.context);
    }

    fn sender_of(server: &RespServer, context: &Context) -> Arc<RedisClient> {
        Arc::new(RedisClient {
            user: context.user().cloned(),
            value_bytes_max: server.options.max_value_bytes,
            is_importing: context.is_importing,
        })
    }

    /// Starts a batch of commands, and publishes the last one for `CLIENT LIST`.
    pub(super) fn begin_batch(&mut self, last: Option<&Argv>, now: Instant) {
        self.batch_began = now;
        self.shard = self.local_shard();
        self.has_begun_pause = false;

        let Some(args) = last else { return };
        let Some(command) = args.command() else { return };
        let name = match command.run {
            Run::Session => match AclCommand::of(command, args) {
                Some(called) => called.name,
                None => command.name,
            },
            Run::Function(_) | Run::Script => command.name,
        };

        // A client is listed from its first command on.
        let previous = self.about.last_command.lock().replace((name, now));
        if previous.is_none() {
            self.publish_info();
        }
    }

    /// Publishes the size of the session's transaction for `CLIENT LIST`.
    pub(super) fn record_transaction(&self, size: TransactionSize) {
        *self.about.transaction.lock() = size;
    }

    /// Tells the session about the node and the client.
    pub(super) fn describe_node(&self, node: &mut NodeView) {
        let server = &self.server;
        node.is_isolated = server.is_isolated();
        // A Sentinel has no data to load.
        node.is_loading = server.is_loading() && !self.about.endpoint.is_sentinel;
        node.has_monitors = server.activity.has_monitors();
        self.describe_pause(node);
        node.is_subscribed = self.is_subscribed();
        node.is_tracking = self.is_tracking();

        node.shard.clone_from(&self.shard);
        node.is_replica = match self.about.endpoint.replica {
            Some(_) => self.shard.as_ref().is_some_and(|shard| shard.is_replica),
            None => server.node.advertising.is_replica(&server.kv),
        };
    }

    /// Tells the session about `CLIENT PAUSE`, which may have begun while a command waited.
    pub(super) fn describe_pause(&self, node: &mut NodeView) {
        node.pause = self.server.pause.current().map(|(mode, _)| mode);
    }

    /// Tells the session about the users, if they have changed.
    #[inline]
    pub(super) fn describe_users(&self, node: &mut NodeView) {
        let users = &self.server.options.users;
        node.has_loaded_users = users.is_loaded();
        let version = users.version();
        if version != node.users_version {
            self.describe_new_users(node, version);
        }
    }

    #[cold]
    fn describe_new_users(&self, node: &mut NodeView, version: u64) {
        node.users_version = version;
        node.users = self.server.options.users.table();
        node.is_revoked = self.server.is_revoked(self.about.id);
    }

    fn local_shard(&self) -> Option<LocalShard> {
        self.server.kv.local_shard(self.about.endpoint.replica.as_ref()?)
    }

    pub(super) fn record_notice(&mut self, notice: Notice) {
        match notice {
            Notice::Context(context) => {
                self.change_context(|own| *own = context);
                self.publish_info();
            }
            Notice::Admitted(args) => {
                self.server.activity.show(&args, self.context.database, self.about.endpoint.remote);
            }
            Notice::Tracked { args, unit, is_in_transaction } => {
                self.track(&args, unit.as_ref(), is_in_transaction);
            }
            Notice::Denied { denial, is_in_transaction } => {
                self.log_denial(&denial, if is_in_transaction { "multi" } else { "toplevel" });
            }
            Notice::Forwarded => _ = self.server.forwarded.fetch_add(1, Relaxed),
        }
    }

    /// From now on, a client that redirects its invalidations here is told that they are lost.
    pub(super) fn close_invalidations(&self) {
        self.about.invalidations.close();
    }

    /// Frees all that the client holds, while its connection is being closed.
    pub(super) fn leave(&mut self) {
        self.close_invalidations();
        self.stop_listening();
        self.server.clients.lock().remove(&self.about.id);
    }

    fn stop_listening(&mut self) {
        self.stop_tracking();
        self.subscriber = Arc::new(Subscriber::new(&self.server.broker));
        self.about.is_monitor = false;
    }

    /// Whether the client's rules allow a command or subcommand.
    fn may_call(&self, command: &str) -> bool {
        self.user().is_none_or(|user| user.check_command(command).is_ok())
    }

    /// Sends a request to the other main ports, if this is the main port of a node.
    async fn ask_others(&self, request: ClientsRequest) -> Result<Gathered, CommandError> {
        match &self.server.others {
            Some(others) => others.ask(&self.server.kv, &request, self.deadline).await,
            None => Ok(Gathered::default()),
        }
    }

    /// The client's IP address.
    fn remote_ip(&self) -> IpAddr {
        self.about.endpoint.remote.ip().to_canonical()
    }

    /// A current copy of the client's metadata.
    fn about(&self) -> ClientInfo {
        ClientInfo {
            login: self.context.login.clone(),
            database: self.context.database,
            protocol: self.context.protocol,
            subscriber: Arc::downgrade(&self.subscriber),
            is_subscribed: self.is_subscribed(),
            is_tracking: self.caching.is_some(),
            redirect: self.caching.as_ref().and_then(|caching| caching.redirect),
            ..self.about.clone()
        }
    }

    /// Publishes the client's metadata for `CLIENT LIST`.
    fn publish_info(&self) {
        let may_be_silent = self.is_subscribed() || self.about.is_monitor;
        self.about.may_be_silent.store(may_be_silent, Relaxed);
        self.server.clients.lock().insert(self.about.id, Box::new(self.about()));
    }

    pub(super) fn user(&self) -> Option<&User> {
        self.context.user().map(Arc::as_ref)
    }

    fn shared_user(&self) -> Option<Arc<User>> {
        self.context.user().cloned()
    }

    /// Executes a command about the connection, its node, or all keys.
    pub(super) async fn run(
        &mut self,
        command: &Command,
        args: &[Bytes],
        position: Position,
    ) -> UnitResult {
        let result = self.dispatch(command, args).await;
        if command.name == "client" && position == (Position::InTransaction { has_calls: true }) {
            // The reads came before `CLIENT TRACKING` or `CACHING`, so they may not be tracked.
            self.server.broker.tracking.flush_client(self.about.id);
        }
        self.publish_info();
        result
    }

    async fn dispatch(&mut self, command: &Command, args: &[Bytes]) -> UnitResult {
        let call = LocalCall { args };
        let server = &self.server;
        let is_cluster_port = self.about.endpoint.replica.is_some();

        match command.name {
            "acl" => self.acl(&call).await,
            "asking" if is_cluster_port => Ok(Reply::OK),
            "asking" => Err(server.node.advertising.refuse_cluster(&self.about.endpoint)),
            "auth" => self.auth(&call).await,
            "bgrewriteaof" => self.request_snapshots().await,
            "bgsave" => self.save_in_background(&call),
            "client" if call.is(1, "tracking") => self.set_tracking(&call).await,
            "client" if call.is(1, "pause") => self.pause(&call).await,
            "client" => self.client(&call).await,
            "cluster" => server.node.advertising.cluster(&server.kv, &self.about.endpoint, &call),
            "command" => reference::command(&call, self.about.endpoint.commands()),
            "config" => self.config(&call).await,
            "dbsize" => self.count(self.context.database).await,
            "flushall" | "flushdb" => self.flush_keys(args).await,
            "function" => self.function(&call).await,
            "hello" => self.hello(&call).await,
            "info" => Ok(Reply::bulk(server.info(&call, self.user(), &self.about.endpoint).await)),
            "keys" => self.keys(call.arg(1)?).await,
            "lastsave" => self.last_save(),
            "memory" if call.is(1, "stats") => {
                Ok(server.memory_stats(self.user(), &self.about.endpoint).await)
            }
            // The allocator returns free memory by itself.
            "memory" if call.is(1, "purge") => Ok(Reply::OK),
            "memory" if call.is(1, "usage") => Err(CommandError::arity("memory|usage")),
            "module" if call.is(1, "list") => Ok(reference::module_list()),
            "memory" | "module" => Err(call.unknown_subcommand()),
            "monitor" => {
                self.about.is_monitor = true;
                Ok(Reply::OK)
            }
            "ping" => self.ping(args),
            "pubsub" => self.pubsub(&call).await,
            "quit" => {
                self.changes.push(Change::Quit);
                Ok(Reply::OK)
            }
            "randomkey" => self.random_key(self.context.database).await,
            "replconf" => self.configure_sync(&call),
            "reset" => {
                self.stop_listening();
                self.about.name = Bytes::new();
                self.changes.push(Change::Reset);
                Ok(Reply::Status("RESET".into()))
            }
            "role" if self.about.endpoint.is_sentinel => {
                Ok(server.node.advertising.sentinel_role())
            }
            "role" => Ok(server.role(&self.about.endpoint).await),
            "save" => self.save().await,
            "scan" => self.scan(args).await,
            "script" => self.script(&call).await,
            "sentinel" => server.node.advertising.sentinel(&server.kv, &self.about.endpoint, &call),
            "slowlog" => self.slowlog(&call),
            "sync" => Box::pin(self.sync()).await,
            "wait" | "waitaof" => self.wait_briefly(args).await,
            name if name.starts_with("ft.") => Box::pin(self.search(name, args)).await,
            // Only `SUBSCRIBE` and its relatives are left.
            name => self.listen(name, args).await,
        }
    }

    fn ping(&self, args: &[Bytes]) -> Result<Reply, CommandError> {
        let text = match args {
            [_] => None,
            [_, text] => Some(Reply::Bulk(text.clone())),
            _ => return Err(CommandError::arity("ping")),
        };

        // A RESP2 subscriber expects each reply in the form of a message.
        if self.is_subscribed() && self.context.protocol == Protocol::Resp2 {
            let text = text.unwrap_or_else(|| Reply::bulk(""));
            return Ok(Reply::Array(vec![Reply::bulk("pong"), text]));
        }
        Ok(text.unwrap_or(Reply::Status("PONG".into())))
    }
}
