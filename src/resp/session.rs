//! One client: who it is, what it has chosen, and the commands that concern its connection.

mod clients;
mod database;
mod login;
mod pipeline;
mod pubsub;
mod pushes;
mod record;
mod scripts;
mod server;
mod waiting;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Instant;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use crate::api::{Kv, Permit, RECEIVED};
use crate::resp::command::{Call, Command, Run};
use crate::resp::draft::Caller;
use crate::resp::fault::Fault;
use crate::resp::parser::{Limits, held_bytes};
use crate::resp::pubsub::Subscriber;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::run::{Ready, Runner, Watched};
use crate::resp::step::Step;
use crate::resp::{Server, commands, names};
use crate::types::deadline::Deadline;
use crate::types::host;
use crate::types::key::Key;
use crate::types::limits::{REQUEST_TIMEOUT_DEFAULT, TXN_BODY_BYTES_MAX, TXN_OPS_MAX};
use crate::users::User;

use self::clients::ClientInfo;
pub(super) use self::clients::Clients;
pub(super) use self::database::Cursors;

/// The most memory of a command, in bytes: half of what all clients may hold.
const COMMAND_BYTES_MAX: usize = 256 * 1024 * 1024;
/// An argument may have this many bytes, however small `--max-value-size` is.
const ARGUMENT_BYTES_MIN: usize = 16 * 1024;

/// The most memory of the commands of a transaction, in bytes.
const QUEUE_BYTES_MAX: usize = 2 * TXN_BODY_BYTES_MAX;

/// Commands that are carried out at once after `MULTI`, instead of being queued.
const TRANSACTION: &[&str] = &["discard", "exec", "multi", "quit", "reset", "watch"];
/// Commands on the connection whose replies a transaction can contain.
const ANSWERED: &[&str] = &["client", "command", "config", "info", "ping", "script", "select"];

/// The state of one connection.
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
    /// The watched keys of the last transaction, if one of them had changed. The next `WATCH`
    /// reserves them.
    lost: BTreeSet<Key>,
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

#[derive(Default)]
struct Queue {
    commands: Vec<Ready>,
    /// The database at `MULTI`.
    database: u8,
    /// The memory of the commands.
    bytes: usize,
    permit: Option<Permit>,
    /// Whether a command was refused, so that `EXEC` must fail.
    is_broken: bool,
}

impl Queue {
    /// Adds a command, unless the transaction would be too large.
    fn push(&mut self, ready: Ready, words: &[Bytes], user: Option<&User>) -> Result<Reply, Fault> {
        self.bytes += held_bytes(words);
        if let Step::Done(reply) = &ready.step {
            self.bytes += reply.held_bytes();
        }
        if self.bytes > QUEUE_BYTES_MAX {
            self.commands.clear();
            let text = "the transaction has too many or too long commands; send them without MULTI";
            return Err(Fault::error(text));
        }
        RECEIVED.hold(&mut self.permit, user, self.bytes)?;
        self.commands.push(ready);
        Ok(Reply::Status("QUEUED".into()))
    }
}

impl<K> Drop for Session<K> {
    fn drop(&mut self) {
        self.server.clients.lock().remove(&self.about.id);
    }
}

impl<K: Kv> Session<K> {
    pub(super) fn new(
        server: Arc<Server<K>>,
        address: SocketAddr,
        stopping: &CancellationToken,
        may_be_silent: Arc<AtomicBool>,
    ) -> Self {
        let id = server.last_client.fetch_add(1, Relaxed) + 1;
        Self::with(server, ClientInfo::new(id, address, stopping.child_token(), may_be_silent))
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
            lost: BTreeSet::new(),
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

    fn runner(&self) -> Runner<'_, K> {
        let Server { kv, turns, jobs, broker, options, .. } = &*self.server;
        let caller = Caller {
            user: self.user.clone(),
            value_bytes_max: options.max_value_bytes,
            broker: Arc::clone(broker),
        };
        Runner { kv, turns, jobs, scans: &options.scans, caller, deadline: self.deadline }
    }

    /// Where the client is.
    fn from(&self) -> IpAddr {
        self.about.address.ip().to_canonical()
    }

    /// What is known about the client now.
    fn about(&self) -> ClientInfo {
        let (user, database, protocol) = (self.user.clone(), self.database, self.protocol);
        let is_subscribed = self.is_subscribed();
        ClientInfo { user, database, protocol, is_subscribed, ..self.about.clone() }
    }

    /// Lets other clients see what is known about this one.
    fn show(&self) {
        let may_be_silent = self.is_subscribed() || self.about.is_blocked;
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

    fn renew_deadline(&mut self) {
        if !self.deadline.has_passed() {
            self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
        }
    }

    fn call<'a>(&self, words: &'a [Bytes]) -> Call<'a> {
        Call { words, database: self.database }
    }

    /// The command that a client calls, if it exists and the client may call it.
    fn find(&self, words: &[Bytes]) -> Result<&'static Command, Fault> {
        let name = words.first().map_or(&[][..], |name| name);
        let command = commands::find(name).ok_or_else(|| {
            let shown = |word: &Bytes| {
                let word = &word[..word.len().min(128)];
                format!("'{}'", word.escape_ascii())
            };
            let rest: Vec<String> = words.iter().skip(1).take(8).map(shown).collect();
            let name = words.first().map(shown).unwrap_or_default();
            Fault::error(format!(
                "unknown command {name}, with args beginning with: {}",
                rest.join(" ")
            ))
        })?;
        command.check_arity(words)?;
        if !self.is_known() && !matches!(command.name, "auth" | "hello" | "quit" | "reset") {
            return Err(Fault::Refused("NOAUTH Authentication required.".into()));
        }
        if self.only_listens()
            && !command.name.ends_with("subscribe")
            && !matches!(command.name, "ping" | "quit" | "reset")
        {
            return Err(Fault::error(format!(
                "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            )));
        }
        Ok(command)
    }

    /// The command that a client calls. If it concerns keys, also what it does.
    fn prepare(&self, words: &[Bytes]) -> Result<(&'static Command, Option<Ready>), Fault> {
        let command = self.find(words)?;
        let Run::Keys(run) = command.run else { return Ok((command, None)) };
        let keys = command.keys_of(words).map(|name| names::key(self.database, name));
        let keys = keys.collect::<Result<_, _>>()?;
        let ready = Ready { step: run(&self.call(words))?, keys, writes: command.writes };
        Ok((command, Some(ready)))
    }

    /// Adds a command to the transaction that `MULTI` has begun.
    fn enqueue(&mut self, ready: Ready, words: &[Bytes]) -> Result<Reply, Fault> {
        let queue = self.queue.as_mut().ok_or_else(|| Fault::error("MULTI is missing"))?;
        queue.push(ready, words, self.user.as_deref())
    }

    /// Carries out a command about the connection or about all keys.
    async fn manage(&mut self, command: &Command, words: &[Bytes]) -> Result<Reply, Fault> {
        if self.queue.is_some() && !TRANSACTION.contains(&command.name) {
            return self.enqueue_reply(command, words).await;
        }
        let call = self.call(words);
        match command.name {
            "acl" => self.acl(&call),
            "auth" => self.auth(&call),
            "client" => self.client(&call),
            "cluster" => Err(Fault::error("This instance has cluster support disabled")),
            "command" => server::command(&call),
            "config" => self.config(&call).await,
            "dbsize" => self.count().await,
            "discard" => {
                let queue = self.queue.take();
                self.database =
                    queue.ok_or_else(|| Fault::error("DISCARD without MULTI"))?.database;
                self.unwatch().await
            }
            "exec" => self.exec().await,
            "flushall" | "flushdb" => self.flush_keys(command.name, &call).await,
            "hello" => self.hello(&call),
            "info" => Ok(Reply::bulk(self.info(&call))),
            // These errors don't end the transaction.
            "multi" if self.queue.is_some() => {
                Ok(Fault::error("MULTI calls can not be nested").into())
            }
            "watch" if self.queue.is_some() => {
                Ok(Fault::error("WATCH inside MULTI is not allowed").into())
            }
            "multi" => {
                self.queue = Some(Queue { database: self.database, ..Queue::default() });
                Ok(Reply::OK)
            }
            "ping" => self.ping(words),
            "pubsub" => self.show_subscriptions(&call).await,
            "quit" => {
                self.has_quit = true;
                Ok(Reply::OK)
            }
            "randomkey" => self.random_key().await,
            "reset" => {
                self.release().await;
                let about = ClientInfo { name: Bytes::new(), ..self.about.clone() };
                *self = Self::with(Arc::clone(&self.server), about);
                Ok(Reply::Status("RESET".into()))
            }
            "scan" => self.scan(&call).await,
            "script" => self.script(&call).await,
            "select" => {
                self.database = names::database(call.word(1)?)?;
                Ok(Reply::OK)
            }
            "unwatch" => self.unwatch().await,
            "wait" => self.copies(&call).await,
            "watch" => self.watch(&call).await,
            name => self.listen(name, words).await,
        }
    }

    /// Adds a command about the connection to a transaction. Its reply is known already.
    async fn enqueue_reply(&mut self, command: &Command, words: &[Bytes]) -> Result<Reply, Fault> {
        let queue = self.queue.take();
        let reply = match command.name {
            // Until `EXEC`, the watched keys protect the transaction.
            "unwatch" => Ok(Reply::OK),
            name if ANSWERED.contains(&name) => Box::pin(self.manage(command, words)).await,
            name => Err(Fault::error(format!("'{name}' can't be used after MULTI"))),
        };
        self.queue = queue;
        self.enqueue(Ready { step: Step::Done(reply?), keys: Vec::new(), writes: false }, words)
    }

    fn ping(&self, words: &[Bytes]) -> Result<Reply, Fault> {
        let text = match words {
            [_] => None,
            [_, text] => Some(Reply::Bulk(text.clone())),
            _ => return Err(Fault::arity("ping")),
        };
        if self.only_listens() {
            let text = text.unwrap_or_else(|| Reply::bulk(""));
            return Ok(Reply::Array(vec![Reply::bulk("pong"), text]));
        }
        Ok(text.unwrap_or(Reply::Status("PONG".into())))
    }

    async fn exec(&mut self) -> Result<Reply, Fault> {
        let queue = self.queue.take().ok_or_else(|| Fault::error("EXEC without MULTI"))?;
        // `SELECT` counts only if the transaction takes place.
        let database = std::mem::replace(&mut self.database, queue.database);
        if queue.is_broken {
            self.unwatch().await?;
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return Err(Fault::Refused(text.into()));
        }
        let replies = self.runner().exec(&queue.commands, Some(&self.watched)).await;
        let watched = std::mem::take(&mut self.watched);
        let Some(replies) = replies? else {
            self.lost = watched.versions.into_keys().collect();
            return Ok(Reply::NilArray);
        };
        self.database = database;
        Ok(Reply::Array(replies))
    }

    async fn watch(&mut self, call: &Call<'_>) -> Result<Reply, Fault> {
        let keys = call.keys(1)?;
        if self.watched.versions.len() + keys.len() > TXN_OPS_MAX {
            return Err(Fault::error(format!("at most {TXN_OPS_MAX} keys can be watched")));
        }
        let lost = std::mem::take(&mut self.lost);
        let new = self.runner().watch(keys.into_iter().collect(), &lost).await?;
        // The first version counts, if a key is watched twice.
        let mut versions = new.versions;
        versions.append(&mut self.watched.versions);
        let reservation = self.watched.reservation.or(new.reservation);
        self.watched = Watched { versions, reservation };
        Ok(Reply::OK)
    }

    async fn unwatch(&mut self) -> Result<Reply, Fault> {
        self.release().await;
        self.watched = Watched::default();
        Ok(Reply::OK)
    }

    /// Lets others write the watched keys, if the client has reserved them.
    async fn release(&mut self) {
        if let Some(reservation) = self.watched.reservation.take() {
            self.runner().release(reservation, self.watched.versions.keys()).await;
        }
    }
}
