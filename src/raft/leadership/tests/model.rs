//! Three state machines around a small model of Raft.
//!
//! Messages take no time. A vote and an entry take a sync, and a replica handles no message while
//! it syncs a vote. Reports of health are up to a second old. A client writes all the time.

use std::time::Duration;

use sagedb_protocol::peer::Pong;
use sagedb_types::ids::{NodeId, Term, Vote};
use sagedb_types::ring::topology::Member;

use crate::raft::leadership::Leadership;
use crate::raft::leadership::events::{Action, Event, LeaderEnd, Reason};
use crate::raft::leadership::health::{
    ClientWrites, Contact, Health, MemberHealth, RaftState, Role,
};
use crate::raft::leadership::placement::Layout;
use crate::raft::leadership::timing::{Time, Timing};

const STEP: Duration = Duration::from_millis(125);
/// The default of the longest election timeout.
const LEASE: Duration = Duration::from_secs(1);

/// What is wrong with a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    /// It is cut off.
    Silent,
    Exited,
    /// Its heartbeats arrive, but its entries don't.
    Stalled,
    /// Its syncs take this many milliseconds.
    SlowDisk(u32),
    FullDisk,
    WrongZone,
    /// It hands over, and then exits.
    Stopping,
    /// Its disk is slow while it leads.
    SlowAsLeader,
    /// It never gets the request to take over.
    MissesTransfers,
}

pub(super) struct Group {
    pub(super) now: Time,
    /// When each leader but the first was elected.
    pub(super) elections: Vec<Time>,
    replicas: [Replica; 3],
}

struct Replica {
    machine: Leadership,
    conditions: Vec<Condition>,
    events: Vec<Event>,
    vote: Vote,
    /// When its vote is on disk.
    synced_at: Time,
    heard_at: Time,
    has_lease: bool,
    has_transferred: bool,
    pong: Pong,
}

fn id(at: usize) -> NodeId {
    NodeId(at as u64)
}

fn index(node: NodeId) -> usize {
    node.0.try_into().expect("a small id")
}

fn others(at: usize) -> [usize; 2] {
    [(at + 1) % 3, (at + 2) % 3]
}

fn rank(vote: Vote) -> (Term, NodeId, bool) {
    (vote.term, vote.node, vote.committed)
}

impl Group {
    /// A healthy group that replica 0 leads.
    pub(super) fn new(seed: u64) -> Self {
        let replicas = [0, 1, 2].map(|at| Replica {
            machine: Leadership::new(Timing::default(), 3 * seed + at),
            conditions: Vec::new(),
            events: Vec::new(),
            vote: Vote { term: 1, node: id(0), committed: true },
            synced_at: Time::ZERO,
            heard_at: Time::ZERO,
            has_lease: true,
            has_transferred: false,
            pong: Pong::default(),
        });
        let mut group = Self { now: Time::ZERO, elections: Vec::new(), replicas };
        group.run(12);
        group
    }

    pub(super) fn add(&mut self, at: usize, condition: Condition) {
        self.replicas[at].conditions.push(condition);
        if condition == Condition::Stopping {
            self.replicas[at].pong.stopping = true;
            self.replicas[at].events.push(Event::HandOver { to: None, reason: Reason::Stopping });
        }
        if condition == Condition::Exited {
            for other in others(at) {
                self.replicas[other].events.push(Event::LeaderSuspected);
            }
        }
    }

    pub(super) fn has(&self, at: usize, condition: Condition) -> bool {
        self.replicas[at].conditions.contains(&condition)
    }

    pub(super) fn is_up(&self, at: usize) -> bool {
        !self.has(at, Condition::Silent) && !self.has(at, Condition::Exited)
    }

    /// The leader that a majority follows.
    pub(super) fn leader(&self) -> Option<usize> {
        (0..3).find(|at| self.has_quorum(*at))
    }

    pub(super) fn term(&self) -> Term {
        self.replicas.iter().map(|replica| replica.vote.term).max().unwrap_or_default()
    }

    pub(super) fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        while self.now < end {
            for at in 0..3 {
                if !self.has(at, Condition::Exited) {
                    self.send(at);
                    self.drive(at);
                }
            }
            self.now += STEP;
        }
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.is_up(from) && self.is_up(to) && self.role(to) != Role::Waiting
    }

    fn role(&self, at: usize) -> Role {
        match self.replicas[at].vote {
            _ if self.now < self.replicas[at].synced_at => Role::Waiting,
            Vote { committed: false, .. } => Role::Electing,
            Vote { node, .. } if node == id(at) => Role::Leader,
            Vote { .. } => Role::Follower,
        }
    }

    fn hears_leader(&self, at: usize) -> bool {
        self.role(at) == Role::Follower && self.now < self.replicas[at].heard_at + LEASE
    }

    fn follows(&self, at: usize, leader: usize) -> bool {
        self.replicas[at].vote == self.replicas[leader].vote && self.hears_leader(at)
    }

    fn has_quorum(&self, at: usize) -> bool {
        self.role(at) == Role::Leader && others(at).into_iter().any(|other| self.follows(other, at))
    }

    fn has_lease(&self, at: usize) -> bool {
        self.replicas[at].has_lease && (self.hears_leader(at) || self.has_quorum(at))
    }

    fn sync_ms(&self, at: usize) -> u32 {
        let times = self.replicas[at].conditions.iter().map(|condition| match condition {
            Condition::SlowDisk(ms) => *ms,
            Condition::SlowAsLeader if self.role(at) == Role::Leader => 600,
            _ => 1,
        });
        times.max().unwrap_or(1)
    }

    fn set_vote(&mut self, at: usize, vote: Vote) {
        let synced_at = self.now + Duration::from_millis(self.sync_ms(at).into());
        let replica = &mut self.replicas[at];
        if replica.vote != (Vote { committed: false, ..vote }) {
            replica.synced_at = synced_at;
        }
        replica.vote = vote;
        replica.has_lease = true;
        replica.has_transferred = false;
        replica.events.push(Event::Tick);
    }

    /// Sends the heartbeats of a leader, or the requests of a candidate.
    fn send(&mut self, at: usize) {
        let Replica { vote, has_transferred, ref machine, .. } = self.replicas[at];
        let is_silent = has_transferred || machine.stance().is_muted;
        if vote.node != id(at) || self.role(at) == Role::Waiting || is_silent {
            return;
        }

        for other in others(at) {
            let theirs = self.replicas[other].vote;
            if !self.reaches(at, other) || rank(theirs) > rank(vote) {
                continue;
            }
            if vote.committed {
                self.replicas[other].heard_at = self.now;
            } else if theirs == vote {
                self.elections.push(self.now);
                return self.set_vote(at, Vote { committed: true, ..vote });
            }
            if theirs != vote && (vote.committed || !self.has_lease(other)) {
                self.set_vote(other, vote);
            }
        }
    }

    /// What the driver does.
    fn drive(&mut self, at: usize) {
        let stance = self.replicas[at].machine.stance();
        let mut events = std::mem::take(&mut self.replicas[at].events);
        if self.now.subsec_millis() == 0 {
            self.replicas[at].pong = self.pong(at);
            if stance.is_misplaced && !stance.holds_placement {
                events.extend(self.survey(at));
            }
        }
        if events.is_empty() && self.now >= stance.next_step {
            events.push(Event::Tick);
        }

        for event in events {
            let health = self.health(at);
            for action in self.replicas[at].machine.step(event, &health, self.now) {
                self.execute(at, action);
            }
        }

        let stance = self.replicas[at].machine.stance();
        if stance.resigns {
            self.execute(at, Action::Stand);
        }
        if self.has(at, Condition::Stopping) && !stance.is_handing_over {
            self.add(at, Condition::Exited);
        }
    }

    fn survey(&self, at: usize) -> Option<Event> {
        let mut layout = Layout::default();
        layout.add("group", true, &self.health(at));
        let next = layout.next_move()?;
        Some(Event::HandOver { to: Some(next.to.node), reason: next.reason })
    }

    fn execute(&mut self, at: usize, action: Action) {
        let term = self.replicas[at].vote.term;
        let candidacy = |node| Vote { term: term + 1, node, committed: false };
        match action {
            Action::Probe { leader } if self.has(index(leader.node), Condition::Exited) => {
                self.replicas[at]
                    .events
                    .push(Event::LeaderEnded { leader, end: LeaderEnd::Exited });
            }
            Action::EndLease { .. } => self.replicas[at].has_lease = false,
            Action::Stand => {
                let grants = |other: usize| {
                    let is_newer = rank(candidacy(id(at))) > rank(self.replicas[other].vote);
                    self.reaches(at, other) && !self.has_lease(other) && is_newer
                };
                if others(at).into_iter().any(grants) {
                    self.set_vote(at, candidacy(id(at)));
                }
            }
            Action::Transfer { successor } => {
                self.replicas[at].has_transferred = true;
                self.replicas[at].has_lease = false;
                for other in others(at) {
                    if self.reaches(at, other) && !self.has(other, Condition::MissesTransfers) {
                        self.replicas[other].has_lease = false;
                        self.replicas[other].events.push(Event::HandoverBegun { term, successor });
                        let is_current = self.replicas[other].vote == self.replicas[at].vote;
                        if id(other) == successor && is_current && !self.has(at, Condition::Stalled)
                        {
                            self.set_vote(other, candidacy(successor));
                        }
                    }
                }
            }
            _ => {}
        }
    }

    fn pong(&self, at: usize) -> Pong {
        let Replica { vote, machine, .. } = &self.replicas[at];
        let stance = machine.stance();
        let zone = if self.has(at, Condition::WrongZone) { "far" } else { "near" };
        Pong {
            leader: vote.committed.then_some(vote.node),
            has_leader: self.has_quorum(at) || self.hears_leader(at),
            is_idle: true,
            stalled: stance.has_stalled,
            sync_ms: Some(self.sync_ms(at)),
            disk_full: self.has(at, Condition::FullDisk),
            stopping: self.has(at, Condition::Stopping),
            penalty: stance.has_penalty,
            fit: stance.is_fit,
            zone: Some(zone.into()),
            leader_zones: vec!["near".into()],
            ..Pong::default()
        }
    }

    /// The table of one replica.
    pub(super) fn health(&self, at: usize) -> Health {
        let lag = u64::from(self.has(at, Condition::Stalled));
        let row = |of: usize| {
            let (contact, pong) = if of == at {
                (Contact::Follows, self.pong(at))
            } else if !self.is_up(at) || !self.is_up(of) {
                (Contact::Unreachable, Pong::default())
            } else if self.follows(of, at) {
                (Contact::Follows, self.replicas[of].pong.clone())
            } else {
                (Contact::Responds, self.replicas[of].pong.clone())
            };
            let member = Member { node: id(of), url: String::new() };
            MemberHealth { member, contact, pong, distance: Duration::ZERO, lag: Some(lag) }
        };

        let me = row(at);
        let raft = RaftState {
            vote: Some(self.replicas[at].vote),
            role: self.role(at),
            silence: self.now.checked_sub(self.replicas[at].heard_at),
            last: Some(lag),
            applied: Some(0),
            is_caught_up: me.pong.has_leader,
            ..RaftState::default()
        };
        Health {
            clients: ClientWrites::InFlight,
            raft,
            me,
            others: others(at).map(row).into(),
            voters: vec![(0..3).map(id).collect()],
        }
    }
}
