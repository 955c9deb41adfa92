//! One client: who it is, what it has chosen, and the commands that concern its connection.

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
mod scripts;
mod server;
mod transaction;
mod waiting;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use bytes::Bytes;
use keyspace::command::Command;
use keyspace::commands;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::{Protocol, Reply};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;

use crate::backend::RedisKv;
use crate::limits::REQUEST_TIMEOUT_DEFAULT;
use crate::protocol::redis::Client;
use crate::resp::call::Call;
use crate::resp::connection::parser::Limits;
use crate::resp::pubsub::Subscriber;
use crate::resp::{Server, reference, unsupported};
use crate::types::deadline::Deadline;
use crate::types::host;
use crate::types::kv::scan::Span;
use crate::users::{Right, User};

use self::caching::Caching;
use self::clients::ClientInfo;
pub(super) use self::clients::Clients;
use self::transaction::{Queue, Watched};

/// The most memory of a command, in bytes: half of what all clients may hold.
const COMMAND_BYTES_MAX: usize = 256 * 1024 * 1024;
/// An argument may have this many bytes, however small `--max-value-size` is.
const ARGUMENT_BYTES_MIN: usize = 16 * 1024;

/// The state of one connection.
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct Session<K> {
    server: Arc<Server<K>>,
    pub(super) protocol: Protocol,
    user: Option<Arc<User>>,
    database: u8,
    /// What `CLIENT LIST` shows; see [`Session::about`].
    about: ClientInfo,
    subscriber: Arc<Subscriber>,
    /// The commands since `MULTI`.
    queue: Option<Queue>,
    watched: Watched,
    /// Set while the client has enabled tracking.
    caching: Option<Caching>,
    /// After `MONITOR`: the commands of all clients.
    monitor: Option<broadcast::Receiver<Arc<str>>>,
    /// See [`Client::is_importing`].
    is_importing: bool,
    /// When the current command must have ended. Once one has not ended in time, those that arrived
    /// with it are refused, because the client may have given up.
    deadline: Deadline,
    /// When the connection last let other tasks run.
    yielded: Instant,
    /// How many of the next replies the client doesn't want; see `CLIENT REPLY`.
    unanswered: u64,
    /// Whether the connection ends after the replies so far.
    pub(super) has_quit: bool,
}

impl<K> Drop for Session<K> {
    fn drop(&mut self) {
        self.stop_tracking();
        self.server.clients.lock().remove(&self.about.id);
    }
}

impl<K: RedisKv> Session<K> {
    pub(super) fn new(
        server: Arc<Server<K>>,
        addresses: [SocketAddr; 2],
        stopping: &CancellationToken,
        may_be_silent: Arc<AtomicBool>,
    ) -> Self {
        let id = server.last_client.fetch_add(1, Relaxed) + 1;
        Self::with(server, ClientInfo::new(id, addresses, stopping.child_token(), may_be_silent))
    }

    fn with(server: Arc<Server<K>>, about: ClientInfo) -> Self {
        Self {
            subscriber: Arc::new(Subscriber::new(&server.broker)),
            server,
            protocol: Protocol::default(),
            user: None,
            database: 0,
            about,
            queue: None,
            watched: Watched::default(),
            caching: None,
            monitor: None,
            is_importing: false,
            deadline: Deadline::after(REQUEST_TIMEOUT_DEFAULT),
            yielded: host::now(),
            unanswered: 0,
            has_quit: false,
        }
    }

    /// Whether the client may send commands: it has logged in, or nobody has to.
    pub(super) fn is_known(&self) -> bool {
        self.user.is_some() || self.server.options.users.is_none()
    }

    /// The largest command that the client may send now.
    pub(super) fn limits(&self) -> Limits {
        Limits {
            argument_bytes: self.server.options.max_value_bytes.max(ARGUMENT_BYTES_MIN),
            bytes: COMMAND_BYTES_MAX,
            is_authenticated: self.is_known(),
        }
    }

    /// The client as leaders see it: without the hashes of its tokens.
    fn sender(&self) -> Arc<Client> {
        let user = self.user().map(|user| User { token_hashes: Vec::new(), ..user.clone() });
        let value_bytes_max = self.server.options.max_value_bytes;
        Arc::new(Client { user, value_bytes_max, is_importing: self.is_importing })
    }

    /// Fails if the client may not change what all clients of the process share.
    fn check_admin(&self) -> Result<(), CommandError> {
        Ok(self.user().map_or(Ok(()), |user| user.check_span(Right::Admin, &Span::default()))?)
    }

    /// Where the client is.
    fn from(&self) -> IpAddr {
        self.about.address.ip().to_canonical()
    }

    /// What is known about the client now.
    fn about(&self) -> ClientInfo {
        let (user, database, protocol) = (self.user.clone(), self.database, self.protocol);
        let (is_subscribed, is_tracking) = (self.is_subscribed(), self.caching.is_some());
        ClientInfo { user, database, protocol, is_subscribed, is_tracking, ..self.about.clone() }
    }

    /// Lets other clients see what is known about this one.
    fn show(&self) {
        let may_be_silent =
            self.is_subscribed() || self.about.unblock.is_some() || self.monitor.is_some();
        self.about.may_be_silent.store(may_be_silent, Relaxed);
        self.server.clients.lock().insert(self.about.id, self.about());
    }

    /// Is cancelled by `CLIENT KILL`, and when the server stops.
    pub(super) fn closing(&self) -> CancellationToken {
        self.about.closing.clone()
    }

    pub(super) fn user(&self) -> Option<&User> {
        self.user.as_deref()
    }

    pub(super) fn shared_user(&self) -> Option<Arc<User>> {
        self.user.clone()
    }

    fn renew_deadline(&mut self) {
        if !self.deadline.has_passed() {
            self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
        }
    }

    /// The command that a client calls, if it exists and the client may call it.
    fn find(&self, words: &[Bytes]) -> Result<&'static Command, CommandError> {
        let name = words.first().map_or(&[][..], |name| name);
        let command = commands::find(name).ok_or_else(|| {
            if let Some(explained) = unsupported::explain(words) {
                return explained;
            }
            let shown = |word: &Bytes| {
                let word = &word[..word.len().min(128)];
                format!("'{}'", word.escape_ascii())
            };
            let rest: Vec<String> = words.iter().skip(1).take(8).map(shown).collect();
            let name = words.first().map(shown).unwrap_or_default();
            CommandError::error(format!(
                "unknown command {name}, with args beginning with: {}",
                rest.join(" ")
            ))
        })?;
        command.check_arity(words)?;
        if !self.is_known() && !matches!(command.name, "auth" | "hello" | "quit" | "reset") {
            return Err(CommandError::Refused("NOAUTH Authentication required.".into()));
        }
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
    async fn manage(&mut self, command: &Command, words: &[Bytes]) -> Result<Reply, CommandError> {
        let (call, server) = (Call { args: words }, &self.server);
        match command.name {
            "asking" | "readonly" | "readwrite" => Ok(Reply::OK),
            "acl" => self.acl(&call),
            "auth" => self.auth(&call),
            "client" if call.is(1, "tracking") => self.set_tracking(&call).await,
            "client" => self.client(&call),
            "cluster" => server.discovery.cluster(&*server.kv, self.about.local, &call),
            "command" => reference::command(&call),
            "config" => self.config(&call).await,
            "dbsize" => self.count().await,
            "flushall" | "flushdb" => self.flush_keys(words).await,
            "function" => self.function(&call).await,
            "hello" => self.hello(&call),
            "info" => Ok(Reply::bulk(server.info(&call, self.user()).await)),
            "keys" => self.keys(call.arg(1)?).await,
            "module" if call.is(1, "list") => Ok(Reply::Array(Vec::new())),
            "module" => Err(call.unknown_subcommand()),
            "monitor" => {
                self.check_admin()?;
                self.monitor.get_or_insert_with(|| server.activity.monitor());
                Ok(Reply::OK)
            }
            "ping" => self.ping(words),
            "pubsub" => self.server.show_subscriptions(&call, self.user()).await,
            "quit" => {
                self.has_quit = true;
                Ok(Reply::OK)
            }
            "randomkey" => self.random_key().await,
            "reset" => {
                let about = ClientInfo { name: Bytes::new(), ..self.about.clone() };
                *self = Self::with(Arc::clone(&self.server), about);
                Ok(Reply::Status("RESET".into()))
            }
            "role" => Ok(server.role().await),
            "scan" => self.scan(words).await,
            "script" => self.script(&call).await,
            "select" => {
                self.database = names::database(call.arg(1)?)?;
                Ok(Reply::OK)
            }
            "sentinel" => server.discovery.sentinel(&*server.kv, self.about.local, &call),
            "slowlog" => self.slowlog(&call),
            "unwatch" => {
                self.watched = Watched::default();
                Ok(Reply::OK)
            }
            "wait" | "waitaof" => self.wait(&call).await,
            "watch" => self.watch(words).await,
            name => self.listen(name, words).await,
        }
    }

    fn ping(&self, words: &[Bytes]) -> Result<Reply, CommandError> {
        let text = match words {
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
