//! The faults of a run, chosen at random from the seed.
//!
//! Each run has its own mix, in which some kinds of fault are frequent and others are missing
//! (swarm testing, Groce et al., ISSTA '12). So rare combinations occur, too. Disks are wiped or
//! corrupted only while the rest of the group has all acknowledged writes.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::sim::net::{Delay, HostAddr, Net};
use crate::sim::node::{CrashKind, SimNode};
use crate::store::disk::media::CrashLoss;

/// The kinds of fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FaultKind {
    Kill,
    KillAll,
    /// A graceful shutdown.
    Stop,
    PowerLoss,
    PowerLossAll,
    /// At any step of the disk, such as between a write and its sync.
    PowerLossAtStep,
    /// The process is stopped, or its machine is suspended.
    Pause,
    /// A follower is paused, and then its leader. The follower continues first, and reads messages
    /// that have waited.
    PauseBoth,
    /// A leader is paused together with its clock.
    FreezeLeader,
    Isolate,
    /// The node can either send or receive.
    IsolateOneWay,
    /// A leader is partitioned from its followers, but clients and coordinators still reach it.
    CutOffLeader,
    /// The same by a firewall that refuses connections, so that the leader seems to have crashed.
    FirewallLeader,
    /// A leader hands over, and its successor can't connect to tell it of the election.
    HandOver,
    /// A leader commits writes while its replies are held up, and then crashes. Its successor gets
    /// the retries of those writes.
    LoseReplies,
    Link,
    Reset,
    SlowLinks,
    /// Replicas get delayed duplicates of writes and of the messages of transactions.
    Duplicates,
    SlowDisk,
    /// Buffers take much or all of the memory limit in a group, if the run has one.
    FullMemory,
    /// Replicas of a group write slow snapshots, and pace writes if the run has a memory limit.
    SlowSnapshot,
    /// Their search indexers are slow, so the leader throttles writes if the backlog is tiny.
    SlowIndexer,
    /// Another program fills one disk or those of a group, if the run has small disks.
    FullDisk,
    /// The clocks drift, and the wall clock is wrong.
    Skew,
    /// The wall clock is set to a wrong time, and corrected a little later.
    ClockStep,
    Wipe,
    /// A bit is flipped, or the end of a file is cut off.
    Corruption,
    HealNetwork,
    /// A graceful shutdown, but only while all processes are ready, as in a rolling restart.
    PlannedRestart,
    /// A leader hands over, and nothing goes wrong.
    PlannedHandOver,
}

const KINDS: [FaultKind; 29] = [
    FaultKind::Kill,
    FaultKind::KillAll,
    FaultKind::Stop,
    FaultKind::PowerLoss,
    FaultKind::PowerLossAll,
    FaultKind::PowerLossAtStep,
    FaultKind::Pause,
    FaultKind::PauseBoth,
    FaultKind::FreezeLeader,
    FaultKind::Isolate,
    FaultKind::IsolateOneWay,
    FaultKind::CutOffLeader,
    FaultKind::FirewallLeader,
    FaultKind::HandOver,
    FaultKind::LoseReplies,
    FaultKind::Link,
    FaultKind::Reset,
    FaultKind::SlowLinks,
    FaultKind::Duplicates,
    FaultKind::SlowDisk,
    FaultKind::FullMemory,
    FaultKind::SlowSnapshot,
    FaultKind::SlowIndexer,
    FaultKind::FullDisk,
    FaultKind::Skew,
    FaultKind::ClockStep,
    FaultKind::Wipe,
    FaultKind::Corruption,
    FaultKind::HealNetwork,
];

/// Some runs have only these faults. Under all of them, a group is seldom healthy enough to elect a
/// leader while the old one still has its lease.
const FAILOVER_KINDS: [FaultKind; 5] = [
    FaultKind::FirewallLeader,
    FaultKind::FreezeLeader,
    FaultKind::HandOver,
    FaultKind::Skew,
    FaultKind::HealNetwork,
];
const FAILOVER_RUNS_ONE_IN: u32 = 8;
/// One of this many runs has no faults of clocks, so that the groups' times must be right.
const RIGHT_CLOCKS_ONE_IN: u32 = 4;
/// With this extra weight, about a quarter of the faults in a mix are full disks.
const FULL_DISK_WEIGHT: usize = 12;
/// The space that a full disk has left, in percent of its reserve. Half of the time, it has none.
const FREE_DISK_PERCENTS: [usize; 6] = [0, 0, 0, 10, 50, 100];

/// The error of a wall clock that was set: up to five days.
const CLOCK_STEP_MS: Range<i64> = -432_000_000..432_000_000;

/// The error of the rate of a clock. Two clocks differ by just less than leases allow.
const DRIFT: Range<f64> = -0.045..0.045;

/// How long background work stays slow. It has an effect only while the group takes writes.
const SLOW_WORK_MS: Range<u64> = 2000..15_000;
/// How long memory or a disk stays full.
const FULL_MS: Range<u64> = 200..6000;
/// How long a process stays down.
const DOWN_MS: Range<u64> = 10..3000;
/// How long a leader's replies are held up before it crashes.
const HELD_REPLIES_MS: Range<u64> = 50..400;

/// The end of a fault, or its second half.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Undo {
    Start(HostAddr),
    LoseReplies(HostAddr),
    Pause(HostAddr),
    Resume(HostAddr),
    SetClock(HostAddr),
    FreeMemory(HostAddr),
    FreeDisk(HostAddr),
    EndSnapshot(HostAddr),
    EndIndexer(HostAddr),
}

/// The faults of a run.
pub(in crate::sim) struct Faults {
    rng: StdRng,
    mix: Vec<FaultKind>,
    /// The first fault, unless it is drawn from the mix.
    first: Option<FaultKind>,
    next: u64,
    /// The longest pause between two faults.
    pause_max: u64,
    undo: Vec<(u64, Undo)>,
    has_begun: bool,
    /// The number of faults so far.
    pub(in crate::sim) count: u64,
}

impl Faults {
    /// The faults of this seed.
    pub(in crate::sim) fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut mix = Vec::new();
        let only_fails_over = rng.random_ratio(1, FAILOVER_RUNS_ONE_IN);
        for kind in
            KINDS.into_iter().filter(|kind| !only_fails_over || FAILOVER_KINDS.contains(kind))
        {
            let weight = rng.random_range(0..4_usize);
            mix.extend(std::iter::repeat_n(kind, weight));
        }
        if rng.random_ratio(1, RIGHT_CLOCKS_ONE_IN) {
            mix.retain(|kind| {
                !matches!(kind, FaultKind::Skew | FaultKind::ClockStep | FaultKind::FreezeLeader)
            });
        }
        mix.push(FaultKind::HealNetwork);

        let pause_max = rng.random_range(300..2500);
        let undo = Vec::new();
        Self { rng, mix, first: None, next: 1500, pause_max, undo, has_begun: false, count: 0 }
    }

    /// Faults that begin with [`FaultKind::LoseReplies`]. Later, the cluster is seldom healthy for
    /// long enough to commit a write, fail over, and answer the retry before its client times out.
    pub(in crate::sim) fn beginning_with_lost_replies(seed: u64) -> Self {
        Self { first: Some(FaultKind::LoseReplies), ..Self::new(seed) }
    }

    /// Makes [`FaultKind::FullDisk`] frequent, if the mix has it. Few runs have small disks, and a
    /// replica stops only if its files must grow while no space is left.
    pub(in crate::sim) fn favor_full_disks(&mut self) {
        if self.mix.contains(&FaultKind::FullDisk) {
            self.mix.extend([FaultKind::FullDisk; FULL_DISK_WEIGHT]);
        }
    }

    /// Only planned events.
    pub(in crate::sim) fn planned(seed: u64) -> Self {
        Self { mix: vec![FaultKind::PlannedRestart, FaultKind::PlannedHandOver], ..Self::new(seed) }
    }

    /// Ends faults that are due, and starts the next one if it is due. The members of the group
    /// `changing` are being changed.
    pub(in crate::sim) fn act(
        &mut self,
        now: u64,
        net: &Net,
        nodes: &mut [SimNode],
        changing: Option<usize>,
    ) {
        self.undo_until(now, net, nodes);

        // Slow work also begins before the first fault, because later few writes may get through.
        if !std::mem::replace(&mut self.has_begun, true) {
            for kind in [FaultKind::SlowSnapshot, FaultKind::SlowIndexer] {
                if self.mix.contains(&kind) {
                    self.slow_work(kind, now, nodes.iter());
                }
            }
        }

        if now < self.next {
            return;
        }

        self.next = now + self.rng.random_range(20..self.pause_max);
        let drawn = self.mix[self.rng.random_range(0..self.mix.len())];
        let kind = self.first.take().unwrap_or(drawn);
        let at = self.rng.random_range(0..nodes.len());
        if matches!(kind, FaultKind::Wipe | FaultKind::Corruption) && nodes[at].group() == changing
        {
            return;
        }

        self.count += 1;
        net.record(format_args!("fault {kind:?} at {at}"));
        self.execute(kind, at, (now, net, nodes));
    }

    fn execute(&mut self, kind: FaultKind, at: HostAddr, world: (u64, &Net, &mut [SimNode])) {
        let (now, net, nodes) = world;
        // Half of the time, an isolated node is also cut off from the clients.
        let ends = nodes.len() + usize::from(self.rng.random::<bool>());
        let others = (0..ends).filter(|other| *other != at);
        let others: Vec<HostAddr> = others.collect();

        match kind {
            FaultKind::Kill => self.end(now, &mut nodes[at], CrashKind::Killed),
            FaultKind::Stop => nodes[at].stop(),
            FaultKind::KillAll => {
                for node in nodes {
                    self.end(now, node, CrashKind::Killed);
                }
            }
            FaultKind::PowerLoss => {
                let loss = self.loss();
                self.end(now, &mut nodes[at], CrashKind::PowerLoss(loss));
            }
            FaultKind::PowerLossAll => {
                for node in nodes {
                    let loss = self.loss();
                    self.end(now, node, CrashKind::PowerLoss(loss));
                }
            }
            FaultKind::PowerLossAtStep => nodes[at].end_after(self.rng.random_range(0..30)),
            FaultKind::Pause => self.pause(now, &mut nodes[at]),
            FaultKind::PauseBoth => self.pause_both(at, now, nodes),
            FaultKind::FreezeLeader => {
                if let Some(leader) = leader_of(nodes[at].group(), nodes).map(|node| node.addr) {
                    self.pause(now, &mut nodes[leader]);
                    nodes[leader].freeze();
                }
            }
            FaultKind::Isolate => {
                for other in others {
                    net.block(at, other, true);
                    net.block(other, at, true);
                }
            }
            FaultKind::IsolateOneWay => {
                let deaf = self.rng.random();
                for other in others {
                    net.block(if deaf { other } else { at }, if deaf { at } else { other }, true);
                }
            }
            FaultKind::CutOffLeader | FaultKind::FirewallLeader | FaultKind::HandOver => {
                cut_off_leader(kind, nodes[at].group(), net, nodes);
            }
            FaultKind::LoseReplies => self.hold_replies(at, now, net, nodes),
            FaultKind::Link => {
                if let Some(other) = self.one_of(&others) {
                    net.block(at, other, true);
                }
            }
            FaultKind::Reset => {
                if let Some(other) = self.one_of(&others) {
                    net.reset(at, other);
                }
            }
            FaultKind::SlowLinks => self.slow_links(at, &others, net),
            FaultKind::Duplicates => net.duplicate(self.rng.random_range(0..40)),
            FaultKind::SlowDisk => {
                let lag = [0, 5, 50, 400][self.rng.random_range(0..4)];
                nodes[at].slow_disk(Duration::from_millis(lag));
            }
            FaultKind::FullMemory => self.fill_memory(at, now, nodes),
            FaultKind::SlowSnapshot | FaultKind::SlowIndexer => {
                let group = nodes.iter().filter(|node| node.group() == nodes[at].group());
                self.slow_work(kind, now, group);
            }
            FaultKind::FullDisk => self.fill_disks(at, now, nodes),
            FaultKind::Skew => {
                let rate = 1.0 + self.rng.random_range(DRIFT);
                nodes[at].skew(rate, self.rng.random_range(-5000..5000));
            }
            FaultKind::ClockStep => self.step_clock(now, &nodes[at]),
            FaultKind::Wipe => self.wipe(at, now, net, nodes),
            FaultKind::Corruption => self.corrupt(at, now, nodes),
            FaultKind::HealNetwork => net.heal(),
            FaultKind::PlannedRestart => {
                if nodes.iter().all(SimNode::is_ready) {
                    nodes[at].stop();
                }
            }
            FaultKind::PlannedHandOver => nodes.iter().for_each(SimNode::hand_over),
        }
    }

    fn pause(&mut self, now: u64, node: &mut SimNode) {
        if node.is_up() && !node.is_paused() {
            node.pause();
            let pause = self.rng.random_range(50..4000);
            self.undo.push((now + pause, Undo::Resume(node.addr)));
        }
    }

    fn pause_both(&mut self, follower: HostAddr, now: u64, nodes: &mut [SimNode]) {
        let Some(leader) = leader_of(nodes[follower].group(), nodes) else { return };
        let leader = leader.addr;
        if leader == follower || nodes[follower].is_paused() {
            return;
        }

        nodes[follower].pause();
        let follower_continues = now + self.rng.random_range(1500..4000);
        self.undo.push((now + self.rng.random_range(100..500), Undo::Pause(leader)));
        self.undo.push((follower_continues, Undo::Resume(follower)));
        self.undo.push((follower_continues + 2000, Undo::Resume(leader)));
    }

    /// Blocks the replies of a leader, which still gets requests and reaches its followers.
    fn hold_replies(&mut self, at: HostAddr, now: u64, net: &Net, nodes: &[SimNode]) {
        // If `at` is a coordinator, the fault strikes the first group.
        let group = nodes[at].group().unwrap_or(0);
        let Some(leader) = leader_of(Some(group), nodes) else { return };

        for caller in callers(nodes) {
            net.block(leader.addr, caller, true);
        }
        let crashes_at = now + self.rng.random_range(HELD_REPLIES_MS);
        self.undo.push((crashes_at, Undo::LoseReplies(leader.addr)));
    }

    /// Discards the replies that are held up, and kills the only process that has them whole.
    fn lose_replies(&mut self, leader: HostAddr, now: u64, net: &Net, nodes: &mut [SimNode]) {
        for caller in callers(nodes) {
            net.reset(leader, caller);
            net.block(leader, caller, false);
        }

        // A coordinator waits for this process, because it may still have the replies.
        self.end_until(now + DOWN_MS.start, &mut nodes[leader], CrashKind::Killed);
    }

    fn fill_memory(&mut self, at: HostAddr, now: u64, nodes: &mut [SimNode]) {
        let group = nodes[at].group();
        for node in nodes.iter_mut().filter(|node| node.group() == group) {
            node.fill_memory(self.rng.random_range(70..130));
            self.undo.push((now + self.rng.random_range(FULL_MS), Undo::FreeMemory(node.addr)));
        }
    }

    fn slow_work<'a>(
        &mut self,
        kind: FaultKind,
        now: u64,
        nodes: impl Iterator<Item = &'a SimNode>,
    ) {
        for node in nodes {
            let mut work = node.slow_work.lock();
            let undo = if kind == FaultKind::SlowSnapshot {
                work.has_snapshot = true;
                Undo::EndSnapshot(node.addr)
            } else {
                work.has_indexer = true;
                Undo::EndIndexer(node.addr)
            };
            self.undo.push((now + self.rng.random_range(SLOW_WORK_MS), undo));
        }
    }

    fn fill_disks(&mut self, at: HostAddr, now: u64, nodes: &mut [SimNode]) {
        let group = nodes[at].group();
        let all = self.rng.random::<bool>();
        for node in nodes.iter_mut().filter(|it| it.addr == at || all && it.group() == group) {
            let free = FREE_DISK_PERCENTS[self.rng.random_range(0..FREE_DISK_PERCENTS.len())];
            node.fill_disk(Some(free));
            self.undo.push((now + self.rng.random_range(FULL_MS), Undo::FreeDisk(node.addr)));
        }
    }

    fn slow_links(&mut self, at: HostAddr, others: &[HostAddr], net: &Net) {
        let min = self.rng.random_range(1..100);
        let delay = Delay { min, max: min + self.rng.random_range(1..200) };
        for other in others {
            net.slow(at, *other, delay);
            net.slow(*other, at, delay);
        }
    }

    fn step_clock(&mut self, now: u64, node: &SimNode) {
        node.step_clock(self.rng.random_range(CLOCK_STEP_MS));
        let wrong = self.rng.random_range(10..4000);
        self.undo.push((now + wrong, Undo::SetClock(node.addr)));
    }

    fn one_of(&mut self, addrs: &[HostAddr]) -> Option<HostAddr> {
        let at = self.rng.random_range(0..addrs.len().max(1));
        addrs.get(at).copied()
    }

    /// Replaces a disk by an empty one. The rest of the group must have all acknowledged writes.
    fn wipe(&mut self, at: HostAddr, now: u64, net: &Net, nodes: &mut [SimNode]) {
        if !can_spare_one(nodes[at].group(), nodes) {
            return;
        }
        net.record(format_args!("the disk of {at} is replaced"));
        self.end(now, &mut nodes[at], CrashKind::Killed);
        nodes[at].wipe();
    }

    /// Corrupts a disk. The rest of the group must have all acknowledged writes.
    fn corrupt(&mut self, at: HostAddr, now: u64, nodes: &mut [SimNode]) {
        if !can_spare_one(nodes[at].group(), nodes) {
            return;
        }
        self.end(now, &mut nodes[at], CrashKind::Killed);
        nodes[at].corrupt(|bound| self.rng.random_range(0..bound));
    }

    /// Ends a process. It starts again later.
    pub(in crate::sim) fn end(&mut self, now: u64, node: &mut SimNode, end: CrashKind) {
        let starts_at = now + self.rng.random_range(DOWN_MS);
        self.end_until(starts_at, node, end);
    }

    fn end_until(&mut self, starts_at: u64, node: &mut SimNode, end: CrashKind) {
        if !node.is_up() {
            return;
        }
        let addr = node.addr;
        node.end(end);
        self.undo.retain(|(_, undo)| ![Undo::Pause(addr), Undo::Resume(addr)].contains(undo));
        self.undo.push((starts_at, Undo::Start(addr)));
    }

    /// The data that a loss of power destroys.
    pub(in crate::sim) fn loss(&mut self) -> CrashLoss {
        match self.rng.random_range(0..10) {
            0 => CrashLoss::Everything,
            1 => CrashLoss::Nothing,
            _ => CrashLoss::Torn(self.rng.random()),
        }
    }

    /// Ends all faults, and lifts the limits of all machines.
    pub(in crate::sim) fn stop(&mut self, net: &Net, nodes: &mut [SimNode]) {
        self.undo.retain(|(_, undo)| !matches!(undo, Undo::LoseReplies(_)));
        self.undo_until(u64::MAX, net, nodes);
        net.heal();
        net.duplicate(0);
        for node in nodes {
            node.slow_disk(Duration::ZERO);
            node.skew(1.0, 0);
            node.lift_limits();
        }
    }

    /// Periodically sets all wall clocks to a wrong time, and kills processes.
    pub(in crate::sim) fn disturb_clocks(&mut self, now: u64, net: &Net, nodes: &mut [SimNode]) {
        self.undo_until(now, net, nodes);
        if now.is_multiple_of(400) {
            for node in &*nodes {
                node.step_clock(self.rng.random_range(CLOCK_STEP_MS));
            }
        }
        if now.is_multiple_of(1500) {
            let at = self.rng.random_range(0..nodes.len());
            net.record(format_args!("{at} is killed"));
            self.end(now, &mut nodes[at], CrashKind::Killed);
        }
    }

    fn undo_until(&mut self, now: u64, net: &Net, nodes: &mut [SimNode]) {
        let undo = std::mem::take(&mut self.undo);
        let (due, rest) = undo.into_iter().partition(|(at, _)| *at <= now);
        self.undo = rest;
        let due: Vec<(u64, Undo)> = due;

        for (_, undo) in due {
            net.record(format_args!("{undo:?}"));
            match undo {
                Undo::Start(at) => {
                    net.power_on(at);
                    nodes[at].start();
                }
                Undo::LoseReplies(at) => self.lose_replies(at, now, net, nodes),
                Undo::Pause(at) => nodes[at].pause(),
                Undo::Resume(at) if self.rng.random_ratio(1, 3) => nodes[at].wake(),
                Undo::Resume(at) => nodes[at].resume(),
                Undo::SetClock(at) => nodes[at].step_clock(0),
                Undo::FreeMemory(at) => nodes[at].fill_memory(0),
                Undo::FreeDisk(at) => nodes[at].fill_disk(None),
                Undo::EndSnapshot(at) => nodes[at].slow_work.lock().has_snapshot = false,
                Undo::EndIndexer(at) => nodes[at].slow_work.lock().has_indexer = false,
            }
        }
    }
}

fn leader_of(group: Option<usize>, nodes: &[SimNode]) -> Option<&SimNode> {
    let mut members = nodes.iter().filter(|node| node.group() == group);
    members.find(|node| node.inspect(None).is_some_and(|seen| seen.leads))
}

/// The hosts that send requests to replicas: the coordinators, and the host of all clients.
fn callers(nodes: &[SimNode]) -> Vec<HostAddr> {
    let coordinators = nodes.iter().filter(|node| node.group().is_none()).map(|node| node.addr);
    coordinators.chain([nodes.len()]).collect()
}

fn cut_off_leader(kind: FaultKind, group: Option<usize>, net: &Net, nodes: &[SimNode]) {
    let Some(leader) = leader_of(group, nodes) else { return };

    for follower in nodes.iter().filter(|node| node.group() == group && node.addr != leader.addr) {
        let leader = leader.addr;
        let follower = follower.addr;
        match kind {
            FaultKind::HandOver => net.refuse(follower, leader),
            FaultKind::FirewallLeader => {
                net.refuse(follower, leader);
                net.refuse(leader, follower);
            }
            _ => {
                net.block(leader, follower, true);
                net.block(follower, leader, true);
            }
        }
    }

    if kind == FaultKind::HandOver {
        leader.hand_over();
    }
}

/// Whether the group can lose any one disk. It must have formed, have several members, and not be
/// in a joint change: there, the old configuration may still count a member that was wiped before.
fn can_spare_one(group: Option<usize>, nodes: &[SimNode]) -> bool {
    let members = nodes.iter().filter(|node| group.is_some() && node.group() == group);
    let seen: Vec<_> = members.map(|node| node.inspect(None)).collect();
    let settled = seen.iter().all(|one| {
        let one = one.as_ref().filter(|one| one.voter);
        one.is_some_and(|one| seen[0].as_ref().is_some_and(|of| of.membership == one.membership))
    });
    seen.len() > 1 && settled
}

impl fmt::Debug for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Faults").field("mix", &self.mix).finish_non_exhaustive()
    }
}
