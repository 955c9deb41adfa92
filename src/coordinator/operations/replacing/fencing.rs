//! Takes lost groups out of the ring, and puts their replacements in. These own nothing yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use keyspace::redis::names;
use sagedb_base::limits::ROUTE_PAUSE_MAX;
use sagedb_base::metadata::{ClusterMetadata, MetadataKind};
use sagedb_base::runtime::join_all;
use sagedb_protocol::backup::version_base;
use sagedb_protocol::command::Action;
use sagedb_protocol::cross_shard::{Decision, TxnId};
use sagedb_protocol::moves::replacement::{Findings, INQUIRED_TXNS_MAX, Inquiry, ReplaceStep};
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::replace::{EndedTxn, SourceFacts};
use sagedb_types::item::Version;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::ring::topology::{Claim, EPOCHS_PER_LOSS, Topology};

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::metadata;
use crate::coordinator::operations::replacing::groups::Participants;
use crate::coordinator::operations::replacing::{inquire, propose, propose_action};
use crate::retry::call::ReadMetadata;
use crate::store::outcomes::Outcomes;

/// Fences the lost groups, ends their transactions, and publishes the new ring. Returns those
/// transactions, and the undecided ones of the source.
pub(super) async fn fence(
    dispatcher: &Dispatcher,
    groups: &Participants,
    source: &SourceFacts,
    deadline: Deadline,
) -> Result<Vec<EndedTxn>, Error> {
    let Participants { topology, remaining, waiting, lost, .. } = groups;
    if waiting.is_empty() {
        return Ok(Vec::new());
    }

    let inquiry = Inquiry { wants_version: true, ..Inquiry::default() };
    let findings = inquire(dispatcher, remaining, &inquiry, deadline).await?;
    let version_base = new_version_base(groups, &findings, source);
    let step = ReplaceStep::Fence { lost: lost.clone(), version_base };
    for group in remaining.iter().chain(waiting.iter().map(|new| &new.view)) {
        propose(dispatcher, group, step.clone(), deadline).await?;
    }

    // From here on, no group accepts another topology that lists a lost one. But one may have come
    // just before the fence, and have groups that are not fenced.
    let findings = inquire(dispatcher, remaining, &Inquiry::default(), deadline).await?;
    if findings.iter().any(|found| found.epoch > topology.epoch) {
        return Err(Error::unavailable("the ring has just changed; try again"));
    }
    let ended = end_txns(dispatcher, groups, &findings, source, deadline).await?;

    for new in waiting {
        let topology = Box::new(topology.clone());
        let step = ReplaceStep::Join { topology, replaces: new.replaces.clone() };
        propose(dispatcher, &new.view, step, deadline).await?;
    }
    if let Some(next) = &groups.next {
        copy_metadata(dispatcher, groups, deadline).await?;
        publish(dispatcher, groups, next, deadline).await?;
    }
    Ok(ended)
}

/// A version above all that a lost group can have issued.
fn new_version_base(groups: &Participants, findings: &[Findings], source: &SourceFacts) -> Version {
    let mut highest = source.highest_version;
    let mut chosen = None;
    for Findings { replacements, highest_version, .. } in findings {
        if replacements.fenced == groups.lost {
            chosen = chosen.max(Some(replacements.version_base));
        } else {
            // The lost group may itself be a replacement, which has started at the earlier base.
            highest = highest.max(replacements.version_base).max(*highest_version);
        }
    }

    // An interrupted command has chosen the base already, but perhaps for another source.
    let chosen = chosen.filter(|chosen| *chosen > highest);
    chosen.unwrap_or_else(|| version_base(SystemClock.now_ms(), highest))
}

/// Ends the transactions that the remaining groups have prepared for a lost one to decide.
async fn end_txns(
    dispatcher: &Dispatcher,
    groups: &Participants,
    findings: &[Findings],
    source: &SourceFacts,
    deadline: Deadline,
) -> Result<Vec<EndedTxn>, Error> {
    let mut in_doubt = Vec::new();
    let mut keys: BTreeMap<TxnId, Vec<String>> = BTreeMap::new();
    for (group, found) in groups.remaining.iter().zip(findings) {
        for open in found.prepared.iter().filter(|open| groups.lost.contains(&open.txn.decides)) {
            in_doubt.push((group, open.txn));
            keys.entry(open.txn).or_default().extend(open.keys.iter().map(names::show));
        }
    }

    // Collect the evidence of the source and of the groups' logs.
    let wanted = keys.keys().chain(&source.undecided).take(INQUIRED_TXNS_MAX);
    let inquiry = Inquiry { txns: wanted.copied().collect(), wants_version: false };
    let mut outcomes = Outcomes::default();
    for txn in &source.committed {
        outcomes.add(*txn, Decision::Commit);
    }
    for found in inquire(dispatcher, &groups.remaining, &inquiry, deadline).await? {
        for (txn, decision) in found.outcomes {
            outcomes.add(txn, decision);
        }
    }

    let mut ended = Vec::new();
    for id in keys.keys().chain(&source.undecided).copied().collect::<BTreeSet<_>>() {
        let commits = outcomes.commits(&id);
        let keys = keys.remove(&id).unwrap_or_default();
        // The command may be killed before it has printed them.
        if !commits && !keys.is_empty() {
            tracing::warn!(?keys, "aborting a transaction whose deciding shard is lost");
        }
        ended.push(EndedTxn { id, commits, keys });
    }

    let finished = in_doubt.into_iter().map(|(group, txn)| {
        let decision = if outcomes.commits(&txn) { Decision::Commit } else { Decision::Abort };
        propose(dispatcher, group, ReplaceStep::Finish { txn, decision }, deadline)
    });
    join_all(finished).await.into_iter().collect::<Result<Vec<_>, _>>()?;
    Ok(ended)
}

/// Gives the replacements the newest users, settings and indexes of the remaining groups.
async fn copy_metadata(
    dispatcher: &Dispatcher,
    groups: &Participants,
    deadline: Deadline,
) -> Result<(), Error> {
    for kind in [MetadataKind::Users, MetadataKind::Settings, MetadataKind::Catalog] {
        let mut newest = ClusterMetadata::default();
        for group in &groups.remaining {
            let consistency = Consistency::Linearizable;
            let read = ReadMetadata { kind, known: newest.version, consistency };
            newest = dispatcher.send(group, &read, deadline).await?.unwrap_or(newest);
        }
        if newest.is_initial() {
            continue;
        }

        // Nodes may have cached a version that only the lost home group had.
        if groups.lost.contains(&groups.topology.home) {
            newest.version += EPOCHS_PER_LOSS;
        }
        for new in &groups.waiting {
            metadata::copy(dispatcher, kind, &newest, &new.view, deadline).await?;
        }
    }
    Ok(())
}

/// Gives all groups the new topology, and waits until this coordinator serves it. The first
/// remaining group decides between concurrent commands, because it keeps the first one of an epoch.
async fn publish(
    dispatcher: &Dispatcher,
    groups: &Participants,
    next: &Topology,
    deadline: Deadline,
) -> Result<(), Error> {
    let claim = Claim { topology: next.clone(), owned: Vec::new(), owner_since: 0 };
    let new_groups = groups.waiting.iter().map(|new| &new.view);
    let all: Vec<&Arc<GroupView>> = groups.remaining.iter().chain(new_groups).collect();
    for group in all {
        propose_action(dispatcher, group, Action::Claim(Box::new(claim.clone())), deadline).await?;
    }
    tracing::warn!(epoch = next.epoch, "replaced lost shards in the ring");

    let mut ring = dispatcher.ring.active()?;
    while ring.topology.epoch < next.epoch {
        ring = dispatcher.ring.refresh(&ring, ROUTE_PAUSE_MAX, deadline).await?;
    }
    Ok(())
}
