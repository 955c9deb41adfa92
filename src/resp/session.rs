//! A client's session: its identity, its settings, and the connection commands.

mod acl;
mod caching;
mod clients;
mod database;
mod functions;
mod login;
mod pipeline;
mod pubsub;
mod pushes;
mod record;
mod redirects;
mod scripts;
mod server;
mod transaction;
mod waiting;

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use bytes::Bytes;
use keyspace::command::Command;
use keyspace::effect::Predecessors;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::{Protocol, Reply};
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use crate::backend::RedisKv;
use crate::limits::REQUEST_TIMEOUT_DEFAULT;
use crate::protocol::redis::{Argv, RedisClient};
use crate::resp::call::LocalCall;
use crate::resp::connection::parser::ParserLimits;
use crate::resp::discovery::ClientEndpoint;
use crate::resp::pubsub::Subscriber;
use crate::resp::{RespServer, reference, unsupported};
use crate::types::deadline::Deadline;
use crate::types::host;
use crate::types::kv::consistency::Consistency;
use crate::users::{Login, User};

use self::caching::Caching;
use self::clients::ClientInfo;
pub(super) use self::clients::ClientTable;
use self::redirects::Redirects;
use self::transaction::{MultiQueue, WatchedKeys};

/// The most memory of a command, in bytes: half of the budget for all clients.
const COMMAND_BYTES_MAX: usize = 256 * 1024 * 1024;
/// An argument may have this many bytes, however small `--max-value-size` is.
const ARGUMENT_BYTES_MIN: usize = 16 * 1024;

/// The state of one connection.
pub(super) struct RespSession<K> {
    server: Arc<RespServer<K>>,
    pub(super) protocol: Protocol,
    /// `None` until the client is authenticated.
    login: Option<Login>,
    /// The version of the users that `login` is from.
    users_version: u64,
    /// Whether `login` is set, and from the users of the cluster, not from provisional ones.
    has_current_login: bool,
    database: u8,
    /// What `CLIENT LIST` shows; see [`RespSession::about`].
    about: ClientInfo,
    subscriber: Arc<Subscriber>,
    /// See [`Origin::published`](crate::backend::Origin::published).
    published: Mutex<Predecessors>,
    /// The commands since `MULTI`.
    queue: Option<MultiQueue>,
    watched: WatchedKeys,
    redirects: Redirects,
    /// Set while the client has enabled tracking.
    caching: Option<Caching>,
    /// After `MONITOR`: the commands of all clients.
    monitor: Option<broadcast::Receiver<Arc<str>>>,
    /// See [`RedisClient::is_importing`].
    is_importing: bool,
    /// Stale after `READONLY`.
    consistency: Consistency,
    /// The deadline of the current command. After a timeout it is not renewed, so the rest of the
    /// batch doesn't wait for an unreachable group again.
    deadline: Deadline,
    /// When the last command has ended, or else the batch has begun. Replies that were computed
    /// together share one reading of the clock.
    now: Instant,
    /// When the connection last yielded to other tasks.
    yielded: Instant,
    /// How many of the next replies the client doesn't want; see `CLIENT REPLY`.
    unanswered: u64,
    /// Whether the connection ends after the replies so far.
    pub(super) has_quit: bool,
}

impl<K> Drop for RespSession<K> {
    fn drop(&mut self) {
        self.stop_tracking();
        self.server.clients.lock().remove(&self.about.id);
    }
}

impl<K: RedisKv> RespSession<K> {
    pub(super) fn new(
        server: Arc<RespServer<K>>,
        endpoint: ClientEndpoint,
        stopping: &CancellationToken,
        may_be_silent: Arc<AtomicBool>,
    ) -> Self {
        let id = server.client_id_base + server.last_client.fetch_add(1, Relaxed) + 1;
        Self::with(server, ClientInfo::new(id, endpoint, stopping.child_token(), may_be_silent))
    }

    fn with(server: Arc<RespServer<K>>, about: ClientInfo) -> Self {
        Self {
            subscriber: Arc::new(Subscriber::new(&server.broker)),
            server,
            protocol: Protocol::default(),
            login: None,
            users_version: 0,
            has_current_login: false,
            database: 0,
            about,
            published: Mutex::default(),
            queue: None,
            watched: WatchedKeys::default(),
            redirects: Redirects::default(),
            caching: None,
            monitor: None,
            is_importing: false,
            consistency: Consistency::Linearizable,
            deadline: Deadline::after(REQUEST_TIMEOUT_DEFAULT),
            now: host::now(),
            yielded: host::now(),
            unanswered: 0,
            has_quit: false,
        }
    }

    /// Whether the client may send commands: it is authenticated, or needs no password.
    pub(super) fn is_known(&self) -> bool {
        self.login.is_some() || self.server.options.users.table().anonymous().is_some()
    }

    /// The largest command that the client may send now.
    pub(super) fn limits(&self) -> ParserLimits {
        ParserLimits {
            argument_bytes: self.server.options.max_value_bytes.max(ARGUMENT_BYTES_MIN),
            bytes: COMMAND_BYTES_MAX,
            is_authenticated: self.is_known(),
        }
    }

    /// The client as leaders see it.
    fn sender(&self) -> Arc<RedisClient> {
        let user = self.shared_user();
        let value_bytes_max = self.server.options.max_value_bytes;
        Arc::new(RedisClient { user, value_bytes_max, is_importing: self.is_importing })
    }

    /// Whether the client's rules allow a command or subcommand.
    fn may_call(&self, command: &str) -> bool {
        self.user().is_none_or(|user| user.check_command(command).is_ok())
    }

    /// The client's IP address.
    fn from(&self) -> IpAddr {
        self.about.endpoint.remote.ip().to_canonical()
    }

    /// A current copy of the client's metadata.
    fn about(&self) -> ClientInfo {
        ClientInfo {
            login: self.login.clone(),
            database: self.database,
            protocol: self.protocol,
            subscriber: Arc::downgrade(&self.subscriber),
            is_subscribed: self.is_subscribed(),
            is_tracking: self.caching.is_some(),
            is_monitor: self.monitor.is_some(),
            ..self.about.clone()
        }
    }

    /// Publishes the client's metadata for `CLIENT LIST`.
    fn show(&self) {
        let may_be_silent =
            self.is_subscribed() || self.about.unblock.is_some() || self.monitor.is_some();
        self.about.may_be_silent.store(may_be_silent, Relaxed);
        self.server.clients.lock().insert(self.about.id, self.about());
    }

    /// Publishes only the client's last command.
    fn show_command(&mut self, command: &Command, now: Instant) {
        (self.about.command, self.about.active) = (command.name, now);
        let mut clients = self.server.clients.lock();
        let shown = clients.entry(self.about.id).or_insert_with(|| self.about());
        (shown.command, shown.active) = (command.name, now);
    }

    /// Is cancelled by `CLIENT KILL`, and when the server stops.
    pub(super) fn closing(&self) -> CancellationToken {
        self.about.closing.clone()
    }

    pub(super) fn user(&self) -> Option<&User> {
        self.login.as_ref()?.user().map(Arc::as_ref)
    }

    pub(super) fn shared_user(&self) -> Option<Arc<User>> {
        self.login.as_ref()?.user().cloned()
    }

    fn renew_deadline(&mut self, now: Instant) {
        if now < self.deadline.instant() {
            self.deadline = Deadline::at(now + REQUEST_TIMEOUT_DEFAULT);
        }
    }

    /// The command of a call, if it is valid now.
    fn find(&self, args: &Argv) -> Result<&'static Command, CommandError> {
        let command = args.command().ok_or_else(|| {
            if let Some(explained) = unsupported::explain(args) {
                return explained;
            }
            let shown = |word: &Bytes| {
                let word = &word[..word.len().min(128)];
                format!("'{}'", word.escape_ascii())
            };
            let rest: Vec<String> = args.iter().skip(1).take(8).map(shown).collect();
            let name = args.first().map(shown).unwrap_or_default();
            CommandError::error(format!(
                "unknown command {name}, with args beginning with: {}",
                rest.join(" ")
            ))
        })?;
        command.check_arity(args)?;
        if self.only_listens()
            && !command.name.ends_with("subscribe")
            && !matches!(command.name, "ping" | "quit" | "reset")
        {
            return Err(CommandError::error(format!(
                "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            )));
        }
        Ok(command)
    }

    /// Executes a command about the connection, its node, or all keys.
    async fn manage(&mut self, command: &Command, args: &[Bytes]) -> Result<Reply, CommandError> {
        let call = LocalCall { args };
        let server = &self.server;
        match command.name {
            "asking" => Ok(Reply::OK),
            "acl" => self.acl(&call).await,
            "auth" => self.auth(&call).await,
            "client" if call.is(1, "tracking") => self.set_tracking(&call).await,
            "client" => self.client(&call),
            "cluster" => server.discovery.cluster(&*server.kv, &self.about.endpoint, &call),
            "command" => reference::command(&call),
            "config" => self.config(&call).await,
            "dbsize" => self.count().await,
            "flushall" | "flushdb" => self.flush_keys(args).await,
            "function" => self.function(&call).await,
            "hello" => self.hello(&call).await,
            "info" => Ok(Reply::bulk(server.info(&call, self.user(), &self.about.endpoint).await)),
            "keys" => self.keys(call.arg(1)?).await,
            "module" if call.is(1, "list") => Ok(Reply::Array(Vec::new())),
            "module" => Err(call.unknown_subcommand()),
            "monitor" => {
                self.monitor.get_or_insert_with(|| server.activity.monitor());
                Ok(Reply::OK)
            }
            "ping" => self.ping(args),
            "pubsub" => self.server.show_subscriptions(&call, self.user()).await,
            "quit" => {
                self.has_quit = true;
                Ok(Reply::OK)
            }
            "randomkey" => self.random_key().await,
            "readonly" => {
                self.consistency = Consistency::Stale;
                Ok(Reply::OK)
            }
            "readwrite" => {
                self.consistency = Consistency::Linearizable;
                Ok(Reply::OK)
            }
            "reset" => {
                let about = ClientInfo { name: Bytes::new(), ..self.about.clone() };
                let mut fresh = Self::with(Arc::clone(&self.server), about);
                fresh.published = std::mem::take(&mut self.published);
                fresh.redirects = std::mem::take(&mut self.redirects);
                *self = fresh;
                Ok(Reply::Status("RESET".into()))
            }
            "role" => Ok(server.role(&self.about.endpoint).await),
            "scan" => self.scan(args).await,
            "script" => self.script(&call).await,
            "select" => {
                self.database = names::database(call.arg(1)?)?;
                Ok(Reply::OK)
            }
            "sentinel" => server.discovery.sentinel(&*server.kv, self.about.endpoint.local, &call),
            "slowlog" => self.slowlog(&call),
            "unwatch" => {
                self.watched = WatchedKeys::default();
                Ok(Reply::OK)
            }
            "wait" | "waitaof" => self.wait(&call).await,
            "watch" => self.watch(args).await,
            name => self.listen(name, args).await,
        }
    }

    fn ping(&self, args: &[Bytes]) -> Result<Reply, CommandError> {
        let text = match args {
            [_] => None,
            [_, text] => Some(Reply::Bulk(text.clone())),
            _ => return Err(CommandError::arity("ping")),
        };
        if self.only_listens() {
            let text = text.unwrap_or_else(|| Reply::bulk(""));
            return Ok(Reply::Array(vec![Reply::bulk("pong"), text]));
        }
        Ok(text.unwrap_or(Reply::Status("PONG".into())))
    }
}
