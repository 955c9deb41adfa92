//! A model check of range moves: three groups, one key, and a ring that keeps reassigning it.
//!
//! The states are real ones, changed by `store::apply`, and [`Copying`] reads them. Each group has
//! a driver that brings it what it should own. A driver can die at any time, and what it has
//! proposed can arrive late, several times or never. The tests explore every interleaving, up to a
//! number of steps.

mod losses;

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use keyspace::effect::EffectOp;
use sagedb_base::limits::EXPIRIES_MAX;
use sagedb_protocol::command::{Action, Outcome};
use sagedb_types::codec;
use sagedb_types::ids::{ClusterId, LogId, NodeId};
use sagedb_types::item::{Expiry, Version};
use sagedb_types::ring::hash::Token;
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::{Claim, Group, Topology};
use sagedb_types::value::Value;

use super::*;
use crate::store::copying::Copying;
use crate::store::testing::{apply_action, commit, next_effect};

fn everything() -> Ranges {
    Ranges(vec![HashRange { after: Token(u64::MAX), upto: Token(u64::MAX) }])
}

fn key() -> Key {
    Key::new("key").expect("a key")
}

fn put() -> EffectOp {
    EffectOp::Put { value: Value::text("v"), expires: Expiry::NEVER }
}

fn group(at: usize) -> GroupId {
    GroupId(at as u64 + 1)
}

fn moves(state: &State) -> Moves {
    state.moves.as_deref().cloned().unwrap_or_default()
}

/// A copy that a driver has started.
#[derive(Clone)]
struct Driver {
    started: Index,
    copying: Copying,
    /// The next part, until the target has taken it.
    part: Option<Copied>,
    number: u64,
    is_final: bool,
}

/// The groups, and what should be true of them.
#[derive(Clone)]
struct World {
    groups: [State; 3],
    /// The driver that brings each group what it should own.
    drivers: [Option<Driver>; 3],
    /// The steps that were proposed, encoded, and to whom.
    proposed: BTreeSet<(usize, Vec<u8>)>,
    /// The group that should have the key, and how often the ring changes that.
    wanted: usize,
    reassigns: u32,
    /// The version of the key after the last write, and whether that was a delete.
    last: (Version, bool),
    writes: u32,
}

impl World {
    /// The first group owns everything.
    fn new(writes: u32, reassigns: u32) -> Self {
        let member = |at: usize| Group {
            id: group(at),
            name: at.to_string(),
            urls: Vec::new(),
            leaving: false,
        };
        let groups = (0..3).map(member).collect();
        let cluster = ClusterId(1);
        let home = group(0);
        let topology = Topology {
            cluster,
            epoch: 1,
            partitioner: Partitioner::Sha256 { vnodes: 1 },
            home,
            groups,
        };
        let state = |(at, owned): (usize, _)| State {
            group: Some((group(at), at.to_string().into())),
            applied: Some(LogId { term: 1, leader: NodeId(1), index: 0 }),
            claim: Some(Arc::new(Claim { topology: topology.clone(), owned, owner_since: 0 })),
            ..State::default()
        };
        Self {
            groups: [(0, everything().0), (1, Vec::new()), (2, Vec::new())].map(state),
            drivers: [None, None, None],
            proposed: BTreeSet::new(),
            wanted: 1,
            reassigns,
            last: (0, true),
            writes,
        }
    }

    /// Applies an action to a group. Returns whether it was possible.
    fn apply(&mut self, at: usize, action: Action) -> bool {
        let state = &mut self.groups[at];
        let before = state.clone();
        let outcome = apply_action(state, 1, action);
        let is_possible = !matches!(outcome, Outcome::Refused(_));
        if state.hash() == before.hash() {
            // The index would only make the same worlds look different.
            *state = before;
        }
        is_possible
    }

    /// What can be proposed now for a group, and to whom.
    fn next(&mut self, at: usize) -> Option<(usize, Action)> {
        let mine = moves(&self.groups[at]);
        for HandedOver { target, started, ranges } in &mine.handed_over {
            let target = *target;
            let started = *started;
            let theirs = (0..3).find(|other| group(*other) == target);
            let theirs = moves(&self.groups[theirs.expect("a shard")]);
            let is_meant = |taken: &&Taken| (taken.source, taken.started) == (group(at), started);
            let step = if let Some(taken) = theirs.taken.iter().find(is_meant) {
                MoveStep::Forget { target, taken: *taken }
            } else if theirs.incoming.is_none_or(|incoming| incoming.started != started) {
                MoveStep::TakeBack { target, started }
            } else {
                continue;
            };
            if !ranges.0.is_empty() {
                return Some((at, Action::Move(step)));
            }
        }
        if !mine.to_delete.0.is_empty() {
            return Some((at, Action::Expire));
        }
        let Some(Incoming { source, started, ranges, .. }) = mine.incoming else {
            let source = (0..3).find(|other| !owned(&self.groups[*other]).is_empty())?;
            let begin = MoveStep::Begin { source: group(source), ranges: everything() };
            return (self.wanted == at && source != at).then_some((at, Action::Move(begin)));
        };
        let source = (0..3).find(|other| group(*other) == source).expect("a shard");
        let driver = self.drivers[at].as_mut().filter(|driver| driver.started == started);
        let Some(driver) = driver else {
            return Some((at, Action::Move(MoveStep::Abandon { started })));
        };
        if driver.part.is_none() {
            if driver.copying.is_complete() {
                let handed_over = moves(&self.groups[source]).handed_over;
                let handed = HandedOver { target: group(at), started, ranges: ranges.clone() };
                if !handed_over.contains(&handed) {
                    let hand_over = MoveStep::HandOver { target: group(at), started, ranges };
                    return Some((source, Action::Move(hand_over)));
                }
                driver.is_final = true;
                // The entry may be a later one: nothing has changed since.
                let state = self.groups[source].clone();
                let handed_over = state.applied.map(|id| id.index);
                driver.copying.continue_with(state, handed_over);
            }
            driver.part = Some(driver.copying.next_part(1));
        }
        let number = driver.number;
        let copied = Box::new(driver.part.clone()?);
        Some((at, Action::Move(MoveStep::Copy { started, number, copied })))
    }

    /// Does the next step for a group. Its driver goes on if the step was possible.
    fn drive(&mut self, at: usize) -> bool {
        let Some((to, action)) = self.next(at) else { return false };
        let is_possible = self.apply(to, action.clone());
        match action {
            Action::Move(MoveStep::Begin { source, ranges }) if is_possible => {
                let started =
                    moves(&self.groups[at]).incoming.map_or(0, |incoming| incoming.started);
                let source = (0..3).find(|other| group(*other) == source).expect("a shard");
                let copying = Copying::new(self.groups[source].clone(), ranges);
                let driver = Driver { started, copying, part: None, number: 0, is_final: false };
                self.drivers[at] = Some(driver);
            }
            Action::Move(MoveStep::HandOver { .. }) if !is_possible => self.drivers[at] = None,
            Action::Move(MoveStep::Copy { .. }) => match &mut self.drivers[at] {
                Some(driver) if is_possible && !driver.is_final => {
                    driver.part = None;
                    driver.number += 1;
                }
                driver => *driver = None,
            },
            _ => {}
        }
        true
    }

    /// All worlds that can follow.
    fn successors(&self) -> Vec<Self> {
        let mut next = Vec::new();
        for at in 0..3 {
            let mut driven = self.clone();
            if driven.drive(at) {
                next.push(driven);
                // The step arrives later, or never, and the driver dies.
                let mut dead = self.clone();
                if let Some((to, action)) = dead.next(at) {
                    dead.proposed.insert((to, codec::encode(&action)));
                }
                dead.drivers[at] = None;
                next.push(dead);
            }
            if self.writes > 0 {
                for write in [put(), EffectOp::Delete] {
                    next.extend(self.write(at, write));
                }
            }
        }
        for (to, action) in &self.proposed {
            let mut late = self.clone();
            late.apply(*to, codec::decode(action, action.len()).expect("an action"));
            next.push(late);
        }
        if self.reassigns > 0 {
            let wanted = (self.wanted + 1) % 3;
            next.push(Self { wanted, reassigns: self.reassigns - 1, ..self.clone() });
        }
        next
    }

    /// A client's write, if this group accepts it.
    fn write(&self, at: usize, write: EffectOp) -> Option<Self> {
        let mut world = Self { writes: self.writes - 1, ..self.clone() };
        let deletes = write == EffectOp::Delete;
        let state = &self.groups[at];
        let exists = state.read(&key()).ok()?.is_some();
        if exists || !deletes {
            world.apply(at, commit(vec![next_effect(state, "key", write)]));
        }
        let state = &world.groups[at];
        let version = state.map.get(&key()).map_or(state.version_floor, |item| item.version);
        assert!(version > self.last.0 || deletes, "version {version} after {:?}", self.last);
        world.last = (version.max(self.last.0), deletes);
        Some(world)
    }

    /// Checks what must always be true.
    fn check(&self) {
        let owners = self.groups.iter().filter(|state| !owned(state).is_empty());
        assert!(owners.count() < 2, "two shards serve the key");
        for state in &self.groups {
            let Ok(item) = state.read(&key()) else { continue };
            let (version, deleted) = self.last;
            assert_eq!(item.is_none(), deleted, "a write is lost, or a deleted value is back");
            assert!(
                item.as_ref().is_none_or(|item| item.version == version),
                "{item:?} is not {version}"
            );
        }
    }

    /// Drives the moves without further faults, and checks that they end as wanted.
    fn settle(&self) {
        let mut world = self.clone();
        for _ in 0..100 {
            let driven = [0, 1, 2].map(|at| world.drive(at));
            world.check();
            if driven == [false; 3] {
                break;
            }
        }
        for (at, state) in world.groups.iter().enumerate() {
            let wanted = if at == self.wanted { everything().0 } else { Vec::new() };
            assert_eq!(owned(state), wanted, "{at}: {:?}", moves(state));
            assert!(at == self.wanted || state.map.is_empty(), "keys are left behind");
        }
    }

    /// A hash that identifies the world, like a TLC fingerprint.
    fn fingerprint(&self) -> u64 {
        let driver = |driver: &Driver| {
            let left = codec::encode(&driver.copying.clone().next_part(1));
            (driver.started, driver.number, driver.is_final, codec::encode(&driver.part), left)
        };
        let drivers = self.drivers.each_ref().map(|slot| slot.as_ref().map(driver));
        let groups = self.groups.each_ref().map(|state| (state.next_index(), state.hash()));
        let rest = (&self.proposed, self.wanted, self.reassigns, self.last, self.writes);
        BuildHasherDefault::<DefaultHasher>::default().hash_one((groups, drivers, rest))
    }
}

/// Visits all worlds within `depth` steps, and counts them. The search is depth-first, because the
/// worlds of one depth don't fit into memory.
fn explore(depth: usize, writes: u32, reassigns: u32, visit: fn(&World)) -> usize {
    // The most steps that were left at each world.
    let mut seen = HashMap::new();
    let mut stack = vec![(World::new(writes, reassigns), depth)];
    while let Some((parent, steps)) = stack.pop() {
        let Some(left) = steps.checked_sub(1) else { continue };
        for world in parent.successors() {
            let most = seen.entry(world.fingerprint()).or_insert_with(|| {
                world.check();
                visit(&world);
                0
            });
            if left > *most {
                *most = left;
                stack.push((world, left));
            }
        }
    }
    seen.len()
}

/// Executes the steps listed in the documentation of `protocol::moves`.
#[test]
fn the_example_in_the_documentation_is_true() {
    let mut world = World::new(2, 0);
    let mut steps = 0;
    for line in include_str!("../../../../../crates/protocol/src/moves/mod.rs").lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let ["//!", name, index, step, ..] = fields[..] else { continue };
        let at = ["north", "south", "east"].iter().position(|group| *group == name);
        let (Some(at), Ok(index)) = (at, index.parse::<Index>()) else { continue };
        assert_eq!(world.groups[at].next_index(), index, "{line}");
        steps += 1;
        if step == "Write" {
            world = world.write(at, put()).expect("the shard serves the key");
            continue;
        }
        match step {
            "Begin" => world.wanted = at,
            "Abandon" => world.drivers[at] = None,
            _ => {}
        }
        let driver = if step == "HandOver" { world.wanted } else { at };
        let (to, action) = world.clone().next(driver).expect("a step");
        assert!(to == at && format!("{action:?}").contains(step), "{line}: {action:?} to {to}");
        assert!(world.drive(driver));
        world.check();
    }
    assert_eq!(steps, 14);
}

#[test]
fn expired_keys_that_are_moving_do_not_hold_up_others() {
    let token = Token::sha256(key().hash_part());
    let ranges = Ranges(vec![HashRange { after: token, upto: Token(token.0 - 1) }]);
    let incoming =
        Incoming { source: group(1), started: 1, ranges, parts: 0, keys: 0, ahead_ms: 0 };
    let moves = Moves { incoming: Some(incoming), ..Moves::default() };
    let mut state = State { moves: Some(Arc::new(moves)), ..State::default() };
    let item = |at| Item { value: Value::text("v"), ts: 0, version: 1, expires: Some(at).into() };
    let others = 3 * EXPIRIES_MAX - 1;
    for number in 0..others {
        state.map.insert(&Key::new(format!("k{number}")).expect("a key"), item(1));
    }
    state.map.insert(&key(), item(2));
    for _ in 0..3 {
        assert!(state.map.get(&key()).is_some(), "a limited number of keys at a time");
        apply_action(&mut state, 9, Action::Expire);
    }
    assert_eq!((state.map.get(&key()).is_some(), state.map.len()), (false, others));
}

#[test]
#[ignore = "slow"]
fn no_order_of_steps_loses_a_write_or_has_two_owners() {
    let worlds = explore(8, 2, 2, World::settle);
    assert!(worlds > 3000, "only {worlds} worlds were visited");
}

#[test]
#[ignore = "takes minutes"]
fn long_run_no_longer_order_of_steps_loses_a_write_or_has_two_owners() {
    explore(14, 1, 3, World::settle);
    explore(18, 0, 4, World::settle);
}
