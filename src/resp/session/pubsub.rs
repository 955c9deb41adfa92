//! Subscriptions of a client, and `PUBSUB`, which shows those of all clients of this node.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::broadcast;
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;

use crate::backend::RedisKv;
use crate::limits::REQUEST_TIMEOUT_DEFAULT;
use crate::resp::RespServer;
use crate::resp::call::LocalCall;
use crate::resp::connection::RespSocket;
use crate::resp::pace::pace;
use crate::resp::pubsub::{ChannelKind, RelaySource, check_length, is_visible};
use crate::resp::session::RespSession;
use crate::types::deadline::Deadline;
use crate::users::User;
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::{Pattern, Steps};
use keyspace::redis::reply::{Protocol, Reply};

/// How long the `PING` of a subscriber waits for earlier messages. Health checks must not fail
/// while a leader is replaced.
const PING_WAIT_MAX: Duration = Duration::from_secs(1);

/// The most lines that a monitor gets at a time.
const MONITOR_BATCH_MAX: usize = 1024;

/// A command whose reply follows all messages that were acknowledged before it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Boundary {
    Subscribe(ChannelKind),
    /// Ends some subscriptions or all.
    Unsubscribe,
    Ping,
}

impl Boundary {
    pub(super) fn of(command: &str) -> Option<Self> {
        match command {
            "subscribe" | "psubscribe" | "ssubscribe" => Some(Self::Subscribe(kind_of(command))),
            "unsubscribe" | "punsubscribe" | "sunsubscribe" | "quit" | "reset" => {
                Some(Self::Unsubscribe)
            }
            "ping" => Some(Self::Ping),
            _ => None,
        }
    }
}

/// The sources whose barrier has passed. Consecutive [`Boundary`] commands that arrived together
/// share these barriers.
#[derive(Default)]
pub(super) struct Barriers([bool; 2]);

impl<K: RedisKv> RespSession<K> {
    /// Whether the client has subscriptions, which exempts it from the idle timeout.
    pub(in crate::resp) fn is_subscribed(&self) -> bool {
        !self.subscriber.is_empty()
    }

    /// Whether the client may call only a few commands: in RESP2, it could not tell a reply from a
    /// message.
    pub(super) fn only_listens(&self) -> bool {
        self.is_subscribed() && self.protocol == Protocol::Resp2
    }

    /// Waits for messages, invalidations, or the lines of a monitor. Can be cancelled and called
    /// again at any time.
    ///
    /// # Errors
    /// If the client must be disconnected.
    pub(in crate::resp) async fn messages(&mut self) -> io::Result<Vec<Reply>> {
        let user = self.shared_user();
        let messages = tokio::select! {
            biased;
            messages = self.subscriber.next(user.as_deref()), if self.subscriber.has_subscribed() => messages?,
            pending = self.about.invalidations.next() => self.as_push(pending)?.into_iter().collect(),
            lines = monitored(&mut self.monitor) => lines?,
        };
        self.renew_login()?;
        Ok(messages)
    }

    /// Sends the messages that are in the client's inbox now.
    ///
    /// # Errors
    /// If the client must be disconnected.
    pub(super) async fn send_backlog<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        let backlog = self.subscriber.backlog();
        loop {
            let messages = self.subscriber.take(backlog, self.user()).await?;
            if messages.is_empty() {
                return Ok(());
            }
            self.renew_login()?;
            connection.replies.extend(messages);
            connection.flush(self.protocol, self.user()).await?;
            yield_now().await;
        }
    }

    /// Sends all messages that were acknowledged before a command, ahead of its reply.
    ///
    /// # Errors
    /// `Ok(Err(error))` if a subscription can't begin now. `Err` if the client must be
    /// disconnected, also if it could miss the last messages of a subscription.
    pub(super) async fn catch_up<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        boundary: Boundary,
        names: &[Bytes],
        Barriers(passed): &mut Barriers,
        connection: &mut RespSocket<S>,
    ) -> io::Result<Result<(), CommandError>> {
        let broker = &self.server.broker;
        let deadline = match boundary {
            Boundary::Subscribe(_) => self.deadline,
            Boundary::Unsubscribe => Deadline::after(REQUEST_TIMEOUT_DEFAULT),
            Boundary::Ping => self.deadline.at_most(PING_WAIT_MAX),
        };
        for (source, has_passed) in RelaySource::ALL.into_iter().zip(passed) {
            let is_needed = match boundary {
                Boundary::Subscribe(kind) => broker.serves(source, kind, names),
                Boundary::Unsubscribe | Boundary::Ping => self.subscriber.needs(source),
            };
            if *has_passed || !is_needed {
                continue;
            }
            match (broker.barrier(source, deadline).await, boundary) {
                (Ok(()), _) => *has_passed = true,
                (Err(error), Boundary::Subscribe(_)) => return Ok(Err(error)),
                (Err(_), Boundary::Unsubscribe) => {
                    return Err(io::Error::other("it could miss messages"));
                }
                (Err(_), Boundary::Ping) => {}
            }
        }
        self.send_backlog(connection).await.map(Ok)
    }

    /// Executes a command about subscriptions, after [`RespSession::catch_up`].
    pub(super) async fn listen(
        &self,
        command: &str,
        args: &[Bytes],
    ) -> Result<Reply, CommandError> {
        if command.ends_with("unsubscribe") {
            return Ok(self.unsubscribe(command, &args[1..]).await);
        }
        let kind = kind_of(command);
        let mut added = Vec::new();
        let reply = self.subscribe(command, &args[1..], &mut added).await;
        if reply.is_err() {
            for name in added {
                self.subscriber.remove(kind, name);
            }
        }
        reply
    }

    /// Collects the new subscriptions in `added`, also if it fails.
    async fn subscribe<'a>(
        &self,
        command: &str,
        names: &'a [Bytes],
        added: &mut Vec<&'a Bytes>,
    ) -> Result<Reply, CommandError> {
        let server = &self.server;
        let user = self.user();
        let kind = kind_of(command);
        let mut replies = Vec::new();
        let mut steps = Steps::default();
        for name in names {
            check_length(kind, name)?;
            let is_new =
                self.subscriber.add((kind, name), (user, &server.options.watches), &mut steps)?;
            added.extend(is_new.then_some(name));
            replies.push(confirm(command, Reply::Bulk(name.clone()), self.subscriber.count(kind)));
            pace(&mut steps).await;
        }
        for source in RelaySource::ALL {
            if server.broker.serves(source, kind, names) {
                server.broker.follow(&server.kv, source, self.deadline).await?;
            }
        }
        Ok(Reply::Several(replies))
    }

    async fn unsubscribe(&self, command: &str, names: &[Bytes]) -> Reply {
        let kind = kind_of(command);
        let names = if names.is_empty() { &self.subscriber.names(kind) } else { names };
        let mut replies = Vec::new();
        for name in names {
            self.subscriber.remove(kind, name);
            replies.push(confirm(command, Reply::Bulk(name.clone()), self.subscriber.count(kind)));
            consume_budget().await;
        }
        if names.is_empty() {
            replies.push(confirm(command, Reply::Nil, self.subscriber.count(kind)));
        }
        Reply::Several(replies)
    }
}

impl<K> RespServer<K> {
    /// `PUBSUB`. It shows only what the user could subscribe to.
    pub(super) async fn show_subscriptions(
        &self,
        call: &LocalCall<'_>,
        user: Option<&User>,
    ) -> Result<Reply, CommandError> {
        let pattern = call.args.get(2).map_or(&b"*"[..], |pattern| pattern);
        let channels = async |kind| {
            let names = self.visible_names(user, kind, pattern).await?;
            Ok(Reply::Array(names.into_iter().map(Reply::Bulk).collect()))
        };
        let counts = async |kind| {
            let mut counts = Vec::new();
            for name in &call.args[2..] {
                let count = if is_visible(user, kind, name) {
                    self.broker.subscribers(kind, name)
                } else {
                    0
                };
                counts.extend([Reply::Bulk(name.clone()), Reply::count(count)]);
                consume_budget().await;
            }
            Ok(Reply::Array(counts))
        };
        match () {
            () if call.is(1, "channels") => channels(ChannelKind::Channel).await,
            () if call.is(1, "shardchannels") => channels(ChannelKind::Sharded).await,
            () if call.is(1, "numsub") => counts(ChannelKind::Channel).await,
            () if call.is(1, "shardnumsub") => counts(ChannelKind::Sharded).await,
            () if call.is(1, "numpat") => {
                Ok(Reply::count(self.visible_names(user, ChannelKind::Pattern, b"*").await?.len()))
            }
            () => Err(CommandError::error("unknown subcommand. Try CHANNELS, NUMSUB or NUMPAT.")),
        }
    }

    /// The channels or patterns with subscribers that match a pattern, if the user may see them.
    async fn visible_names(
        &self,
        user: Option<&User>,
        kind: ChannelKind,
        pattern: &[u8],
    ) -> Result<Vec<Bytes>, CommandError> {
        let mut visible = Vec::new();
        let mut steps = Steps::default();
        let pattern = Pattern::new(pattern, &mut steps)?;
        for name in self.broker.names(kind) {
            steps.add(name.len());
            if is_visible(user, kind, &name) && pattern.matches(&name, &mut steps) {
                visible.push(name);
            }
            pace(&mut steps).await;
        }
        Ok(visible)
    }
}

/// The next lines for a monitor. Cancel-safe.
async fn monitored(monitor: &mut Option<broadcast::Receiver<Arc<str>>>) -> io::Result<Vec<Reply>> {
    let Some(monitor) = monitor else { return std::future::pending().await };
    let too_slow = || io::Error::other("the monitor reads too slowly");
    let mut lines = vec![monitor.recv().await.map_err(|_| too_slow())?];
    for _ in 0..monitor.len().min(MONITOR_BATCH_MAX) {
        lines.push(monitor.try_recv().map_err(|_| too_slow())?);
    }
    Ok(lines.iter().map(|line| Reply::Status(line.to_string().into())).collect())
}

/// The kind of names that a subscription command takes.
fn kind_of(command: &str) -> ChannelKind {
    match command {
        "psubscribe" | "punsubscribe" => ChannelKind::Pattern,
        "ssubscribe" | "sunsubscribe" => ChannelKind::Sharded,
        _ => ChannelKind::Channel,
    }
}

/// Confirms a change of subscriptions.
fn confirm(command: &str, name: Reply, count: usize) -> Reply {
    Reply::Push(vec![Reply::bulk(command), name, Reply::count(count)])
}
