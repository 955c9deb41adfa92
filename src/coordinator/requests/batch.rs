//! Batches: sends each group its operations in parallel, one request per group. If a group fails,
//! only the operations on its keys fail.

use std::sync::Arc;

use futures::future::join_all;
use sagedb_base::limits::TXN_READ_BYTES_MAX;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{Batched, BatchedOp, WriteRequest, Written};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::txn::{Op, OpError, OpResult, Txn};
use sagedb_types::kv::write_id::WriteId;

use crate::backend::Kv;
use crate::coordinator::Coordinator;

/// Sends each group a request with its operations.
pub(crate) async fn batch(
    coordinator: &Coordinator,
    ops: Vec<Op>,
    write_id: Option<WriteId>,
    deadline: Deadline,
) -> Result<Batched, Error> {
    let mut results = Vec::new();
    results.resize_with(ops.len(), || None);

    // The last position of each group, because a group may be asked twice.
    let mut positions: SmallMap<Arc<str>, Index> = SmallMap::new();
    let mut record_position = |at: &GroupIndex| {
        let last = positions.entry(Arc::clone(&at.group)).or_default();
        *last = at.index.max(*last);
    };

    // The remaining operations, with their numbers.
    let mut left: Vec<(usize, Op)> = ops.into_iter().enumerate().collect();
    while !left.is_empty() {
        let active = coordinator.dispatcher.ring.active_by(deadline).await?;
        let mut by_group: SmallMap<GroupId, (Vec<usize>, Vec<Op>)> = SmallMap::new();
        let share = left.len().div_ceil(active.groups.len());
        for (number, op) in left.drain(..) {
            let group = active.owner(op.key()).id;
            let (numbers, ops) = by_group
                .entry(group)
                .or_insert_with(|| (Vec::with_capacity(share), Vec::with_capacity(share)));
            numbers.push(number);
            ops.push(op);
        }

        let calls = by_group.into_values().map(|(numbers, ops)| {
            let ops: Arc<[Op]> = ops.into();
            let write = ClientWrite::Txn(Txn::Batch { ops: Arc::clone(&ops) });
            let request = WriteRequest { write, write_id: write_id.clone() };
            async move { (numbers, ops, coordinator.write(&request, deadline).await) }
        });

        for (numbers, ops, result) in join_all(calls).await {
            match result.and_then(Written::typed) {
                Ok(Written { at, ts, output: outcome, acks }) => {
                    record_position(&at);
                    let ops = BatchedOp::split(outcome, ts, acks);
                    for (number, done) in numbers.into_iter().zip(ops) {
                        results[number] = Some(Ok(done));
                    }
                }
                // The keys belong to several groups now, so nothing was executed.
                Err(Error::CrossShard) if !deadline.has_passed() => {
                    left.extend(numbers.into_iter().zip(ops.iter().cloned()));
                }
                Err(error) => {
                    if let Some(at) = error.position() {
                        record_position(at);
                    }
                    for number in numbers {
                        results[number] = Some(Err(error.clone()));
                    }
                }
            }
        }
    }

    let unanswered = || Err(Error::outcome_unknown("the shard returned no result"));
    let mut results: Vec<_> =
        results.into_iter().map(|result| result.unwrap_or_else(unanswered)).collect();

    // Each group has limited the values that it returns. This limits all of them together.
    let mut budget = TXN_READ_BYTES_MAX;
    for done in results.iter_mut().flatten() {
        let Some(item) = done.result.item() else { continue };
        match budget.checked_sub(item.value.data.len()) {
            Some(left) => budget = left,
            None => done.result = OpResult::Failed(OpError::TooLong),
        }
    }

    let at = positions.into_iter().map(|(group, index)| GroupIndex { group, index });
    Ok(Batched { at: at.collect(), results })
}
