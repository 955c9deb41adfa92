//! The ring that the coordinator serves: which group owns which keys, as far as the groups have
//! reported it.
//!
//! A [`RingSnapshot`] has two rings. The planned one follows from the topology, and says what each
//! group *should* own. The other follows from the groups' reports, and routes requests. The two
//! differ until all keys have moved.
//!
//! When a group reports something newer, discovery builds a new snapshot. A request may still use
//! an old one. That only costs time, because a group refuses the keys that it doesn't own.

use std::sync::Arc;

use keyspace::redis::names;
use sagedb_base::small::SmallMap;
use sagedb_protocol::peer::Identity;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::statistics::ClusterNode;
use sagedb_types::ring::hash::{HashRange, Token};
use sagedb_types::ring::ranges;
use sagedb_types::ring::topology::{Epoch, Topology, WrongShard};
use sagedb_types::url::node_of;
use tokio::time::Instant;

use crate::coordinator::group_view::GroupView;
use crate::coordinator::reports::Reports;
use crate::coordinator::ring::Ring;

#[derive(Debug)]
pub(super) struct RingSnapshot {
    pub(super) topology: Topology,
    /// Which group should own which range. This follows from the topology.
    pub(super) planned: Ring,
    /// Which group owns which range. The planned owner stands in for groups that have not reported.
    pub(super) owners: Ring,
    /// Whether each point has one owner. Moving ranges briefly have none.
    is_whole: bool,
    /// Whether all groups know the topology, and own what they should.
    pub(super) is_settled: bool,
    /// The groups in the order of the topology, by which both rings number them.
    pub(super) groups: Vec<Arc<GroupView>>,
    /// What each group owns, in the same order. `None` if it has never reported that.
    owned: Vec<Option<Owned>>,
    pub(super) created: Instant,
}

/// What a group has reported about its keys.
#[derive(Clone, Debug)]
pub(super) struct Owned {
    ranges: Vec<HashRange>,
    /// A key in these ranges.
    route: Option<Key>,
    /// The entry with which these ranges last changed.
    pub(super) owner_since: Index,
    /// The last entry that completed or abandoned a move. `None` while a move is pending, or if the
    /// group does not know this epoch of the ring.
    pub(super) last_ended_move: Option<Index>,
}

/// A group that may have keys of a span.
pub(super) struct Owner<'a> {
    pub(super) group: &'a Arc<GroupView>,
    /// The entry with which its ranges last changed.
    pub(super) since: Index,
    /// Empty while it joins or leaves the ring.
    pub(super) ranges: &'a [HashRange],
}

impl Owned {
    /// What a report says; `None` unless the group's claim is for this ring and hashes like it.
    fn reported(report: &Identity, topology: &Topology) -> Option<Self> {
        let claim = report.claim.as_ref()?;
        let is_comparable = claim.topology.partitioner.hashes_like(&topology.partitioner);
        if claim.topology.cluster != topology.cluster || !is_comparable {
            return None;
        }

        let knows_epoch = claim.topology.epoch >= topology.epoch;
        let last_ended_move = report.moves.last_ended_move.max(claim.owner_since);
        Some(Self {
            ranges: claim.owned.clone(),
            route: claim.owned.first().map(|range| names::staging(range.upto.0, 0)),
            owner_since: claim.owner_since,
            last_ended_move: (knows_epoch && !report.moves.is_pending()).then_some(last_ended_move),
        })
    }

    /// Orders the reports of one group: a newer report has a greater value.
    fn recency(&self) -> (Index, Option<Index>) {
        (self.owner_since, self.last_ended_move)
    }
}

impl RingSnapshot {
    /// The ring of `topology`. What the groups don't report now is taken from the previous ring.
    pub(super) fn new(topology: Topology, reports: &Reports, previous: Option<&Self>) -> Self {
        let mut groups = Vec::new();
        let mut owned = Vec::new();
        for group in &topology.groups {
            // The previous view is kept, because it has the leader and the session for writes.
            let view = previous.and_then(|ring| ring.group(group.id)).map(Arc::clone);
            let view = view.unwrap_or_else(|| Arc::new(GroupView::new(group)));
            view.raise_level(reports.get(&group.id).map_or(0, |report| report.level));
            groups.push(view);

            // Keep the newer of this report and the previous ring's, because the report may come
            // from a lagging member.
            let reported =
                reports.get(&group.id).and_then(|report| Owned::reported(report, &topology));
            let known = previous.and_then(|ring| ring.last_report(group.id, topology.epoch));
            owned.push([reported, known].into_iter().flatten().max_by_key(Owned::recency));
        }

        let ranges =
            owned.iter().map(|owned| owned.as_ref().map_or(&[][..], |owned| &owned.ranges));
        let ranges: Vec<&[HashRange]> = ranges.collect();
        let planned = Ring::of(&topology);
        let (owners, is_whole) = planned.owned(&ranges);

        let is_settled = owned.iter().enumerate().all(|(number, owned)| {
            let Some(owned) = owned else { return false };
            owned.last_ended_move.is_some()
                && !owned.ranges.is_empty()
                && ranges::are_same(&owned.ranges, &planned.ranges_of(number))
        });

        Self {
            topology,
            planned,
            owners,
            is_whole,
            is_settled,
            groups,
            owned,
            created: Instant::now(),
        }
    }

    /// What a group has reported, for a ring of `epoch`.
    fn last_report(&self, group: GroupId, epoch: Epoch) -> Option<Owned> {
        let number = self.groups.iter().position(|view| view.id == group)?;
        let mut owned = self.owned[number].clone()?;
        if epoch != self.topology.epoch {
            // Moves may have ended since, before the new epoch began.
            owned.last_ended_move = None;
        }
        Some(owned)
    }

    /// Whether a group has reported something newer.
    pub(super) fn is_outdated(&self, reports: &Reports) -> bool {
        self.topology.groups.iter().zip(&self.owned).any(|(group, known)| {
            let reported =
                reports.get(&group.id).and_then(|report| Owned::reported(report, &self.topology));
            reported.as_ref().map(Owned::recency) > known.as_ref().map(Owned::recency)
        })
    }

    /// The groups with what they own. `None` until all of them have reported.
    pub(super) fn reported(&self) -> Option<Vec<(&GroupView, &Owned)>> {
        let groups = self.groups.iter().zip(&self.owned);
        groups.map(|(group, owned)| Some((&**group, owned.as_ref()?))).collect()
    }

    /// For each of the [`RingSnapshot::groups_of`] a span, the entry with which its ranges last
    /// changed. If the replies of these groups name the same entries, they have each key once.
    /// `None` while some of the keys have no owner.
    pub(super) fn owner_since(&self, span: &Span) -> Option<Vec<Index>> {
        if let Some(key) = span.tag() {
            let token = self.token(&key);
            let owned = self.owned[self.owners.owner(token)].as_ref()?;
            if !ranges::contains(&owned.ranges, token) {
                return None;
            }
            return Some(vec![owned.owner_since]);
        }

        if !self.is_whole {
            return None;
        }
        let owned = self.reported()?;
        Some(owned.into_iter().map(|(_, owned)| owned.owner_since).collect())
    }

    /// As [`RingSnapshot::owner_since`], with each group and its ranges.
    pub(super) fn owners_of(&self, span: &Span) -> Option<Vec<Owner<'_>>> {
        let owners = self.groups_of(span).iter().zip(self.owner_since(span)?);
        let owners = owners.map(|(group, since)| {
            let number = self.groups.iter().position(|view| view.id == group.id)?;
            Some(Owner { group, since, ranges: &self.owned[number].as_ref()?.ranges })
        });
        owners.collect()
    }

    /// The refusal of a request for which some keys have no owner.
    pub(super) fn wrong_shard(&self) -> WrongShard {
        WrongShard { epoch: self.topology.epoch, successor: None }
    }

    /// The level that all groups have reached, as far as they have reported one. A finalized
    /// cluster must not seem older while a group is down.
    pub(super) fn level(&self) -> u8 {
        let levels = self.groups.iter().map(|group| group.level());
        levels.filter(|level| *level > 0).min().unwrap_or(0)
    }

    /// The entry with which a group's ranges last changed, if no keys are to move to or from it.
    pub(super) fn settled_since(&self, group: GroupId) -> Option<Index> {
        let number = self.groups.iter().position(|view| view.id == group)?;
        let owned = self.owned[number].as_ref()?;
        let is_settled = owned.last_ended_move.is_some()
            && ranges::are_same(&owned.ranges, &self.planned.ranges_of(number));
        if is_settled { Some(owned.owner_since) } else { None }
    }

    /// The key that routes requests without keys: always the same, unless its group is down.
    pub(super) fn default_route(&self) -> Key {
        let key = names::messages();
        if self.owner(&key).outage().is_none() {
            return key;
        }

        let mut serving = self.groups.iter().filter(|group| group.leader().is_some());
        serving.find_map(|group| self.key_in(group.id)).unwrap_or(key)
    }

    pub(super) fn has_slots(&self) -> bool {
        self.topology.partitioner.rules().is_some()
    }

    /// Whether each key has the slot that a Redis Cluster client computes.
    pub(super) fn hashes_like_clients(&self) -> bool {
        self.topology.partitioner.rules().is_some_and(<[_]>::is_empty)
    }

    pub(super) fn token(&self, key: &Key) -> Token {
        self.topology.partitioner.token(key)
    }

    pub(super) fn owner(&self, key: &Key) -> &Arc<GroupView> {
        match &self.groups[..] {
            [only] => only,
            groups => &groups[self.owners.owner(self.token(key))],
        }
    }

    /// A key that routes a request to a group; `None` if the group has reported no ranges.
    pub(super) fn key_in(&self, group: GroupId) -> Option<Key> {
        let number = self.groups.iter().position(|view| view.id == group)?;
        self.owned[number].as_ref()?.route.clone()
    }

    /// The groups that may have keys of a span: only one if all its keys share a hash tag.
    pub(super) fn groups_of(&self, span: &Span) -> &[Arc<GroupView>] {
        match span.tag() {
            Some(key) => std::slice::from_ref(self.owner(&key)),
            None => &self.groups,
        }
    }

    pub(super) fn group(&self, id: GroupId) -> Option<&Arc<GroupView>> {
        self.groups.iter().find(|group| group.id == id)
    }

    /// See [`Coordinator::nodes`](crate::coordinator::Coordinator::nodes).
    pub(super) fn nodes(&self) -> Vec<ClusterNode> {
        let leader = self.group(self.topology.home).and_then(|home| home.leader());

        // A node is up if all its replicas answer, or if it leads the home group.
        let mut nodes = SmallMap::<String, bool>::new();
        for group in &self.groups {
            let silent = group.unreachable();
            for member in group.members() {
                // A separate replica belongs to no node.
                if node_of(&member.url) == &*member.url {
                    continue;
                }
                let is_up = !silent.iter().any(|url| **url == *member.url);
                *nodes.entry(node_of(&member.url).to_owned()).or_insert(true) &= is_up;
            }
        }

        let nodes = nodes.into_iter().map(|(url, is_up)| {
            let leads = leader.as_ref().is_some_and(|leader| node_of(&leader.url) == url);
            ClusterNode { url, is_up: is_up || leads }
        });
        nodes.collect()
    }

    /// Names the groups without a known leader, if there are any.
    pub(super) fn leaderless(&self) -> Option<String> {
        let leaderless = self.groups.iter().filter(|group| group.leader().is_none());
        let names: Vec<&str> = leaderless.map(|group| &*group.name).collect();
        if names.is_empty() {
            return None;
        }
        Some(format!("no leader is known of {}", names.join(", ")))
    }
}
