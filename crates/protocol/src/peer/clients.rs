//! What nodes tell each other about the Redis clients of their main ports.
//!
//! None of this is logged. `docs/decisions/redis.md` has the design.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::effect::Message;
use keyspace::encoding::bounded::bounded;
use keyspace::redis::reply::Reply;
use sagedb_types::ids::ClusterId;
use sagedb_users::User;
use serde::{Deserialize, Serialize};

use crate::redis::Invocation;

/// The number of buckets into which a summary hashes its names.
pub const BUCKETS: usize = 16 * 1024;
/// More names than a node can have subscriptions, or a command arguments.
const NAMES_MAX: usize = 4 * 1024 * 1024;
/// More filters than there are kinds.
const FILTERS_MAX: usize = 16;

/// A call from one node to another.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClientsCall {
    /// The caller's ring. Nodes of other rings refuse the call.
    pub cluster: ClusterId,
    /// The URL of the caller.
    pub from: String,
    /// The URL of the called node. Any other node refuses the call, so none is counted twice.
    pub to: String,
    /// The limit of [`ClientsReply::bytes`].
    pub reply_bytes_max: usize,
    /// The request.
    pub request: ClientsRequest,
}

/// A request about the clients of a main port. The caller has checked the user's rights.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClientsRequest {
    /// Asks whether the node responds.
    Probe,
    /// Updates the node's copy of the caller's summary, and renews its lease.
    Summary(SummaryUpdate),
    /// `PUBSUB`
    Subscriptions(SubscriptionQuery),
    /// `CLIENT LIST`
    List(#[serde(deserialize_with = "bounded::<_, _, FILTERS_MAX>")] Vec<ClientFilter>),
    /// `CLIENT KILL`
    Kill(#[serde(deserialize_with = "bounded::<_, _, FILTERS_MAX>")] Vec<ClientFilter>),
    /// `CLIENT UNBLOCK`
    Unblock {
        /// Select the client.
        #[serde(deserialize_with = "bounded::<_, _, FILTERS_MAX>")]
        filters: Vec<ClientFilter>,
        /// Whether the client gets an error instead of a timeout.
        with_error: bool,
    },
    /// `SCRIPT KILL` and `FUNCTION KILL`
    KillScripts,
    /// Empties the script cache, for `SCRIPT FLUSH`.
    FlushScripts,
    /// `FUNCTION STATS`
    RunningFunction {
        /// The only user whose arguments may be shown; `None` for all users.
        viewer: Option<String>,
    },
    /// `FT.CURSOR`, for a cursor that the caller doesn't have.
    Cursor {
        /// The owner of the cursor; `None` if the client is unrestricted.
        user: Option<Arc<User>>,
        /// The command.
        call: Invocation,
        /// Whether the client speaks RESP3.
        is_resp3: bool,
    },
}

impl ClientsRequest {
    /// Whether the request does no harm if it is executed late or twice.
    pub fn is_repeatable(&self) -> bool {
        match self {
            Self::Probe
            | Self::Summary(_)
            | Self::Subscriptions(_)
            | Self::List(_)
            | Self::RunningFunction { .. } => true,
            Self::Kill(_)
            | Self::Unblock { .. }
            | Self::KillScripts
            | Self::FlushScripts
            | Self::Cursor { .. } => false,
        }
    }

    /// Whether the reply can be much larger than the request.
    pub fn is_listing(&self) -> bool {
        matches!(
            self,
            Self::List(_)
                | Self::RunningFunction { .. }
                | Self::Subscriptions(SubscriptionQuery::Names(..))
        )
    }
}

/// The reply to a [`ClientsRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClientsReply {
    /// The number of clients or scripts that the request has affected.
    Affected(usize),
    /// To `Summary`: the version that the copy has now.
    Version(u64),
    /// The number of subscribers of each channel.
    Counts(#[serde(deserialize_with = "bounded::<_, _, NAMES_MAX>")] Vec<usize>),
    /// Channels, patterns, or the lines of `CLIENT LIST`.
    Listed(#[serde(deserialize_with = "bounded::<_, _, NAMES_MAX>")] Vec<Bytes>),
    /// The error reply for the client.
    Refused(String),
    /// To `RunningFunction`: its description, or nil.
    Function(Reply),
    /// To `Cursor`: the reply for the client, if this node has the cursor.
    Cursor(Option<Reply>),
}

impl ClientsReply {
    /// The items of a listing. Other replies have none.
    pub fn listed(&self) -> &[Bytes] {
        if let Self::Listed(items) = self { items } else { &[] }
    }

    /// About the encoded size of the reply to a [listing](ClientsRequest::is_listing).
    pub fn bytes(&self) -> usize {
        if let Self::Function(description) = self {
            return description.held_bytes();
        }
        self.listed().iter().map(|item| item.len() + 2).sum()
    }
}

/// A filter of `CLIENT LIST` or `CLIENT KILL`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ClientFilter {
    /// With one of these ids.
    Ids(#[serde(deserialize_with = "bounded::<_, _, NAMES_MAX>")] BTreeSet<u64>),
    /// With any other id.
    OtherThan(u64),
    /// Connected from this address.
    Address(Bytes),
    /// Connected to this address.
    LocalAddress(Bytes),
    /// Logged in as this user.
    User(Bytes),
    /// With this name.
    Name(Bytes),
    /// With or without subscriptions. `None` for replicas: to a client, SageDB has none.
    Subscribed(Option<bool>),
    /// Connected for at least this time, in seconds.
    Age(u64),
}

/// The kind of a subscription's name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum ChannelKind {
    /// A channel of `SUBSCRIBE`.
    Channel,
    /// A pattern of `PSUBSCRIBE`.
    Pattern,
    /// A channel of `SSUBSCRIBE`. These have a separate namespace.
    Sharded,
}

impl ChannelKind {
    /// The kind of a message's channel.
    pub fn of(message: &Message) -> Self {
        if message.is_sharded { Self::Sharded } else { Self::Channel }
    }
}

/// What `PUBSUB` asks for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SubscriptionQuery {
    /// The names with subscribers that match a pattern.
    Names(ChannelKind, Bytes),
    /// The number of subscribers of each channel.
    Counts(ChannelKind, #[serde(deserialize_with = "bounded::<_, _, NAMES_MAX>")] Vec<Bytes>),
}

/// The buckets of a summary that have changed between two of its versions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SummaryUpdate {
    /// Seeds the hash of names. It is random, so it also identifies the run of the node.
    pub seed: u64,
    /// The version that a copy must have; 0 for an empty copy.
    pub after: u64,
    /// The version of the copy after the update.
    pub upto: u64,
    /// The whole content of each bucket.
    #[serde(deserialize_with = "bounded::<_, _, BUCKETS>")]
    pub buckets: Vec<SummaryBucket>,
}

/// The subscriptions whose names hash to the same number.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SummaryBucket {
    /// Below [`BUCKETS`].
    pub number: usize,
    /// Each name once for each kind.
    #[serde(deserialize_with = "bounded::<_, _, NAMES_MAX>")]
    pub entries: Vec<SummaryEntry>,
}

/// A channel or pattern with subscribers.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SummaryEntry {
    /// What the name is.
    pub kind: ChannelKind,
    /// The channel or pattern.
    pub name: Bytes,
    /// The number of clients.
    pub subscribers: u32,
}
