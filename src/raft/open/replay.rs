//! Replays the committed log before Raft starts. openraft would read it in much smaller chunks.

use std::io;
use std::pin::pin;

use futures::TryStreamExt;
use openraft::RaftLogReader;
use openraft::storage::RaftStateMachine;

use crate::raft::adapter::log_store::LogStore;
use crate::raft::adapter::state_machine::StateMachine;
use crate::store::snapshot::Snapshots;
use crate::store::wal::Wal;

/// The number of entries between two updates of the progress.
const ENTRIES_PER_UPDATE: u64 = 16;

/// Applies all committed entries. The progress is shown where that of the `snapshots` is.
pub(crate) async fn replay(
    machine: &mut StateMachine,
    log: &mut LogStore,
    wal: &Wal,
    snapshots: &Snapshots,
) -> io::Result<()> {
    let start = machine.state().next_index();
    let end = wal.committed().map_or(0, |last| last.index + 1);
    let total_bytes = wal.bytes_from(start);
    let step = snapshots.meter.begin("replaying the log", total_bytes);

    let entries = log.entries_stream(start..end).await.inspect_ok(|entry| {
        if entry.log_id.index.is_multiple_of(ENTRIES_PER_UPDATE) {
            step.set_done(total_bytes.saturating_sub(wal.bytes_from(entry.log_id.index)));
        }
    });
    machine.apply(pin!(entries.map_ok(|entry| (entry, None)))).await
}
