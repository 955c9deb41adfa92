//! Backups: takes a consistent point-in-time snapshot of all groups.
//!
//! 1. The coordinator finds each group's leader, and opens a stream to it.
//! 2. Every leader pauses its writes, and freezes its state when all earlier ones are applied.
//! 3. When all have done that, every leader confirms that its group has committed nothing since. So
//!    there was an instant at which all groups were in their frozen states. Then writes resume.
//!
//! Only the confirmation makes a backup consistent: if a leader is replaced, or a pause ends too
//! early, the backup starts again.
//!
//! A cross-shard transaction may be decided at that instant, but not finished everywhere. In step
//! 3, each group learns the others' decisions, and applies them to its frozen copy.

use futures::future::try_join_all;
use sagedb_protocol::peer::Lane;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use sagedb_types::kv::scan::Span;

use crate::backend::GroupBackup;
use crate::coordinator::dispatch::Dispatcher;
use crate::retry::RequestKind;

/// Freezes all groups at one instant, and returns the stream of each.
pub(crate) async fn backup(
    dispatcher: &Dispatcher,
    span: &Span,
    deadline: Deadline,
) -> Result<Vec<GroupBackup>, Error> {
    let active = dispatcher.ring.active_by(deadline).await?;

    // All groups, even if only one has keys of the span: others may have decided its transactions.
    let ready = active.groups.iter().map(|group| {
        let candidates = || group.candidates(RequestKind::LeaderRead);
        let dial = async |member, deadline| {
            dispatcher.connections.open(&group.target(&member), Lane::Backup, deadline).await
        };
        GroupBackup::prepare(span, deadline, &dispatcher.retries, candidates, dial)
    });

    // If the time is up, any group may fail first, so name those that are down.
    let ready = try_join_all(ready).await.map_err(|error| match (error, active.leaderless()) {
        (Error::Unavailable { .. }, Some(reason)) => Error::unavailable(reason),
        (error, _) => error,
    })?;
    let groups = GroupBackup::start(ready, deadline).await?;

    // All snapshots must agree with the ring on who owns what. A key that has moved between two
    // snapshots would be in both, or in neither.
    let owner_since: Vec<Index> = groups.iter().map(|group| group.start.owner_since).collect();
    if active.owner_since(&Span::default()) != Some(owner_since) {
        dispatcher.ring.doubt(&active);
        return Err(Error::unavailable("the ring is changing; try again"));
    }
    Ok(groups)
}
