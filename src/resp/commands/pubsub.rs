//! Subscriptions of a client, and `PUBSUB`, which shows those of all clients.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::glob::Steps;
use keyspace::redis::reply::Reply;
use sagedb_protocol::peer::clients::{ClientsReply, ClientsRequest, SubscriptionQuery};
use sagedb_types::deadline::Deadline;
use sagedb_types::timeouts::slow_disks::request_timeout;
use sagedb_users::User;
use tokio::task::coop::consume_budget;

use crate::resp::call::LocalCall;
use crate::resp::commands::Client;
use crate::resp::pace::pace;
use crate::resp::pubsub::{ChannelKind, RelaySource, check_length, inspect, is_visible};

/// How long the `PING` of a subscriber waits for earlier messages. Health checks must not fail
/// while a leader is replaced.
const PING_WAIT_MAX: Duration = Duration::from_secs(1);

/// The steps that adding a name to a reply counts for, besides its length.
const NAME_STEPS: usize = 64;

/// A command whose reply follows all messages that were acknowledged before it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::resp) enum Boundary {
    Subscribe(ChannelKind),
    /// Ends some subscriptions or all.
    Unsubscribe,
    Ping,
}

impl Boundary {
    pub(in crate::resp) fn of(command: &str) -> Option<Self> {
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
pub(in crate::resp) struct Barriers([bool; 2]);

impl Client {
    /// Whether the client has subscriptions, which exempts it from the idle timeout.
    pub(in crate::resp) fn is_subscribed(&self) -> bool {
        !self.subscriber.is_empty()
    }

    /// Waits until the client's inbox has all messages that were acknowledged before a command.
    ///
    /// # Errors
    /// `Ok(Err(error))` if a subscription can't begin now. `Err` if the client must be
    /// disconnected, also if it could miss the last messages of a subscription.
    pub(in crate::resp) async fn catch_up(
        &self,
        boundary: Boundary,
        names: &[Bytes],
        Barriers(passed): &mut Barriers,
    ) -> io::Result<Result<(), CommandError>> {
        let broker = &self.server.broker;
        let deadline = match boundary {
            Boundary::Subscribe(_) => self.deadline,
            Boundary::Unsubscribe => Deadline::sliding(request_timeout()),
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

            match (broker.barrier(&self.server.kv, source, deadline).await, boundary) {
                (Ok(()), _) => *has_passed = true,
                (Err(error), Boundary::Subscribe(_)) => return Ok(Err(error)),
                (Err(_), Boundary::Unsubscribe) => {
                    return Err(io::Error::other("it could miss messages"));
                }
                (Err(_), Boundary::Ping) => {}
            }
        }
        Ok(Ok(()))
    }

    /// Executes a command about subscriptions, after [`Client::catch_up`].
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

        // The command subscribes to all of its names, or to none.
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
            if is_new {
                added.push(name);
            }
            replies.push(confirm(command, Reply::Bulk(name.clone()), self.subscriber.count(kind)));
            pace(&mut steps).await;
        }

        // The client gets its confirmations only once this port follows the sources of its
        // messages.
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

        // As in Redis, a client without subscriptions gets a confirmation, too.
        if names.is_empty() {
            replies.push(confirm(command, Reply::Nil, self.subscriber.count(kind)));
        }
        Reply::Several(replies)
    }

    /// `PUBSUB`
    pub(super) async fn pubsub(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let query = subscription_query(call)?;
        let own = inspect(&*self.server.broker, &query).await?;
        let mut replies =
            self.ask_others(ClientsRequest::Subscriptions(query.clone())).await?.replies;
        replies.push(own);
        Ok(show_subscriptions(&query, &replies, self.user()).await)
    }
}

/// Parses a call of `PUBSUB`.
pub(in crate::resp) fn subscription_query(
    call: &LocalCall<'_>,
) -> Result<SubscriptionQuery, CommandError> {
    let all = Bytes::from_static(b"*");
    let pattern = call.args.get(2).unwrap_or(&all).clone();
    Ok(match &call.arg(1)?.to_ascii_lowercase()[..] {
        b"channels" => SubscriptionQuery::Names(ChannelKind::Channel, pattern),
        b"shardchannels" => SubscriptionQuery::Names(ChannelKind::Sharded, pattern),
        b"numsub" => SubscriptionQuery::Counts(ChannelKind::Channel, call.args[2..].to_vec()),
        b"shardnumsub" => SubscriptionQuery::Counts(ChannelKind::Sharded, call.args[2..].to_vec()),
        // A pattern counts once, at however many ports it has subscribers.
        b"numpat" => SubscriptionQuery::Names(ChannelKind::Pattern, all),
        _ => return Err(call.unknown_subcommand()),
    })
}

/// Merges the replies of several ports to `PUBSUB`. Shows only what the user could subscribe to.
pub(in crate::resp) async fn show_subscriptions(
    query: &SubscriptionQuery,
    replies: &[ClientsReply],
    user: Option<&User>,
) -> Reply {
    match query {
        SubscriptionQuery::Names(kind, _) => {
            let names = visible_names(replies, user, *kind).await;
            if *kind == ChannelKind::Pattern {
                return Reply::count(names.len());
            }
            Reply::Array(names.into_iter().map(Reply::Bulk).collect())
        }
        SubscriptionQuery::Counts(kind, channels) => {
            let mut counts = Vec::new();
            for (at, channel) in channels.iter().enumerate() {
                let count = if is_visible(user, *kind, channel) { total(replies, at) } else { 0 };
                counts.extend([Reply::Bulk(channel.clone()), Reply::count(count)]);
                consume_budget().await;
            }
            Reply::Array(counts)
        }
    }
}

/// The sum of the counts at an index.
fn total(replies: &[ClientsReply], at: usize) -> usize {
    let counts = replies.iter().filter_map(|reply| match reply {
        ClientsReply::Counts(counts) => counts.get(at).copied(),
        _ => None,
    });
    counts.fold(0, usize::saturating_add)
}

/// The listed channels or patterns that the user may see.
async fn visible_names(
    replies: &[ClientsReply],
    user: Option<&User>,
    kind: ChannelKind,
) -> BTreeSet<Bytes> {
    let mut visible = BTreeSet::new();
    let mut steps = Steps::default();
    for reply in replies {
        for name in reply.listed() {
            steps.add(name.len() + NAME_STEPS);
            if is_visible(user, kind, name) {
                visible.insert(name.clone());
            }
            pace(&mut steps).await;
        }
    }
    visible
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
