//! The status of replicas and of the cluster: the bodies of `/status` and `/cluster`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http::ring::RecentWrites;
use crate::ids::{ClusterId, GroupId, Index, LogId, NodeId, StateHash, Term};
use crate::limits::NODES_MAX;
use crate::ring::topology::Epoch;
use keyspace::encoding::bounded::bounded;

/// The role of a replica in its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The leader.
    Leader,
    /// A voter that follows the leader.
    Follower,
    /// A voter that stands for election.
    Candidate,
    /// A member without a vote, which is joining or leaving.
    Learner,
    /// A replica that waits for its shard to form, or to join it.
    #[default]
    Forming,
}

/// A member of a shard, as the replying replica knows it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct MemberStatus {
    /// Its identity.
    pub node: NodeId,
    /// Its URL.
    pub url: String,
    /// Whether it is a voter.
    pub voter: bool,
    /// The last entry that it has on disk. Only the leader knows this.
    pub matched: Option<Index>,
    /// The round-trip time from the replying replica, in microseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub round_trip_us: Option<u64>,
    /// Why the replying replica can't reach it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<String>,
    /// Whether it has recently stepped down as the leader, because its entries reached no majority.
    #[serde(default)]
    pub stalled: bool,
    /// Whether it has recently lacked entries that it had acknowledged to the replying replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rolled_back: bool,
}

/// Body of `GET /status` and `GET /stats` of a replica.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ReplicaStatus {
    /// The identity of its data directory.
    pub node: NodeId,
    /// Its advertised URL.
    pub url: String,
    /// The zone of its machine (`--zone`).
    pub zone: Option<String>,
    /// The version of its program.
    pub version: String,
    /// The newest version of the protocol between processes that its program supports.
    pub protocol: u8,
    /// The version of the protocol that its shard uses. It rises when an upgrade is finalized.
    pub level: u8,
    /// Its shard's identity, once the shard has formed.
    pub group: Option<GroupId>,
    /// Its shard's name, once the shard has formed.
    pub name: Option<String>,
    /// Its role.
    pub role: Role,
    /// Its term.
    pub term: Term,
    /// The leader, as it knows it.
    pub leader: Option<NodeId>,
    /// The leader's URL.
    pub leader_url: Option<String>,
    /// The last entry in its log.
    pub last_index: Option<Index>,
    /// The last committed entry, as it knows it.
    pub committed: Option<Index>,
    /// The last entry that its state has applied.
    pub applied: Option<LogId>,
    /// The hash of that state. Replicas that have applied the same entry have the same hash.
    pub hash: StateHash,
    /// The newest index at which a majority of the voters, including this replica, had the same
    /// state.
    pub compared: Option<Index>,
    /// The newest index at which another member's state differed from this replica's; `None` if all
    /// states that can be compared are equal.
    pub differs: Option<Index>,
    /// The last entry that it has applied, if a leader lacks committed entries up to there. Then it
    /// keeps its data, and follows no leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contradicted: Option<Index>,
    /// How often its process has violated an invariant, which is a bug; absent if it never has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub invariant_violations: Option<u64>,
    /// The most that its state may lag behind, in milliseconds. For a leader: the time since a
    /// quorum last followed it.
    pub lag_ms: Option<u64>,
    /// The shard's time minus this machine's wall clock, in milliseconds. It differs from 0 after a
    /// clock was set, or if this clock differs from the leader's. It shrinks slowly.
    pub clock_offset_ms: i64,
    /// How often the wall clock was set since the process started.
    pub clock_steps: u64,
    /// Whether it asks a quorum before each read when it leads, because it has no `--lease-reads`.
    #[serde(default)]
    pub confirms_reads: bool,
    /// The shard's members.
    #[serde(deserialize_with = "bounded::<_, _, NODES_MAX>")]
    pub members: Vec<MemberStatus>,
    /// The number of members that its `--join` or `--replicas` asks for; absent once the shard has
    /// had that many voters since this replica started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listed_members: Option<u32>,
    /// The URLs in its `--join` or `--replicas` that no voter has; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "bounded::<_, _, NODES_MAX>")]
    pub missing_members: Vec<String>,
    /// The URLs of running replicas that have asked it to join the shard, and wait for an operator
    /// to add them; absent if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[serde(deserialize_with = "bounded::<_, _, NODES_MAX>")]
    pub waiting_to_join: Vec<String>,
    /// What it waits for, until it is a voter of a shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub forming: Option<String>,
    /// Its progress, while it receives or installs a snapshot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loading: Option<LoadStatus>,
    /// Why it refuses writes, if the shard has fewer voters than `--quorum`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub voter_shortage: Option<String>,
    /// If its shard replaces a lost one and still waits for the keys, the name of the lost shard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restoring: Option<String>,
    /// If a flush has locked databases here for too long, the shard whose decision it waits for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub flush_awaits: Option<String>,
    /// The number of voters that must have a write on disk before it is acknowledged.
    pub quorum: u32,
    /// The age of the oldest write that the leader has logged but not applied, in milliseconds.
    /// Followers repeat what the leader has told them.
    #[serde(default)]
    pub pending_write_ms: u64,
    /// The number of keys.
    pub keys: u64,
    /// Whether those include copies of keys that another shard serves, because of a move.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_moving_keys: bool,
    /// The length of all keys and values, in bytes.
    pub bytes: u64,
    /// The operations of clients that it has recently served per second.
    #[serde(default)]
    pub ops_per_sec: u64,
    /// A random id of its process. Replicas with the same id share their memory.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<String>,
    /// The memory that its process uses, in bytes.
    pub memory: u64,
    /// The limit of that memory (`--max-memory`), in bytes.
    pub max_memory: Option<u64>,
    /// Whether it evicts keys at that limit: `maxmemory-policy` allows it, and it has such keys.
    pub evicts: bool,
    /// Whether it has refused keys of another shard in the last seconds, for lack of memory.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub refuses_move: bool,
    /// The values of its flags that differ from stored cluster settings, by the setting's name.
    #[serde(default)]
    pub overridden_flags: BTreeMap<String, String>,
    /// Whether its disk is nearly full. If so, it refuses writes of values while it leads.
    pub disk_full: bool,
    /// Which of its files another process has deleted or changed, until it has written them again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_files: Option<String>,
    /// The speed and the free space of its disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk: Option<DiskStatus>,
    /// The first certificate in the chain of its process to expire; absent without TLS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateStatus>,
    /// Whom its process authenticates; absent until it has read the users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access: Option<AccessStatus>,
    /// The ring that has claimed the shard.
    pub cluster: Option<ClusterId>,
    /// The epoch of that claim; 0 without a claim.
    pub epoch: Epoch,
    /// The size of its log on disk, in bytes.
    pub wal_bytes: u64,
    /// The size of its newest snapshot, in bytes; 0 without one.
    pub snapshot_bytes: u64,
    /// The last entry in its newest snapshot.
    pub snapshot_index: Option<Index>,
    /// The last entry purged from its log.
    pub purged: Option<Index>,
    /// The continuous backup of its shard; absent without `--archive`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveStatus>,
    /// What decides whether it should lead.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<PlacementStatus>,
}

/// The disk with the data directory of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct DiskStatus {
    /// How long a sync of the log takes at present, in microseconds. It grows while the disk hangs.
    pub sync_us: u64,
    /// The free space, in bytes; `null` until it has been measured.
    pub free_bytes: Option<u64>,
    /// Whether less than another `--min-free-disk` is left before the replica refuses values.
    pub low_on_space: bool,
}

/// What decides whether a replica should lead its shard.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct PlacementStatus {
    /// Whether it has been healthy for long enough to take over.
    pub fit: bool,
    /// The zones in which it prefers leaders; empty for no preference.
    pub leader_zones: Vec<String>,
    /// The number of shards of the ring that its node leads.
    pub node_leads: u32,
    /// Whether its shard is the home shard.
    pub home: bool,
}

/// Whether a machine in `zone` is in one of the preferred zones. Without a preference, each is.
pub fn is_in_zones(zone: Option<&str>, preferred: &[String]) -> bool {
    preferred.is_empty() || preferred.iter().any(|name| Some(name.as_str()) == zone)
}

/// The newest restore point that was found by reading the archive back. A replica reports that of
/// its shard, but the leader of the home shard that of the whole ring.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ArchiveStatus {
    /// Its time in milliseconds since the epoch; `null` if the last check has found none.
    pub newest: Option<u64>,
    /// Its age in milliseconds. Without one, the age of the last that was found, or else the time
    /// since the replica has started.
    pub age_ms: u64,
    /// Why an upload has failed, or the problem that the last check has found.
    pub error: Option<String>,
    /// The other clusters in the archive, if this shard has had no keys since the replica started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_clusters: Vec<ClusterId>,
}

/// Whom a process authenticates.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct AccessStatus {
    /// Whether it runs with `--requirepass`, which applies to no other process.
    pub has_requirepass: bool,
    /// Whether a client needs a password for at least some commands or keys.
    pub authenticates_clients: bool,
    /// Whether a peer needs a certificate or a secret.
    pub authenticates_peers: bool,
}

/// When a certificate expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct CertificateStatus {
    /// Its position in the chain.
    pub kind: CertificateKind,
    /// When it expires, in seconds since the epoch.
    pub expires: u64,
    /// The whole days until then; negative if it has expired.
    pub days_left: i64,
}

/// The position of a certificate in the chain of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum CertificateKind {
    /// The first one in `--tls-cert`.
    Server,
    /// A further one in `--tls-cert`.
    Intermediate,
    /// One in `--tls-ca`.
    Authority,
    /// The first one in `--tls-public-cert`.
    Public,
}

impl CertificateStatus {
    /// Servers and the status warn when fewer days are left.
    const WARNING_DAYS: i64 = 30;

    /// Whether it expires soon, or has expired.
    pub fn needs_renewal(&self) -> bool {
        self.days_left < Self::WARNING_DAYS
    }
}

impl CertificateKind {
    /// Its name in JSON, metrics and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Intermediate => "intermediate",
            Self::Authority => "authority",
            Self::Public => "public",
        }
    }
}

impl ReplicaStatus {
    /// Whether a write has been pending for longer than clients wait by default.
    pub fn writes_are_stuck(&self) -> bool {
        u128::from(self.pending_write_ms) >= crate::limits::REQUEST_TIMEOUT_DEFAULT.as_millis()
    }

    /// Why the shard refuses all writes, if this replica leads it. Only a leader's flags count.
    pub fn write_refusal(&self) -> Option<&str> {
        self.voter_shortage.as_deref().filter(|_| self.role == Role::Leader)
    }

    /// The share of the memory limit that its process uses, in percent; `None` without a limit.
    pub fn memory_percent(&self) -> Option<u64> {
        Some(self.memory.saturating_mul(100) / self.max_memory?.max(1))
    }
}

/// One shard in the body of `GET /cluster`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct GroupBody {
    /// Its identity.
    pub id: GroupId,
    /// Its name.
    pub name: String,
    /// Its share of the ring, from 0 to 1, with six decimal places.
    pub share: f64,
    /// The share of the ring that has still to move to it; absent if it gets no more keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incoming: Option<f64>,
    /// The operations of clients that its replicas have recently served per second.
    #[serde(default)]
    pub ops_per_sec: u64,
    /// Whether that is at least 100, and more than twice the mean of the other shards.
    #[serde(default)]
    pub hot: bool,
    /// Whether it has no leader, or has lost too many voters to commit a write.
    #[serde(default)]
    pub unavailable: bool,
    /// Its leader's URL, if one is known.
    pub leader: Option<String>,
    /// The URLs of its members.
    pub members: Vec<String>,
    /// The status of each member that responded.
    pub replicas: Vec<ReplicaStatus>,
    /// The members that did not respond.
    pub unreachable: Vec<Unreachable>,
}

impl GroupBody {
    /// The worst report about its archive, among those of its leader and those with an error.
    pub fn archive(&self) -> Option<&ArchiveStatus> {
        let reports = self.replicas.iter().filter_map(|replica| {
            let archive = replica.archive.as_ref()?;
            (replica.role == Role::Leader || archive.error.is_some()).then_some(archive)
        });
        reports.max_by_key(|archive| (archive.newest.is_none(), archive.age_ms))
    }
}

/// How far a replica is with one step of loading its data.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct LoadStatus {
    /// The step, in words, such as `receiving a snapshot`.
    pub step: String,
    /// The bytes that the step has processed.
    pub done_bytes: u64,
    /// The bytes that the step processes in all.
    pub total_bytes: u64,
}

impl std::fmt::Display for LoadStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let done = self.done_bytes.div_ceil(1 << 20);
        let total = self.total_bytes.div_ceil(1 << 20);
        write!(f, "{}, {done} of {total} MiB", self.step)
    }
}

/// Part of the reason if a member runs, but has not read its data yet. Its progress follows.
pub const DATA_OPENING: &str = "the replica is opening its data";
/// Part of the reason if a replica runs at the URL of a member, but with another disk.
pub const DISK_REPLACED: &str = "its disk was replaced";
/// Part of the reason if a replica of another shard runs at the URL of a member. A lone replica
/// that has lost its data founds such a shard.
pub const OTHER_SHARD: &str = "a replica of another shard runs there";
/// Part of the error if the archive of a shard is intact, but ends too early. A time follows.
pub const ARCHIVE_ENDS: &str = "the archive has nothing after";
/// The error if the archives of some shards end before the last change of the ring.
pub const ARCHIVE_PREDATES_RING: &str = "some shards are not archived since the ring has changed";
/// Part of the reason if a member runs, but found corruption in its data.
pub const DATA_CORRUPT: &str = "the data of this replica is corrupt";

/// A member that did not respond.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Unreachable {
    /// Its URL.
    pub url: String,
    /// The reason.
    pub reason: String,
    /// For how long the coordinator has had no response from it, in milliseconds; absent if it
    /// responded until now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_ms: Option<u64>,
}

/// How bad a problem is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Requests fail, or data is at risk.
    Critical,
    /// It may come to that.
    Warning,
}

/// Something that is wrong with a shard or a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Problem {
    /// Stays the same while the problem lasts, although its text may change.
    #[serde(default)]
    pub id: String,
    /// How bad it is.
    pub severity: Severity,
    /// The shard's name. For a node, that of one affected shard.
    pub group: String,
    /// What is wrong.
    pub text: String,
    /// What to do about it.
    pub cure: String,
}

/// Body of `GET /cluster`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize, ToSchema)]
pub struct ClusterBody {
    /// The ring's identity.
    pub cluster: ClusterId,
    /// The topology's epoch.
    pub epoch: Epoch,
    /// The number of vnodes of each shard; `null` if the ring has slots.
    pub vnodes: Option<u32>,
    /// What this coordinator has executed since its start.
    #[serde(default)]
    pub transactions: Transactions,
    /// The writes of all coordinators in about the last minute. Absent with one shard, and while
    /// the home shard has no leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recent_writes: Option<RecentWrites>,
    /// The newest restore point that all shards confirm; absent if no replica has `--archive`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveStatus>,
    /// What is wrong, the worst first.
    pub problems: Vec<Problem>,
    /// The shards, sorted by name. The first is the home shard.
    pub groups: Vec<GroupBody>,
}

/// The numbers of commands, scripts and transactions of clients, by how they were executed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct Transactions {
    /// In one shard.
    pub single_shard: u64,
    /// Across shards, which is several times slower. Hash tags avoid that.
    pub cross_shard: u64,
}

/// Body of `GET /metrics/targets`, in the format of Prometheus's HTTP service discovery.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TargetsBody(pub Vec<Target>);

/// Where Prometheus finds the metrics of one process or replica.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct Target {
    /// One `host:port`.
    pub targets: [String; 1],
    /// Its labels.
    pub labels: TargetLabels,
}

/// The labels of a [`Target`]. Prometheus removes those with underscores after it has used them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, ToSchema)]
pub struct TargetLabels {
    /// `http` or `https`.
    #[serde(rename = "__scheme__")]
    pub scheme: String,
    /// The path of the metrics.
    #[serde(rename = "__metrics_path__")]
    pub path: String,
    /// `host:port`, with the path if it is a replica of a node.
    pub instance: String,
}
