//! Decides which leader moves next. A leader stays, unless one of these holds:
//!
//! 1. It is outside the preferred zones.
//! 2. Its node leads at least two more groups than the node of another voter. The home group never
//!    moves for this reason, because clients of Sentinel follow its leader.
//!
//! The successor is fit, up to date, and in a preferred zone. Without such a voter, the leader
//! stays.
//!
//! The moves come to an end. Rule 1 reduces the number of leaders outside the zones, and no move
//! raises it: the successor must be in its own preferred zones, too, in case the nodes disagree.
//! Rule 2 reduces the sum of the squares of the numbers of groups that the nodes lead.

use std::collections::BTreeMap;
use std::fmt;

use sagedb_types::http::{ReplicaStatus, Role, is_in_zones};
use sagedb_types::ring::topology::Member;
use sagedb_types::url::node_of;

use crate::raft::replica::succession::LAG_MAX;

/// A node gives a group to one that leads at least this many fewer. With one fewer, the two would
/// only swap their numbers.
pub(super) const IMBALANCE_MIN: u32 = 2;

/// Some groups, and where their leaders are.
#[derive(Debug)]
pub(crate) struct Layout {
    /// Whether the leader of each group is known. If not, a handover may be in progress.
    pub(super) is_complete: bool,
    groups: Vec<Group>,
    /// The number of groups that each node leads, including groups that are not listed here.
    leads: BTreeMap<String, u32>,
}

#[derive(Debug)]
struct Group {
    name: String,
    is_in_ring: bool,
    is_home: bool,
    /// An index into `voters`.
    leader: usize,
    /// The voters that have responded, except those of SageDB 0.2.0, whose health is unknown.
    voters: Vec<Voter>,
}

#[derive(Debug)]
struct Voter {
    member: Member,
    zone: Option<String>,
    leader_zones: Vec<String>,
    /// Whether it is fit to lead, and has nearly the whole log.
    can_take_over: bool,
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

/// Why a leader moves. The greater reason goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Reason {
    Balance,
    Zone,
}

impl fmt::Display for Reason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Balance => "its node leads at least two more shards than another",
            Self::Zone => "it is outside the leader zones",
        })
    }
}

impl Layout {
    /// Takes the statuses of the replicas that have responded, for each group.
    pub(crate) fn new<'a>(groups: impl IntoIterator<Item = &'a [ReplicaStatus]>) -> Self {
        let mut layout = Self { is_complete: true, groups: Vec::new(), leads: BTreeMap::new() };
        for statuses in groups {
            for status in statuses {
                // The statuses of a node may differ in age. The maximum never hides a new leader.
                let leads = layout.leads.entry(node_of(&status.url).to_owned()).or_default();
                let reported = status.placement.as_ref().map_or(0, |own| own.node_leads);
                *leads = reported.max(*leads);
            }
            let term = statuses.iter().map(|status| status.term).max();
            let leads = |own: &&ReplicaStatus| own.role == Role::Leader && Some(own.term) == term;
            match statuses.iter().find(leads) {
                Some(leader) => layout.groups.extend(Group::new(leader, statuses)),
                None => layout.is_complete = false,
            }
        }
        layout
    }

    /// The most urgent move. It does not depend on the order of the groups and their statuses.
    pub(crate) fn next_move(&self) -> Option<Move> {
        let (group, successor, reason) = self.best()?;
        Some(self.groups[group].move_to(successor, reason))
    }

    /// The moves that will follow once all voters that respond can take over, in their order.
    pub(crate) fn forecast(mut self) -> Vec<Move> {
        for voter in self.groups.iter_mut().flat_map(|group| &mut group.voters) {
            voter.can_take_over = true;
        }
        let mut moves = Vec::new();
        while let Some((group, successor, reason)) = self.best() {
            let group = &mut self.groups[group];
            let next = group.move_to(successor, reason);
            group.leader = successor;
            if group.is_in_ring {
                let from = self.leads.entry(node_of(&next.from.url).to_owned()).or_default();
                *from = from.saturating_sub(1);
                let to = self.leads.entry(node_of(&next.to.url).to_owned()).or_default();
                *to = to.saturating_add(1);
            }
            moves.push(next);
        }
        moves
    }

    /// The indexes of the group that moves next and of its successor.
    fn best(&self) -> Option<(usize, usize, Reason)> {
        let moves = self.groups.iter().enumerate().flat_map(|(number, group)| {
            group.voters.iter().enumerate().filter_map(move |(successor, voter)| {
                let surplus = self.count(&group.voters[group.leader]) - self.count(voter);
                let reason = group.reason(voter, surplus)?;
                let urgency = (reason, surplus, &group.name, &voter.member.url);
                Some((urgency, (number, successor, reason)))
            })
        });
        moves.max().map(|(_, best)| best)
    }

    /// The number of groups that the node of a voter leads.
    fn count(&self, voter: &Voter) -> i64 {
        self.leads.get(node_of(&voter.member.url)).copied().map_or(0, i64::from)
    }
}

impl Group {
    /// `None` if the leader does not follow this rule, or is no voter any more.
    fn new(leader: &ReplicaStatus, statuses: &[ReplicaStatus]) -> Option<Self> {
        let last = leader.last_index.unwrap_or_default();
        let voters = leader.members.iter().filter(|member| member.voter).filter_map(|member| {
            let status = statuses.iter().find(|status| status.node == member.node)?;
            let placement = status.placement.as_ref()?;
            let lag = member.matched.map(|matched| last.saturating_sub(matched));
            Some(Voter {
                member: Member { node: status.node, url: status.url.clone() },
                zone: status.zone.clone(),
                leader_zones: placement.leader_zones.clone(),
                can_take_over: placement.fit && lag.is_some_and(|lag| lag <= LAG_MAX),
            })
        });
        let voters: Vec<Voter> = voters.collect();
        Some(Self {
            name: leader.name.clone()?,
            is_in_ring: leader.cluster.is_some(),
            is_home: leader.placement.as_ref()?.home,
            leader: voters.iter().position(|voter| voter.member.node == leader.node)?,
            voters,
        })
    }

    /// Why `successor` should take over, if it should. The leader's node leads `surplus` more
    /// groups than the successor's.
    fn reason(&self, successor: &Voter, surplus: i64) -> Option<Reason> {
        let leader = &self.voters[self.leader];
        let is_preferred = |voter: &Voter, by: &Voter| -> bool {
            is_in_zones(voter.zone.as_deref(), &by.leader_zones)
        };
        let is_eligible = successor.can_take_over
            && is_preferred(successor, leader)
            && is_preferred(successor, successor);
        if !is_eligible {
            return None;
        }
        if !is_preferred(leader, leader) {
            return Some(Reason::Zone);
        }
        let is_unbalanced = surplus >= i64::from(IMBALANCE_MIN);
        (is_unbalanced && self.is_in_ring && !self.is_home).then_some(Reason::Balance)
    }

    fn move_to(&self, successor: usize, reason: Reason) -> Move {
        Move {
            group: self.name.clone(),
            from: self.voters[self.leader].member.clone(),
            to: self.voters[successor].member.clone(),
            reason,
        }
    }
}
