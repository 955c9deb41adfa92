//! Writes that concern whole groups: deletes all keys of a span, in all groups at once.
//!
//! Each log entry deletes a limited number of keys, so the deletion is not atomic. Each step has a
//! write id, which makes it idempotent. If a step fails after keys were deleted, the outcome is
//! unknown, and the client can safely retry the request.

use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::join_all;
use sagedb_base::limits::ROUTE_PAUSE_MAX;
use sagedb_base::presence;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{WriteRequest, Written};
use sagedb_protocol::output::SpanProgress;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Error, WriteOutcome};
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::Deleted;
use sagedb_types::ring::topology::WrongShard;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::ring_snapshot::RingSnapshot;

/// Executes a write in all groups that it concerns, and starts again if keys move meanwhile.
pub(crate) async fn write_all(
    dispatcher: &Dispatcher,
    write: &ClientWrite,
    deadline: Deadline,
) -> Result<Deleted, Error> {
    let mut active = dispatcher.ring.active_by(deadline).await?;
    let deleted = AtomicU64::new(0);
    // `FLUSHALL` already waits a minute for moves to end. Transfers don't prolong that.
    let settled_by = if deadline.is_soft() { deadline.fixed() } else { deadline };

    loop {
        let result = write_once(dispatcher, &active, write, &deleted, deadline).await;
        let keys = deleted.load(Ordering::Relaxed);
        let error = match result {
            Ok(at) => return Ok(Deleted { at, keys }),
            // Keys may have moved to a group that had already deleted its keys.
            Err(Error::WrongShard(_)) => {
                match dispatcher.ring.refresh(&active, ROUTE_PAUSE_MAX, settled_by).await {
                    Ok(newer) => {
                        active = newer;
                        continue;
                    }
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };

        let done = format!("{keys} keys were deleted");
        return Err(if keys > 0 { error.after(&done) } else { error });
    }
}

/// Sends the write to all groups that it concerns. Returns the last entry of each.
///
/// # Errors
/// [`Error::WrongShard`] if keys move between the groups meanwhile.
async fn write_once(
    dispatcher: &Dispatcher,
    active: &RingSnapshot,
    write: &ClientWrite,
    deleted: &AtomicU64,
    deadline: Deadline,
) -> Result<Vec<GroupIndex>, Error> {
    let writes = match write {
        ClientWrite::DeleteSpan { span, limit, .. } => {
            // With `owner_since`, a group refuses the deletion if its ranges have changed.
            let wrong = WrongShard { epoch: active.topology.epoch, successor: None };
            let owner_since = active.owner_since(span).ok_or(wrong)?.into_iter().map(Some);
            let writes = owner_since.map(|owner_since| ClientWrite::DeleteSpan {
                span: span.clone(),
                limit: *limit,
                owner_since,
            });
            active.groups_of(span).iter().zip(writes).collect()
        }
        ClientWrite::Key(_)
        | ClientWrite::Txn(_)
        | ClientWrite::Redis(_)
        | ClientWrite::RaiseVersions(_) => {
            active.groups.iter().map(|group| (group, write.clone())).collect::<Vec<_>>()
        }
    };

    let groups = writes.into_iter();
    let groups = groups.map(|(group, write)| write_in(dispatcher, group, write, deleted, deadline));
    // Waits for all groups, so that nothing is deleted after the response.
    let (at, errors): (Vec<_>, Vec<_>) =
        join_all(groups).await.into_iter().partition(Result::is_ok);

    // An unknown outcome of one group makes the whole outcome unknown.
    let errors = errors.into_iter().filter_map(Result::err);
    match errors.max_by_key(|error| error.outcome() == WriteOutcome::Unknown) {
        None => Ok(at.into_iter().flatten().collect()),
        Some(error) => Err(error),
    }
}

/// Sends the write to one group until it has nothing left to do. Returns the last entry, and adds
/// the number of deleted keys to `deleted`.
pub(crate) async fn write_in(
    dispatcher: &Dispatcher,
    group: &GroupView,
    write: ClientWrite,
    deleted: &AtomicU64,
    mut deadline: Deadline,
) -> Result<GroupIndex, Error> {
    let request = WriteRequest { write, write_id: None };
    loop {
        let Written { at, output: SpanProgress { keys, more }, .. } =
            dispatcher.write_in(group, &request, deadline).await?.typed()?;
        deleted.fetch_add(u64::from(keys), Ordering::Relaxed);
        if !more {
            return Ok(at);
        }
        presence::record_progress();

        // Each batch of a long `FLUSHALL` may wait for a failover, as any command may.
        if deadline.is_soft() {
            deadline = deadline.restarted();
        }
    }
}
