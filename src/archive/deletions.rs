//! Finds flushes and mass deletions, so that a user finds the moment before an accident.
//!
//! A flush has an effect of its own, or deletes keys without keyspace events. Other deletions count
//! if one request has many, or if they are most of a segment's effects: a busy queue deletes many
//! keys, too.

use keyspace::effect::EffectOp;
use keyspace::event::KeyEvent;
use keyspace::redis::names;
use sagedb_protocol::command::Action;
use sagedb_protocol::log::Entry;
use sagedb_types::clock::TimestampMs;

/// A request with this many deletions always counts.
const BULK_KEYS_MIN: u64 = 100;
/// Fewer deletions are not listed, unless they are a flush.
pub(super) const MASS_KEYS_MIN: u64 = 1000;
/// Deletions without a longer pause are one event.
const PAUSE_MS_MAX: u64 = 500;

/// A number of deleted keys, and the times of the first and the last.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Deletion {
    pub(crate) at: TimestampMs,
    pub(crate) last: TimestampMs,
    pub(crate) keys: u64,
}

/// The notable deletions in a segment.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Deletions {
    pub(crate) flushed: Deletion,
    pub(crate) deleted: Deletion,
}

#[derive(Default)]
pub(super) struct DeletionCounter {
    flushed: Deletion,
    deleted: Deletion,
    in_bulk: Deletion,
    effects: u64,
}

impl Deletion {
    fn add(&mut self, at: TimestampMs, keys: u64) {
        if keys == 0 {
            return;
        }
        if self.keys == 0 {
            self.at = at;
        }
        self.last = self.last.max(at);
        self.keys = self.keys.saturating_add(keys);
    }
}

impl DeletionCounter {
    pub(super) fn count(&mut self, entry: &Entry) {
        for command in entry.commands() {
            let effects = match &command.action {
                Action::Commit(commit) => &commit.effects,
                Action::Prepare(_, prepared) => &prepared.effects,
                _ => continue,
            };
            let count = |event| {
                let deletions = effects.iter().filter(|effect| {
                    matches!(effect.op, EffectOp::Delete) && effect.event == event
                });
                deletions.filter(|effect| !names::is_internal(&effect.key)).count() as u64
            };

            let deleted = count(Some(KeyEvent::Del));
            let flushed = effects.iter().map(|effect| match effect.op {
                EffectOp::Flush { keys } => keys,
                _ => 0,
            });
            self.flushed.add(command.group_ms(), flushed.fold(count(None), u64::saturating_add));
            self.deleted.add(command.group_ms(), deleted);
            if deleted >= BULK_KEYS_MIN {
                self.in_bulk.add(command.group_ms(), deleted);
            }
            self.effects += effects.len() as u64;
        }
    }

    pub(super) fn finish(&self) -> Deletions {
        let is_mostly_deletions = 3 * self.deleted.keys > 2 * self.effects;
        let deleted = if is_mostly_deletions { self.deleted } else { self.in_bulk };
        Deletions { flushed: self.flushed, deleted }
    }
}

/// Merges the deletions of all segments and groups into events, the oldest first.
pub(super) fn events(deletions: impl Iterator<Item = Deletion>) -> Vec<Deletion> {
    let mut deletions: Vec<Deletion> = deletions.filter(|deletion| deletion.keys > 0).collect();
    deletions.sort_unstable();

    let mut events: Vec<Deletion> = Vec::new();
    for deletion in deletions {
        match events.last_mut() {
            Some(event) if deletion.at <= event.last + PAUSE_MS_MAX => {
                event.add(deletion.last, deletion.keys);
            }
            _ => events.push(deletion),
        }
    }
    events
}
