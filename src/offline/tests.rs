//! Truncates the logs of a transfer and a move at every pair of positions.

use std::sync::Arc;

use keyspace::chunk::Chunk;
use keyspace::effect::{EffectOp, Predecessors};
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::{Action, Commit};
use sagedb_protocol::cross_shard::{Decided, Decision, Prepared, TxnId, TxnStep};
use sagedb_protocol::log::Entry;
use sagedb_protocol::moves::{Copied, LastPart, MoveStep, Ranges};
use sagedb_protocol::output::{Applied, Output};
use sagedb_types::ids::{Index, LogId, NodeId, SessionId};
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::SessionWriteId;
use sagedb_types::ring::topology::Group;
use sagedb_types::value::Value;

use super::*;
use crate::offline::history::LogChunk;
use crate::store::apply::{apply, moves};
use crate::store::testing::{claim, commit, entry, next_effect, put};

const NORTH: GroupId = GroupId(1);
const SOUTH: GroupId = GroupId(2);
/// The entries that create a group and its accounts.
const SETUP: usize = 3;
/// In which `a` pays 50 to `b`.
const TXN: TxnId =
    TxnId { decides: NORTH, write: SessionWriteId { session: SessionId(1), slot: 0, seq: 1 } };

#[derive(Clone, Default)]
struct TestHistory {
    state: State,
    chunk: LogChunk,
}

impl TestHistory {
    fn new(group: GroupId, range: &str, accounts: &[(&str, i64)]) -> Self {
        let mut claim = claim(1, 1, range);
        let member =
            |id: GroupId| Group { id, name: id.to_string(), urls: Vec::new(), leaving: false };
        claim.topology.groups = vec![member(NORTH), member(SOUTH)];
        let mut history = Self::default();
        history.append(Action::CreateGroup { group, name: group.to_string() });
        history.append(Action::Claim(Box::new(claim)));
        history.append(commit(accounts.iter().map(|(name, amount)| set(name, *amount)).collect()));
        history
    }

    fn append(&mut self, action: Action) -> Index {
        if let Action::Move(step) = &action {
            self.append(Action::After(moves::dependencies(&self.state, step)));
        }
        let index = self.state.next_index();
        let entry = entry(LogId { term: 1, leader: NodeId(1), index }, 1, action);
        apply(&mut self.state, &entry);
        self.chunk.entries.push(entry);
        index
    }

    fn prepare(&mut self) -> Index {
        let prepared =
            Prepared { effects: vec![set("b", 60)], read: [].into(), ts: 1, timeout_at: 1 };
        self.append(Action::Prepare(TXN, Arc::new(prepared)))
    }

    fn decide(&mut self, prepared: Index) -> Index {
        self.append(Action::After(Predecessors::one(SOUTH.0, prepared)));
        self.append(Action::Commit(Arc::new(Commit {
            effects: vec![set("a", 20)],
            session: Some((TXN.write, Applied { index: 0, ts: 1, result: Ok(Output::Done) })),
            decided: Some(Decided { groups: vec![SOUTH], timeout_at: 1 }),
            ..Commit::default()
        })))
    }

    fn commit(&mut self, decided: Index) -> Index {
        let finish = TxnStep::Finish { txn: TXN, decision: Decision::Commit };
        self.append(Action::EndTxnAfter(finish, Predecessors::one(NORTH.0, decided)))
    }

    fn forget(&mut self, finished: Index) {
        let forget = TxnStep::Forget { write: TXN.write };
        self.append(Action::EndTxnAfter(forget, Predecessors::one(SOUTH.0, finished)));
    }

    /// The disk of a leader that was deposed now, with entries that its successor never had.
    fn deposed(&self) -> Self {
        let mut deposed = self.clone();
        for _ in 0..4 {
            deposed.append(Action::Expire);
        }
        deposed
    }

    /// The first `length` entries, of which a snapshot covers `covered`.
    fn prefix(&self, covered: usize, length: usize) -> Self {
        let entries: Vec<Entry> = self.chunk.entries[..length].to_vec();
        let mut state = State::default();
        for entry in &entries[..covered] {
            apply(&mut state, entry);
        }
        Self { state, chunk: LogChunk { entries, ..LogChunk::default() } }
    }
}

impl GroupHistory for TestHistory {
    const IS_COMMITTED: bool = false;

    fn name(&self) -> String {
        String::new()
    }

    fn header(&self) -> anyhow::Result<State> {
        Ok(self.state.clone())
    }

    fn snapshot(&self, _: Progress<'_>) -> anyhow::Result<State> {
        self.header()
    }

    fn log(&self) -> impl Iterator<Item = anyhow::Result<LogChunk>> {
        std::iter::once(Ok(self.chunk.clone()))
    }
}

fn set(account: &str, amount: i64) -> keyspace::Effect {
    put(Key::new(account).unwrap(), Value::integer(amount), 1)
}

/// `a` pays 50 to `b`. Then `b` moves to north, and is merged into `a`.
fn transfer_and_move() -> [TestHistory; 2] {
    let mut north = TestHistory::new(NORTH, "high", &[("a", 70)]);
    let mut south = TestHistory::new(SOUTH, "low", &[("b", 10)]);
    north.append(Action::OpenSession { session: TXN.write.session });
    let prepared = south.prepare();
    let decided = north.decide(prepared);
    let finished = south.commit(decided);
    north.forget(finished);

    let ranges = Ranges(claim(1, 1, "low").owned);
    let started =
        north.append(Action::Move(MoveStep::Begin { source: SOUTH, ranges: ranges.clone() }));
    let handed_over =
        south.append(Action::Move(MoveStep::HandOver { target: NORTH, started, ranges }));
    let copied = Box::new(Copied {
        chunks: south.state.map.items().map(|(key, item)| (key, Chunk::Put(item))).collect(),
        handed_over: Some(handed_over),
        last: Some(LastPart { version_floor: 0, keys_since: 0 }),
        ..Copied::default()
    });
    north.append(Action::Move(MoveStep::Copy { started, number: 0, copied }));
    north.append(commit(vec![set("a", 80), next_effect(&north.state, "b", EffectOp::Delete)]));
    let taken = north.state.moves.as_ref().unwrap().taken[0];
    south.append(Action::Move(MoveStep::Forget { target: NORTH, taken }));
    south.append(Action::Expire);
    [north, south]
}

fn balances(
    histories: &SmallMap<GroupId, TestHistory>,
    memory_max: u64,
) -> anyhow::Result<Vec<i64>> {
    let options =
        RecoveryOptions { until: None, allows_partial: false, memory_max, progress: &|_| () };
    let mut balances = Vec::new();
    for state in recover(histories, options)?.states() {
        balances
            .extend(state?.span(&Span::default()).filter_map(|it| it.item().value.as_integer()));
    }
    Ok(balances)
}

#[test]
fn no_pair_of_truncated_logs_changes_the_total() {
    let [north, south] = transfer_and_move();
    let mut seen = BTreeSet::new();
    for north_end in SETUP..=north.chunk.entries.len() {
        for south_end in SETUP..=south.chunk.entries.len() {
            for (covered, memory_max) in [(0, 0), (0, u64::MAX), (north_end, u64::MAX)] {
                let histories = [
                    (NORTH, north.prefix(covered, north_end)),
                    (SOUTH, south.prefix(0, south_end)),
                ];
                match balances(&histories.into(), memory_max) {
                    Ok(balances) => drop(seen.insert(balances)),
                    Err(error) => assert!(covered > 0 && error.is::<SnapshotTooNew>(), "{error}"),
                }
            }
        }
    }
    assert_eq!(seen, [vec![70, 10], vec![20, 60], vec![80]].into());
}

#[test]
fn the_overwritten_entries_of_a_deposed_leader_do_not_change_the_total() {
    let mut north = TestHistory::new(NORTH, "high", &[("a", 70)]);
    let mut south = TestHistory::new(SOUTH, "low", &[("b", 10)]);
    north.append(Action::OpenSession { session: TXN.write.session });
    let without_prepare = south.deposed();
    let prepared = south.prepare();
    let without_decide = north.deposed();
    let without_finish = south.deposed();
    let decided = north.decide(prepared);
    let mut aborted = south.clone();
    aborted.append(Action::EndTxn(TxnStep::Finish { txn: TXN, decision: Decision::Abort }));
    let only_decided = north.clone();
    north.forget(south.commit(decided));

    let whole =
        |history: &TestHistory, covered| history.prefix(covered, history.chunk.entries.len());
    let before = [70, 10];
    let after = [20, 60];
    for (case, north, south, expected) in [
        ("prepare", &north, whole(&without_prepare, 0), before),
        ("decide", &without_decide, whole(&south, 0), before),
        ("finish", &north, whole(&without_finish, 0), after),
        ("abort", &only_decided, whole(&aborted, 0), before),
        ("abort in a snapshot", &only_decided, whole(&aborted, SETUP + 2), before),
        ("commit in a snapshot", &only_decided, whole(&south, SETUP + 2), after),
    ] {
        let histories = [(NORTH, whole(north, 0)), (SOUTH, south)];
        assert_eq!(balances(&histories.into(), u64::MAX).unwrap(), expected, "{case}");
    }
}

#[test]
fn a_missing_group_and_a_wrong_hash_are_errors() {
    let [north, south] = transfer_and_move();
    let mut histories = SmallMap::from([(NORTH, north.prefix(0, SETUP))]);
    assert_eq!(
        balances(&histories, 0).unwrap_err().to_string(),
        format!("there is no data of {SOUTH}")
    );
    histories.entry(SOUTH).or_insert(south.prefix(0, SETUP)).chunk.hash = Some(south.state.hash());
    assert!(balances(&histories, 0).unwrap_err().to_string().contains("another hash"));
}
