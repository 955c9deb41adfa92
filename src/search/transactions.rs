//! Search as functions on a key space, for `MULTI` and scripts.
//!
//! The request's own writes count as dirty keys, so a search sees them. It is atomic with the rest
//! of its request, which is possible only if one group owns all keys of the index.

use std::collections::BTreeMap;

use keyspace::Keyspace;
use keyspace::commands::Extension;
use keyspace::event::KeyEvent;
use keyspace::redis::args::Args;
use keyspace::redis::error::{Abort, CommandError, Result};
use keyspace::redis::reply::{Protocol, Reply};
use sagedb_search::{IndexId, Request};

use crate::backend::SearchError;
use crate::search::versions::{
    IndexVersion, SearchView, UNINDEXED_BYTES_MAX, catalog_of, is_loading,
};
use crate::store::state::State;

/// The name of the command with which `FT.DROPINDEX DD` deletes each document.
pub(super) const DROP_DOCUMENT: &str = "sage.dropdoc";

/// The functions of the commands.
pub(crate) const COMMANDS: Extension = &[
    ("ft.aggregate", query),
    ("ft.hybrid", query),
    ("ft.info", query),
    ("ft.search", query),
    ("ft.tagvals", query),
    (DROP_DOCUMENT, drop_document),
];

/// `FT.SEARCH index …`, and the other commands that read an index.
fn query(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let state = state_of(db)?;
    let catalog = catalog_of(state)?;
    let name = args.bytes()?;
    let command = args.name();
    let definition = catalog.resolve_for(&command, args.database, name)?;

    // This also checks the rights, the ownership and the locks.
    let mut uncommitted = BTreeMap::new();
    for span in definition.spans() {
        match db.begin_search(&command, span) {
            Ok(changes) => uncommitted.extend(changes),
            // With a hash tag, the coordinator can send the request to the right group.
            Err(CommandError::Aborted(Abort::ForeignSpan(_))) if span.tag().is_none() => {
                return Err(several_shards());
            }
            Err(error) => return Err(error),
        }
    }

    // The executor can't wait for the indexer.
    let request = Request::parse(definition, args.all, db.random(usize::MAX) as u64)?;
    let version = IndexVersion::of(&state.map, definition)?;
    let mut dirty = version.unindexed(&state.map, UNINDEXED_BYTES_MAX).ok_or_else(loading)?;
    dirty.extend(uncommitted.keys().cloned());

    let backlog = version.reported_backlog(&state.map, &request);
    let view = SearchView { now: db.now(), uncommitted, backlog, ..SearchView::new(state, dirty) };
    let results = match request.run(&version.index, &view, &db.budget) {
        Ok(result) => [result],
        Err(error) if is_loading(&error) => return Err(loading()),
        Err(error) => return Err(error),
    };

    let reply = |protocol: Protocol| -> Result<Reply> {
        request.merge(&results, &db.budget)?.into_reply(protocol, &db.budget)
    };
    Ok(Reply::by_protocol(reply(Protocol::Resp2)?, reply(Protocol::Resp3)?))
}

/// `SAGE.DROPDOC key id`: deletes a key if it is still a document of the index with this id.
fn drop_document(db: &mut Keyspace<'_>, args: &mut Args<'_>) -> Result<Reply> {
    let key = args.key()?;
    let id = IndexId(args.integer()?.cast_unsigned());
    let catalog = catalog_of(state_of(db)?)?;
    let definition = catalog.get(id).ok_or_else(index_has_changed)?;

    let is_document = match db.fetch(&key)? {
        Some(item) => definition.contains(&key, &item, db.now(), &db.budget)?,
        None => false,
    };
    let is_deleted = is_document && db.delete(&key, KeyEvent::Del)?;
    Ok(Reply::Integer(is_deleted.into()))
}

/// The error of `FT.DROPINDEX DD` if the id of its index has left the catalog.
pub(super) fn index_has_changed() -> CommandError {
    CommandError::error("the index was dropped or altered meanwhile")
}

/// Fails in a cross-shard transaction, which runs the command at the coordinator.
fn state_of<'a>(db: &'a Keyspace<'_>) -> Result<&'a State> {
    db.stored_state().and_then(|state| state.downcast_ref::<State>()).ok_or_else(several_shards)
}

/// This rolls the whole request back, like [`loading`]: the client can't expect the error.
fn several_shards() -> CommandError {
    let text = "ERR a transaction or script can't search several shards, and has changed nothing; \
                send the search on its own";
    Abort::Failed(text.into()).into()
}

fn loading() -> CommandError {
    Abort::from(CommandError::from(SearchError::Loading)).into()
}
