//! A model of cross-shard transactions: each client increments one key in every group.
//!
//! The executors and states are real ones. A coordinator can die at any time, and a leader can lose
//! its subtransactions. A message can arrive late, several times or never. Any other coordinator
//! can end a transaction. The tests visit every order, up to a number of steps.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use keyspace::effect::{LogPosition, Predecessors};
use sagedb_base::planted;
use sagedb_protocol::cross_shard::{Decision, TxnKey, TxnStep};
use sagedb_types::kv::txn::{Compare, Op, Predicate, Txn};
use sagedb_types::kv::write::Write;

use super::*;
use crate::store::apply::finish;

fn counter(at: usize) -> Key {
    key(&format!("key-{at}"))
}

fn group(at: usize) -> GroupId {
    GroupId(at as u64 + 1)
}

fn add(key: Key, by: i64) -> Op {
    Op::write(key, Write::Add { by, ttl_ms: None })
}

fn value(state: &State, key: &Key) -> i64 {
    state.map.get(key).map_or(0, |item| item.value.as_integer().expect("a counter"))
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn end_txn(step: TxnStep) -> Job {
    Job::Action(Action::EndTxn(step))
}

/// A client's attempt to commit its transaction, by one coordinator.
#[derive(Clone, Debug)]
struct Attempt {
    client: u64,
    txn: TxnId,
    /// The number of messages that have succeeded.
    done: usize,
    subtxns: Vec<Option<Subtxn>>,
    /// The values that it has read.
    read: BTreeSet<i64>,
    is_over: bool,
}

impl Attempt {
    /// The next message, and its group. The attempt reads in all groups, and writes in the first
    /// one. Then it writes in the others, prepares them, and decides.
    fn next(&self) -> (usize, Job) {
        let txn = self.txn;
        let groups = self.subtxns.len();
        let others = |round| (1..groups).map(move |at| (round, at));
        let mut plan = (0..groups).rev().map(|at| (0, at)).chain(others(1)).chain(others(2));
        let (round, at) = plan.nth(self.done).unwrap_or((3, 0));
        let name = IdempotencyKey::new(&format!("client-{}", self.client)).expect("a key");
        let subtxn = self.subtxns[at];
        let key = TxnKey { key: name, hash: self.client };
        let end = |phase| (at, end_subtxn(txn, subtxn.expect("a subtxn"), phase));
        let ops = match (round, at) {
            (0, 0) => vec![Op::Get { key: counter(at) }, add(counter(at), 1)],
            (0, _) => vec![Op::Get { key: counter(at) }],
            (1, _) => vec![add(counter(at), 1)],
            (2, _) => return end(Phase::Prepare),
            _ => {
                let keyed = Some((key, Ok(Output::Done)));
                let prepared = (1..groups).map(|at| LogPosition { group: group(at).0, index: 1 });
                return end(Phase::Decide { prepared: Predecessors(prepared.collect()), keyed });
            }
        };
        let lock = [counter(at)].into();
        let work = Work::Txn(Txn::Batch { ops: ops.into() });
        let key = Some(key);
        let step = TxnOperation {
            txn,
            subtxn,
            lock,
            waits: round == 0,
            work,
            instant: 0,
            ts: None,
            key,
            timeout_ms: 0,
        };
        (at, Job::Step(Arc::new(step)))
    }
}

/// The groups, and what should be true of them.
#[derive(Clone)]
struct World {
    groups: Vec<Leader>,
    attempts: Vec<Attempt>,
    /// The messages that may arrive at any time, by their group and hash.
    sent: BTreeMap<(usize, u64), Job>,
    /// How many more coordinators may die, messages be duplicated, or subtransactions be lost.
    faults: u32,
    /// The highest value that any client has read or written.
    seen: i64,
}

impl World {
    fn new(groups: usize, clients: &[u64], faults: u32) -> Self {
        let attempt = |(slot, client): (u32, &u64)| Attempt {
            client: *client,
            txn: TxnId { decides: group(0), write: write_id(slot) },
            done: 0,
            subtxns: vec![None; groups],
            read: BTreeSet::new(),
            is_over: false,
        };
        let attempts = (0..).zip(clients).map(attempt).collect();
        let groups = vec![Leader::new(); groups];
        Self { groups, attempts, sent: BTreeMap::new(), faults, seen: 0 }
    }

    /// Executes a job and applies its batch. The position in the log, the time and the seed stay as
    /// far as possible, because they would make the same worlds look different.
    fn deliver(&mut self, at: usize, job: &Job) -> Executed {
        let Leader { executor, state, inputs } = &mut self.groups[at];
        let applied = state.applied;
        let head = state.head;
        let locks = executor.subtxns.locked().count();
        executor.now_us = 0;
        let executed = executor.execute(job, inputs);
        inputs.seed += u64::from(executor.subtxns.locked().count() > locks);
        apply_all(state, executor.take_batches());
        state.applied = applied;
        state.head = head;
        executor.batches.rebase(state.clone());
        executed
    }

    fn send(&mut self, (at, job): (usize, Job)) {
        self.sent.insert((at, hash(format!("{job:?}"))), job);
    }

    /// Sends the next message of an attempt, and handles the reply.
    fn drive(&mut self, number: usize) {
        let mut attempt = self.attempts[number].clone();
        let (at, job) = attempt.next();
        let is_decision = at == 0 && matches!(job, Job::CrossShard(_));
        match self.deliver(at, &job) {
            Executed::Blocked(_) => return,
            Executed::Provisional(StepReply::Executed(done)) => {
                let WorkResult::Txn(Ok(outcome)) = &done.result else { panic!("{done:?}") };
                if attempt.subtxns[at].replace(done.subtxn).is_none() {
                    let item = outcome.results[0].item();
                    attempt.read.insert(item.and_then(|item| item.value.as_integer()).unwrap_or(0));
                }
            }
            Executed::Logged(_, Outcome::Applied(applied)) if is_decision => {
                if applied.result.is_ok() {
                    assert_eq!(attempt.read.len(), 1, "it has seen a part of another: {attempt:?}");
                    self.seen = self.seen.max(attempt.read.first().expect("a value") + 1);
                }
                attempt.is_over = true;
            }
            Executed::Logged(_, Outcome::Applied(applied))
                if applied.result.is_ok() && matches!(job, Job::CrossShard(_)) => {}
            // It was lost, abandoned or recalled before `Decide`, so it needs no decision.
            Executed::Provisional(StepReply::Lost | StepReply::Aborted(_))
            | Executed::Logged(_, Outcome::Applied(_)) => {
                let abort = TxnStep::Finish { txn: attempt.txn, decision: Decision::Abort };
                for at in (0..self.groups.len()).filter(|at| attempt.subtxns[*at].is_some()) {
                    self.send((at, end_txn(abort)));
                }
                attempt.is_over = true;
            }
            other => panic!("{other:?}"),
        }
        attempt.done += 1;
        if attempt.is_over {
            (attempt.done, attempt.subtxns, attempt.read) = Default::default();
        }
        self.attempts[number] = attempt;
    }

    /// Checks that no reader would see an older value than another has, unless it has to wait.
    fn read_all(&mut self) {
        let read = self.groups.iter().enumerate().filter_map(|(at, leader)| {
            let reply = leader.read(&format!("EXISTS key-{at}"));
            reply.is_ok().then(|| value(&leader.state, &counter(at)))
        });
        let read: Vec<i64> = read.collect();
        self.seen = read.iter().copied().fold(self.seen, i64::max);
        assert!(read.iter().all(|value| *value == self.seen), "{read:?} after {}", self.seen);
    }

    /// What another coordinator sends to end the open transactions.
    fn recover(&mut self) {
        let mut open = BTreeSet::new();
        for at in 0..self.groups.len() {
            for txn in self.groups[at].state.open_txns.frozen(group(at)).prepared {
                let resolve = end_txn(TxnStep::Resolve { write: txn.write });
                let decision = match self.deliver(0, &resolve) {
                    Executed::Logged(_, Outcome::Decided(_)) => Decision::Commit,
                    _ => Decision::Abort,
                };
                self.send((at, end_txn(TxnStep::Finish { txn, decision })));
                open.insert(txn);
            }
        }
        for txn in self.groups[0].state.open_txns.frozen(group(0)).decided {
            if !open.contains(&txn) {
                self.send((0, end_txn(TxnStep::Forget { write: txn.write })));
            }
        }
    }

    /// All successor states.
    fn successors(&self) -> Vec<Self> {
        let mut next = Vec::new();
        let mut add = |faults: u32, change: &dyn Fn(&mut Self)| {
            if let Some(faults) = self.faults.checked_sub(faults) {
                let mut world = Self { faults, ..self.clone() };
                change(&mut world);
                next.push(world);
            }
        };
        for (number, attempt) in
            self.attempts.iter().enumerate().filter(|(_, attempt)| !attempt.is_over)
        {
            add(0, &|world| world.drive(number));
            add(1, &|world| {
                world.send(attempt.next());
                world.drive(number);
            });
            add(1, &|world| {
                world.send(attempt.next());
                world.attempts[number].is_over = true;
            });
        }
        for ((at, _), job) in &self.sent {
            add(0, &|world| drop(world.deliver(*at, job)));
        }
        for (at, leader) in self.groups.iter().enumerate() {
            if leader.executor.subtxns.locked().next().is_some() {
                let keys = [counter(at)];
                add(1, &|world| world.groups[at].executor.expire_subtxns(keys.iter(), u64::MAX));
            }
        }
        add(0, &Self::recover);
        next
    }

    /// What a backup of this moment has of each group: what was decided is finished.
    fn backup(&self) -> Vec<State> {
        let decided = self.groups[0].state.open_txns.frozen(group(0)).decided;
        let finished = |leader: &Leader| {
            let mut state = leader.state.clone();
            for txn in &decided {
                finish(&mut state, *txn, Decision::Commit);
            }
            state
        };
        self.groups.iter().map(finished).collect()
    }

    /// Ends all transactions.
    fn settle(mut self) {
        let is_open =
            |world: &Self| world.groups.iter().any(|leader| !leader.state.open_txns.is_empty());
        for round in 0.. {
            if !is_open(&self) {
                break;
            }
            assert!(round < 3, "keys stay locked");
            self.sent.clear();
            self.recover();
            for ((at, _), job) in self.sent.clone() {
                self.deliver(at, &job);
            }
        }
        self.check(&self.groups.iter().map(|leader| leader.state.clone()).collect::<Vec<_>>());
    }

    /// Checks that each transaction has taken effect everywhere or nowhere, and at most once.
    fn check(&self, groups: &[State]) {
        let values = groups.iter().enumerate().map(|(at, state)| value(state, &counter(at)));
        let values: Vec<i64> = values.collect();
        assert!(values.iter().all(|value| *value == values[0]), "only in some shards: {values:?}");
        assert!(values[0] >= self.seen, "the value {} is lost", self.seen);
        let clients: BTreeSet<u64> = self.attempts.iter().map(|attempt| attempt.client).collect();
        assert!(values[0] <= i64::try_from(clients.len()).expect("few"), "it took effect twice");
    }

    /// A hash that distinguishes states.
    fn fingerprint(&self) -> u64 {
        let group =
            |leader: &Leader| (leader.state.hash(), format!("{:?}", leader.executor.subtxns));
        let groups: Vec<_> =
            self.groups.iter().map(|leader| (group(leader), leader.inputs.seed)).collect();
        let sent: Vec<_> = self.sent.keys().collect();
        hash((groups, format!("{:?}", self.attempts), sent, self.faults, self.seen))
    }
}

/// Visits all states within `depth` steps. Returns their number, and the highest value in any.
fn explore(first: World, depth: usize) -> (usize, i64) {
    let mut seen = HashSet::new();
    let mut worlds = vec![first];
    let mut highest = 0;
    for _ in 0..depth {
        let mut next = Vec::new();
        for mut world in worlds.iter().flat_map(World::successors) {
            world.read_all();
            if seen.insert(world.fingerprint()) {
                world.check(&world.backup());
                world.clone().settle();
                highest = highest.max(world.seen);
                next.push(world);
            }
        }
        worlds = next;
    }
    (seen.len(), highest)
}

#[test]
#[ignore = "slow"]
fn a_transaction_takes_effect_in_all_groups_or_in_none_whatever_fails() {
    planted::plant().expect("SAGE_BUG names a planted bug");
    for (groups, clients, faults, depth, commits) in [
        (2, &[0, 1][..], 2, 13, 2),
        // A client sends its transaction again, through another coordinator.
        (2, &[0, 0], 2, 11, 1),
        (2, &[0], 4, 12, 1),
        (3, &[0], 2, 13, 1),
    ] {
        let (worlds, highest) = explore(World::new(groups, clients, faults), depth);
        println!("{groups} shards, clients {clients:?}: {worlds} worlds");
        assert!(worlds > 500 && highest == commits, "{worlds} worlds, {highest} commits");
    }
}

#[test]
fn the_example_moves_50_between_two_groups() {
    // See `protocol::cross_shard`.
    let [mut north, mut south] = [Leader::new(), Leader::new()];
    let [a, b] = ["a", "b"].map(key);
    north.run(&redis("SET a 70"));
    south.run(&redis("SET b 10"));
    let txn = TxnId { decides: group(0), write: write_id(0) };
    let step = |compare, key: &Key, by| {
        let then = vec![add(key.clone(), by)];
        let work = Work::Txn(Txn::Atomic { compare, then, otherwise: Vec::new() });
        let subtxn = None;
        let lock = [key.clone()].into();
        let step = TxnOperation {
            txn,
            subtxn,
            lock,
            waits: true,
            work,
            instant: 0,
            ts: None,
            key: None,
            timeout_ms: 0,
        };
        Job::Step(Arc::new(step))
    };
    let in_south = provisional(south.run(&step(Vec::new(), &b, 50))).subtxn;
    let enough = Compare { key: a.clone(), predicate: Predicate::Min(50) };
    let in_north = provisional(north.run(&step(vec![enough], &a, -50))).subtxn;

    assert_eq!(result(south.run(&end_subtxn(txn, in_south, Phase::Prepare))), Ok(Output::Done));
    assert_eq!((value(&north.state, &a), value(&south.state, &b)), (70, 10));
    let decide = Phase::Decide { prepared: Predecessors::one(group(1).0, 1), keyed: None };
    assert_eq!(result(north.run(&end_subtxn(txn, in_north, decide))), Ok(Output::Done));
    assert_eq!((value(&north.state, &a), value(&south.state, &b)), (20, 10));
    assert!(south.read("GET b").is_err(), "readers of `b` wait");

    south.run(&end_txn(TxnStep::Finish { txn, decision: Decision::Commit }));
    assert_eq!(value(&south.state, &b), 60);
    north.run(&end_txn(TxnStep::Forget { write: txn.write }));
    assert!(north.state.open_txns.is_empty() && south.state.open_txns.is_empty());
}
