//! Moves the lost ranges to the replacements, one group after the other.
//!
//! A group first gets the keys that remaining groups have handed over to a lost one, and still
//! have. Its last move has all other ranges, and the client sends their keys.

use std::sync::Arc;

use sagedb_base::limits::ROUTE_PAUSE_MAX;
use sagedb_base::runtime;
use sagedb_protocol::moves::replacement::{Findings, ReplaceStep, lost_ranges, moves_to_lost};
use sagedb_protocol::moves::{MoveStep, Ranges};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::replace::{KeyRanges, ReplaceBody};
use sagedb_types::kv::write::MoveId;
use sagedb_types::ring::ranges::intersection;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::operations::replacing::{holdings, inquire_at_once, propose};
use crate::coordinator::operations::transfer::transfer_handed_over;

/// Completes the move whose keys are `restored`, and then takes the next step. The source has newer
/// keys than the groups that handed them over in its `completed_moves`.
pub(super) async fn advance(
    dispatcher: &Arc<Dispatcher>,
    completed_moves: &[MoveId],
    restored: Option<MoveId>,
    deadline: Deadline,
) -> Result<ReplaceBody, Error> {
    let ring = dispatcher.ring.active_by(deadline).await?;
    let waiting = |reason: String| Ok(ReplaceBody::Waiting { reason });

    if let Some(MoveId { target, started }) = restored {
        let target =
            ring.group(target).ok_or_else(|| Error::unavailable("the ring has changed"))?;
        propose(dispatcher, target, ReplaceStep::Complete { started }, deadline).await?;
        dispatcher.ring.refresh(&ring, ROUTE_PAUSE_MAX, deadline).await?;
    }

    let findings = inquire_at_once(dispatcher, &ring.groups, deadline).await?;
    if findings.iter().any(|found| found.epoch > ring.topology.epoch) {
        dispatcher.ring.doubt(&ring);
        return waiting("the ring has changed".into());
    }

    let is_restoring = |found: &Findings| found.replacements.is_restoring;
    let Some(number) = findings.iter().position(is_restoring) else { return Ok(ReplaceBody::Done) };
    let target = &ring.groups[number];
    let Findings { holdings: own, replacements, .. } = &findings[number];
    let name = &target.name;

    // End what an earlier request has begun.
    if let Some(copy) = &own.moves.incoming {
        if let Some(source) = ring.group(copy.source) {
            return waiting(format!("{name} has copied {} keys from {}", copy.keys, source.name));
        }
        let abandon = MoveStep::Abandon { started: copy.started };
        propose(dispatcher, target, ReplaceStep::Move(abandon), deadline).await?;
        return waiting(format!("{name} discards the keys of an interrupted attempt"));
    }
    if !own.moves.to_delete.0.is_empty() {
        return waiting(format!("{name} discards the keys of an interrupted attempt"));
    }

    // The last replacement also takes what was yet to move from a lost group to a remaining one.
    let holdings = holdings(&findings);
    let mut ranges = lost_ranges(&holdings);
    if findings[number + 1..].iter().any(is_restoring) {
        ranges = intersection(&ranges, &ring.planned.ranges_of(number));
    }
    let partitioner = ring.topology.partitioner.clone();

    for (source, handed) in moves_to_lost(&holdings) {
        let id = MoveId { target: handed.target, started: handed.started };
        let kept = intersection(&ranges, &handed.ranges.0);
        if let Some(source) = ring.group(source)
            && !kept.is_empty()
            && !completed_moves.contains(&id)
        {
            // The copy may take longer than a request.
            let keys = KeyRanges { partitioner, ranges: kept };
            let groups = [source, target].map(Arc::clone);
            runtime::spawn(transfer_handed_over(
                Arc::clone(dispatcher),
                groups,
                handed.clone(),
                keys,
            ));
            return waiting(format!("{name} copies keys from {}", source.name));
        }
    }

    let source = replacements.fenced.last().copied().unwrap_or_default();
    let begin = MoveStep::Begin { source, ranges: Ranges(ranges.clone()) };
    let started = propose(dispatcher, target, ReplaceStep::Move(begin), deadline).await?;
    let moving = MoveId { target: target.id, started };
    Ok(ReplaceBody::Restore { moving, keys: KeyRanges { partitioner, ranges } })
}
