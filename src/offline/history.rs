//! The history of one group, wherever it is stored, and its replay.

use std::fmt::Display;

use sagedb_protocol::log::Entry;
use sagedb_protocol::versions::check_level;
use sagedb_types::ids::{Index, LogId, StateHash};

use crate::store::apply::apply;
use crate::store::state::State;

/// Gets a line about the current step, many times a second.
pub(crate) type Progress<'a> = &'a dyn Fn(std::fmt::Arguments<'_>);

/// A snapshot of a group, and the log after it. All methods may block.
pub(crate) trait GroupHistory {
    /// Whether the log has only committed entries.
    const IS_COMMITTED: bool;

    /// The group's name, for people.
    fn name(&self) -> String;

    /// The state in the snapshot, without its keys and other records.
    fn header(&self) -> anyhow::Result<State>;

    /// The whole state in the snapshot.
    fn snapshot(&self, progress: Progress<'_>) -> anyhow::Result<State>;

    /// The log. Chunks may overlap each other and the snapshot.
    fn log(&self) -> impl Iterator<Item = anyhow::Result<LogChunk>>;
}

/// Consecutive entries.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogChunk {
    /// Where they are stored.
    pub(crate) name: String,
    /// The entry before them, if known.
    pub(crate) previous: Option<LogId>,
    pub(crate) entries: Vec<Entry>,
    /// The hash of the state after them, if known.
    pub(crate) hash: Option<StateHash>,
}

/// A piece of a history is missing or corrupt, or belongs to another history.
#[derive(Debug, thiserror::Error)]
#[error("{name}: {reason}")]
pub(crate) struct BadObject {
    pub(crate) name: String,
    reason: String,
}

impl BadObject {
    pub(crate) fn error(name: &str, reason: impl Display) -> anyhow::Error {
        Self { name: name.to_owned(), reason: reason.to_string() }.into()
    }
}

/// The state before the entry `next`, or at the end of the log.
///
/// # Errors
/// [`BadObject`] if a chunk doesn't continue the state, or doesn't result in its hash.
pub(crate) fn replay(
    history: &impl GroupHistory,
    next: Index,
    progress: Progress<'_>,
) -> anyhow::Result<State> {
    let mut state = history.snapshot(progress)?;
    let mut log = history.log();
    let mut result = None;

    while state.next_index() < next
        && let Some(chunk) = log.next().transpose()?
    {
        progress(format_args!(
            "{}: replaying entry {} of {next}",
            history.name(),
            state.next_index()
        ));

        let foreign =
            |what| BadObject::error(&chunk.name, format!("it belongs to another history: {what}"));
        let contradicts =
            |id: LogId| state.applied.is_some_and(|last| last.index == id.index && last != id);
        if chunk.entries.iter().map(|entry| entry.id).chain(chunk.previous).any(contradicts) {
            return Err(foreign("it follows another entry"));
        }

        let first = state.next_index();
        for entry in chunk.entries.iter().skip_while(|entry| entry.id.index < first) {
            if entry.id.index != state.next_index() {
                return Err(foreign("its entries leave a hole"));
            }
            // The rest of the chunk is applied, too, because only its end has a hash.
            if entry.id.index == next {
                result = Some(state.clone());
            }
            apply(&mut state, entry);
            check_level(state.level).map_err(anyhow::Error::msg)?;
        }

        let is_at_end = chunk.entries.last().map(|last| last.id) == state.applied;
        if is_at_end && chunk.hash.is_some_and(|hash| hash != state.hash()) {
            return Err(foreign("the replayed state has another hash"));
        }
    }

    Ok(result.unwrap_or(state))
}
