//! The rules of leadership, without I/O.

mod model;
mod placement;

use std::time::Duration;

use sagedb_types::ids::{NodeId, Vote};

use crate::raft::leadership::events::{Action, Event, LeaderEnd, Reason};
use crate::raft::leadership::health::{ClientWrites, Contact, Health, LAG_MAX, MemberHealth, Role};
use crate::raft::leadership::tests::model::Condition::{
    self, Exited, FullDisk, MissesTransfers, Silent, SlowAsLeader, SlowDisk, Stalled, Stopping,
    WrongZone,
};
use crate::raft::leadership::tests::model::Group;
use crate::raft::leadership::timing::{Time, Timing};
use crate::raft::leadership::{Leadership, TICK};

const SLOW: Condition = SlowDisk(1000);
const CONDITIONS: [Condition; 7] = [Silent, Exited, Stalled, SLOW, FullDisk, WrongZone, Stopping];
const SECOND: Duration = Duration::from_secs(1);

#[test]
#[ignore = "slow"]
fn under_each_pair_of_conditions_leadership_settles_and_then_stays() {
    let faults = (0..3).flat_map(|at| CONDITIONS.map(|condition| (at, condition)));
    let faults: Vec<_> = faults.collect();
    let pairs = faults.iter().flat_map(|first| faults.iter().map(move |second| (*first, *second)));

    for (seed, (first, second)) in (0..).zip(pairs) {
        // Each pair occurs in both orders: at the same time, and one after the other.
        let mut group = Group::new(seed);
        group.add(first.0, first.1);
        group.run(if first.0 < second.0 { 0 } else { seed % 5 });
        group.add(second.0, second.1);
        group.run(45);

        let case = format!("{first:?}, then {second:?}");
        let settled = (group.leader(), group.term());
        assert_has_good_leader(&group, &case);
        assert!(group.elections.len() <= 3, "{case}: {:?}", group.elections);

        // Longer than the first penalties.
        group.run(90);
        assert_eq!((group.leader(), group.term()), settled, "{case}: {:?}", group.elections);
    }
}

/// A majority has a leader, and none whose condition a change of leader would cure.
fn assert_has_good_leader(group: &Group, case: &str) {
    let up = || (0..3).filter(|at| group.is_up(*at));
    assert_eq!(group.leader().is_some(), up().count() >= 2, "{case}");
    let Some(leader) = group.leader() else { return };

    let without = |condition| up().filter(|at| !group.has(*at, condition)).count();
    let has_healthy = up().any(|at| CONDITIONS.iter().all(|condition| !group.has(at, *condition)));
    for (condition, is_curable) in [
        (Stalled, up().count() == 3),
        (SLOW, without(SLOW) >= 2),
        (FullDisk, without(FullDisk) >= 2),
        (WrongZone, has_healthy),
    ] {
        assert!(!(is_curable && group.has(leader, condition)), "{case}: {leader} leads");
    }
}

#[test]
fn a_leader_yields_only_to_a_majority_of_clearly_faster_disks() {
    for (sync_ms, leader) in [
        ([600, 600, 600], 0),
        ([600, 400, 400], 0),
        ([1000, 1, 1000], 0),
        ([200, 1, 1], 0),
        ([2000, 1, 300], 1),
        ([60_000, 600, 1], 2),
    ] {
        let mut group = Group::new(0);
        for (at, ms) in sync_ms.into_iter().enumerate() {
            group.add(at, SlowDisk(ms));
        }
        group.run(120);
        assert_eq!(group.leader(), Some(leader), "{sync_ms:?}");
        assert_eq!(group.elections.len(), leader.min(1), "{sync_ms:?}");
    }
}

#[test]
fn slow_disks_replace_a_leader_in_one_term() {
    for (seed, loss) in (0..30).zip([Silent, Exited, Stopping].into_iter().cycle()) {
        let mut group = Group::new(seed);
        (0..3).for_each(|at| group.add(at, SLOW));
        group.run(5);
        group.add(0, loss);
        group.run(6);
        assert!(matches!((group.leader(), group.term()), (Some(1 | 2), 2)), "{loss:?}, {seed}");
    }
}

#[test]
fn handovers_that_do_not_help_become_rarer() {
    let useless = [(0, SlowAsLeader), (1, SlowAsLeader), (2, SlowAsLeader)];
    let failing = [(0, WrongZone), (1, WrongZone), (2, MissesTransfers), (2, SlowAsLeader)];
    for faults in [&useless[..], &failing] {
        let mut group = Group::new(0);
        for (at, condition) in faults {
            group.add(*at, *condition);
        }
        group.run(1200);
        let early = group.elections.len();
        group.run(1200);
        let late = group.elections.len() - early;
        assert!(late > 0 && 2 * late < early, "{faults:?}: {early}, then {late}");
    }
}

/// One state machine whose table the test changes.
struct Single {
    machine: Leadership,
    health: Health,
    now: Time,
}

impl Single {
    /// Replica 0 leads.
    fn new(at: usize) -> Self {
        let machine = Leadership::new(Timing::default(), 0);
        let mut single = Self { machine, health: Group::new(0).health(at), now: Time::ZERO };
        single.step(Event::Tick);
        single
    }

    fn step(&mut self, event: Event) -> Vec<Action> {
        self.machine.step(event, &self.health, self.now)
    }

    fn tick(&mut self) -> Vec<Action> {
        self.now = self.machine.stance().next_step;
        self.step(Event::Tick)
    }
}

#[test]
fn each_election_that_fails_gets_more_time() {
    let mut replica = Single::new(1);
    replica.health.me.pong.has_leader = false;
    replica.health.raft.role = Role::Electing;
    replica.health.raft.silence = None;

    for (term, factor) in (2..).zip([1, 2, 4, 8, 16, 16]) {
        replica.health.raft.vote = Some(Vote { term, node: NodeId(1), committed: false });
        replica.step(Event::Tick);
        let began = replica.now;
        while !replica.tick().contains(&Action::Stand) {}
        let expected = began + factor * SECOND / 2..began + factor * SECOND + TICK;
        assert!(expected.contains(&replica.now), "term {term}: {:?}", replica.now);
    }
}

#[test]
fn a_follower_returns_to_an_abandoned_leader_that_is_alive() {
    let mut follower = Single::new(1);
    let leader = follower.health.raft.vote.expect("a leader");
    let actions = follower.step(Event::LeaderEnded { leader, end: LeaderEnd::Exited });
    assert_eq!(actions, [Action::EndLease { leader }, Action::Stand]);
    assert!(follower.machine.stance().is_leader_gone);

    follower.health.raft.silence = Some(Duration::ZERO);
    assert_eq!(follower.tick(), [Action::Probe { leader }]);
    let stance = follower.machine.stance();
    assert!(stance.refuses_pre_votes && !stance.is_leader_gone && !stance.stands);
}

#[test]
fn a_leader_falls_silent_only_if_the_others_might_commit_without_it() {
    let mut leader = Single::new(0);
    while leader.now < 20 * SECOND {
        leader.tick();
    }

    // The leader and its followers: `.` is healthy, `h` has a hung disk, and `u` is unreachable.
    for (voters, is_muted) in
        [(".uu", true), ("..u", false), ("h.u", true), (".hu", false), (".hh", false)]
    {
        let Health { me, others, .. } = &mut leader.health;
        for (voter, state) in [me].into_iter().chain(others).zip(voters.chars()) {
            voter.contact = if state == 'u' { Contact::Unreachable } else { Contact::Follows };
            voter.pong.sync_ms = Some(if state == 'h' { 60_000 } else { 1 });
        }
        leader.tick();
        assert_eq!(leader.machine.stance().is_muted, is_muted, "{voters}");
    }
}

#[test]
fn a_leader_does_not_stall_while_a_follower_makes_progress() {
    type Change = fn(&mut MemberHealth);
    let cases: [(Change, bool); 5] = [
        (|follower| follower.pong.received += 10, true),
        (|follower| follower.pong.received += 1000, false),
        (|follower| follower.pong.is_idle = false, false),
        (|follower| follower.lag = Some(0), false),
        (|follower| follower.contact = Contact::Unreachable, false),
    ];
    for (number, (change, stalls)) in cases.into_iter().enumerate() {
        let mut leader = Single::new(0);
        leader.health.raft.last = Some(1);
        leader.health.others.iter_mut().for_each(|follower| follower.lag = Some(1));
        while leader.now < 12 * SECOND {
            change(&mut leader.health.others[0]);
            leader.tick();
        }
        assert_eq!(leader.machine.stance().is_muted, stalls, "case {number}");
    }
}

#[test]
fn only_a_leader_that_must_go_hands_over_to_a_voter_that_lags() {
    let mut leader = Single::new(0);
    leader.health.clients = ClientWrites::NotPrimary;
    leader.health.others[0].lag = Some(LAG_MAX + 1);
    let successor = NodeId(1);
    for (reason, transfers) in [(Reason::Zone, false), (Reason::Stopping, true)] {
        let actions = leader.step(Event::HandOver { to: Some(successor), reason });
        assert_eq!(actions.contains(&Action::Transfer { successor }), transfers);
    }

    // The successor never takes over.
    while leader.machine.stance().is_handing_over {
        assert!(!leader.machine.stance().resigns);
        leader.tick();
    }
    assert!(leader.machine.stance().resigns);
}

#[test]
fn the_primary_pauses_its_clients_from_before_a_transfer_until_after_it() {
    let successor = NodeId(1);
    // The times of the transfer and of the end of the pause, in milliseconds.
    for (clients, succeeds, transfer, end) in [
        (ClientWrites::Drained, true, 25..50, 600..650),
        (ClientWrites::InFlight, true, 350..400, 650..700),
        (ClientWrites::Drained, false, 25..50, 1000..1100),
    ] {
        let mut leader = Single::new(0);
        let reason = Reason::Requested;
        let mut actions = leader.step(Event::HandOver { to: Some(successor), reason });
        leader.health.clients = clients;
        while !actions.contains(&Action::Transfer { successor }) {
            assert!(leader.machine.stance().client_pause.is_some());
            actions = leader.tick();
        }
        assert!(transfer.contains(&leader.now.as_millis()), "{clients:?}: {:?}", leader.now);

        if succeeds {
            leader.health.raft.role = Role::Follower;
            leader.health.raft.vote = Some(Vote { term: 2, node: successor, committed: true });
            leader.step(Event::Tick);
        }
        while leader.machine.stance().client_pause.is_some() {
            leader.tick();
        }
        assert!(end.contains(&leader.now.as_millis()), "{clients:?}: {:?}", leader.now);
    }
}
