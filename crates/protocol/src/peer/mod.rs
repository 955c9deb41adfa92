//! The messages between processes of a cluster.
//!
//! A connection opens with [`Hello`] and [`Welcome`]. Then it carries either calls ([`Request`] →
//! [`Response`], many in flight) or one stream: a leader's append messages to one follower, or one
//! snapshot. `protocol::versions` says how messages can change in a rolling upgrade.

mod as_json;
pub mod clients;
mod pong;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::dates::DateConversion;
use keyspace::encoding::bounded::bounded;
use sagedb_base::limits::{
    APPEND_ENTRIES_MAX, CHECKPOINTS_MAX, GROUPS_MAX, MEMBERS_MAX, NODES_MAX,
};
use sagedb_base::metadata::ClusterMetadata;
use sagedb_types::clock::TimestampMs;
use sagedb_types::codec;
use sagedb_types::deadline::WireDeadline;
use sagedb_types::error::Error;
use sagedb_types::http::ReplicaStatus;
use sagedb_types::http::members::MemberChange;
use sagedb_types::http::ring::{RecentWrites, ShardingAdvice};
use sagedb_types::http::telemetry::TelemetryBody;
use sagedb_types::ids::{ClusterId, GroupId, Index, LogId, NodeId, RequestId, StateHash, Vote};
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::eviction::MemoryReport;
use sagedb_types::kv::scan::{DatedScan, GroupScan, Scan};
use sagedb_types::kv::write_id::SessionWriteId;
use sagedb_types::ring::topology::{Claim, Epoch, Member};
use serde::{Deserialize, Serialize};

use crate::blocking::{BlockingReply, BlockingRequest};
use crate::command::{Action, Outcome};
use crate::cross_shard::{Holder, OldTxns, Phase, StepReply, TxnOperation};
use crate::kv::{KvReply, KvRequest, Written};
use crate::log::{Entry, StoredMembership};
use crate::moves::Moves;
use crate::moves::replacement::{Findings, Inquiry, Replacements};
use crate::peer::clients::{ClientsCall, ClientsReply, ClientsRequest};
use crate::search::{GroupSearch, SearchReply};
use crate::settings::Settings;
use crate::watch::{WatchBatch, WatchRequest};

pub use crate::peer::pong::{IndexHealth, Pong};

/// The versions of the protocol that a process supports.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Versions {
    /// The oldest one.
    pub oldest: u8,
    /// The newest one.
    pub newest: u8,
}

impl Versions {
    /// The newest version that both sides support, if there is one.
    pub fn common(self, other: Self) -> Option<u8> {
        let newest = self.newest.min(other.newest);
        (newest >= self.oldest.max(other.oldest)).then_some(newest)
    }
}

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Lane {
    /// [`Request`]s and their [`Response`]s, many in flight.
    Calls,
    /// A stream of [`Append`] messages, and their [`AppendReply`]s in the same order.
    Append,
    /// One [`SnapshotHeader`] and the snapshot file in chunks, then one [`SnapshotReply`].
    Snapshot,
    /// The messages that `protocol::backup` describes, and then lines of a backup.
    Backup,
    /// One [`CopyRequest`], then an empty message for each [`CopyReply`].
    ///
    /// [`CopyRequest`]: crate::moves::CopyRequest
    /// [`CopyReply`]: crate::moves::CopyReply
    Copy,
}

/// The first frame of a connection, from the side that opened it. Every version begins with these
/// fields.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The versions that the client supports.
    pub versions: Versions,
    /// The purpose of the connection.
    pub lane: Lane,
    /// The replica that opens it; `None` for a coordinator.
    pub from: Option<NodeId>,
    /// The node that the connection is for. Any other node refuses it.
    pub to: Option<NodeId>,
    /// The group whose messages follow. Members of other groups refuse the connection.
    pub group: Option<GroupId>,
}

/// The reply to [`Hello`]: the version of the connection, or the reason of a refusal.
pub type Welcome = Result<u8, String>;

/// A call.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Asks for the replica's identity. Replicas reply in every state.
    Identify,
    /// Makes a fresh replica a member of a group that is about to form.
    Adopt {
        /// The group's identity.
        group: GroupId,
    },
    /// Asks the leader to add a replica that replaces the member with the same URL, or to record
    /// the new URL of a member.
    Join {
        /// The replica.
        member: Member,
        /// Whether it is a member that has moved. Without this, no member's URL changes.
        moved: bool,
    },
    /// A client's request. The replica serves it itself or refuses it.
    Kv {
        /// The request.
        request: KvRequest,
        /// When the sender stops waiting.
        deadline: WireDeadline,
        /// The id that the client gave the request.
        id: Option<RequestId>,
        /// Whether the sender has not sent this request before, and will ignore the reply if it
        /// sends it again. Then a write without effects need not be remembered.
        is_first_attempt: bool,
    },
    /// Asks the leader to change the group's claim or topology, to take a step of a move, or to
    /// open a session.
    Propose {
        /// The change.
        action: Action,
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Executes a step of a cross-shard transaction. It is safe to retry.
    Step {
        /// The step.
        step: Arc<TxnOperation>,
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Asks for the replica's status.
    Status,
    /// Raft's request for a vote.
    Vote(VoteRequest),
    /// Raft's pre-vote: asks whether the replica would vote for the candidate.
    PreVote(VoteRequest),
    /// Raft's entries or heartbeat, outside of an append stream.
    Append(Append),
    /// Asks a follower to stand for election at once (Raft thesis §3.10).
    TransferLeader(TransferLeader),
    /// Sends this replica's checkpoints and asks for the other's.
    Compare(Checkpoints),
    /// Asks the leader for the index that a replica must have applied to serve a linearizable read
    /// (`ReadIndex`, Raft thesis §6.4).
    ReadIndex {
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// A client's scan. The replica serves it itself or refuses it.
    Scan {
        /// The scan.
        scan: Scan,
        /// When the sender stops waiting.
        deadline: WireDeadline,
        /// The id that the client gave the request.
        id: Option<RequestId>,
    },
    /// Asks for the changes of watched keys. Every replica can return changes that it has applied,
    /// but only the leader can confirm that there are no others.
    Watch {
        /// The request.
        request: WatchRequest,
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Asks the leader for the next step of a change of its group's members.
    ChangeMembers(MemberChange),
    /// Asks for the group's copy of the users.
    Users {
        /// The version that the sender has.
        known: u64,
        /// How fresh the reply must be.
        consistency: Consistency,
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Asks for the group's copy of the settings.
    Settings {
        /// The version that the sender has.
        known: u64,
        /// How fresh the reply must be.
        consistency: Consistency,
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Keeps a standing connection alive, and asks for the replica's health.
    Ping,
    /// A call on the connection that all replicas of two nodes share.
    Routed {
        /// The replica that calls.
        from: NodeId,
        /// The replica that is called.
        to: NodeId,
        /// Their group.
        group: GroupId,
        /// The encoded request, so that decoding does not recurse.
        request: Vec<u8>,
    },
    /// A request about parked commands.
    Blocking {
        /// The request.
        request: BlockingRequest,
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Asks for the telemetry of the replica's process.
    Telemetry {
        /// Only this many milliseconds of it.
        last_ms: Option<u64>,
        /// Whether to include the load, besides the events.
        with_samples: bool,
    },
    /// Asks for a result that was too long for the group to remember. Only the replica that has
    /// executed the write can have it, whether it still leads or not.
    LongResult {
        /// The write.
        write: SessionWriteId,
        /// The entry that has committed it.
        index: Index,
    },
    /// A call about the Redis clients of a node.
    Clients(Box<ClientsCall>),
    /// Asks for the group's copy of the catalog of search indexes.
    Catalog {
        /// The version that the sender has.
        known: u64,
        /// How fresh the reply must be.
        consistency: Consistency,
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// A client's search. The replica serves it itself or refuses it.
    Search {
        /// The group's share of the search.
        search: Box<GroupSearch>,
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Shows a leader that the coordinator of a transaction or a move is alive.
    Renew {
        /// The transaction or the move.
        holder: Holder,
        /// For how long others must not end it, in milliseconds.
        timeout_ms: u32,
    },
    /// Ends the renewals of a transaction or a move before they expire.
    Revoke(Holder),
    /// As [`Request::Identify`], from a coordinator that has this claim of the replica. A claim
    /// lists all groups, so sending it each time would cost traffic quadratic in their number.
    IdentifyAgain(ClaimVersion),
    /// Asks the leader to step its group's time forward, if that is behind the wall clocks.
    StepTime {
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Asks the leader of a ring's only group what a second group would mean for its clients.
    Advice {
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Tells the home group's leader what a coordinator has seen since its last report.
    Activity(#[serde(with = "as_json")] Box<Activity>),
    /// Asks a node, rather than one of its replicas, which shards it has. Since version 6.
    ListShards,
    /// Asks the leader what the replacement of a lost group has to know. Since version 6.
    Inquire {
        /// The questions.
        inquiry: Inquiry,
        /// When the sender stops waiting.
        deadline: WireDeadline,
    },
    /// Tells a replica that the ring of these groups has replaced its own. Since version 6.
    Replaced(#[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")] Vec<GroupId>),
    /// As [`Request::Scan`], for one of several groups. Since version 7.
    DatedScan {
        /// The scan.
        scan: Scan,
        /// When the sender stops waiting.
        deadline: WireDeadline,
        /// The id that the client gave the request.
        id: Option<RequestId>,
    },
    /// Tells a replica without a claim that it has the URL of a ring's lost group. Since version 7.
    Reserve,
    /// Asks a member for its vote, with which a leader confirms reads. Since version 7.
    Confirm,
    /// As [`Request::Kv`], for a read from the node of another member. Since version 7.
    VouchedRead {
        /// The read.
        request: KvRequest,
        /// When the sender stops waiting.
        deadline: WireDeadline,
        /// The id that the client gave the request.
        id: Option<RequestId>,
        /// The vote of that member, after the read had arrived at its node.
        witness: Confirmation,
    },
    /// For `Bug::NextVersion`: another request, as a later version might encode it.
    #[cfg(feature = "planted-bugs")]
    Next(#[serde(deserialize_with = "sagedb_base::program::next")] Box<Request>),
}

impl Request {
    /// Adds a witness to a read that is a [`Request::Kv`]. Any other request stays as it is.
    #[must_use]
    pub fn vouched_by(self, witness: impl FnOnce() -> Option<Confirmation>) -> Self {
        let is_read = matches!(&self, Self::Kv { request, .. } if !request.is_write());
        match (is_read.then(witness).flatten(), self) {
            (Some(witness), Self::Kv { request, deadline, id, .. }) => {
                Self::VouchedRead { request, deadline, id, witness }
            }
            (_, other) => other,
        }
    }

    /// The member that vouches for this read, if one does.
    pub fn witness(&self) -> Option<Confirmation> {
        if let Self::VouchedRead { witness, .. } = self { Some(*witness) } else { None }
    }

    /// Whether a client's write takes effect by this request. A cross-shard transaction does so by
    /// its decision; the messages before and after that don't count.
    pub fn commits_write(&self) -> bool {
        match self {
            Self::Kv { request: KvRequest::CrossShard(message), .. } => {
                matches!(message.phase, Phase::Decide { .. })
            }
            Self::Kv { request, .. } | Self::VouchedRead { request, .. } => request.is_write(),
            Self::Blocking { request: BlockingRequest::Park(park), .. } => {
                !park.pipeline.only_reads
            }
            Self::Propose { action, .. } => matches!(
                action,
                Action::ChangeUsers(_)
                    | Action::ChangeSettings(_)
                    | Action::ChangeCatalog(_)
                    | Action::ChangeRing(_)
            ),
            Self::ChangeMembers(_) => true,
            Self::Clients(call) => matches!(
                call.request,
                ClientsRequest::Kill(_)
                    | ClientsRequest::Unblock { .. }
                    | ClientsRequest::KillScripts
            ),
            _ => false,
        }
    }
}

/// The reply to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Response {
    /// To `Identify`, and to `IdentifyAgain` if the claim has changed.
    Identity(#[serde(with = "as_json")] Box<Identity>),
    /// To `Adopt`, `Join`, `Replaced` and `Reserve`, with the reason of a refusal.
    Accepted(Result<(), String>),
    /// To `Kv` and `VouchedRead`.
    Kv(Result<KvReply, Error>),
    /// To `Propose`: the entry and its outcome.
    Proposed(Result<(Index, Outcome), Error>),
    /// To `Step`.
    Stepped(Result<StepReply, Error>),
    /// To `Status`.
    Status(#[serde(with = "as_json")] Box<ReplicaStatus>),
    /// To `Vote` and `PreVote`.
    Vote(VoteReply),
    /// To `Append`.
    Append(AppendReply),
    /// To `TransferLeader`, with the reason of a refusal.
    TransferLeader(Result<(), String>),
    /// The replica can't process Raft messages now, because it is forming or stopping.
    NotReady(String),
    /// To `Compare`.
    Compared(Checkpoints),
    /// To `ReadIndex`.
    ReadIndex(Result<Index, Error>),
    /// To `Scan`.
    Scanned(Result<GroupScan, Error>),
    /// To `Watch`.
    Watched(Result<WatchBatch, Error>),
    /// To `ChangeMembers`: what the group waits for; `None` if the change is complete.
    MembersChanged(Result<Option<String>, Error>),
    /// To `Users`, `Settings` and `Catalog`; `None` if the metadata is not newer.
    Metadata(Result<Option<ClusterMetadata>, Error>),
    /// To `Ping`.
    Pong(#[serde(with = "as_json")] Pong),
    /// To `Blocking`.
    Blocking(Result<BlockingReply, Error>),
    /// To `Telemetry`.
    Telemetry(#[serde(with = "as_json")] Box<TelemetryBody>),
    /// To `LongResult`; `None` if this replica doesn't have it. The reply doesn't wait for
    /// `--quorum`.
    LongResult(Result<Option<Written>, Error>),
    /// To `Clients`.
    Clients(ClientsReply),
    /// To `Search`.
    Searched(Result<SearchReply, Error>),
    /// To `Renew`.
    Renewed(Result<(), Error>),
    /// To `Revoke`.
    Revoked,
    /// To `IdentifyAgain`: the identity without its claim, which has not changed.
    SameClaim(#[serde(with = "as_json")] Box<Identity>),
    /// To `StepTime`.
    TimeStepped(Result<TimeStep, Error>),
    /// To `Advice`.
    Advice(Result<Advice, Error>),
    /// To `Activity`: the sum of all recent reports.
    Activity(#[serde(with = "as_json")] Box<Activity>),
    /// To `ListShards`: the names of the shards of which the node has data.
    Shards(#[serde(deserialize_with = "bounded::<_, _, GROUPS_MAX>")] Vec<String>),
    /// To `Inquire`.
    Findings(Result<Box<Findings>, Error>),
    /// To `DatedScan`.
    DatedScan(Result<DatedScan, Error>),
    /// To `Confirm`.
    Confirmed(Vote),
}

/// The vote that a member had at some time after a read had arrived.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Confirmation {
    /// The member.
    pub node: NodeId,
    /// Its vote.
    pub vote: Vote,
}

/// The result of [`Request::Advice`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Advice(#[serde(with = "as_json")] pub Box<ShardingAdvice>);

/// What only coordinators know about their cluster.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Activity {
    /// The writes of their clients.
    pub writes: RecentWrites,
    /// Why shards that were started with `--into` can't join the ring. Shards that join together
    /// are listed under the first name.
    pub refused_shards: BTreeMap<String, String>,
}

/// The result of [`Request::StepTime`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TimeStep {
    /// The group's time is not behind any more, and the log says so.
    Done,
    /// The wall clocks of a majority have not agreed for long enough.
    Undecided,
}

/// Identifies the content of a confirmed claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClaimVersion {
    group: GroupId,
    epoch: Epoch,
    owner_since: Index,
}

/// The identity of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Identity {
    /// The replica's node id and URL.
    pub member: Member,
    /// Its group, once it belongs to one.
    pub group: Option<GroupId>,
    /// The group's name. Before the group has formed, the replica's own `--id`.
    pub name: Option<String>,
    /// Whether its log and state are empty and it has never voted.
    pub fresh: bool,
    /// While the group forms: the advertised URLs of all its future members, sorted; empty until
    /// all of them have replied.
    #[serde(deserialize_with = "bounded::<_, _, MEMBERS_MAX>")]
    pub seeds: Vec<String>,
    /// The members of its group, as it knows them.
    #[serde(deserialize_with = "bounded::<_, _, NODES_MAX>")]
    pub members: Vec<Member>,
    /// The leader, as it knows it.
    pub leader: Option<Member>,
    /// Its group's claim in a ring.
    pub claim: Option<Arc<Claim>>,
    /// Whether that claim is final.
    pub confirmed: bool,
    /// Moves of ranges to and from its group.
    pub moves: Moves,
    /// Cross-shard transactions that have been open for a long time.
    #[serde(default)]
    pub old_txns: OldTxns,
    /// The number of keys that it holds.
    pub keys: u64,
    /// The last entry that it has applied.
    pub applied: Option<Index>,
    /// The same entry, with its term. 0.7.0 omits this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied_id: Option<LogId>,
    /// The zone of its machine (`--zone`).
    pub zone: Option<String>,
    /// The newest version of the protocol that it supports.
    pub protocol: u8,
    /// The version that its group's log may use.
    pub level: u8,
    /// Its memory limit.
    pub memory: MemoryReport,
    /// Its port for Redis Cluster clients, on the host of its URL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_port: Option<u16>,
    /// The URL at which Redis clients reach its node, unless that is the node's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub announced: Option<String>,
    /// The Sentinel port of its node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sentinel_port: Option<u16>,
    /// The version of its users.
    #[serde(default)]
    pub users_version: u64,
    /// Its settings.
    #[serde(default)]
    pub settings: Settings,
    /// The version of its catalog of search indexes.
    #[serde(default, skip_serializing_if = "pong::is_default")]
    pub catalog_version: u64,
    /// Its wall clock, until it has entries of its group's first leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub founding_ms: Option<TimestampMs>,
    /// How its group converts dates.
    #[serde(default, skip_serializing_if = "pong::is_default")]
    pub dates: DateConversion,
    /// See [`sagedb_types::timeouts::progress::is_transferring`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_transferring: bool,
    /// See [`sagedb_types::timeouts::slow_disks::record`]; in milliseconds.
    #[serde(default, skip_serializing_if = "pong::is_default")]
    pub slow_sync_ms: u32,
    /// The length of all its keys and values, in bytes.
    #[serde(default, skip_serializing_if = "pong::is_default")]
    pub bytes: u64,
    /// See [`ReplicaStatus::forming`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forming: Option<String>,
    /// See [`ReplicaStatus::voter_shortage`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub voter_shortage: Option<String>,
    /// The lost groups that its group knows of.
    #[serde(default, skip_serializing_if = "pong::is_default")]
    pub replacements: Arc<Replacements>,
    /// Whether it has learned that its group was replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_replaced: bool,
    /// Whether it knows that its group must serve no keys before it has a claim.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reserved: bool,
}

impl Identity {
    /// Why the replica's group has no name or no leader yet.
    pub fn forming_reason(&self) -> &str {
        self.forming.as_deref().unwrap_or("waiting for an election")
    }

    /// The ring that its group is claimed for.
    pub fn cluster(&self) -> Option<ClusterId> {
        self.claim.as_ref().map(|claim| claim.topology.cluster)
    }

    /// The version of its claim. A claim that is not confirmed has none, because another ring's
    /// claim may replace it.
    pub fn claim_version(&self) -> Option<ClaimVersion> {
        let claim = self.claim.as_ref().filter(|_| self.confirmed)?;
        let epoch = claim.topology.epoch;
        Some(ClaimVersion { group: self.group?, epoch, owner_since: claim.owner_since })
    }

    /// The reply to a request for the identity. It leaves out a claim that the sender has.
    pub fn reply_to(self, request: &Request) -> Response {
        match request {
            Request::IdentifyAgain(known) if self.claim_version() == Some(*known) => {
                Response::SameClaim(Box::new(Self { claim: None, ..self }))
            }
            _ => Response::Identity(Box::new(self)),
        }
    }

    /// The name of its group, or the group's id before it has a name.
    pub fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.group.unwrap_or_default().to_string())
    }

    /// Whether a member of its group has this URL.
    pub fn has_member(&self, url: &str) -> bool {
        self.members.iter().any(|member| member.url == url)
    }
}

/// Raft's request for a vote or pre-vote.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VoteRequest {
    /// The candidate's vote for itself.
    pub vote: Vote,
    /// The candidate's last entry.
    pub last: Option<LogId>,
    /// Whether the previous leader has transferred leadership to the candidate.
    pub leadership_transfer: bool,
}

/// The reply to a request for a vote.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VoteReply {
    /// The replying replica's vote.
    pub vote: Vote,
    /// Whether it votes for the candidate.
    pub granted: bool,
    /// Its last entry.
    pub last: Option<LogId>,
    /// The group's time, as it knows it.
    pub group_ms: TimestampMs,
}

/// Entries from a leader; none for a heartbeat.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Append {
    /// The leader's vote.
    pub vote: Vote,
    /// The entry before the first of these.
    pub prev: Option<LogId>,
    /// The entries, in order.
    #[serde(deserialize_with = "bounded::<_, _, APPEND_ENTRIES_MAX>")]
    pub entries: Vec<Entry>,
    /// The last committed entry, as the leader knows it.
    pub committed: Option<LogId>,
    /// The leader's newest commit position, and its clock when a quorum last confirmed its
    /// leadership. A state with this position is at least as new. Followers compute their lag from
    /// it.
    pub as_of: Option<(Index, TimestampMs)>,
    /// The group's time when the leader sent the message.
    pub group_ms: TimestampMs,
    /// How far the group is archived, if the leader knows.
    pub archived: Option<Archived>,
}

impl Append {
    /// The encoding of the message, in consecutive parts. It shares the encodings of the entries
    /// that `encoding_of` has.
    pub fn encode_parts(&self, encoding_of: impl Fn(&LogId) -> Option<Bytes>) -> Vec<Bytes> {
        let Self { vote, prev, entries, committed, as_of, group_ms, archived } = self;
        let mut parts = Vec::with_capacity(entries.len() + 2);
        parts.push(codec::encode(&(vote, prev, entries.len())).into());
        for entry in entries {
            parts.push(encoding_of(&entry.id).unwrap_or_else(|| codec::encode(entry).into()));
        }
        parts.push(codec::encode(&(committed, as_of, group_ms, archived)).into());
        parts
    }
}

/// The progress of a group's archive.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Archived {
    /// The first entry that the archive still needs.
    pub next: Index,
}

/// The reply to [`Append`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AppendReply {
    /// All entries are on disk.
    Success,
    /// A prefix of the entries is on disk.
    Partial {
        /// The last entry on disk.
        upto: Option<LogId>,
    },
    /// The follower does not have the entry before the first.
    Conflict,
    /// The follower has voted for a newer leader or candidate.
    HigherVote(Vote),
    /// As [`Self::Success`], from a follower that serves reads, and so wants to learn of each
    /// commit at once.
    SuccessWithReaders,
}

/// Raft's leadership transfer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TransferLeader {
    /// The current leader's vote.
    pub from: Vote,
    /// The replica that should stand for election.
    pub to: NodeId,
    /// The entry that its log must contain.
    pub last: Option<LogId>,
    /// Whether the leases of this leader and of all earlier ones are over.
    pub is_released: bool,
}

/// The first frame of a snapshot stream.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotHeader {
    /// The leader's vote.
    pub vote: Vote,
    /// The last entry in the snapshot.
    pub last: Option<LogId>,
    /// The membership as of that entry.
    pub membership: StoredMembership,
    /// The length of the snapshot file, in bytes.
    pub bytes: u64,
}

/// The receiver's reply to a snapshot: its vote, or the reason of a failure.
pub type SnapshotReply = Result<Vote, String>;

/// The hash of a replica's state after one entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The entry.
    pub id: LogId,
    /// The hash of the state.
    pub hash: StateHash,
}

/// The newest checkpoints of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Checkpoints {
    /// The version of the hash. Hashes of different versions are not comparable.
    pub digest: u32,
    /// The checkpoints, in ascending order.
    #[serde(deserialize_with = "bounded::<_, _, CHECKPOINTS_MAX>")]
    pub taken: Vec<Checkpoint>,
}
