//! Changes the catalog, at a coordinator.
//!
//! A change is a compare-and-set in the home group, and succeeds once every group has a copy. So
//! each group can tell whether a search names its index by an outdated catalog.

use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_base::limits::VALUE_BYTES_MAX;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::redis::{Invocation, RedisClient, Unit};
use sagedb_protocol::search::{SearchReply, SearchTask};
use sagedb_rpc::within;
use sagedb_search::{Catalog, IndexId};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::Span;

use crate::backend::{Origin, SearchError};
use crate::coordinator::Coordinator;
use crate::search::catalog::CatalogCache;
use crate::search::transactions::DROP_DOCUMENT;

/// Edits a copy of the catalog, and returns whether it has changed. It may be called several times.
pub(super) type Edit<'a> = &'a (dyn Fn(&mut Catalog) -> Result<bool, SearchError> + Sync);

/// Whether new indexes must fit into the free memory.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Admission {
    Checked,
    Unchecked,
}

/// Stores the next version of the catalog. Returns whether anything has changed.
pub(super) async fn change_catalog(
    coordinator: &Coordinator,
    cache: &CatalogCache,
    edit: Edit<'_>,
    admission: Admission,
    deadline: Deadline,
) -> Result<bool, SearchError> {
    let consistency = Consistency::Linearizable;
    cache.read(consistency, deadline).await?;

    let late = || Error::unavailable("other changes of the indexes came first");
    let changing =
        within(deadline.hard(), pin!(cache.changing.lock())).await.map_err(|_| late())?;
    let mut current = cache.known();

    while !deadline.hard().has_passed() {
        let mut next = Catalog::clone(&current.catalog);
        if !edit(&mut next)? {
            drop(changing);
            // This may be the retry of a change that has reached only some groups.
            Box::pin(coordinator.complete_catalog(&current.metadata, deadline)).await?;
            return Ok(false);
        }
        let metadata = ClusterMetadata { version: current.version + 1, text: next.encode().into() };

        let grows = next.definitions().iter().any(|new| current.catalog.get(new.id()).is_none());
        if grows && admission == Admission::Checked {
            let task = SearchTask::CheckMemory(metadata.clone());
            let all_keys = Span::default();
            for reply in coordinator.search_groups(&all_keys, task, consistency, deadline).await? {
                if let SearchReply::Refused(reason) = reply {
                    return Err(CommandError::Refused(reason).into());
                }
            }
        }

        let written = Box::pin(coordinator.write_catalog(metadata.clone(), deadline)).await?;
        let Some(concurrent) = written else {
            cache.learn(&metadata)?;
            return Ok(true);
        };
        current = cache.learn(&concurrent)?;
    }
    Err(late().into())
}

/// Deletes those of these keys that are still documents of an index. The caller checks the rights.
pub(super) async fn delete_documents(
    coordinator: &Coordinator,
    index: IndexId,
    keys: &[Key],
    deadline: Deadline,
) -> Result<(), CommandError> {
    let mut units = Vec::new();
    for key in keys {
        let (database, name) = names::name(key);
        let args: Vec<Bytes> = vec![DROP_DOCUMENT.into(), name, index.0.to_string().into()];
        units.push(Unit::Call(Invocation::new(database, args.into())));
    }

    let client =
        Arc::new(RedisClient { user: None, value_bytes_max: VALUE_BYTES_MAX, is_importing: false });
    let published = Mutex::default();
    let origin = Origin {
        client: &client,
        published: &published,
        receipt: None,
        idempotency_key: None,
        group: None,
        is_routed: false,
        order: None,
        consistency: Consistency::Linearizable,
        deadline,
    };

    // Each round executes at least the first unit.
    while !units.is_empty() {
        let mut results = Box::pin(coordinator.router.execute(origin, &units)).await.into_iter();
        for unit in std::mem::take(&mut units) {
            match results.next().flatten() {
                None => units.push(unit),
                Some(Err(error)) => return Err(error),
                Some(Ok(Reply::Error(text))) => return Err(CommandError::Refused(text)),
                Some(Ok(_)) => {}
            }
        }
    }
    Ok(())
}
