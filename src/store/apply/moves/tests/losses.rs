//! The loss of any group, after any steps of moves, and its replacement.
//!
//! The lost group may only be cut off. So its driver goes on, and so do the others, between any two
//! steps of the replacement.

use sagedb_protocol::backup::version_base;
use sagedb_protocol::moves::replacement::{Holdings, ReplaceStep, lost_ranges, moves_to_lost};

use super::*;

const NEW: GroupId = GroupId(9);
/// The number of steps before the first key is copied, and one more.
const INTERRUPTIONS: usize = 5;

/// A world in which one group is being replaced.
struct Replacing {
    world: World,
    lost: usize,
    new: State,
    /// What the lost group had recorded about moves, as its archive shows it.
    archived: Moves,
}

impl Replacing {
    fn remaining(&self) -> impl Iterator<Item = usize> + use<> {
        let lost = self.lost;
        (0..3).filter(move |at| *at != lost)
    }

    fn live(&self) -> impl Iterator<Item = &State> {
        self.remaining().map(|at| &self.world.groups[at]).chain([&self.new])
    }

    fn owners(&self) -> Vec<&State> {
        self.live().filter(|state| !owned(state).is_empty()).collect()
    }

    fn holdings(&self) -> Vec<Holdings> {
        self.live().map(|state| state.holdings().expect("a founded shard")).collect()
    }

    fn apply_to_new(&mut self, action: Action) -> Index {
        assert_eq!(apply_action(&mut self.new, 1, action), Outcome::Done);
        assert!(self.owners().len() < 2, "the replacement is a second owner");
        current_index(&self.new)
    }

    /// Lets each driver take this many steps, and delivers what dead drivers have proposed.
    fn go_on(&mut self, steps: usize) {
        for _ in 0..steps {
            for at in 0..3 {
                self.world.drive(at);
                assert!(self.owners().len() < 2, "two shards serve the key");
            }
            for (to, action) in self.world.proposed.clone() {
                self.world.apply(to, codec::decode(&action, action.len()).expect("an action"));
                assert!(self.owners().len() < 2, "a late step gives the key a second owner");
            }
        }
    }

    /// Replaces the lost group. Before step number `interrupted`, the drivers take some `steps`.
    fn replace(&mut self, interrupted: usize, steps: usize) {
        let mut number = 0..;
        let mut pause = |this: &mut Self| {
            if number.next() == Some(interrupted) {
                this.go_on(steps);
            }
        };

        let lost = [group(self.lost)].into();
        let fence = Action::Replace(ReplaceStep::Fence { lost, version_base: version_base(0, 0) });
        for at in self.remaining() {
            pause(self);
            assert!(self.world.apply(at, fence.clone()));
        }

        pause(self);
        let claim = self.world.groups[0].claim.clone().expect("a claim");
        let topology = Box::new(claim.topology.clone());
        self.apply_to_new(fence);
        self.apply_to_new(Action::Replace(ReplaceStep::Join { topology, replaces: "lost".into() }));

        // The groups go on between a report and the step that follows from it.
        let holdings = self.holdings();
        pause(self);
        for (source, handed) in moves_to_lost(&holdings) {
            let is_in_archive =
                self.archived.taken.iter().any(|taken| taken.started == handed.started);
            if !is_in_archive && !lost_ranges(&self.holdings()).is_empty() {
                self.copy_handed_over(source, handed);
            }
        }

        let ranges = Ranges(lost_ranges(&self.holdings()));
        pause(self);
        self.restore(ranges);

        for (source, handed) in moves_to_lost(&self.holdings()) {
            let at = (0..3).find(|at| group(*at) == source).expect("a shard");
            assert!(self.world.apply(at, Action::Replace(ReplaceStep::forget(source, handed))));
        }
    }

    fn copy_handed_over(&mut self, source: GroupId, handed: &HandedOver) {
        let HandedOver { target, started, ranges } = handed.clone();
        let begin = MoveStep::Begin { source, ranges: ranges.clone() };
        let copy = self.apply_to_new(Action::Replace(ReplaceStep::Move(begin)));

        let at = (0..3).find(|at| group(*at) == source).expect("a shard");
        let mut copying = Copying::new(self.world.groups[at].clone(), ranges.clone());
        let repeated = Action::Move(MoveStep::HandOver { target, started, ranges });
        assert!(self.world.apply(at, repeated), "the fence allows the same handover");
        copying.continue_with(self.world.groups[at].clone(), Some(1));

        for number in 0.. {
            let copied = Box::new(copying.next_part(1));
            let is_last = copied.last.is_some();
            self.apply_to_new(Action::Move(MoveStep::Copy { started: copy, number, copied }));
            if is_last {
                return;
            }
        }
    }

    /// Restores the last write, if the key is in these ranges.
    fn restore(&mut self, ranges: Ranges) {
        let (_, is_deleted) = self.world.last;
        let has_key = !ranges.0.is_empty() && !is_deleted;
        let begin = MoveStep::Begin { source: group(self.lost), ranges };
        let started = self.apply_to_new(Action::Replace(ReplaceStep::Move(begin)));

        if has_key {
            self.apply_to_new(commit(vec![next_effect(&self.new, "key", put())]));
            assert!(self.new.read(&key()).is_err(), "the key is served before the end");
        }
        self.apply_to_new(Action::Replace(ReplaceStep::Complete { started }));
    }

    /// Ends the moves between the remaining groups, and checks the only owner.
    fn settle(mut self) {
        // No group begins another move, because these drivers don't know the new one.
        self.world.wanted = self.lost;
        self.go_on(8);

        let [owner] = self.owners()[..] else { panic!("no shard serves the key") };
        let (version, is_deleted) = self.world.last;
        let item = owner.read(&key()).expect("it owns the key");
        assert_eq!(item.is_none(), is_deleted, "a write is lost, or a deleted value is back");

        let now = item.map_or(owner.version_floor, |item| item.version);
        let is_new = owner.group.as_ref().is_some_and(|(id, _)| *id == NEW);
        assert!(if is_new { now >= version_base(0, 0) } else { now >= version }, "version {now}");
    }
}

/// Loses each group in a copy of the world.
fn replace_each(world: &World) {
    for lost in 0..3 {
        for interrupted in 0..INTERRUPTIONS {
            for steps in [1, 4] {
                let new = State { group: Some((NEW, "new".into())), ..State::default() };
                let archived = moves(&world.groups[lost]);
                let mut replacing = Replacing { world: world.clone(), lost, new, archived };
                replacing.replace(interrupted, steps);
                replacing.settle();
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_replacement_after_any_order_of_steps_leaves_one_owner() {
    let worlds = explore(5, 1, 1, replace_each);
    assert!(worlds > 400, "only {worlds} worlds were visited");

    // A second move needs more steps. To keep that short, no driver dies before the loss.
    explore(10, 1, 1, |world| {
        if world.proposed.is_empty() {
            replace_each(world);
        }
    });
}

#[test]
#[ignore = "takes minutes"]
fn long_run_no_longer_order_of_steps_breaks_a_replacement() {
    explore(10, 1, 2, replace_each);
}
