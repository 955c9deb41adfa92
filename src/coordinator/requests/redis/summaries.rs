//! Answers *summaries* of a database, `DBSIZE` and `RANDOMKEY`, like other local reads.
//!
//! A summary is never sent to an executor. While many keys expire, counting takes long, and would
//! hold up all writes. With several groups, a transaction would even list all keys.

use keyspace::command::Flag;
use keyspace::redis::error::Abort;
use sagedb_protocol::redis::{Unit, UnitResult};
use sagedb_types::kv::consistency::Consistency;

use crate::backend::Origin;
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::ring_snapshot::RingSnapshot;

/// The most summaries that are read together.
const SUMMARIES_MAX: usize = 64;

#[inline]
pub(super) fn is_summary(unit: &Unit) -> bool {
    let Unit::Call(call) = unit else { return false };
    call.args.command().is_some_and(|command| command.has(Flag::Summary))
}

/// Answers the summaries at the start of `units`, if this process leads the only group. Otherwise
/// the first gets [`Abort::ForeignSpan`], and the caller must scan each group.
pub(super) async fn read(
    dispatcher: &Dispatcher,
    ring: &RingSnapshot,
    Origin { client, deadline, .. }: Origin<'_>,
    units: &[Unit],
) -> Vec<Option<UnitResult>> {
    let count = units.iter().take(SUMMARIES_MAX).take_while(|unit| is_summary(unit)).count();
    let summaries = &units[..count];

    if let [only] = &ring.groups[..]
        && let Some(replica) = dispatcher.connections.replica(only.id)
        && replica.counts_quickly()
        && let Some(Ok(replies)) =
            replica.query_locally(client, summaries, Consistency::Linearizable, deadline).await
    {
        return replies.into_iter().map(Ok).map(Some).collect();
    }
    vec![Some(Err(Abort::ForeignSpan(Box::default()).into()))]
}
