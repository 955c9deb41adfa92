//! Replays the committed log before Raft starts. openraft would read it in much smaller chunks.

use std::io;
use std::pin::pin;

use futures::TryStreamExt;
use openraft::RaftLogReader;
use openraft::storage::RaftStateMachine;
use sagedb_types::ids::LogId;

use crate::raft::adapter::log_store::LogStore;
use crate::raft::adapter::state_machine::StateMachine;

/// Applies all entries up to `last`.
pub(crate) async fn replay(
    machine: &mut StateMachine,
    log: &mut LogStore,
    last: Option<LogId>,
) -> io::Result<()> {
    let end = last.map_or(0, |last| last.index + 1);
    let entries = log.entries_stream(machine.state().next_index()..end).await;
    machine.apply(pin!(entries.map_ok(|entry| (entry, None)))).await
}
