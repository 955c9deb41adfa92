//! Lets the misplaced leaders of a node move one at a time.
//!
//! One replica of each node does this for all of them. While no leader there is misplaced, it sends
//! nothing. Otherwise it refreshes the health of all groups of the node. Nodes with the same groups
//! compute the same next move from that, and only the node that leads that group executes it.

use sagedb_base::runtime::join_all;
use tokio::time::sleep;

use crate::raft::leadership::TICK;
use crate::raft::leadership::placement::{Layout, Move};
use crate::raft::replica::Replica;

/// Runs for as long as the replica does.
pub(super) async fn run(replica: &Replica) {
    loop {
        sleep(TICK).await;
        if replica.siblings.is_first(replica) {
            move_one(&replica.siblings.running()).await;
        }
    }
}

/// Computes the next move of a leader, and executes it if that leader is one of `replicas`.
async fn move_one(replicas: &[Replica]) {
    let is_misplaced = |replica: &Replica| replica.group.leadership.stance().is_misplaced;
    if !replicas.iter().any(is_misplaced) || replicas.iter().any(holds_placement) {
        return;
    }
    let Some(Move { from, to, reason, .. }) = survey(replicas).await.next_move() else { return };

    // The survey took time, so check again that no replica holds the placement.
    if let Some(leader) = replicas.iter().find(|replica| replica.group.me == from)
        && !replicas.iter().any(holds_placement)
    {
        leader.group.leadership.hand_over(Some(to.node), reason).await;
    }
}

fn holds_placement(replica: &Replica) -> bool {
    let leadership = &replica.group.leadership;
    leadership.stance().holds_placement || leadership.is_retiring()
}

/// The layout of this node's groups, with the voters that respond now.
async fn survey(replicas: &[Replica]) -> Layout {
    // A group in a long outage must not block the others, nor must a replica that was removed.
    let had_leader = |replica: &&Replica| {
        let group = &replica.group;
        let silence = group.follower_staleness.silence();
        group.leader().is_some() || silence.is_some_and(|silence| silence < group.timing.stall())
    };
    let pings = replicas.iter().filter(had_leader).map(async |replica| {
        let voters = replica.group.voters();
        (replica, replica.group.ping_members(|node| voters.contains(&node)).await)
    });

    let mut layout = Layout::default();
    for (replica, responding) in join_all(pings).await {
        let Some(name) = replica.group_name() else { continue };
        let mut health = replica.health();
        health.others.retain(|voter| responding.contains(&voter.member.node));
        layout.add(&name, replica.is_home().is_some(), &health);
    }
    layout
}
