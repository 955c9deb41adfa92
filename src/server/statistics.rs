//! Collects the figures of a process that `INFO` reports.

use std::collections::BTreeMap;

use crate::backend::ProcessStatistics;
use crate::coordinator::LocalReplica;
use crate::server::connections::ConnectionLimiter;
use crate::server::traffic::Traffic;

/// The figures of this process. A replica counts once it is open.
pub(super) fn collect(
    replicas: &BTreeMap<String, LocalReplica>,
    traffic: &Traffic,
) -> ProcessStatistics {
    let connections = ConnectionLimiter::of_process();
    let mut statistics = ProcessStatistics {
        clients_max: connections.clients_max(),
        rejected_clients: connections.rejected(),
        received_bytes: traffic.received_bytes.get(),
        sent_bytes: traffic.sent_bytes.get(),
        ..ProcessStatistics::default()
    };

    let mut reserve = 0;
    for replica in replicas.values().filter_map(|slot| slot.lock().clone().ok()) {
        let storage = &replica.storage;
        let newest = storage.snapshots.newest().and_then(|snapshot| Some(snapshot.last?.index));
        let is_requested = replica.state.snapshot_demand().requested_at() > newest;

        statistics.has_full_disk |= storage.reserve.is_full();
        statistics.is_taking_snapshot |= is_requested || storage.snapshots.temp_bytes() > 0;
        statistics.snapshot_bytes += storage.snapshot_bytes();
        statistics.log_bytes += storage.wal.bytes();
        statistics.changes += replica.changes.changed().get();
        reserve = reserve.max(replica.options.min_free_disk);
    }

    statistics.needed_disk_bytes = reserve.saturating_add(statistics.snapshot_bytes);
    statistics
}
