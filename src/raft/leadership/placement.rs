//! Decides which leader moves next. A leader stays, unless one of these holds:
//!
//! 1. It is outside the preferred zones.
//! 2. Its node leads at least two more groups than the node of another voter. The home group never
//!    moves for this reason, because Sentinel clients follow its leader.
//!
//! The successor is fit, up to date, in a preferred zone, and has the leader's search indexes.
//! Without such a voter, the leader stays.
//!
//! The moves come to an end. Rule 1 reduces the number of leaders outside the zones, and no move
//! raises it: the successor must be in its own preferred zones, too, in case the nodes disagree.
//! Rule 2 reduces the sum of the squares of the numbers of groups that the nodes lead.

use std::time::Duration;

use sagedb_protocol::peer::Pong;
use sagedb_types::http::{ReplicaStatus, Role};
use sagedb_types::ring::topology::Member;
use sagedb_types::url::node_of;

use crate::raft::leadership::events::Reason;
use crate::raft::leadership::health::{Contact, Health, MemberHealth};
use crate::raft::leadership::successor::{self, is_preferred};

/// A node gives a group to one that leads at least this many fewer. With one fewer, the two would
/// only swap their numbers.
const IMBALANCE_MIN: i64 = 2;

/// Some groups, and where their leaders are.
#[derive(Debug, Default)]
pub(crate) struct Layout {
    groups: Vec<Group>,
    /// Whether the leader of a group is unknown. A handover may be in progress.
    is_changing: bool,
}

#[derive(Debug)]
struct Group {
    name: String,
    is_in_ring: bool,
    is_balanced: bool,
    leader: Member,
    /// The voters that have responded.
    voters: Vec<MemberHealth>,
}

/// A handover of leadership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Move {
    /// The group's name.
    pub(crate) group: String,
    pub(crate) from: Member,
    pub(crate) to: Member,
    pub(crate) reason: Reason,
}

/// Why `voter` is better placed than `leader`, if it is.
pub(super) fn reason(
    leader: &MemberHealth,
    voter: &MemberHealth,
    is_balanced: bool,
) -> Option<Reason> {
    // The voter must be in a preferred zone by the leader's settings, and by its own.
    if !voter.responds() || !is_preferred(voter, leader) || !is_preferred(voter, voter) {
        return None;
    }

    if !is_preferred(leader, leader) {
        return Some(Reason::Zone);
    }
    if is_balanced && surplus(leader, voter) >= IMBALANCE_MIN {
        return Some(Reason::Balance);
    }
    None
}

/// How many more groups the node of `leader` leads than that of `voter`.
fn surplus(leader: &MemberHealth, voter: &MemberHealth) -> i64 {
    i64::from(leader.pong.node_leads) - i64::from(voter.pong.node_leads)
}

impl Layout {
    /// Takes the statuses of the replicas that have responded, for each group.
    pub(crate) fn new<'a>(groups: impl IntoIterator<Item = &'a [ReplicaStatus]>) -> Self {
        let mut layout = Self::default();
        for statuses in groups {
            // A deposed leader may still claim to lead, so only the newest term counts.
            let term = statuses.iter().map(|status| status.term).max();
            let leads =
                |status: &&ReplicaStatus| status.role == Role::Leader && Some(status.term) == term;
            match statuses.iter().find(leads) {
                Some(leader) => layout.groups.extend(Group::new(leader, statuses)),
                None => layout.is_changing = true,
            }
        }
        layout
    }

    /// Adds a group as one of its replicas sees it.
    pub(crate) fn add(&mut self, name: &str, is_in_ring: bool, health: &Health) {
        // The leader counts only if its own report confirms that it leads.
        let leader = health.raft.leader().and_then(|leader| health.of(leader.node));
        let confirms = |leader: &&MemberHealth| leader.pong.leader == Some(leader.member.node);
        let Some(leader) = leader.filter(confirms) else {
            self.is_changing = true;
            return;
        };

        let is_voter = |voter: &&MemberHealth| {
            health.voters.iter().all(|set| set.contains(&voter.member.node))
        };
        let voters = health.all().filter(is_voter);
        self.groups.push(Group {
            name: name.to_owned(),
            is_in_ring,
            is_balanced: health.raft.is_balanced,
            leader: leader.member.clone(),
            voters: voters
                .map(|voter| reported(voter.member.clone(), voter.pong.clone()))
                .collect(),
        });
    }

    /// The most urgent move, unless a leader is changing. It does not depend on the order of the
    /// groups and their voters.
    pub(crate) fn next_move(&self) -> Option<Move> {
        if self.is_changing {
            return None;
        }
        self.most_urgent()
    }

    /// The moves that will follow once all voters that respond are fit, in their order.
    pub(crate) fn forecast(mut self) -> Vec<Move> {
        for voter in self.voters_mut() {
            voter.pong.fit = true;
        }

        let mut moves = Vec::new();
        while let Some(next) = self.most_urgent() {
            // The reports of one node may disagree with each other, so moves could repeat.
            if moves.contains(&next) {
                break;
            }
            self.apply(&next);
            moves.push(next);
        }
        moves
    }

    fn most_urgent(&self) -> Option<Move> {
        let moves = self.groups.iter().filter_map(Group::next_move);
        let best = moves.max_by_key(|(next, surplus)| (next.reason, *surplus, next.group.clone()));
        best.map(|(next, _)| next)
    }

    /// Changes the layout as if the move had happened.
    fn apply(&mut self, next: &Move) {
        let group = self.groups.iter_mut().find(|group| group.name == next.group);
        let group = group.expect("the move is from this layout");
        group.leader = next.to.clone();

        // Only groups in the ring count towards the number of groups that a node leads.
        if !group.is_in_ring {
            return;
        }

        for MemberHealth { member, pong, .. } in self.voters_mut() {
            if node_of(&member.url) == node_of(&next.from.url) {
                pong.node_leads = pong.node_leads.saturating_sub(1);
            } else if node_of(&member.url) == node_of(&next.to.url) {
                pong.node_leads = pong.node_leads.saturating_add(1);
            }
        }
    }

    fn voters_mut(&mut self) -> impl Iterator<Item = &mut MemberHealth> {
        self.groups.iter_mut().flat_map(|group| &mut group.voters)
    }
}

impl Group {
    /// Returns `None` if the leader reports no name or no placement. Such a leader is never moved.
    fn new(leader: &ReplicaStatus, statuses: &[ReplicaStatus]) -> Option<Self> {
        let member = |status: &ReplicaStatus| Member { node: status.node, url: status.url.clone() };
        let is_voter = |status: &&ReplicaStatus| {
            leader.members.iter().any(|member| member.node == status.node && member.voter)
        };

        let is_in_ring = leader.cluster.is_some();
        let voters = statuses.iter().filter(is_voter);
        Some(Self {
            name: leader.name.clone()?,
            is_in_ring,
            is_balanced: !leader.placement.as_ref()?.home && is_in_ring,
            leader: member(leader),
            voters: voters.map(|status| reported(member(status), status.into())).collect(),
        })
    }

    /// The group's move, with the [`surplus`] of its leader.
    fn next_move(&self) -> Option<(Move, i64)> {
        let leader = self.voters.iter().find(|voter| voter.member == self.leader)?;
        let reason = |voter: &MemberHealth| reason(leader, voter, self.is_balanced);
        let is_able = |voter: &&MemberHealth| {
            voter.pong.fit && voter.pong.indexes.rank() >= leader.pong.indexes.rank()
        };
        let better = self.voters.iter().filter(is_able).filter(|voter| reason(voter).is_some());
        let successor = successor::pick(leader, better)?;

        let next = Move {
            group: self.name.clone(),
            from: leader.member.clone(),
            to: successor.member.clone(),
            reason: reason(successor)?,
        };
        Some((next, surplus(leader, successor)))
    }
}

/// A voter by its own report alone, so that all nodes judge it alike.
fn reported(member: Member, pong: Pong) -> MemberHealth {
    MemberHealth { member, contact: Contact::Responds, pong, distance: Duration::ZERO, lag: None }
}
