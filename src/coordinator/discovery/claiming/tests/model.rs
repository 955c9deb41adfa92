//! Every interleaving of two coordinators over a few groups, with crashes, lost and late messages,
//! old answers, and a group that refuses its claim.
//!
//! The coordinators run the real [`next_claim_step`] and [`judge_claim`]. After every message:
//!
//! - All groups of an active ring hold its claim, so two active rings never share a group.
//! - Without further faults, all coordinators adopt one ring, and all its claims are confirmed. If
//!   a group still refuses, all claims are released.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use sagedb_protocol::command::{Action, Outcome};
use sagedb_protocol::peer::Identity;
use sagedb_types::ids::{ClusterId, GroupId, NodeId};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::{Claim, Group, Member, Topology};

use crate::coordinator::discovery::claiming::decide::{
    ClaimProposal, ClaimStep, ClaimVerdict, judge_claim, next_claim_step,
};
use crate::coordinator::discovery::claiming::view::{ClaimView, Refused};
use crate::store::state::State;
use crate::store::testing::{apply_action, write};

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct GroupState {
    claim: Option<ClusterId>,
    confirmed: bool,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Message {
    to: usize,
    change: Change,
    cluster: ClusterId,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Change {
    Claim,
    Confirm,
    Release,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Coordinator {
    given: Vec<usize>,
    /// The answers of this round so far, by group.
    answers: Vec<GroupState>,
    plan: Vec<Message>,
    /// Whether the plan starts a new ring.
    begins: bool,
    served: Option<ClusterId>,
    refused: Option<ClusterId>,
    suspect: Option<ClusterId>,
}

/// The remaining fault budget.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
struct Faults {
    crashes: u8,
    lost: u8,
    late: u8,
    old: u8,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct World {
    groups: Vec<GroupState>,
    /// Each group before its last change: the answers of a lagging follower.
    before: Vec<GroupState>,
    coordinators: Vec<Coordinator>,
    /// Messages in flight whose senders no longer wait.
    late: Vec<Message>,
    /// The groups of each ring. The identities of the rings are 1, 2, …
    rings: Vec<Vec<usize>>,
    /// Groups with foreign keys.
    refusing: Vec<usize>,
    faults: Faults,
}

/// A refused claim is tried again only while there are fewer rings.
const RINGS_MAX: usize = 2;
const WORLDS_MAX: usize = 60_000;

fn member(group: usize) -> Member {
    Member { node: NodeId(group as u64 + 1), url: format!("http://{group}") }
}

fn group(group: usize) -> Group {
    let id = GroupId(group as u64 + 1);
    let name = format!("g{group}");
    Group { id, name, urls: vec![member(group).url], leaving: false }
}

impl World {
    /// A world with a coordinator for each list of groups.
    fn new(groups: usize, lists: &[&[usize]], faults: [u8; 4]) -> Self {
        let coordinator =
            |given: &&[usize]| Coordinator { given: given.to_vec(), ..Coordinator::default() };
        let [crashes, lost, late, old] = faults;
        Self {
            groups: vec![GroupState::default(); groups],
            before: vec![GroupState::default(); groups],
            coordinators: lists.iter().map(coordinator).collect(),
            late: Vec::new(),
            rings: Vec::new(),
            refusing: Vec::new(),
            faults: Faults { crashes, lost, late, old },
        }
    }

    fn members(&self, cluster: ClusterId) -> &[usize] {
        &self.rings[usize::try_from(cluster.0 - 1).expect("small")]
    }

    fn claim(&self, cluster: ClusterId) -> Claim {
        let groups: Vec<Group> = self.members(cluster).iter().copied().map(group).collect();
        let home = groups[0].id;
        let topology = Topology {
            cluster,
            epoch: 1,
            partitioner: Partitioner::Sha256 { vnodes: 1 },
            home,
            groups,
        };
        Claim { topology, owned: Vec::new(), owner_since: 0 }
    }

    fn view(&self, coordinator: &Coordinator) -> ClaimView {
        let answer = |(at, state): (usize, &GroupState)| {
            let Group { id, name, .. } = group(at);
            let identity = Identity {
                member: member(at),
                group: Some(id),
                name: Some(name),
                members: vec![member(at)],
                leader: Some(member(at)),
                claim: state.claim.map(|cluster| self.claim(cluster).into()),
                confirmed: state.confirmed,
                ..Identity::default()
            };
            (member(at).url, Ok(identity))
        };
        let answers: BTreeMap<_, _> = coordinator.answers.iter().enumerate().map(answer).collect();
        let refused = |cluster| Refused { cluster, reason: "foreign keys".into() };
        let mut view = ClaimView {
            lost: [].into(),
            only_joins: false,
            given: coordinator.given.iter().map(|&group| member(group).url).collect(),
            own: Vec::new(),
            partitioner: Some(Partitioner::Sha256 { vnodes: 1 }),
            answers,
            served: coordinator.served.map(|cluster| self.claim(cluster).topology),
            refused: coordinator.refused.map(refused),
            suspect: coordinator.suspect,
            new_cluster: ClusterId(self.rings.len() as u64 + 1),
        };
        let known = view.urls();
        view.answers.retain(|url, _| known.contains(url));
        view
    }

    /// One coordinator gets the answer of the next group, and decides after the last one.
    fn ask(&mut self, at: usize, old: bool) {
        let groups = if old { &self.before } else { &self.groups };
        let coordinator = &mut self.coordinators[at];
        coordinator.answers.push(groups[coordinator.answers.len()].clone());
        if coordinator.answers.len() < groups.len() {
            return;
        }
        let view = self.view(&self.coordinators[at]);
        let coordinator = &mut self.coordinators[at];
        coordinator.answers.clear();
        coordinator.suspect = None;
        match next_claim_step(&view) {
            ClaimStep::Suspect(cluster) => coordinator.suspect = Some(cluster),
            ClaimStep::Serve(topology) => coordinator.served = Some(topology.cluster),
            ClaimStep::Wait(_) | ClaimStep::Refuse(_) | ClaimStep::Idle => {}
            ClaimStep::Propose(cluster, proposals) => {
                coordinator.begins = cluster == view.new_cluster;
                let message = |proposal: &ClaimProposal| Message {
                    to: usize::try_from(proposal.group.id.0 - 1).expect("small"),
                    change: match &proposal.action {
                        Action::Claim(_) => Change::Claim,
                        Action::Confirm { .. } => Change::Confirm,
                        Action::Release { .. } => Change::Release,
                        other => panic!("not a change of a claim: {other:?}"),
                    },
                    cluster,
                };
                coordinator.plan = proposals.iter().map(message).collect();
            }
        }
    }

    /// Takes the next message of a plan.
    fn send(&mut self, at: usize) -> Message {
        let coordinator = &mut self.coordinators[at];
        if std::mem::take(&mut coordinator.begins) {
            // Others may have started rings meanwhile. Real identities are random.
            self.rings.push(coordinator.given.clone());
            let cluster = ClusterId(self.rings.len() as u64);
            coordinator.plan.iter_mut().for_each(|message| message.cluster = cluster);
        }
        coordinator.plan.remove(0)
    }

    fn proposal(&self, message: &Message) -> ClaimProposal {
        let cluster = message.cluster;
        let action = match message.change {
            Change::Claim => Action::Claim(Box::new(self.claim(cluster))),
            Change::Confirm => Action::Confirm { cluster },
            Change::Release => Action::Release { cluster },
        };
        ClaimProposal { group: group(message.to), action }
    }

    fn apply(&mut self, message: &Message) -> Outcome {
        let before = self.groups[message.to].clone();
        let claim = before.claim.map(|cluster| Arc::new(self.claim(cluster)));
        let mut state = State { claim, confirmed: before.confirmed, ..State::default() };
        if self.refusing.contains(&message.to) {
            // Claims own nothing here, so every key is foreign.
            write(&mut state, "k", Some("v"));
        }
        let outcome = apply_action(&mut state, 0, self.proposal(message).action);
        let claim = state.claim.map(|claim| claim.topology.cluster);
        let after = GroupState { claim, confirmed: state.confirmed };
        if after != before {
            self.before[message.to] = before;
            self.groups[message.to] = after;
        }
        outcome
    }

    /// The next step of one coordinator without a fault.
    fn step(&mut self, at: usize) {
        if self.coordinators[at].plan.is_empty() {
            return self.ask(at, false);
        }
        let message = self.send(at);
        let outcome = self.apply(&message);
        let verdict = judge_claim(&self.proposal(&message), &outcome);
        let coordinator = &mut self.coordinators[at];
        if verdict != ClaimVerdict::Continue {
            coordinator.plan.clear();
        }
        if matches!(verdict, ClaimVerdict::Refused(_)) {
            coordinator.refused = Some(message.cluster);
        }
    }

    /// All successor states.
    fn futures(&self) -> Vec<World> {
        let mut futures = Vec::new();
        let mut add = |possible: bool, change: &dyn Fn(&mut World)| {
            if possible {
                let mut world = self.clone();
                change(&mut world);
                futures.push(world);
            }
        };
        let faults = self.faults;
        for (at, coordinator) in self.coordinators.iter().enumerate() {
            let sends = !coordinator.plan.is_empty();
            add(true, &|world| world.step(at));
            add(faults.old > 0 && !sends, &|world| {
                world.faults.old -= 1;
                world.ask(at, true);
            });
            add(faults.lost > 0 && sends, &|world| {
                world.faults.lost -= 1;
                let message = world.send(at);
                world.apply(&message);
                world.coordinators[at].plan.clear();
            });
            add(faults.late > 0 && sends, &|world| {
                world.faults.late -= 1;
                let message = world.send(at);
                world.late.push(message);
                world.coordinators[at].plan.clear();
            });
            add(faults.crashes > 0, &|world| {
                world.faults.crashes -= 1;
                let given = coordinator.given.clone();
                world.coordinators[at] = Coordinator { given, ..Coordinator::default() };
            });
            add(coordinator.refused.is_some() && self.rings.len() < RINGS_MAX, &|world| {
                world.coordinators[at].refused = None;
            });
        }
        add(!self.refusing.is_empty(), &|world| world.refusing.clear());
        for at in 0..self.late.len() {
            add(true, &|world| {
                let message = world.late.remove(at);
                world.apply(&message);
            });
        }
        futures
    }

    fn check(&self) -> Result<(), String> {
        for state in self.groups.iter().filter(|state| state.confirmed) {
            let cluster = state.claim.expect("only a claim can be confirmed");
            if self.members(cluster).iter().any(|&at| self.groups[at].claim != Some(cluster)) {
                return Err(format!("{cluster} is active, but does not have all its shards"));
            }
        }
        Ok(())
    }

    /// Runs to the end without further faults, one coordinator after the other.
    fn check_end(mut self) -> Result<(), String> {
        self.faults = Faults::default();
        while let Some(message) = self.late.pop() {
            self.apply(&message);
        }
        for at in 0..self.coordinators.len() {
            if self.refusing.is_empty() {
                self.coordinators[at].refused = None;
            }
            // Enough for two rounds of answers, a release, another round and a claim.
            for _ in 0..40 {
                self.step(at);
                let settled = |state: &GroupState| state.confirmed || state.claim.is_none();
                if self.coordinators[at].served.is_some() && self.groups.iter().all(settled) {
                    break;
                }
            }
        }
        self.check()?;
        let refused = self.coordinators.iter().any(|coordinator| coordinator.refused.is_some());
        if !self.refusing.is_empty() && refused {
            let released = self.groups.iter().all(|state| state.claim.is_none());
            return if released { Ok(()) } else { Err(format!("a claim is left: {self:?}")) };
        }
        let claim = self.coordinators[0].served;
        let served = claim
            .filter(|_| self.coordinators.iter().all(|coordinator| coordinator.served == claim));
        let cluster = served.ok_or_else(|| format!("no common ring: {self:?}"))?;
        let done = GroupState { claim, confirmed: true };
        let confirmed = self.members(cluster).iter().all(|&at| self.groups[at] == done);
        if confirmed { Ok(()) } else { Err(format!("a claim is not confirmed: {self:?}")) }
    }
}

/// Checks every state reachable from `start`. Returns their number.
fn explore(start: World) -> usize {
    let mut seen = HashSet::from([start.clone()]);
    let mut ended = HashSet::new();
    let mut open = vec![start];
    while let Some(world) = open.pop() {
        assert!(seen.len() <= WORLDS_MAX, "too many worlds: {world:#?}");
        let fault_free = World { faults: Faults::default(), ..world.clone() };
        let end = if ended.insert(fault_free.clone()) { fault_free.check_end() } else { Ok(()) };
        if let Err(error) = world.check().and(end) {
            panic!("{error}\n  from {world:#?}");
        }
        open.extend(world.futures().into_iter().filter(|future| seen.insert(future.clone())));
    }
    seen.len()
}

#[test]
fn two_coordinators_end_with_one_ring_in_every_order() {
    let worlds = explore(World::new(2, &[&[0, 1], &[0, 1]], [0; 4]));
    assert!(worlds > 100, "only {worlds} orders");
}

#[test]
fn another_coordinator_resumes_after_a_crash_at_any_step() {
    explore(World::new(2, &[&[0, 1], &[0, 1]], [2, 0, 0, 0]));
}

#[test]
#[ignore = "slow"]
fn lost_late_and_old_messages_never_make_two_rings() {
    for faults in [[0, 1, 1, 0], [1, 0, 1, 0], [0, 0, 0, 2], [0, 0, 1, 1]] {
        explore(World::new(2, &[&[0, 1], &[0, 1]], faults));
    }
}

#[test]
#[ignore = "slow"]
fn overlapping_lists_end_with_one_ring() {
    for lists in [[&[0, 1][..], &[1, 2]], [&[0, 1, 2], &[1, 2]], [&[0, 2], &[1, 2]]] {
        explore(World::new(3, &lists, [1, 0, 0, 0]));
    }
}

#[test]
#[ignore = "slow"]
fn a_refused_claim_is_released_in_every_order() {
    for (refusing, faults) in [(0, [0, 0, 1, 0]), (1, [0; 4])] {
        let world = World::new(2, &[&[0, 1], &[0, 1]], faults);
        explore(World { refusing: vec![refusing], ..world });
    }
}
