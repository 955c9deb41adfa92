//! Deterministic simulation: runs whole clusters in one thread, on virtual time, with faults, and
//! with all randomness from one seed.
//!
//! ```text
//! run         steps the cluster by one millisecond at a time
//! layout      the groups and coordinators of a run
//! config      the limits of a run: memory, eviction, disks, output buffers, execution, distance,
//!             and the sizes of pages and queues
//! node        a machine with its disk and clocks
//! process     the real replica or coordinator on a machine
//! net         connections that behave like TCP: delayed, blocked or reset; the trace of a run
//! faults      what goes wrong, and when
//! clocks      the groups' times: with right clocks, and after steps that last
//! slowness    slow disks and thin links that last, and liveness under them
//! clients     requests                   history    their results, for the harness's checker
//! redis       Redis clients, and the checks of their replies
//! operator    changes the members of groups
//! invariants  checks the replicas
//! ```
//!
//! Only the environment of a process is simulated: its disk, clocks, randomness, threads and
//! network (`types::host`, `raft::ReplicaEnv`). Raft, the log, snapshots, connections and
//! coordinators are the real code. Redis clients speak RESP. There is no HTTP, so the other clients
//! send their requests over `rpc`. Metadata is kept in memory instead of `sled`.
//!
//! The same seed gives the same run on every machine, which [`SimReport::hash`] proves. So a
//! failure can be repeated. This module is compiled only for tests.

mod clients;
mod clocks;
mod config;
mod faults;
mod history;
mod invariants;
mod layout;
mod machine;
mod net;
mod node;
mod operator;
mod process;
mod random;
mod redis;
mod seat;
mod slowness;
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use sagedb_types::ids::LogId;

use crate::sim::clients::KvClients;
use crate::sim::clocks::LastingStep;
use crate::sim::config::{Evictions, Limit, SimConfig};
use crate::sim::faults::Faults;
use crate::sim::invariants::{Invariants, Owners, Rings};
use crate::sim::layout::ClusterLayout;
use crate::sim::machine::{Machine, SteppedRuntime};
use crate::sim::net::{Net, ZONES};
use crate::sim::node::{CrashKind, SimNode};
use crate::sim::operator::SimOperator;
use crate::sim::process::ProcessExit;
use crate::sim::redis::RedisClients;
use crate::sim::slowness::conditions::Conditions;

/// After the last fault, the cluster must recover within this time, in milliseconds.
const HEALING_MS_MAX: u64 = 60_000;
/// Distance adds this many round trips. Coordinators don't see the close of a simulated client, so
/// they execute its queued cross-shard scripts, call by call, before the final reads.
const HEALING_ROUND_TRIPS_MAX: u64 = 100;
/// A connected majority must commit within this time after its leader has gone silent.
const FAILOVER_MS_MAX: u64 = 5_000;
/// Slow disks add this many syncs to it: an election takes several, and may have to be repeated.
const FAILOVER_SYNCS_MAX: u64 = 15;
/// Distance adds this many round trips. After a repeated election, the leader may need a binary
/// search for the point at which a follower's log diverges.
const FAILOVER_ROUND_TRIPS_MAX: u64 = 10;
/// Keys with a time to live of two seconds are written and gone after this time.
const EXPIRY_MS_MAX: u64 = 20_000;
/// When clients and coordinators have stopped, new coordinators end all open transactions within
/// this time, in milliseconds.
const UNLOCKING_MS_MAX: u64 = 15_000;
/// A run ends after this many violations.
const VIOLATIONS_MAX: usize = 8;

/// The result of a run.
struct SimReport {
    /// The hash of all events.
    hash: u64,
    /// The events as lines.
    trace: Vec<String>,
    /// The violations of guarantees and invariants.
    violations: Vec<String>,
    /// The number of requests that succeeded.
    answered: usize,
    /// The same for Redis clients.
    redis_answered: u32,
    /// The limits that had an effect.
    reached: BTreeSet<Limit>,
}

/// One run.
struct SimRun {
    now: u64,
    net: Net,
    nodes: Vec<SimNode>,
    steps: SteppedRuntime,
    clients: Arc<KvClients>,
    redis: Arc<RedisClients>,
    operator: Arc<SimOperator>,
    faults: Faults,
    conditions: Conditions,
    lasting_step: Option<LastingStep>,
    /// Whether the operator has asked the groups to step their time.
    is_step_requested: bool,
    /// One for each group.
    invariants: Vec<Invariants>,
    rings: Rings,
    owners: Owners,
    evictions: Evictions,
    reached: BTreeSet<Limit>,
    violations: Vec<String>,
}

/// Runs one seed, with faults for `faults_ms` of virtual time.
fn run(seed: u64, faults_ms: u64) -> SimReport {
    crate::install_extensions();
    let mut run = SimRun::new(seed);

    if run.conditions.is_slow() {
        // The checks of liveness take the other half of the CPU time.
        let checked = run.run_slowly(faults_ms / 2);
        run.violations.extend(checked.err());
        if run.violations.is_empty() {
            run.net.record(format_args!("disks and links are fast for the final reads"));
            Conditions::default().impose(&run.net, &run.nodes);
            run.heal();
        }
    } else {
        run.run_faults(faults_ms);
        run.heal();
        run.check_lasting_step();
    }

    run.unlock();
    run.report()
}

/// Draws what stays the same during a run.
fn draw(rng: &mut StdRng) -> (ClusterLayout, SimConfig, Conditions) {
    let layout = ClusterLayout::draw(rng);
    let mut config = SimConfig::draw(rng);
    let conditions = Conditions::draw(rng, &layout, &config);
    if conditions.large_value_bytes.is_some() {
        config = config.for_large_values();
    }
    (layout, config, conditions)
}

impl SimRun {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let (layout, config, conditions) = draw(&mut rng);
        let net = Net::new(rng.next_u64());

        let roles = layout.roles(&mut rng).into_iter().enumerate();
        let mut nodes: Vec<SimNode> = roles
            .map(|(addr, role)| SimNode::new(&net, addr, role, config, rng.next_u64()))
            .collect();
        conditions.impose(&net, &nodes);
        nodes.iter_mut().for_each(SimNode::start);

        let clients = KvClients::new(&net, layout.replicas(), layout.coordinators, &conditions);
        let steps = SteppedRuntime::new(&Machine::new(rng.next_u64()));
        // The clients and the operator share an address in the network.
        let addr = layout.replicas() + layout.coordinators;
        net.set_distances(config.distances, addr);
        let redis = RedisClients::new(&net, layout.replicas()..addr, config);
        let operator = SimOperator::new(&net, addr, layout.groups, config, &conditions);

        let mut faults = if config.is_planned {
            Faults::planned(rng.next_u64())
        } else if config.has(Limit::RememberedReply) && layout.coordinators > 0 {
            Faults::beginning_with_lost_replies(rng.next_u64())
        } else {
            Faults::new(rng.next_u64())
        };
        if config.has(Limit::DiskSpace) {
            faults.favor_full_disks();
        }
        net.record(format_args!("{layout}, {config:?}, {conditions:?}, {faults:?}"));

        let invariants = layout.groups.iter().map(|_| Invariants::default()).collect();
        let (rings, owners, violations) = Default::default();
        Self {
            now: 0,
            net,
            nodes,
            steps,
            clients,
            redis,
            operator,
            faults,
            conditions,
            lasting_step: LastingStep::draw(&mut rng, layout.replicas()),
            is_step_requested: false,
            invariants,
            rings,
            owners,
            evictions: Evictions::new(config.memory_policy),
            reached: BTreeSet::new(),
            violations,
        }
    }

    /// Starts the clients and the operator, and injects faults for `faults_ms`.
    fn run_faults(&mut self, faults_ms: u64) {
        for task in self.clients.tasks() {
            self.steps.spawn(task);
        }
        self.steps.spawn(Arc::clone(&self.redis).run());
        self.steps.spawn(Arc::clone(&self.operator).work());

        let until = self.now + faults_ms;
        while self.now < until && self.violations.len() < VIOLATIONS_MAX {
            self.advance(true);
        }
    }

    /// Ends all faults. The operator and the Redis clients finish what they have begun.
    fn end_faults(&mut self) {
        self.net.record(format_args!("all faults end"));
        self.operator.is_done.store(true, Ordering::SeqCst);
        self.redis.is_ending.store(true, Ordering::SeqCst);
        self.faults.stop(&self.net, &mut self.nodes);
    }

    /// Advances the cluster by one millisecond.
    fn advance(&mut self, hostile: bool) {
        self.now += 1;
        self.clients.history().now = self.now;
        self.net.advance(self.now);

        if hostile {
            let changing = *self.operator.changes.lock();
            self.faults.act(self.now, &self.net, &mut self.nodes, changing);
        }
        if let Some(addr) = self.operator.take_left() {
            self.net.record(format_args!("{addr} has left its group and gets an empty disk"));
            self.faults.end(self.now, &mut self.nodes[addr], CrashKind::Killed);
            self.nodes[addr].wipe();
        }

        for node in &mut self.nodes {
            let Some(ended) = node.step() else { continue };
            // In its last step, a leader may have handed over ranges and told their new owner.
            if let Some(group) = node.group()
                && let Some(claim) = node.inspect(None).and_then(|it| it.claim)
            {
                self.violations.extend(self.owners.check(group, &claim).err());
            }

            let addr = node.addr;
            match ended {
                ProcessExit::NoPower => {
                    self.net.record(format_args!("{addr} has lost its power"));
                    let loss = self.faults.loss();
                    self.faults.end(self.now, node, CrashKind::PowerLoss(loss));
                }
                ProcessExit::Stopped => {
                    self.net.record(format_args!("{addr} has stopped"));
                    self.faults.end(self.now, node, CrashKind::Killed);
                }
                ProcessExit::DiskFull => {
                    self.net.record(format_args!("{addr} has stopped, because its disk is full"));
                    self.reached.insert(Limit::DiskSpace);
                    self.faults.end(self.now, node, CrashKind::Killed);
                }
                ProcessExit::Replaceable => {
                    self.net.record(format_args!("{addr} restarts with an empty disk"));
                    self.faults.end(self.now, node, CrashKind::Killed);
                    node.wipe();
                }
                ProcessExit::ByItself(reason) => {
                    self.net.record(format_args!("{addr} has ended: {reason}"));
                    self.violations.push(format!("node {addr} has ended by itself: {reason}"));
                    self.faults.end(self.now, node, CrashKind::Killed);
                }
            }
        }

        self.steps.step(1.0);

        // Check the invariants after every step.
        for node in &self.nodes {
            self.reached.extend(node.slow_work.lock().reached.take());
            let checked = if let Some(group) = node.group() {
                let checked = self.invariants[group].check(node);
                for key in self.invariants[group].evicted.drain(..) {
                    self.net.record(format_args!("{} evicts {key:?}", node.addr));
                    self.reached.insert(Limit::Eviction);
                    self.evictions.record(&key, self.now);
                }
                let claim = self.invariants[group].claim(node.addr);
                checked.and(claim.map_or(Ok(()), |claim| self.owners.check(group, claim)))
            } else {
                let served = node.topology(|served| self.rings.check(node.addr, served));
                served.unwrap_or(Ok(()))
            };
            if let Err(violation) = checked {
                self.net.record(format_args!("violation: {violation}"));
                self.violations.push(violation);
            }
        }

        self.redis.set_moves(self.owners.changes);
        self.record_time_steps();
        self.check_right_clocks();
    }

    /// Ends all faults, and checks that the cluster serves all keys again and that all replicas are
    /// back.
    fn heal(&mut self) {
        self.end_faults();
        self.redis.may_read_all.store(true, Ordering::SeqCst);

        let bound_ms = HEALING_MS_MAX + HEALING_ROUND_TRIPS_MAX * self.net.longest_round_trip_ms();
        let until = self.now + bound_ms;
        let served = Arc::new(AtomicBool::new(false));
        self.steps.spawn(Arc::clone(&self.clients).read_all(Arc::clone(&served)));
        while self.violations.len() < VIOLATIONS_MAX {
            self.advance(false);
            let back = (0..self.invariants.len()).all(|group| self.all_vote(group));
            // The operator's last change may still take a replica out of its group.
            let back = back && self.operator.changes.lock().is_none();
            let served = [&*served, &self.redis.has_ended].map(|it| it.load(Ordering::SeqCst));

            if served == [true; 2] && back {
                if self.conditions.is_slow() {
                    return; // Its liveness is checked already.
                }
                self.check_failover();
                // No far group commits between the kills of that check.
                self.net.set_distances([0; ZONES], self.nodes.len());
                return self.check_expiry();
            }

            if self.now >= until {
                let what = match served {
                    [true, true] => "not all replicas are back",
                    [true, false] => "Redis clients are not served",
                    [false, _] => "not all keys are served",
                };
                let what = format!("healing: {what} after {bound_ms} ms");
                self.violations.push(what);
                return;
            }

            // A machine may have lost its power since.
            if self.nodes.iter().any(|node| !node.is_up()) {
                self.faults.stop(&self.net, &mut self.nodes);
            }
        }
    }

    /// Checks liveness: cuts off the leader of each group that can spare one, without a reset of
    /// any connection. Another leader must commit an entry in time.
    fn check_failover(&mut self) {
        let bound_ms = FAILOVER_MS_MAX
            + FAILOVER_SYNCS_MAX * self.conditions.slowest_sync_ms()
            + FAILOVER_ROUND_TRIPS_MAX * self.net.longest_round_trip_ms();

        for group in 0..self.invariants.len() {
            let members = |run: &Self| {
                let members = run.nodes.iter().filter(|node| node.group() == Some(group));
                let seen = members.filter_map(|node| Some((node.addr, node.inspect(None)?)));
                seen.filter(|(_, seen)| seen.voter).collect::<Vec<_>>()
            };
            let before = members(self);
            let leader = before.iter().find(|(_, seen)| seen.leads).filter(|_| before.len() >= 3);
            let Some((leader, old)) = leader else { continue };

            self.net.record(format_args!("the leader {leader} goes silent"));
            for other in 0..=self.nodes.len() {
                self.net.block(*leader, other, true);
                self.net.block(other, *leader, true);
            }

            let until = self.now + bound_ms;
            let is_new = |id: LogId| id.term >= old.vote.term && id.leader != old.node;
            while !members(self).iter().any(|(_, seen)| seen.committed.is_some_and(is_new)) {
                if self.now >= until {
                    let what = format!("liveness: no commit {bound_ms} ms after a failure");
                    return self.violations.push(what);
                }
                self.advance(false);
                // A machine may have lost its power since.
                if self.nodes.iter().any(|node| !node.is_up()) {
                    break;
                }
            }

            self.faults.stop(&self.net, &mut self.nodes);
        }
    }

    /// Checks that keys expire after their time to live, although clocks are set and leaders are
    /// killed.
    fn check_expiry(&mut self) {
        self.net.record(format_args!("clocks are set"));
        let until = self.now + EXPIRY_MS_MAX;
        let gone = Arc::new(AtomicBool::new(false));
        self.steps.spawn(Arc::clone(&self.clients).wait_for_expiry(Arc::clone(&gone)));
        while self.violations.len() < VIOLATIONS_MAX && !gone.load(Ordering::SeqCst) {
            self.faults.disturb_clocks(self.now, &self.net, &mut self.nodes);
            self.advance(false);
            if self.now >= until {
                let what = format!("time to live: keys have not expired after {EXPIRY_MS_MAX} ms");
                self.violations.push(what);
                return;
            }
        }
    }

    /// Stops the clients, kills the coordinators, and checks that no key stays locked.
    fn unlock(&mut self) {
        if !self.violations.is_empty() {
            return;
        }

        self.net.record(format_args!("the clients stop, and the coordinators are killed"));
        self.clients.is_done.store(true, Ordering::SeqCst);
        for node in self.nodes.iter_mut().filter(|node| node.group().is_none()) {
            self.faults.end(self.now, node, CrashKind::Killed);
        }
        self.faults.stop(&self.net, &mut self.nodes);

        let until = self.now + UNLOCKING_MS_MAX;
        while self.violations.is_empty() {
            self.advance(false);
            let replicas = self.nodes.iter().filter(|node| node.group().is_some());
            let has_ended = |node: &SimNode| node.inspect(None).is_some_and(|it| !it.has_open_txns);
            if replicas.clone().all(has_ended) {
                return;
            }

            // A machine may have lost its power since.
            if self.nodes.iter().any(|node| !node.is_up()) {
                self.faults.stop(&self.net, &mut self.nodes);
            }
            if self.now >= until {
                let what = format!("locks: transactions are open after {UNLOCKING_MS_MAX} ms");
                self.violations.push(what);
            }
        }
    }

    /// Whether every replica of a group is a voter and has applied nearly all entries, and no keys
    /// move to or from the group.
    fn all_vote(&self, group: usize) -> bool {
        let members = self.nodes.iter().filter(|node| node.group() == Some(group));
        let seen: Vec<_> = members.map(|node| node.inspect(None)).collect();
        let newest = seen.iter().flatten().filter_map(|seen| seen.applied).max();
        let near = |index: u64| newest.is_some_and(|newest| newest.index <= index + 20);
        seen.iter().all(|seen| {
            let seen = seen.as_ref().filter(|seen| seen.voter && !seen.moves);
            seen.and_then(|seen| seen.applied).is_some_and(|applied| near(applied.index))
        })
    }

    /// The number of leaders so far, in all groups.
    fn elected(&self) -> u64 {
        self.invariants.iter().map(|group| group.elected).sum()
    }

    fn report(self) -> SimReport {
        let history = self.clients.history();
        let answered = history.answered();
        let (redis_answered, redis_requests) = self.redis.counts();
        let elected = self.elected();
        let compared: u64 = self.invariants.iter().map(|group| group.compared).sum();
        self.net.record(format_args!(
            "{answered} of {} requests and {redis_answered} of {redis_requests} Redis requests \
             succeeded, {} faults, {elected} leaders, {} moves, {compared} states compared",
            history.requests, self.faults.count, self.owners.changes
        ));

        let (hash, trace) = self.net.trace();
        SimReport {
            hash,
            trace,
            violations: [
                self.violations.clone(),
                history.violations(&self.evictions),
                self.redis.violations(&self.evictions),
            ]
            .concat(),
            answered,
            redis_answered,
            reached: &self.reached | &self.redis.reached(),
        }
    }
}

impl Drop for SimRun {
    fn drop(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.end(CrashKind::Killed));
    }
}
