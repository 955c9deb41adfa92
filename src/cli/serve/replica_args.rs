//! The arguments of a replica: its data, how it replicates, and its limits.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::ensure;
use clap::Args;
use sagedb_base::limits::MEMBERS_MAX;
use sagedb_types::units::{parse_bytes, parse_duration};

use crate::cli::args;
use crate::cli::offline::archive::ArchivingArgs;
use crate::server::{ReplicaOptions, Timing};

/// The shortest `--heartbeat`. With a shorter one, a busy machine misses its own heartbeats.
const HEARTBEAT_MIN: Duration = Duration::from_millis(10);
/// The longest `--election-timeout-max`.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The smallest `--snapshot-log-size`, in bytes.
const SNAPSHOT_LOG_BYTES_MIN: u64 = 64 * 1024;

#[derive(Args, Debug)]
pub(crate) struct ReplicaArgs {
    /// The data directory. It is created if it does not exist
    #[arg(long, env = "SAGE_DATA", value_name = "DIR", default_value = "./data")]
    pub(super) data: PathBuf,
    /// Confirm that the replica has moved here with its data directory from another URL. Has no
    /// effect if it has not
    #[arg(long)]
    moved: bool,
    /// The number of replicas that must have a write on disk before it is acknowledged, but never
    /// less than a majority
    #[arg(long, env = "SAGE_QUORUM", value_name = "N", default_value_t = 1)]
    quorum: u32,
    /// The time between two heartbeats of the leader
    #[arg(long, env = "SAGE_HEARTBEAT", value_name = "TIME", default_value = "100ms", value_parser = parse_duration)]
    heartbeat: Duration,
    /// The shortest pause between two elections. It must exceed the round-trip time between
    /// replicas
    #[arg(long, env = "SAGE_ELECTION_TIMEOUT_MIN", value_name = "TIME", default_value = "500ms", value_parser = parse_duration)]
    election_timeout_min: Duration,
    /// How long a leader may be silent before it is replaced. An election gets up to as long, and
    /// more on slow disks or after one has failed
    #[arg(long, env = "SAGE_ELECTION_TIMEOUT_MAX", value_name = "TIME", default_value = "1s", value_parser = parse_duration)]
    election_timeout_max: Duration,
    /// The zones in which leaders should be, all equally preferred. By default any zone
    #[arg(long, env = "SAGE_LEADER_ZONES", value_name = "NAME,NAME", value_delimiter = ',', value_parser = zone_or_empty)]
    leader_zones: Vec<String>,
    /// Let a leader read without asking a quorum. That saves a round trip, but a read can be stale
    /// if the clock of a machine stops
    #[arg(long, env = "SAGE_LEASE_READS")]
    lease_reads: bool,
    /// Confirm every read with a quorum, as by default. Overrides --lease-reads
    #[arg(long, env = "SAGE_NO_LEASE_READS")]
    no_lease_reads: bool,
    /// Build no graphs for HNSW fields. Vector searches then scan, which is exact but slower
    #[arg(long, env = "SAGE_NO_VECTOR_GRAPHS")]
    no_vector_graphs: bool,
    /// Take a snapshot whenever the log has grown by this size. By default half the size of the
    /// data if the disk has space for that, and at least 64 MiB
    #[arg(long, env = "SAGE_SNAPSHOT_LOG_SIZE", value_name = "SIZE", value_parser = parse_bytes)]
    snapshot_log_size: Option<u64>,
    /// The number of log entries to keep after a snapshot, for slow followers
    #[arg(long, env = "SAGE_KEEP_LOG_ENTRIES", value_name = "N", default_value_t = 50_000)]
    keep_log_entries: u64,
    /// The memory limit of the server; 0 for none. By default half of the memory that it may use
    #[arg(long, env = "SAGE_MAX_MEMORY", value_name = "SIZE", value_parser = parse_bytes)]
    max_memory: Option<u64>,
    #[command(flatten)]
    policy: args::MemoryPolicyArgs,
    #[command(flatten)]
    events: args::KeyspaceEventArgs,
    /// The disk space to keep free, in addition to the space for a snapshot. With less, the replica
    /// refuses writes
    #[arg(long, env = "SAGE_MIN_FREE_DISK", value_name = "SIZE", default_value = "128MiB", value_parser = parse_bytes)]
    min_free_disk: u64,
    /// How often to verify the log and the snapshot on disk and repair corruption; 0s for never
    #[arg(long, env = "SAGE_SCRUB_INTERVAL", value_name = "TIME", default_value = "6h", value_parser = parse_duration)]
    scrub_interval: Duration,
    /// The size of the change history, from which interrupted watches resume. By default 32 MiB,
    /// but at most an eighth of `--max-memory` for all shards together
    #[arg(long, env = "SAGE_WATCH_HISTORY", value_name = "SIZE", value_parser = parse_bytes)]
    watch_history: Option<u64>,
    #[command(flatten)]
    archiving: ArchivingArgs,
}

impl ReplicaArgs {
    /// The settings of a replica at `url`. `flag` lists all members of its shard. The process has
    /// a replica of this many `shards`.
    pub(crate) fn options(
        self,
        flag: &str,
        url: String,
        mut peers: Vec<String>,
        shards: u32,
    ) -> anyhow::Result<ReplicaOptions> {
        self.check_times()?;

        peers.retain(|peer| *peer != url);
        let members = peers.len() + 1;
        ensure!(
            members <= MEMBERS_MAX,
            "{flag} makes a shard of {members}; at most {MEMBERS_MAX} are possible"
        );
        ensure!(self.quorum >= 1, "--quorum must be at least 1");
        ensure!(
            self.quorum as usize <= members,
            "--quorum {} is more than the shard has: with {flag} it has {members}",
            self.quorum
        );

        ensure!(
            self.snapshot_log_size.is_none_or(|size| size >= SNAPSHOT_LOG_BYTES_MIN),
            "--snapshot-log-size must be at least 64KiB"
        );
        ensure!(!self.data.as_os_str().is_empty(), "--data must name a directory");

        let max_memory = args::max_memory(self.max_memory)?;
        let defaults = ReplicaOptions::sharing(max_memory, shards);
        Ok(ReplicaOptions {
            data: self.data,
            url,
            moved: self.moved,
            peers,
            quorum: self.quorum,
            timing: Timing {
                heartbeat: self.heartbeat,
                election_timeout_min: self.election_timeout_min,
                election_timeout_max: self.election_timeout_max,
            },
            leader_zones: self.leader_zones.into_iter().filter(|zone| !zone.is_empty()).collect(),
            lease_reads: self.lease_reads && !self.no_lease_reads,
            vector_graphs: !self.no_vector_graphs,
            snapshot_log_bytes: self.snapshot_log_size,
            keep_log_entries: self.keep_log_entries,
            memory_policy: self.policy.with(max_memory)?,
            keyspace_events: self.events.notify_keyspace_events,
            min_free_disk: self.min_free_disk,
            scrub_interval: self.scrub_interval,
            watch_history: self.watch_history.unwrap_or(defaults.watch_history),
            archive: self.archiving.options()?,
            ..defaults
        })
    }

    fn check_times(&self) -> anyhow::Result<()> {
        let min = self.election_timeout_min;
        let max = self.election_timeout_max;
        ensure!(self.heartbeat >= HEARTBEAT_MIN, "--heartbeat must be at least {HEARTBEAT_MIN:?}");
        ensure!(
            min >= self.heartbeat.saturating_mul(3),
            "--election-timeout-min must be at least three times --heartbeat, so that one lost \
             heartbeat does not start an election"
        );
        ensure!(
            max > min,
            "--election-timeout-max must be more than --election-timeout-min, so that followers \
             don't start elections at the same time"
        );
        ensure!(
            max <= ELECTION_TIMEOUT_MAX,
            "--election-timeout-max must be at most {ELECTION_TIMEOUT_MAX:?}"
        );
        Ok(())
    }
}

/// An empty list of zones is parsed as one empty name.
fn zone_or_empty(given: &str) -> anyhow::Result<String> {
    if given.is_empty() { Ok(String::new()) } else { args::name(given) }
}
