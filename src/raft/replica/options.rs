//! The settings of a replica.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use sagedb_base::limits::{
    MIN_FREE_DISK_DEFAULT, SCRUB_INTERVAL_DEFAULT, WATCH_HISTORY_BYTES_DEFAULT,
};
use sagedb_base::tls::Tls;
use sagedb_types::kv::eviction::MemoryPolicy;
use sagedb_users::Users;

use crate::archive::progress::ArchiveOptions;
use crate::raft::leadership::timing::Timing;
use crate::store::wal::WAL_CACHE_BYTES_MAX;

/// The least [`ReplicaOptions::follower_window`], which keeps a fast link busy.
const WINDOW_BYTES_MIN: usize = 2 * 1024 * 1024;
use crate::telemetry::Telemetry;

/// How a process admits its peers.
pub(crate) trait PeerAuthentication: Send + Sync {
    /// Whether the process requires a certificate or a secret of them now.
    fn authenticates_peers(&self) -> bool;
}

/// The settings of a replica.
#[derive(Clone, Debug)]
pub(crate) struct ReplicaOptions {
    /// The data directory; created if missing.
    pub(crate) data: PathBuf,
    /// A file outside of that directory. Once the file exists, a missing directory means that data
    /// was lost.
    pub(crate) marker: Option<PathBuf>,
    /// The TLS of the process, whose expiry the status shows.
    pub(crate) tls: Option<Tls>,
    /// The users of the process, for the status.
    pub(crate) users: Option<Arc<Users>>,
    /// For the status.
    pub(crate) peer_authentication: Option<Weak<dyn PeerAuthentication>>,
    /// The telemetry of the process, which gets the group's events while this replica leads.
    pub(crate) telemetry: Telemetry,
    /// The URL at which others reach the replica.
    pub(crate) url: String,
    /// Whether the operator confirms that the replica has moved here from another URL.
    pub(crate) moved: bool,
    /// The URLs of the other members, for a group that is forming or has moved.
    pub(crate) peers: Vec<String>,
    /// Whether its group is meant for an existing ring, as with `--into`.
    pub(crate) joins_ring: bool,
    /// Its port for Redis Cluster clients.
    pub(crate) cluster_port: Option<u16>,
    /// The URL at which Redis clients reach its node, unless that is the node's own.
    pub(crate) announced: Option<String>,
    /// The Sentinel port of its node.
    pub(crate) sentinel_port: Option<u16>,
    /// The zone of the machine.
    pub(crate) zone: Option<String>,
    /// The zones in which leaders should be; empty for no preference.
    pub(crate) leader_zones: Vec<String>,
    /// The group's name, if the user gave one.
    pub(crate) name: Option<String>,
    /// The group's name if the user gave none and this replica founds the group.
    pub(crate) default_name: String,
    /// A write needs this many voters, or a majority if that is more.
    pub(crate) quorum: u32,
    /// Heartbeats and elections.
    pub(crate) timing: Timing,
    /// Whether the leader's lease confirms reads. Otherwise they don't depend on clocks.
    pub(crate) lease_reads: bool,
    /// Whether vector fields of search indexes may use graphs. Otherwise all queries scan.
    pub(crate) vector_graphs: bool,
    /// A snapshot is taken after this many bytes of log; by default, that depends on the state.
    pub(crate) snapshot_log_bytes: Option<u64>,
    /// The entries that stay in the log behind a snapshot, for followers that lag a little.
    pub(crate) keep_log_entries: u64,
    /// The memory that keys and values of all replicas in the process may take, in bytes; unlimited
    /// without it.
    pub(crate) max_memory: Option<u64>,
    /// What happens at that limit, if the user gave a policy. A cluster setting overrides it.
    pub(crate) memory_policy: Option<MemoryPolicy>,
    /// The classes of keyspace events, unless a cluster setting overrides them.
    pub(crate) keyspace_events: Option<String>,
    /// The space that stays free on the disk, in bytes.
    pub(crate) min_free_disk: u64,
    /// How often the replica reads its files to find corruption; zero means never.
    pub(crate) scrub_interval: Duration,
    /// The changes that are kept for watchers, in bytes.
    pub(crate) watch_history: u64,
    /// The newest entries that are kept in memory for followers, in bytes.
    pub(crate) log_cache: u64,
    /// No message to a follower follows while those in flight have this many bytes.
    pub(crate) follower_window: usize,
    /// Where the leader uploads the log.
    pub(crate) archive: Option<ArchiveOptions>,
}

impl ReplicaOptions {
    /// The defaults for one of this many replicas in a process with this memory limit.
    ///
    /// The change history and the log cache count against the limit, and deleting keys shrinks
    /// neither. So they must leave memory for writes even when they are full. The change histories
    /// of all replicas get at most an eighth of the limit, and so do their log caches.
    ///
    /// The entries that are read again for a lagging follower count, too. Without a bound of their
    /// own, its catching up would make a nearly full leader refuse writes.
    pub(crate) fn sharing(max_memory: Option<u64>, replicas: u32) -> Self {
        let default = Self::default();
        let share = max_memory.map_or(u64::MAX, |max| max / 8 / u64::from(replicas.max(1)));
        Self {
            max_memory,
            watch_history: default.watch_history.min(share),
            log_cache: default.log_cache.min(share),
            follower_window: usize::try_from(share / 8).unwrap_or(usize::MAX).max(WINDOW_BYTES_MIN),
            ..default
        }
    }
}

/// A replica that is alone in its group, and still needs a URL and a directory.
impl Default for ReplicaOptions {
    fn default() -> Self {
        Self {
            data: PathBuf::new(),
            marker: None,
            tls: None,
            users: None,
            peer_authentication: None,
            telemetry: Telemetry::default(),
            url: String::new(),
            moved: false,
            peers: Vec::new(),
            joins_ring: false,
            cluster_port: None,
            announced: None,
            sentinel_port: None,
            zone: None,
            leader_zones: Vec::new(),
            name: None,
            default_name: String::new(),
            quorum: 1,
            timing: Timing::default(),
            lease_reads: false,
            vector_graphs: true,
            snapshot_log_bytes: None,
            keep_log_entries: 50_000,
            max_memory: None,
            memory_policy: None,
            keyspace_events: None,
            min_free_disk: MIN_FREE_DISK_DEFAULT,
            scrub_interval: SCRUB_INTERVAL_DEFAULT,
            watch_history: WATCH_HISTORY_BYTES_DEFAULT,
            log_cache: WAL_CACHE_BYTES_MAX as u64,
            follower_window: usize::MAX,
            archive: None,
        }
    }
}
