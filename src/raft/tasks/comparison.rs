//! Divergence detection: compares this replica's state with the other replicas, and quarantines
//! this replica if a majority finds its state to be wrong.
//!
//! Once a second, if there is a new checkpoint, the replica sends its checkpoints to every member
//! and gets theirs: at most two kilobytes each way. Both sides compare, so both learn of a
//! difference even if one of them exits right after. At each index, the state that a majority of
//! all voters has is the right one. A replica with another state quarantines **itself**, never
//! another replica. Without a majority no replica is quarantined; the difference is logged as an
//! error and shown in `/status`.
//!
//! A quarantined replica serves nothing any more. Before anything else, it records that in its data
//! directory, so that a restart does not bring it back. Its process then lets it rejoin as a new
//! member, like a replica with corrupt data (`raft::membership::rejoin`). See
//! `docs/decisions/replication.md`.

use std::sync::Arc;
use std::time::Duration;

use sagedb_base::runtime::join_all;
use sagedb_base::small::SmallMap;
use sagedb_protocol::peer::{Checkpoint, Checkpoints, Request, Response};
use sagedb_rpc::{Caller, RpcTarget};
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::NodeId;
use sagedb_types::ring::topology::Member;
use tokio::time::MissedTickBehavior;

use crate::raft::replica::group::RaftGroup;
use crate::raft::shared::checkpoints::{Difference, judge_replica};
use crate::raft::shared::comparison::DivergenceCheck;
use crate::raft::shared::storage::ReplicaStorage;
use crate::store::datadir;
use crate::store::threads::on_thread;

/// The interval at which a replica compares new checkpoints with the other replicas.
const COMPARE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout of one such comparison.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(1);

/// Compares for as long as the replica runs, or until it is quarantined.
pub(crate) async fn run(
    group: Arc<RaftGroup>,
    comparison: Arc<DivergenceCheck>,
    storage: Arc<ReplicaStorage>,
) {
    let mut ticks = tokio::time::interval(COMPARE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut callers = SmallMap::new();
    // The newest checkpoint that all other members had, too, and these members.
    let mut last_agreed: Option<(Checkpoint, Vec<Member>)> = None;

    loop {
        ticks.tick().await;
        let mut members = group.members();
        comparison.retain_members(&members);
        members.retain(|member| member.node != group.me.node);

        // Skip the exchange if the same members have already agreed on the newest checkpoint.
        let mine = comparison.checkpoints.get();
        let Some(newest) = mine.taken.last() else { continue };
        if last_agreed.as_ref().is_some_and(|(at, with)| at == newest && *with == members) {
            continue;
        }

        let answers = exchange_checkpoints(&group, &mine, &members, &mut callers).await;
        let agrees = |member: &Member| {
            answers.get(&member.node).is_some_and(|theirs| theirs.taken.contains(newest))
        };
        last_agreed = if members.iter().all(agrees) { Some((*newest, members)) } else { None };

        // Read again: the answers may include checkpoints that this replica has taken meanwhile.
        let mine = comparison.checkpoints.get();
        for (node, theirs) in &answers {
            comparison.compare(*node, &mine, theirs);
        }

        let verdict = judge_replica(group.me.node, &mine, &answers, &group.voter_sets());
        comparison.agree(verdict.agreed);
        if let Some(found) = verdict.wrong {
            return quarantine(group.me.node, &found, &comparison, &storage).await;
        }
    }
}

/// Sends the checkpoints of this replica to the other members, and returns theirs.
async fn exchange_checkpoints(
    group: &RaftGroup,
    mine: &Checkpoints,
    members: &[Member],
    callers: &mut SmallMap<Member, Caller>,
) -> SmallMap<NodeId, Checkpoints> {
    // Keep one caller for each current member.
    callers.retain(|member, _| members.contains(member));
    for member in members {
        let open = || {
            let url = member.url.clone();
            let node = Some(member.node);
            Caller::new(group.dialer.clone(), RpcTarget { url, node, group: group.id() })
        };
        callers.entry(member.clone()).or_insert_with(open);
    }

    let request = Request::Compare(mine.clone());
    let asked = callers.iter().map(async |(member, caller)| {
        match caller.call(&request, Deadline::after(COMPARE_TIMEOUT)).await {
            Ok(Response::Compared(theirs)) => Some((member.node, theirs)),
            reply => {
                tracing::debug!(node = %member.node, ?reply, "no checkpoints");
                None
            }
        }
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// Permanently quarantines the replica `node`, which is this one.
pub(crate) async fn quarantine(
    node: NodeId,
    found: &Difference,
    comparison: &DivergenceCheck,
    storage: &ReplicaStorage,
) {
    let reason = format!("a majority of the voters has another state: {found}");
    if comparison.quarantined_for.set(reason.clone()).is_err() {
        return;
    }

    tracing::error!(
        %node,
        index = found.mine.id.index,
        mine = %found.mine.hash,
        theirs = %found.theirs.hash,
        "THIS REPLICA IS WRONG: {reason}; it stops serving and rejoins as a new member"
    );

    // Until the reason is on disk, a restart would bring this replica back.
    while let Err(error) = record_quarantined(storage, reason.clone()).await {
        tracing::error!(%error, "can't record that this replica is quarantined; retrying");
        tokio::time::sleep(COMPARE_INTERVAL).await;
    }
    comparison.quarantined.cancel();
}

async fn record_quarantined(storage: &ReplicaStorage, reason: String) -> Result<(), String> {
    let Some(path) = storage.path() else { return Ok(()) };
    let recorded = on_thread(move || datadir::quarantine(&path, &reason)).await;
    recorded.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}
