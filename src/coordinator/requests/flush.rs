//! `FLUSHDB` and `FLUSHALL`, as a cross-shard transaction that locks whole databases
//! (`docs/decisions/transactions.md`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use keyspace::redis::error::CommandError;
use keyspace::redis::names::{self, DATABASES};
use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, ROUTE_PAUSE_MAX};
use sagedb_base::small::SmallMap;
use sagedb_protocol::cross_shard::{CatalogChange, Work};
use sagedb_protocol::output::Output;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::timeouts::distance;

use crate::backend::Search;
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::requests::transaction::{
    Begun, GroupStep, TxnAttempt, TxnRetries, TxnStop,
};
use crate::coordinator::ring_snapshot::RingSnapshot;

/// For how long a silent group may keep the others locked, besides the transaction's timeout.
const GRACE: Duration = Duration::from_millis(350);

/// What a flush covers.
#[derive(Clone, Copy)]
pub(crate) enum FlushScope<'a> {
    /// All groups, and the indexes if the server has a search.
    Ring(Option<&'a dyn Search>),
    /// One group. The indexes stay, because they belong to all groups.
    Group(GroupId),
}

/// Deletes all keys of one database, or of all, atomically.
pub(crate) async fn flush(
    dispatcher: &Arc<Dispatcher>,
    scope: FlushScope<'_>,
    database: Option<u8>,
    deadline: Deadline,
) -> Result<(), CommandError> {
    let databases = database.map_or(0..DATABASES, |database| database..database + 1);
    let mut lock: BTreeSet<Key> = databases.map(names::database_lock).collect();
    let (search, settled_by) = match scope {
        FlushScope::Ring(search) => (search, deadline),
        FlushScope::Group(_) => (None, deadline.at_most(REQUEST_TIMEOUT_DEFAULT).fixed()),
    };
    lock.extend(search.map(|_| names::catalog_lock()));

    let mut attempts = TxnRetries::new(dispatcher, BTreeSet::new(), None, deadline);
    loop {
        let ring = dispatcher.ring.active_by(deadline).await?;
        let Some(participants) = participants(&ring, scope) else {
            dispatcher.ring.refresh(&ring, ROUTE_PAUSE_MAX, settled_by).await?;
            continue;
        };
        // A group that leaves the ring may have no ranges any more.
        if participants.is_empty() {
            return Ok(());
        }

        let catalog = match search {
            Some(search) => Some(search.catalog_change(database, deadline).await?),
            None => None,
        };
        let groups = participants.iter().map(|(group, _)| *group).collect();
        let Begun::Attempt(attempt) = attempts.begin_in(&ring, groups).await? else { continue };

        let Err(stop) = commit(*attempt, &participants, &lock, catalog).await else {
            return Ok(());
        };
        match attempts.retry(stop).await {
            Ok(()) => {}
            Err(TxnStop::Failed(error)) => return Err(error.into()),
            Err(TxnStop::Aborted(abort)) => return Err(abort.into()),
            Err(TxnStop::Lost | TxnStop::Recalled(_)) => {
                return Err(Error::unavailable("the reply does not match the request").into());
            }
        }
    }
}

/// The groups that flush, the deciding one first, each with the entry at which its ranges last
/// changed. `None` while some keys have no owner.
fn participants(ring: &RingSnapshot, scope: FlushScope<'_>) -> Option<Vec<(GroupId, Index)>> {
    match scope {
        FlushScope::Ring(_) => {
            // A group without ranges may leave the ring, so it must not prepare. But the home group
            // orders the changes of the catalog.
            let mut owners = ring.owners_of(&Span::default())?;
            owners.retain(|owner| !owner.ranges.is_empty() || owner.group.id == ring.topology.home);
            owners.sort_by_key(|owner| (owner.ranges.is_empty(), owner.group.id));
            Some(owners.iter().map(|owner| (owner.group.id, owner.since)).collect())
        }
        FlushScope::Group(group) if ring.group(group).is_none() => Some(Vec::new()),
        // Keys that move could reach a group that the client has flushed before.
        FlushScope::Group(group) => {
            let since = ring.settled_since(group)?;
            Some(Vec::from_iter(ring.key_in(group).map(|_| (group, since))))
        }
    }
}

/// Locks the deciding group, then all others, and commits.
async fn commit(
    mut attempt: TxnAttempt,
    participants: &[(GroupId, Index)],
    lock: &BTreeSet<Key>,
    catalog: Option<CatalogChange>,
) -> Result<(), TxnStop> {
    attempt.release_locks_after(distance::timeout(GRACE));

    // The lock of the deciding group orders concurrent flushes, so that they can't deadlock.
    let (deciding, others) = participants.split_at(1);
    for groups in [deciding, others] {
        let mut steps = SmallMap::new();
        for &(group, owner_since) in groups {
            let work = Work::Flush { owner_since, catalog: catalog.clone() };
            steps.insert(group, GroupStep { lock: lock.clone(), work });
        }
        if let Err(stop) = attempt.step(steps).await {
            return Err(attempt.abort(stop));
        }
    }
    attempt.commit(None, |_| Output::Done).await.map(drop)
}
