//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`.
//!
//! The connection only queues the commands. At `EXEC`, those on keys go to the leader as one unit.
//! The others concern the connection or its node, and run here once that unit has committed.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::command::{Command, Run};
use keyspace::redis::args::Args;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use tokio::task::coop::consume_budget;

use crate::backend::{Permit, RECEIVED, RedisKv};
use crate::limits::REPLY_BYTES_MAX;
use crate::protocol::redis::{Argv, Exec, Invocation, Unit};
use crate::resp::connection::parser::held_bytes;
use crate::resp::session::{COMMAND_BYTES_MAX, RespSession};
use crate::types::key::Key;
use crate::users::User;

/// Commands that are executed at once after `MULTI`, instead of being queued.
pub(super) const IMMEDIATE: &[&str] = &["discard", "exec", "multi", "quit", "reset", "watch"];
/// Commands on the connection that a transaction can contain.
const QUEUED: &[&str] = &[
    "acl",
    "asking",
    "client",
    "cluster",
    "command",
    "config",
    "function",
    "info",
    "module",
    "ping",
    "pubsub",
    "readonly",
    "readwrite",
    "role",
    "script",
    "select",
    "slowlog",
    "unwatch",
    "wait",
    "waitaof",
];
/// The memory charged for a watched key besides its name, in bytes.
const WATCHED_OVERHEAD_BYTES: usize = 128;

/// The commands since `MULTI`.
#[derive(Default)]
pub(super) struct MultiQueue {
    calls: Vec<Invocation>,
    /// All commands as they were sent, to check them again if the user changes.
    sent: Vec<Argv>,
    user: Option<Arc<User>>,
    /// For each queued command, where its reply comes from.
    sources: Vec<ReplySource>,
    /// The database of the next command.
    database: u8,
    memory: Memory,
    /// Whether a command was refused, so that `EXEC` must fail.
    pub(super) is_broken: bool,
}

impl MultiQueue {
    /// Whether a command for a leader was queued.
    pub(super) fn has_calls(&self) -> bool {
        !self.calls.is_empty()
    }
}

/// Where the reply to a queued command comes from.
pub(super) enum ReplySource {
    Leader,
    Session(&'static Command, Vec<Bytes>),
    Known(Reply),
}

/// The watched keys and their stamps.
///
/// A valid `WATCH` can't fail in Redis, so clients pipeline it, or ignore its reply. If it fails
/// here, `EXEC` must fail too, or the transaction would commit without its condition.
#[derive(Default)]
pub(super) struct WatchedKeys {
    /// `None` if the stamp could not be read. Another `WATCH` of the key tries again.
    stamps: BTreeMap<Key, Option<Bytes>>,
    memory: Memory,
    /// Whether a `WATCH` has failed before its keys were added.
    is_broken: bool,
}

impl WatchedKeys {
    pub(super) fn is_empty(&self) -> bool {
        self.stamps.is_empty()
    }

    /// Records that this node could not execute a valid command.
    pub(super) fn record_failure(&mut self, command: &Command) {
        self.is_broken |= command.name == "watch";
    }

    /// Returns `None` if a key is not watched although the client has asked for it.
    fn into_stamps(self) -> Option<Vec<(Key, Bytes)>> {
        if self.is_broken {
            return None;
        }
        self.stamps.into_iter().map(|(key, stamp)| Some((key, stamp?))).collect()
    }
}

/// Memory that counts against the limit of all requests.
#[derive(Default)]
pub(super) struct Memory {
    bytes: usize,
    permit: Option<Permit>,
}

/// A transaction after `EXEC`.
pub(super) struct Committing {
    pub(super) sources: Vec<ReplySource>,
    _memory: Memory,
}

impl Committing {
    /// Whether it has commands that change the session, so that later ones must wait for it.
    pub(super) fn needs_session(&self) -> bool {
        self.sources.iter().any(|source| matches!(source, ReplySource::Session(..)))
    }
}

impl<K: RedisKv> RespSession<K> {
    fn hold(&self, memory: &mut Memory, bytes: usize) -> Result<(), CommandError> {
        if memory.bytes + bytes > COMMAND_BYTES_MAX {
            return Err(CommandError::error(
                "the transaction is too large; send its commands without MULTI",
            ));
        }
        RECEIVED.hold(&mut memory.permit, self.user(), memory.bytes + bytes)?;
        memory.bytes += bytes;
        Ok(())
    }

    /// `MULTI`
    pub(super) fn multi(&mut self) -> Reply {
        if self.queue.is_some() {
            return CommandError::error("MULTI calls can not be nested").into();
        }
        self.queue = Some(MultiQueue {
            database: self.database,
            user: self.shared_user(),
            ..MultiQueue::default()
        });
        Reply::OK
    }

    /// `DISCARD`
    pub(super) fn discard(&mut self) -> Result<Reply, CommandError> {
        self.queue.take().ok_or_else(|| CommandError::error("DISCARD without MULTI"))?;
        self.watched = WatchedKeys::default();
        Ok(Reply::OK)
    }

    /// Adds a command to the transaction that `MULTI` has begun.
    pub(super) async fn enqueue(
        &mut self,
        command: &'static Command,
        args: &Argv,
    ) -> Result<Reply, CommandError> {
        let Some(mut queue) = self.queue.take() else { return Err(CommandError::syntax()) };
        let queued = self.add(&mut queue, command, args).await;
        if queued.is_err() || queue.is_broken {
            queue = MultiQueue { is_broken: true, ..MultiQueue::default() };
        }
        self.queue = Some(queue);
        queued.map(|()| Reply::Status("QUEUED".into()))
    }

    async fn add(
        &self,
        queue: &mut MultiQueue,
        command: &'static Command,
        args: &Argv,
    ) -> Result<(), CommandError> {
        self.hold(
            &mut queue.memory,
            held_bytes(args) + size_of::<(ReplySource, Invocation, Argv)>(),
        )?;
        queue.sent.push(args.clone());
        let call = match command.run {
            Run::Function(_) => Ok(Invocation::new(queue.database, args.clone())),
            Run::Script => Box::pin(self.script_call(command, args)).await,
            Run::Session if QUEUED.contains(&command.name) => {
                // Later commands of the transaction depend on these. Errors show at `EXEC`.
                match (command.name, &args[..]) {
                    ("select", [_, name]) => {
                        queue.database = names::database(name).unwrap_or(queue.database);
                    }
                    ("script", [_, load, text]) if load.eq_ignore_ascii_case(b"load") => {
                        drop(Box::pin(self.compile(text)).await);
                    }
                    _ => {}
                }
                queue.sources.push(ReplySource::Session(command, args.to_vec()));
                return Ok(());
            }
            Run::Session => {
                return Err(CommandError::error("Command not allowed inside a transaction"));
            }
        };
        match call {
            Ok(call) => {
                queue.calls.push(Invocation { database: queue.database, ..call });
                queue.sources.push(ReplySource::Leader);
            }
            // A script that could not be looked up must not be left out of the transaction.
            Err(CommandError::Refused(text)) if !self.is_importing => {
                queue.sources.push(ReplySource::Known(Reply::Error(text)));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// `EXEC`: ends the transaction. Returns its unit, unless it uses no keys.
    pub(super) fn exec(&mut self) -> Result<(Option<Unit>, Committing), CommandError> {
        let changed = self.queue.iter().filter(|queue| queue.user.as_deref() != self.user());
        let authorized = changed.flat_map(|it| &it.sent).try_for_each(|args| self.authorize(args));
        let queue = self.queue.take().ok_or_else(|| CommandError::error("EXEC without MULTI"))?;
        let watched = mem::take(&mut self.watched).into_stamps();
        if queue.is_broken {
            let text = "EXECABORT Transaction discarded because of previous errors.";
            return Err(CommandError::Refused(text.into()));
        }
        authorized?;
        let text = "EXECABORT Transaction discarded because WATCH has failed.";
        let watched = watched.ok_or_else(|| CommandError::Refused(text.into()))?;
        let MultiQueue { calls, sources, memory, .. } = queue;
        let has_keys = !calls.is_empty() || !watched.is_empty();
        let unit = has_keys.then(|| Unit::Exec(Arc::new(Exec { watched, calls })));
        Ok((unit, Committing { sources, _memory: memory }))
    }

    /// The reply to `EXEC`, from that of its unit.
    pub(super) async fn complete(&mut self, committing: Committing, reply: Reply) -> Reply {
        let Reply::Array(executed) = reply else { return reply };
        if executed.len() == committing.sources.len() {
            return Reply::Array(executed);
        }
        let has_unit = !executed.is_empty();
        let mut configures_cache = false;
        let mut executed = executed.into_iter();
        let mut replies = Vec::new();
        let mut bytes = 0;
        for source in committing.sources {
            replies.push(match source {
                ReplySource::Leader => executed.next().unwrap_or(Reply::Nil),
                ReplySource::Known(reply) => reply,
                ReplySource::Session(..) if bytes > REPLY_BYTES_MAX => {
                    CommandError::from(Abort::ReplyLimit).into()
                }
                ReplySource::Session(command, args) => {
                    consume_budget().await;
                    configures_cache |= command.name == "client" && has_unit;
                    let reply =
                        Box::pin(self.manage(command, &args)).await.unwrap_or_else(Reply::from);
                    bytes += reply.held_bytes();
                    reply
                }
            });
        }
        self.show();
        if configures_cache {
            // The reads came before `CLIENT TRACKING` or `CACHING`, so they may not be tracked.
            self.server.broker.tracking.flush_client(self.about.id);
        }
        Reply::Array(replies)
    }

    /// `WATCH key…`
    pub(super) async fn watch(&mut self, args: &[Bytes]) -> Result<Reply, CommandError> {
        if self.queue.is_some() {
            // This error doesn't end the transaction.
            return Ok(CommandError::error("WATCH inside MULTI is not allowed").into());
        }
        let keys = self.add_watched(args).inspect_err(|_| self.watched.is_broken = true)?;
        let stamps =
            self.execute_all(&keys.iter().cloned().map(Unit::Stamp).collect::<Vec<_>>()).await?;
        for (key, stamp) in keys.into_iter().zip(stamps) {
            let stamp = if let Reply::Bulk(stamp) = stamp { stamp } else { Bytes::new() };
            self.watched.stamps.insert(key, Some(stamp));
        }
        Ok(Reply::OK)
    }

    /// Adds the keys of a `WATCH`. Returns those that need a stamp.
    fn add_watched(&mut self, args: &[Bytes]) -> Result<Vec<Key>, CommandError> {
        let mut keys = Args::new(args, self.database).keys(args.len() - 1)?;
        // The first stamp counts if a key is watched twice.
        keys.retain(|key| self.watched.stamps.get(key).is_none_or(Option::is_none));
        let new = keys.iter().filter(|key| !self.watched.stamps.contains_key(*key));
        let bytes = new.map(|key| key.as_bytes().len() + WATCHED_OVERHEAD_BYTES).sum();
        let mut memory = mem::take(&mut self.watched.memory);
        let held = self.hold(&mut memory, bytes);
        self.watched.memory = memory;
        held?;
        self.watched.stamps.extend(keys.iter().map(|key| (key.clone(), None)));
        Ok(keys)
    }
}
