//! `/ring/replace`: replaces groups that have lost their majority for good.
//!
//! [`sagedb_protocol::moves::replacement`] has an example, and `docs/decisions/ring.md` the
//! reasons. A request computes its steps from what the groups report, so any coordinator can
//! continue after any failure:
//!
//! | request | module | effect |
//! |---|---|---|
//! | `check` | [`groups`] | finds the lost groups and their replacements, or refuses |
//! | `fence` | [`fencing`] | takes the lost groups out of the ring, and puts the new ones in |
//! | `copy` | [`copying`] | moves the lost ranges to the new groups |

mod copying;
mod fencing;
mod groups;

use std::sync::Arc;

use sagedb_base::runtime::join_all;
use sagedb_protocol::command::{Action, Outcome};
use sagedb_protocol::moves::replacement::{
    Findings, Holdings, Inquiry, ReplaceStep, lost_ranges, moves_to_lost,
};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::replace::{KeyRanges, NewShard, ReplaceBody, ReplacePlan, ReplaceRequest};
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::ring::ranges::difference;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::replacing::groups::Participants;
use crate::coordinator::ring::share;
use crate::retry::RequestKind;

/// Executes one step of a replacement.
pub(crate) async fn replace(
    dispatcher: &Arc<Dispatcher>,
    request: &ReplaceRequest,
    deadline: Deadline,
) -> Result<ReplaceBody, Error> {
    match request {
        ReplaceRequest::Check { shards } => {
            let groups = Participants::find(dispatcher, shards, deadline).await?;
            if groups.waiting.is_empty() {
                return Ok(ReplaceBody::Done);
            }
            plan(dispatcher, &groups, deadline).await.map(ReplaceBody::Plan)
        }
        ReplaceRequest::Fence { shards, source } => {
            let groups = Participants::find(dispatcher, shards, deadline).await?;
            let transactions = fencing::fence(dispatcher, &groups, source, deadline).await?;
            Ok(ReplaceBody::Fenced { transactions })
        }
        ReplaceRequest::Copy { completed_moves, restored } => {
            copying::advance(dispatcher, completed_moves, *restored, deadline).await
        }
    }
}

/// Describes a replacement, without changing anything.
async fn plan(
    dispatcher: &Dispatcher,
    groups: &Participants,
    deadline: Deadline,
) -> Result<ReplacePlan, Error> {
    let findings = inquire_at_once(dispatcher, &groups.remaining, deadline).await?;
    let holdings = holdings(&findings);
    let lost = lost_ranges(&holdings);

    let mut ranges = lost.clone();
    for (_, handed) in moves_to_lost(&holdings) {
        ranges = difference(&ranges, &handed.ranges.0);
    }

    let prepared = findings.iter().flat_map(|found| &found.prepared).map(|open| open.txn);
    let fenced_since = |group: &GroupId| {
        let records = findings.iter().map(|found| &found.replacements);
        let fences = records.filter(|record| record.fenced.contains(group));
        Some((*group, fences.map(|record| record.fenced_at).min()?))
    };
    let new_shard =
        |(name, urls): &(String, Vec<String>)| NewShard { name: name.clone(), urls: urls.clone() };
    let partitioner = groups.topology.partitioner.clone();
    let is_renamed = groups.waiting.iter().any(|new| *new.view.name != new.replaces);

    Ok(ReplacePlan {
        cluster: groups.topology.cluster,
        replacements: groups.named.iter().map(new_shard).collect(),
        lost: groups.lost.iter().copied().collect(),
        fenced: groups.lost.iter().filter_map(fenced_since).collect(),
        share: share(&lost),
        in_doubt: prepared.filter(|txn| groups.lost.contains(&txn.decides)).collect(),
        finalizes: false,
        // The tokens of virtual nodes follow from the name of their group.
        rebalances: is_renamed && partitioner.vnodes().is_some(),
        keys: KeyRanges { partitioner, ranges },
    })
}

/// The findings of each group, in their order.
async fn inquire(
    dispatcher: &Dispatcher,
    groups: &[Arc<GroupView>],
    inquiry: &Inquiry,
    deadline: Deadline,
) -> Result<Vec<Findings>, Error> {
    let asked = groups.iter().map(|group| dispatcher.send(group, inquiry, deadline));
    let found = join_all(asked).await.into_iter();
    found.map(|found| found.map(|found| *found).map_err(Error::not_applied)).collect()
}

/// Findings whose ranges were all true at one instant, although moves go on. If no ownership
/// changes between two rounds, it was the same throughout (Afek et al., "Atomic Snapshots of Shared
/// Memory", 1993).
async fn inquire_at_once(
    dispatcher: &Dispatcher,
    groups: &[Arc<GroupView>],
    deadline: Deadline,
) -> Result<Vec<Findings>, Error> {
    let owner_since = |found: &Findings| found.holdings.owner_since;
    let mut first = inquire(dispatcher, groups, &Inquiry::default(), deadline).await?;
    loop {
        let second = inquire(dispatcher, groups, &Inquiry::default(), deadline).await?;
        if first.iter().map(owner_since).eq(second.iter().map(owner_since)) {
            return Ok(second);
        }
        first = second;
    }
}

fn holdings(findings: &[Findings]) -> Vec<Holdings> {
    findings.iter().map(|found| found.holdings.clone()).collect()
}

/// Proposes a step, and returns its entry.
async fn propose(
    dispatcher: &Dispatcher,
    group: &GroupView,
    step: ReplaceStep,
    deadline: Deadline,
) -> Result<Index, Error> {
    propose_action(dispatcher, group, Action::Replace(step), deadline).await
}

/// Proposes an idempotent action, and returns its entry. A refusal means that the groups have
/// changed since they were asked, so the caller should start again.
async fn propose_action(
    dispatcher: &Dispatcher,
    group: &GroupView,
    action: Action,
    deadline: Deadline,
) -> Result<Index, Error> {
    let kind = RequestKind::IdempotentWrite;
    let proposed = dispatcher.propose(group, kind, &|| action.clone(), deadline).await;
    group.doubt();

    match proposed? {
        (index, Outcome::Done) => Ok(index),
        (_, other) => Err(Error::unavailable(format!(
            "shard {} has refused a step ({other:?}); another `sage ring replace` may be running",
            group.name
        ))),
    }
}
