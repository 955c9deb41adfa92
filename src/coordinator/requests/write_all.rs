//! Writes that concern whole groups: deletes all keys of a span, in all groups at once.
//!
//! Each log entry deletes a limited number of keys, so the deletion is not atomic. Each step has a
//! write id, which makes it idempotent. If a step fails after keys were deleted, the outcome is
//! unknown, and the client can safely retry the request.
//!
//! The deletion passes each key once, so that it deletes no key twice. Suppose that north has come
//! as far as `m`, and then hands ranges to south, which is done. South continues at `m`, but only
//! in those ranges.

use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::future::join_all;
use sagedb_base::limits::ROUTE_PAUSE_MAX;
use sagedb_base::presence;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{WriteRequest, Written};
use sagedb_protocol::moves::Ranges;
use sagedb_protocol::output::SpanProgress;
use sagedb_protocol::versions::ATOMIC_FLUSHES;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Error, WriteOutcome};
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::scan::{Deleted, Span};
use sagedb_types::ring::hash::{HashRange, Token};
use sagedb_types::ring::ranges::{are_same, intersection};

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::ring_snapshot::{Owner, RingSnapshot};

/// A range that ends where it begins is the whole ring.
const WHOLE_RING: HashRange = HashRange { after: Token(0), upto: Token(0) };

/// The deletion of a span.
struct Deletion<'a> {
    dispatcher: &'a Dispatcher,
    span: &'a Span,
    limit: u32,
    /// What is left of the span in each set of ranges.
    pending: Vec<(Vec<HashRange>, Span)>,
    keys: AtomicU64,
    /// The last entry of each group that has completed some ranges.
    at: Vec<GroupIndex>,
}

/// Executes a write in all groups that it concerns.
pub(crate) async fn write_all(
    dispatcher: &Dispatcher,
    write: &ClientWrite,
    deadline: Deadline,
) -> Result<Deleted, Error> {
    let ring = dispatcher.ring.active_by(deadline).await?;
    let keys = AtomicU64::new(0);
    let ClientWrite::DeleteSpan { span, limit, .. } = write else {
        let send =
            async |group| write_in(dispatcher, group, &mut write.clone(), &keys, deadline).await;
        let results = join_all(ring.groups.iter().map(|group| send(group))).await;
        let (at, errors): (Vec<_>, Vec<_>) = results.into_iter().partition(Result::is_ok);
        return match worst(errors.into_iter().filter_map(Result::err)) {
            None => Ok(Deleted { at: at.into_iter().flatten().collect(), keys: 0 }),
            Some(error) => Err(error),
        };
    };

    let pending = vec![(vec![WHOLE_RING], span.clone())];
    let mut deletion = Deletion { dispatcher, span, limit: *limit, pending, keys, at: Vec::new() };
    match (deletion.complete(ring, deadline).await, deletion.keys.into_inner()) {
        (Ok(()), keys) => Ok(Deleted { at: deletion.at, keys }),
        (Err(error), 0) => Err(error),
        (Err(error), keys) => Err(error.after(&format!("{keys} keys were deleted"))),
    }
}

impl Deletion<'_> {
    /// Deletes what is pending, and follows the ranges that move meanwhile.
    async fn complete(
        &mut self,
        mut ring: Arc<RingSnapshot>,
        deadline: Deadline,
    ) -> Result<(), Error> {
        // A Redis client already waits a minute for moves to end. Transfers don't prolong that.
        let settled_by = if deadline.is_soft() { deadline.fixed() } else { deadline };
        loop {
            if let Some(owners) = ring.owners_of(self.span) {
                self.delete_in(&owners, deadline).await?;
            }
            if self.pending.is_empty() {
                return Ok(());
            }
            ring = self.dispatcher.ring.refresh(&ring, ROUTE_PAUSE_MAX, settled_by).await?;
        }
    }

    /// Lets each group delete what is pending in its ranges. If those have changed, the rest stays
    /// pending.
    async fn delete_in(&mut self, owners: &[Owner<'_>], deadline: Deadline) -> Result<(), Error> {
        let mut shares = Vec::new();
        for (pending, span) in mem::take(&mut self.pending) {
            for Owner { group, since, ranges } in owners {
                // A group without ranges is asked, too, because a watch needs its position.
                let own = intersection(&pending, ranges);
                let is_whole = are_same(&own, ranges);
                if is_whole || !own.is_empty() {
                    let (limit, owner_since) = (self.limit, Some(*since));
                    let write = ClientWrite::DeleteSpan { span: span.clone(), limit, owner_since };
                    let only = if is_whole { None } else { Some(Ranges(own.clone())) };
                    let is_new = group.level() >= ATOMIC_FLUSHES;
                    shares.push((group, own, if is_new { write.forward(only) } else { write }));
                }
            }
        }

        // Waits for all groups, so that nothing is deleted after the response.
        let sent = shares
            .iter_mut()
            .map(|(group, _, write)| write_in(self.dispatcher, group, write, &self.keys, deadline));
        let results = join_all(sent).await;

        let mut errors = Vec::new();
        for ((_, own, write), result) in shares.into_iter().zip(results) {
            match result {
                Ok(at) => match self.at.iter_mut().find(|known| known.group == at.group) {
                    Some(known) => known.index = known.index.max(at.index),
                    None => self.at.push(at),
                },
                Err(Error::WrongShard(_)) => {
                    self.pending.extend(write.deleted_span().map(|rest| (own, rest.clone())));
                }
                Err(error) => errors.push(error),
            }
        }
        worst(errors.into_iter()).map_or(Ok(()), Err)
    }
}

/// An unknown outcome of one group makes the whole outcome unknown.
fn worst(errors: impl Iterator<Item = Error>) -> Option<Error> {
    errors.max_by_key(|error| error.outcome() == WriteOutcome::Unknown)
}

/// Sends the write to one group until it has nothing left to do. Returns the last entry, and adds
/// the number of deleted keys to `deleted`. After a failure, `write` is the step that has failed.
pub(crate) async fn write_in(
    dispatcher: &Dispatcher,
    group: &GroupView,
    write: &mut ClientWrite,
    deleted: &AtomicU64,
    mut deadline: Deadline,
) -> Result<GroupIndex, Error> {
    loop {
        let request = WriteRequest { write: write.clone(), write_id: None };
        let Written { at, output, .. } =
            dispatcher.write_in(group, &request, deadline).await?.typed::<SpanProgress>()?;
        deleted.fetch_add(u64::from(output.keys), Ordering::Relaxed);
        if !write.advance(output) {
            return Ok(at);
        }
        presence::record_progress();

        // Each step may wait for a failover, as any command may.
        if deadline.is_soft() {
            deadline = deadline.restarted();
        }
    }
}
