//! The metrics of a replica. `docs/metrics.md` lists them.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use sagedb_types::http::{MemberStatus, ReplicaStatus, Role};

use crate::metrics::{Counter, Family, Measured, MetricsReport, RequestDurations};
use crate::raft::replica::Replica;
use crate::store::state::State;

/// What the services and tasks of a replica count.
#[derive(Debug)]
pub(crate) struct ReplicaCounters {
    /// The requests of clients, coordinators and other replicas.
    pub(crate) requests: RequestDurations,
    /// Commands that were submitted to Raft and have no result yet.
    pub(crate) proposals: Arc<AtomicUsize>,
    /// Elections in which this replica stood.
    pub(crate) elections: Counter,
    /// New leaders that this replica has seen.
    pub(crate) leader_changes: Counter,
    /// How often this replica, as the leader, has found that the archive has lost objects.
    pub(crate) archive_losses: Counter,
    /// Popped elements that this replica, as the leader, has returned to their lists.
    pub(crate) redeliveries: Counter,
    corruption_found: CorruptFiles,
    corruption_repaired: CorruptFiles,
}

type CorruptFiles = Family<[(&'static str, &'static str); 1], Counter>;

/// A kind of file that can be corrupt.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CorruptFile {
    Log,
    Snapshot,
}

impl CorruptFile {
    const ALL: [Self; 2] = [Self::Log, Self::Snapshot];

    fn label(self) -> [(&'static str, &'static str); 1] {
        [("file", if self == Self::Log { "log" } else { "snapshot" })]
    }
}

impl Default for ReplicaCounters {
    fn default() -> Self {
        let corruption_found = CorruptFiles::default();
        let corruption_repaired = CorruptFiles::default();

        // Create the counters at 0. If a counter first appeared with the value 1, an alert would
        // see no increase.
        for file in CorruptFile::ALL {
            drop(corruption_found.get_or_create(&file.label()));
            drop(corruption_repaired.get_or_create(&file.label()));
        }

        Self {
            requests: RequestDurations::default(),
            proposals: Arc::default(),
            elections: Counter::default(),
            leader_changes: Counter::default(),
            archive_losses: Counter::default(),
            redeliveries: Counter::default(),
            corruption_found,
            corruption_repaired,
        }
    }
}

impl ReplicaCounters {
    /// Counts a corrupt file.
    pub(crate) fn corruption_found(&self, file: CorruptFile) {
        self.corruption_found.get_or_create(&file.label()).inc();
    }

    /// Counts a corrupt file that was replaced.
    pub(crate) fn corruption_repaired(&self, file: CorruptFile) {
        self.corruption_repaired.get_or_create(&file.label()).inc();
    }
}

impl Measured for Replica {
    fn report(&self, report: &mut MetricsReport) {
        report.process("shard");
        let status = self.status();
        let group = status.name.clone().unwrap_or_default();
        report.with_label(("group", group), |report| self.report_status(&status, report));
    }
}

impl Replica {
    fn report_status(&self, status: &ReplicaStatus, report: &mut MetricsReport) {
        let node = [("node", status.node.to_string())];
        report.gauges("sage_replica_info", "Always 1", [(node, 1)]);
        let help = "Requests that reached this replica";
        self.counters.requests.report("sage_replica_request_duration_seconds", help, report);

        self.report_raft(status, report);
        self.report_storage(status, report);
        if let Some(service) = self.search_service.get() {
            service.report(&self.state.shared(), report);
        }

        report.gauge("sage_keys", "Keys", status.keys);
        let help = "Idempotency keys that the shard remembers";
        report.gauge("sage_idempotency_keys", help, self.state.read(State::idempotency_keys));
        let help = "Memory of the results that the shard remembers for retries";
        report.gauge("sage_remembered_bytes", help, self.state.read(|state| state.dedup.memory()));
        report.gauge("sage_data_bytes", "Length of all keys and values", status.bytes);
        report.gauge("sage_memory_bytes", "Memory that the process uses", status.memory);
        report.gauge::<u64>("sage_memory_limit_bytes", "Limit of that memory", status.max_memory);

        let help = "Keys that were removed because their time to live ended";
        report.add("sage_expired_keys_total", help, self.changes.expired().clone());
        let help = "Keys that were evicted at the memory limit";
        report.add("sage_evicted_keys_total", help, self.changes.evicted().clone());
        let help = "Popped elements that this replica, as the leader, has returned to their lists";
        report.add("sage_redelivered_elements_total", help, self.counters.redeliveries.clone());
        let help = "Whether this replica evicts keys at that limit, and so refuses no writes";
        report.gauge("sage_memory_evicting", help, u64::from(status.evicts));

        let help = "The shard's time minus this machine's wall clock";
        report.gauge("sage_clock_offset_seconds", help, seconds(status.clock_offset_ms));
        let help = "How often this machine's wall clock was set";
        report.counter("sage_clock_steps_total", help, status.clock_steps);
    }

    fn report_raft(&self, status: &ReplicaStatus, report: &mut MetricsReport) {
        let leads = status.role == Role::Leader;
        report.gauge("sage_raft_term", "Current term", status.term);
        report.gauge("sage_raft_is_leader", "Whether this replica leads", u64::from(leads));
        let led = u64::from(status.leader_url.is_some());
        report.gauge("sage_raft_has_leader", "Whether this replica knows a leader", led);

        let counters = &self.counters;
        let help = "Elections in which this replica stood";
        report.add("sage_raft_elections_total", help, counters.elections.clone());
        let help = "New leaders that this replica has seen";
        report.add("sage_raft_leader_changes_total", help, counters.leader_changes.clone());

        report.gauge::<u64>("sage_raft_last_index", "Last entry in the log", status.last_index);
        let help = "Last entry known to be committed";
        report.gauge::<u64>("sage_raft_committed_index", help, status.committed);
        let applied = status.applied.map(|id| id.index);
        report.gauge::<u64>("sage_raft_applied_index", "Last applied entry", applied);

        let pending = counters.proposals.load(Ordering::Relaxed) as u64;
        report.gauge("sage_raft_proposals_pending", "Writes without a result yet", pending);
        let age = seconds(status.pending_write_ms.try_into().unwrap_or(i64::MAX));
        let help = "Age of the oldest write that the leader has not applied";
        report.gauge::<f64>("sage_raft_pending_write_age_seconds", help, age);

        let stalled = status.members.iter().filter(|member| member.stalled).count() as u64;
        let help = "Members that recently stepped down because their entries reached no majority";
        report.gauge("sage_raft_stalled_members", help, stalled);
        let voters = status.members.iter().filter(|member| member.voter).count() as u64;
        report.gauge("sage_raft_voters", "Voters in the shard", voters);
        if leads {
            let help = "Voters that have answered the leader lately, including the leader";
            let in_sync = 1 + self.group.responding_voters() as u64;
            report.gauge("sage_raft_voters_in_sync", help, in_sync);

            let lag = |member: &MemberStatus| {
                let labels = [("node", member.node.to_string()), ("url", member.url.clone())];
                let lag =
                    status.last_index.unwrap_or(0).saturating_sub(member.matched.unwrap_or(0));
                (labels, i64::try_from(lag).unwrap_or(i64::MAX))
            };
            let lags = status.members.iter().map(lag);
            report.gauges("sage_raft_member_lag_entries", "Entries that a member lacks", lags);
        }

        let help = "Snapshots that this replica began to send";
        report.add("sage_raft_snapshots_sent_total", help, self.snapshot_sends.sent.clone());
        let help = "Snapshots that this replica installed";
        let installed = self.snapshot_receiver.installed.clone();
        report.add("sage_raft_snapshots_received_total", help, installed);

        let lag = status.lag_ms.map(|ms| seconds(i64::try_from(ms).unwrap_or(i64::MAX)));
        report.gauge::<f64>("sage_staleness_seconds", "How old a stale read may be", lag);
        let help = "Whether the state of another member differs from this replica's";
        report.gauge("sage_state_differs", help, u64::from(status.differs.is_some()));
        let help = "Voters that must have a write on disk";
        report.gauge("sage_write_quorum", help, u64::from(status.quorum));
    }

    fn report_storage(&self, status: &ReplicaStatus, report: &mut MetricsReport) {
        self.storage.wal.metrics().report(report);
        report.gauge("sage_wal_size_bytes", "Size of the log on disk", status.wal_bytes);

        let write_seconds = self.storage.snapshots.write_seconds().clone();
        report.add("sage_snapshot_duration_seconds", "Writing a snapshot", write_seconds);
        let help = "Size of the newest snapshot";
        report.gauge("sage_snapshot_size_bytes", help, status.snapshot_bytes);
        let help = "Last entry in the newest snapshot";
        report.gauge("sage_snapshot_index", help, status.snapshot_index.unwrap_or(0));

        if let Some(archive) = &status.archive {
            let age = seconds(archive.age_ms.try_into().unwrap_or(i64::MAX));
            report.gauge::<f64>("sage_archive_age_seconds", "Age of the newest restore point", age);
            let help = "Whether uploading to the archive or reading it back fails";
            report.gauge("sage_archive_failing", help, u64::from(archive.error.is_some()));
            let help = "Times that objects of the archive were missing or corrupt";
            report.add("sage_archive_losses_total", help, self.counters.archive_losses.clone());
        }

        let help = "How long a sync of the log takes at present";
        report.gauge::<f64>(
            "sage_disk_sync_seconds",
            help,
            self.storage.wal.sync_time().as_secs_f64(),
        );
        let help = "Free space on the disk of the data directory";
        report.gauge("sage_disk_free_bytes", help, self.storage.reserve.free());
        let help = "Free space below which a leader refuses puts";
        let reserve = self.options.min_free_disk.saturating_add(status.snapshot_bytes);
        report.gauge("sage_disk_reserve_bytes", help, reserve);

        let help = "Corrupt files that regular checks have found";
        report.add("sage_corruption_found_total", help, self.counters.corruption_found.clone());
        let help = "Corrupt files that were replaced";
        report.add(
            "sage_corruption_repaired_total",
            help,
            self.counters.corruption_repaired.clone(),
        );
    }
}

#[expect(clippy::cast_precision_loss, reason = "exact for 285,000 years")]
fn seconds(ms: i64) -> f64 {
    ms as f64 / 1000.0
}
