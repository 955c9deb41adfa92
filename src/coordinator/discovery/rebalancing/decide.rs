//! Decides which steps bring the groups closer to the planned ring.
//!
//! [`next_rebalance_steps`] does no I/O. It compares what each group reports with what the group
//! should own, and returns four kinds of steps:
//!
//! 1. End moves. A source forgets the ranges that it has handed over if the target has completed
//!    its copy, and takes them back if the target has abandoned it. A stalled copy is abandoned,
//!    because its coordinator has probably died.
//! 2. Start moves. A group that lacks ranges gets them from the available source that has most.
//!    A large share takes [several moves](move_width), one after the other.
//! 3. Remove all leaving groups together, once none owns anything and no move is pending.
//! 4. If nothing else is to do, record the URLs of new members in the topology.
//!
//! [`super`] has an example.

use std::collections::BTreeSet;
use std::time::Duration;

use keyspace::slot::SLOTS;
use rustc_hash::FxHashSet;
use sagedb_base::knobs;
use sagedb_base::limits::MEMBERS_MAX;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::Action;
use sagedb_protocol::moves::replacement::ReplaceStep;
use sagedb_protocol::moves::{HandedOver, Incoming, MoveStep, Ranges};
use sagedb_protocol::peer::Identity;
use sagedb_types::ids::GroupId;
use sagedb_types::ring::hash::HashRange;
use sagedb_types::ring::ranges::{difference, first_tokens, intersection, union};
use sagedb_types::ring::topology::{Claim, Group, Topology};
use sagedb_types::timeouts::distance;
use sagedb_types::url::node_of;

use crate::coordinator::reports::{Reports, ranges_with_keys};
use crate::coordinator::ring::{Ring, width};
use crate::coordinator::topology::next_topology;

/// After this time without progress, a copy of another coordinator counts as abandoned.
const COPY_STALLED_AFTER: Duration = Duration::from_secs(3);
/// The same after the source has handed its keys over: they are unavailable until the copy is
/// complete.
const HAND_OVER_STALLED_AFTER: Duration = Duration::from_secs(1);

/// A group hands over all its keys in about this many moves. More would need less memory, but each
/// move scans all keys of its source twice: to copy some, and to delete them.
const MOVES_PER_GROUP: u128 = 16;
/// The number of tokens in the ring.
const RING_WIDTH: u128 = 1 << 64;

/// What a coordinator knows when it decides about moves.
pub(crate) struct RebalanceView<'a> {
    pub(crate) topology: &'a Topology,
    /// The ring that follows from `topology`.
    pub(crate) planned: &'a Ring,
    pub(crate) reports: &'a Reports,
    /// For how long the copies of other coordinators have made no progress, by target.
    pub(crate) idle_copies: SmallMap<GroupId, Duration>,
}

/// A step towards the planned ring.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum RebalanceStep {
    Propose(GroupId, Action),
    Move(Move),
}

/// Ranges that one group should get from another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Move {
    pub(crate) source: GroupId,
    pub(crate) target: GroupId,
    pub(crate) ranges: Ranges,
}

impl Move {
    /// Whether the target should still get all of these ranges. Otherwise keys would move twice,
    /// and a target might wait for capacity that it does not need.
    pub(crate) fn is_planned(&self, topology: &Topology, planned: &Ring) -> bool {
        let number = topology.groups.iter().position(|group| group.id == self.target);
        let Some(number) = number else { return false };
        difference(&self.ranges.0, &planned.ranges_of(number)).is_empty()
    }
}

impl RebalanceView<'_> {
    /// The report of a group that belongs to this ring, and its claim.
    fn member(&self, group: GroupId) -> Option<(&Identity, &Claim)> {
        let report = self.reports.get(&group)?;
        let claim = report.claim.as_ref()?;
        if claim.topology.cluster == self.topology.cluster { Some((report, claim)) } else { None }
    }

    /// As [`Self::member`], unless the group waits for the keys of a lost one. Then it takes part
    /// in no other move.
    fn available_member(&self, group: GroupId) -> Option<(&Identity, &Claim)> {
        self.member(group).filter(|(report, _)| !report.replacements.is_restoring)
    }

    /// Whether all groups that `source` has fenced are replaced by ones that have their keys.
    fn has_recovered(&self, source: &Identity) -> bool {
        source.claim.as_ref().is_some_and(|claim| claim.topology.epoch <= self.topology.epoch)
            && !source.replacements.excludes(self.topology)
            && self.topology.groups.iter().all(|group| self.available_member(group.id).is_some())
    }

    /// Whether a source still has the keys of its last move, which take memory twice. A handover to
    /// a group that is down doesn't count, because it would hold up all other targets.
    fn is_about_to_free_keys(&self, source: &Identity) -> bool {
        let is_up = |group| self.reports.get(group).is_some_and(|report| report.leader.is_some());
        let mut pending =
            source.moves.handed_over.iter().filter(|handed| !handed.ranges.0.is_empty());
        pending.any(|handed| is_up(&handed.target)) || !source.moves.to_delete.0.is_empty()
    }

    /// Whether the coordinator that drives the copy to `target` seems to have died.
    fn is_stalled(&self, target: GroupId, copy: &Incoming) -> bool {
        let Some(idle) = self.idle_copies.get(&target) else { return false };
        let is_handed_over = self.reports.get(&copy.source).is_some_and(|source| {
            let mut handed_over = source.moves.handed_over.iter();
            handed_over.any(|handed| handed.target == target && handed.started == copy.started)
        });

        let limit = if is_handed_over { HAND_OVER_STALLED_AFTER } else { COPY_STALLED_AFTER };
        *idle >= distance::timeout_of(target, limit)
    }
}

/// Decides what can be done now.
pub(crate) fn next_rebalance_steps(view: &RebalanceView<'_>) -> Vec<RebalanceStep> {
    let mut steps = steps_that_end_moves(view);
    steps.extend(moves_to_start(view).into_iter().map(RebalanceStep::Move));
    steps.extend(ring_without_empty_groups(view));
    if steps.is_empty() {
        steps.extend(ring_with_new_members(view));
    }
    steps
}

/// Ends the moves whose outcome is known, and the copies that are stalled. Groups that have left
/// the ring must end their moves, too.
fn steps_that_end_moves(view: &RebalanceView<'_>) -> Vec<RebalanceStep> {
    let mut steps = Vec::new();
    for (&group, report) in view.reports {
        let mut propose = |action| steps.push(RebalanceStep::Propose(group, action));
        let is_lost = |other| report.replacements.fenced.contains(other);

        for handed in &report.moves.handed_over {
            if !is_lost(&handed.target) {
                if let Some(step) = end_of_move(handed, group, view.reports) {
                    propose(Action::Move(step));
                }
            } else if !handed.ranges.0.is_empty() && view.has_recovered(report) {
                propose(Action::Replace(ReplaceStep::forget(group, handed)));
            }
        }

        // Only `sage ring replace` ends a copy from a backup.
        if let Some(copy) = &report.moves.incoming
            && !is_lost(&copy.source)
            && view.is_stalled(group, copy)
        {
            propose(Action::Move(MoveStep::Abandon { started: copy.started }));
        }
    }
    steps
}

/// What the source does about ranges that it has handed over, once the target's log has decided
/// whether the move happened.
fn end_of_move(handed_over: &HandedOver, source: GroupId, reports: &Reports) -> Option<MoveStep> {
    let HandedOver { target, started, ref ranges } = *handed_over;
    if ranges.0.is_empty() {
        return None; // The source knows the outcome.
    }

    // If the target has taken the ranges, the source deletes its copy.
    let Identity { moves, applied, .. } = reports.get(&target)?;
    let taken = moves.taken.iter().find(|taken| taken.source == source && taken.started == started);
    if let Some(taken) = taken {
        return Some(MoveStep::Forget { target, taken: *taken });
    }

    let is_copying = moves.incoming.as_ref().is_some_and(|incoming| incoming.started == started);
    // The target has abandoned the copy if it has applied the start of the move, but is not
    // copying. A report from before that start shows no copy either, and proves nothing.
    let is_abandoned = *applied >= Some(started) && !is_copying;
    if is_abandoned { Some(MoveStep::TakeBack { target, started }) } else { None }
}

/// At most one new move for each group that lacks some of its planned ranges.
fn moves_to_start(view: &RebalanceView<'_>) -> Vec<Move> {
    // Each group is the source of one move at a time, to limit the impact on its clients.
    let copies = view.reports.values().filter_map(|report| report.moves.incoming.as_ref());
    let mut busy: FxHashSet<GroupId> = copies.map(|copy| copy.source).collect();

    let mut moves = Vec::new();
    for (number, target) in view.topology.groups.iter().enumerate() {
        let Some((report, claim)) = view.available_member(target.id) else { continue };
        if report.moves.incoming.is_some() {
            continue;
        }

        // A group without keys ends its old moves first. Otherwise a watcher that follows the group
        // from its next keys on would be led to changes from before the watch.
        if claim.owned.is_empty() && report.moves.is_pending() {
            continue;
        }

        // A group can't copy ranges while it still has old copies of their keys.
        let missing = difference(&view.planned.ranges_of(number), &ranges_with_keys(report, claim));
        if !missing.is_empty()
            && let Some(largest) = largest_move(view, target.id, report, &missing, &busy)
        {
            busy.insert(largest.source);
            moves.push(largest);
        }
    }
    moves
}

/// The move that brings `target` the most of what it is missing.
fn largest_move(
    view: &RebalanceView<'_>,
    target: GroupId,
    of_target: &Identity,
    missing: &[HashRange],
    busy: &FxHashSet<GroupId>,
) -> Option<Move> {
    let move_from = |source: &Group| {
        let (of_source, claim) = view.available_member(source.id)?;
        let ranges = Ranges(intersection(missing, &claim.owned));

        // A group that does not know the target yet refuses to hand anything over.
        let is_possible = claim.topology.has_place(target) && !busy.contains(&source.id);
        // The settings, such as `redeliver-keys`, must hold for the keys without a gap.
        let is_ready = of_target.users_version >= of_source.users_version
            && of_target.catalog_version >= of_source.catalog_version
            && of_target.settings.metadata.version >= of_source.settings.metadata.version;
        // If both groups claim a range, the source's report is older than their last move.
        let is_outdated = !intersection(&claim.owned, &of_target.claim.as_ref()?.owned).is_empty();
        let has_old_keys = is_outdated || view.is_about_to_free_keys(of_source);
        let is_useful = !ranges.0.is_empty();
        if is_possible && is_ready && is_useful && !has_old_keys {
            Some(Move { source: source.id, target, ranges })
        } else {
            None
        }
    };

    let moves = view.topology.groups.iter().filter_map(move_from);
    let largest = moves.max_by_key(|candidate| width(&candidate.ranges.0))?;

    let (source, claim) = view.member(largest.source)?;
    let tokens = move_width(width(&claim.owned), source.bytes, view.topology.groups.len());
    Some(Move { ranges: Ranges(first_tokens(&largest.ranges.0, tokens)), ..largest })
}

/// The most tokens that one move takes from a source with `owned` tokens and `bytes` of data.
///
/// For example, a second group gets its half of the ring in eight moves. If both groups share a
/// node, that needs memory for a sixteenth of the data, and a failure repeats only one move.
fn move_width(owned: u128, bytes: u64, groups: usize) -> u128 {
    // The moves must not shrink with their source, or a group that leaves would never be empty.
    let usual_share = RING_WIDTH / groups.saturating_sub(1).max(1) as u128;
    let fraction = owned.max(usual_share) / MOVES_PER_GROUP;

    let unsplit = owned * knobs::UNSPLIT_MOVE_BYTES.get() as u128 / u128::from(bytes.max(1));
    fraction.max(unsplit).next_multiple_of(RING_WIDTH / u128::from(SLOTS))
}

/// Removes leaving groups from the ring once they own nothing.
///
/// A leaving group owns nothing once the others own the whole ring. When they know that it is
/// leaving, they hand it no more ranges, so the group itself need not respond. If it does, it must
/// have ended its moves: watchers wait for its last event, and it is not polled after its removal.
fn ring_without_empty_groups(view: &RebalanceView<'_>) -> Option<RebalanceStep> {
    let topology = view.topology;
    let staying = topology.groups.iter().filter(|group| !group.leaving);
    let staying: Vec<Group> = staying.cloned().collect();
    if staying.len() == topology.groups.len() {
        return None;
    }

    let mut owned = Vec::new();
    for group in &staying {
        let (_, claim) = view.member(group.id)?;
        if claim.topology.epoch < topology.epoch {
            return None;
        }
        owned = union(&owned, &claim.owned);
    }

    let mut reports = topology.groups.iter().filter_map(|group| view.reports.get(&group.id));
    let is_busy = |report: &Identity| report.moves.is_pending() || report.replacements.is_restoring;
    if width(&owned) < RING_WIDTH || reports.any(is_busy) {
        return None;
    }

    let next = next_topology(topology, staying).ok()?;
    Some(RebalanceStep::Propose(topology.home, Action::ChangeRing(Box::new(next))))
}

/// Updates the URLs in the topology if a group has a new member.
///
/// Suppose that a group has grown from `a` to `a`, `b` and `c`, and then loses `a`. A coordinator
/// that restarts with only `a` in `--shards` must learn of `b` and `c` from the other groups.
fn ring_with_new_members(view: &RebalanceView<'_>) -> Option<RebalanceStep> {
    let topology = view.topology;
    let has_new_member = |group: &Group| {
        let Some((report, _)) = view.member(group.id) else { return false };
        report.members.iter().any(|member| !group.urls.contains(&member.url))
    };
    if !topology.groups.iter().any(has_new_member) {
        return None;
    }

    // A report with this epoch is newer than the topology's URLs, so it can't bring back old ones.
    let mut groups = topology.groups.clone();
    for group in &mut groups {
        let (report, claim) = view.member(group.id)?;
        let is_idle = report.leader.is_some() && report.moves.incoming.is_none();
        if claim.topology.epoch != topology.epoch || !is_idle {
            return None;
        }
        group.urls = report.members.iter().map(|member| member.url.clone()).collect();
    }

    // If each node has a replica of every group, it needs no help to find them.
    let nodes_of = |group: &Group| -> BTreeSet<String> {
        group.urls.iter().map(|url| node_of(url).to_owned()).collect()
    };
    if groups.windows(2).all(|pair| nodes_of(&pair[0]) == nodes_of(&pair[1])) {
        return None;
    }

    // Former URLs stay, because they tell this ring from another one that reuses an address.
    for (group, old) in groups.iter_mut().zip(&topology.groups) {
        for url in &old.urls {
            if group.urls.len() < MEMBERS_MAX && !group.urls.contains(url) {
                group.urls.push(url.clone());
            }
        }
    }

    let next = Topology { epoch: topology.epoch + 1, groups, ..topology.clone() };
    Some(RebalanceStep::Propose(topology.home, Action::ChangeRing(Box::new(next))))
}

#[cfg(test)]
mod tests {
    use sagedb_protocol::moves::{Moves, Taken};
    use sagedb_types::ids::ClusterId;
    use sagedb_types::key::Key;
    use sagedb_types::ring::hash::Token;
    use sagedb_types::ring::partitioner::Partitioner;

    use super::*;

    const NAMES: [&str; 4] = ["east", "north", "south", "west"];
    const EAST: GroupId = GroupId(0);
    const NORTH: GroupId = GroupId(1);
    const SOUTH: GroupId = GroupId(2);

    /// A ring of these groups. Those with a minus leave it.
    fn ring(epoch: u64, groups: &str) -> Topology {
        let group = |text: &str| {
            let name = text.trim_start_matches('-').to_owned();
            let id = NAMES.iter().position(|known| *known == name).expect("a name") as u64;
            Group { id: GroupId(id), leaving: text.starts_with('-'), name, urls: Vec::new() }
        };
        let groups = groups.split(' ').map(group).collect();
        Topology {
            cluster: ClusterId(1),
            epoch,
            partitioner: Partitioner::Sha256 { vnodes: 1 },
            home: EAST,
            groups,
        }
    }

    /// Each group owns what follows from `before`, and knows `topology`.
    fn reports(topology: &Topology, before: &Topology) -> Reports {
        let ring = Ring::of(before);
        let groups = topology.groups.iter().enumerate();
        let report = |(number, group): (usize, &Group)| {
            let owned = ring.ranges_of(number);
            let claim = Claim { topology: topology.clone(), owned, owner_since: 5 };
            (
                group.id,
                Identity { claim: Some(claim.into()), applied: Some(100), ..Identity::default() },
            )
        };
        groups.map(report).collect()
    }

    fn steps(topology: &Topology, reports: &Reports) -> Vec<RebalanceStep> {
        let planned = &Ring::of(topology);
        let idle_copies = SmallMap::new();
        next_rebalance_steps(&RebalanceView { topology, planned, reports, idle_copies })
    }

    /// The only step, which must be a move.
    fn only_move(before: &Topology, after: &Topology) -> Move {
        let steps = steps(after, &reports(after, before));
        let [RebalanceStep::Move(transfer)] = &steps[..] else { panic!("{steps:?}") };
        transfer.clone()
    }

    #[test]
    fn a_large_source_gives_a_sixteenth_at_a_time_and_deletes_it_first() {
        let after = ring(2, "-east north");
        let mut reports = reports(&after, &ring(1, "east"));
        reports.get_mut(&EAST).expect("a report").bytes = 1 << 30;

        let first = steps(&after, &reports);
        let [RebalanceStep::Move(transfer)] = &first[..] else { panic!("{first:?}") };
        assert_eq!(width(&transfer.ranges.0), RING_WIDTH / 16);

        reports.get_mut(&EAST).expect("a report").moves.to_delete = transfer.ranges.clone();
        assert_eq!(steps(&after, &reports), []);

        assert_eq!(move_width(RING_WIDTH / 16, 1 << 26, 2), RING_WIDTH / 16, "the last piece");
        assert_eq!(move_width(RING_WIDTH, 1 << 20, 2), RING_WIDTH, "little data");
    }

    #[test]
    fn a_new_group_gets_its_ranges_from_the_others_and_nothing_else_moves() {
        let transfer = only_move(&ring(1, "east north"), &ring(2, "east north south"));
        let [after, upto] = ["north", "south"].map(|name| Token::of_vnode(name, 0));
        let ranges = Ranges(vec![HashRange { after, upto }]);
        assert_eq!(transfer, Move { source: EAST, target: SOUTH, ranges });
    }

    #[test]
    fn a_new_group_gets_no_keys_before_it_has_the_users_and_the_settings() {
        let after = ring(2, "east north south");
        let changes: [fn(&mut Identity); 3] = [
            |report| report.users_version = 1,
            |report| report.settings.metadata.version = 1,
            |report| report.catalog_version = 1,
        ];
        for change in changes {
            let mut all = reports(&after, &ring(1, "east north"));
            change(all.get_mut(&EAST).expect("a shard"));
            assert_eq!(steps(&after, &all), []);
            change(all.get_mut(&SOUTH).expect("a shard"));
            assert!(matches!(steps(&after, &all)[..], [RebalanceStep::Move(_)]));
        }
    }

    #[test]
    fn the_keys_of_a_leaving_group_move_while_no_other_group_should_get_them() {
        // The example in `mod.rs`.
        let before = ring(1, "east north south");
        let leaving = ring(2, "east -north south");
        let transfer = only_move(&before, &leaving);
        let [after, upto] = ["east", "north"].map(|name| Token::of_vnode(name, 0));
        let range = HashRange { after, upto };
        assert_eq!(transfer, Move { source: NORTH, target: SOUTH, ranges: Ranges(vec![range]) });
        let key = Token::sha256(Key::new("user:1").expect("a key").hash_part());
        assert!(range.contains(key));
        assert_eq!([after, key, upto].map(|token| token.0 >> 56), [0x4a, 0xab, 0xc8]);

        let is_planned = |topology: &Topology| transfer.is_planned(topology, &Ring::of(topology));
        assert!(is_planned(&leaving) && is_planned(&ring(3, "east south")));
        assert!(!is_planned(&ring(3, "east north south")), "north stays after all");
        assert!(!is_planned(&ring(3, "east -north south west")), "west gets a part");
    }

    #[test]
    fn the_log_of_the_target_decides_what_becomes_of_ranges_that_were_handed_over() {
        let topology = ring(1, "east north");
        let source = EAST;
        let target = NORTH;
        let started = 50;
        let ranges = Ranges(vec![Ring::of(&topology).ranges_of(0)[0]]);
        let mut all = reports(&topology, &topology);
        let handed_over = vec![HandedOver { target, started, ranges: ranges.clone() }];
        all.get_mut(&source).expect("a shard").moves.handed_over = handed_over;
        let step_for = |moves, applied| {
            let mut all = all.clone();
            let report = all.get_mut(&target).expect("a shard");
            report.moves = moves;
            report.applied = Some(applied);
            steps(&topology, &all)
        };
        let expected = |step| vec![RebalanceStep::Propose(source, Action::Move(step))];
        let taken = Taken { source, started, completed: 55, keys_since: 55 };
        let moves = Moves { taken: vec![taken], ..Moves::default() };
        assert_eq!(step_for(moves, 60), expected(MoveStep::Forget { target, taken }));
        let incoming = Incoming { source, started, ranges, parts: 2, keys: 7, ahead_ms: 0 };
        let copies = Moves { incoming: Some(incoming), ..Moves::default() };
        assert_eq!(step_for(copies, 60), []);
        let abandoned = expected(MoveStep::TakeBack { target, started });
        assert_eq!(step_for(Moves::default(), 60), abandoned);
        assert_eq!(step_for(Moves::default(), 49), [], "the report is older than the copy");
    }

    #[test]
    fn a_stalled_copy_is_abandoned_even_if_its_target_has_left_the_ring() {
        let before = ring(1, "east north");
        let topology = ring(2, "east");
        let mut reports = reports(&before, &topology);
        let source = EAST;
        let target = NORTH;
        let started = 50;
        let ranges = Ranges::default();
        let copy = Incoming { source, started, ranges, parts: 2, keys: 7, ahead_ms: 0 };
        reports.get_mut(&target).expect("a shard").moves.incoming = Some(copy);
        let steps = |reports: &Reports, idle| {
            let planned = &Ring::of(&topology);
            let idle_copies = SmallMap::from([(target, idle)]);
            next_rebalance_steps(&RebalanceView {
                topology: &topology,
                planned,
                reports,
                idle_copies,
            })
        };
        let abandoned =
            [RebalanceStep::Propose(target, Action::Move(MoveStep::Abandon { started }))];
        assert_eq!(steps(&reports, HAND_OVER_STALLED_AFTER), []);
        assert_eq!(steps(&reports, COPY_STALLED_AFTER), abandoned);
        // Ranges that were handed over are unavailable, so their timeout is shorter.
        let handed_over = vec![HandedOver { target, started, ranges: Ranges::default() }];
        reports.get_mut(&source).expect("a shard").moves.handed_over = handed_over;
        assert_eq!(steps(&reports, HAND_OVER_STALLED_AFTER), abandoned);
    }

    #[test]
    fn a_group_leaves_once_the_others_know_it_and_own_everything() {
        let leaving = ring(2, "east north -south");
        let without = ring(3, "east north");
        let is_dropped = |reports: &Reports| {
            let drop = Action::ChangeRing(Box::new(without.clone()));
            steps(&leaving, reports).contains(&RebalanceStep::Propose(EAST, drop))
        };
        let mut all = reports(&leaving, &leaving);
        assert!(is_dropped(&all));
        all.remove(&SOUTH);
        assert!(is_dropped(&all), "it need not respond");
        assert!(!is_dropped(&reports(&leaving, &ring(1, "east north south"))), "it owns something");
        let claim = all.get_mut(&NORTH).and_then(|report| report.claim.as_mut());
        std::sync::Arc::make_mut(claim.expect("a claim")).topology.epoch = 1;
        assert!(!is_dropped(&all), "another shard does not know it yet");
    }
}
