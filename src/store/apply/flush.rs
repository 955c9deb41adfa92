//! Applies the flush of a database (`docs/decisions/transactions.md`).

use std::sync::Arc;

use keyspace::redis::names;
use keyspace::{Effect, KeptPop};
use sagedb_base::knobs;
use sagedb_protocol::watch::{Change, Event};
use sagedb_types::clock::TimestampMs;
use sagedb_types::item::Version;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;

use crate::store::map::Stored;
use crate::store::state::State;

/// Deletes all keys of a database that the group serves.
pub(super) fn apply(state: &mut State, effect: &Effect, ts: TimestampMs) {
    let Some(database) = effect.flushed() else { return };
    if state.changes.is_some() {
        report(state, database, effect, ts);
    }
    remove_staged(state, database);

    if state.moves.as_ref().is_some_and(|moves| moves.incoming.is_some()) {
        // The copy may have keys that the source has written after its own part of this flush.
        let keys: Vec<Key> = served(state, database).map(|stored| stored.key).collect();
        state.map.remove_all(&Vec::from_iter(&keys));
    } else {
        state.map.remove_database(database);
        if let Some(lost) = &mut state.lost {
            Arc::make_mut(lost).flush(database);
        }
    }

    // The floors must rise even if other keys have raised them since the version was chosen. An
    // empty database has the version 0.
    if effect.version > 0 {
        state.version_floor = effect.version.max(state.version_floor.saturating_add(1));
        state.floors.note_all(state.version_floor);
    }
}

/// The keys of a database that the group serves, including expired ones.
fn served(state: &State, database: u8) -> impl Iterator<Item = Stored<'_>> {
    names::database_spans(database).into_iter().flat_map(|span| state.range(&span))
}

/// Tells watchers of each deletion or, if those are too many, of the flush as a whole.
fn report(state: &mut State, database: u8, effect: &Effect, ts: TimestampMs) {
    let event = |key: Key, change: Change, version: Version| Event {
        key,
        change,
        ts,
        version,
        notice: None,
        after: None,
    };

    let mut deletions = Vec::new();
    let mut bytes = 0;
    for stored in served(state, database) {
        let deletion = event(stored.key, Change::Delete, stored.header.version + 1);
        bytes += deletion.bytes();
        if bytes > knobs::FLUSH_EVENT_BYTES_MAX.get() {
            deletions.clear();
            break;
        }
        deletions.push(deletion);
    }

    let is_itemized = bytes <= knobs::FLUSH_EVENT_BYTES_MAX.get();
    for deletion in deletions {
        state.report(|| deletion);
    }
    state.report(|| event(effect.key.clone(), Change::Flush { is_itemized }, effect.version));
}

/// Removes the kept pops of the database's lists. With database 0, the pages of unfinished restores
/// go, too.
fn remove_staged(state: &mut State, database: u8) {
    let is_flushed = |key: &Key| {
        if !names::is_kept(key) {
            return database == 0;
        }
        let item = state.map.get(key);
        let pop = item.as_ref().and_then(KeptPop::of);
        pop.is_some_and(|pop| names::database_of(&pop.key) == Some(database))
    };

    let owned = state.staging_keys(&Span::default()).filter(|key| state.check_owned(key).is_ok());
    let keys: Vec<Key> = owned.filter(is_flushed).collect();
    state.map.remove_all(&Vec::from_iter(&keys));
}
