//! The rules of the throttle, with an indexer that never takes a step.

use keyspace::chunk::Chunk;
use sagedb_protocol::moves::{Copied, MoveStep};
use sagedb_types::kv::scan::Span;

use super::subtxns::step;
use super::*;
use crate::store::map::indexing::{BACKLOG_BYTES_MAX, ChangeNumber, Indexes, weight};

/// An index on all keys.
struct Everything([Span; 1]);

impl Indexes for Everything {
    fn without(&self, _: u8) -> Option<Arc<dyn Indexes>> {
        None
    }

    fn spans(&self) -> &[Span] {
        &self.0
    }

    fn memory(&self) -> u64 {
        0
    }

    fn memory_of(&self, _: &Key) -> usize {
        0
    }
}

fn leader(backlog_bytes: usize) -> Leader {
    let mut leader = Leader::new();
    let indexes = Arc::new(Everything([Span::default()]));
    leader.state.map.set_indexes(indexes, &[], ChangeNumber::default());
    leader.commit();
    leader.inputs.backlog.bytes = backlog_bytes;
    leader
}

/// Writes a document. Sixteen of them fill the backlog.
fn large(number: u32) -> String {
    format!("HSET doc:{number} text {}", "x".repeat(BACKLOG_BYTES_MAX / 16))
}

fn waits(leader: &mut Leader, job: &Job) -> bool {
    leader.execute(job) == Executed::Waiting(Wait::Indexer)
}

#[test]
fn writes_in_flight_fill_the_backlog_and_a_hot_key_counts_once() {
    let mut leader = leader(0);
    for _ in 0..20 {
        assert!(!waits(&mut leader, &redis(&large(0))));
    }

    let first_waiting = (1..20).find(|number| waits(&mut leader, &redis(&large(*number))));
    assert_eq!(first_waiting, Some(16));
    leader.commit();
    assert_eq!(leader.read("EXISTS doc:16"), Ok(Reply::Integer(0)));
}

#[test]
fn waiting_searches_lower_the_bound() {
    for is_awaited in [false, true] {
        let mut leader = leader(BACKLOG_BYTES_MAX / 2);
        leader.inputs.backlog.is_awaited = is_awaited;
        assert_eq!(waits(&mut leader, &redis(&large(0))), is_awaited);
    }
}

#[test]
fn a_pipeline_stops_at_its_share_but_a_transaction_is_admitted_whole() {
    let mut leader = leader(0);
    leader.run(&redis(&large(0)));
    let copies = (1..40).map(|number| call(&format!("COPY doc:0 doc:{number}")));

    let pipeline = pipeline_of(copies.clone().map(Unit::Call).collect());
    assert_eq!(replies(leader.run(&Job::Write(pipeline, None))).len(), 7);
    assert_eq!(leader.read("EXISTS doc:8"), Ok(Reply::Integer(0)));

    leader.run(&Job::Write(pipeline_of(vec![exec(copies.collect())]), None));
    assert_eq!(leader.read("EXISTS doc:39"), Ok(Reply::Integer(1)));
}

#[test]
fn small_writes_overtake_only_while_the_indexer_makes_progress() {
    let mut leader = leader(4 * BACKLOG_BYTES_MAX);
    let small = |number: usize| redis(&format!("SET key:{number} value"));
    let first_waiting = (0..2000).find(|number| waits(&mut leader, &small(*number)));
    assert_eq!(first_waiting, Some(BACKLOG_BYTES_MAX / 8 / weight(None)));

    leader.inputs.backlog.bytes -= 1;
    leader.commit();
    assert!(!waits(&mut leader, &small(2000)));
    assert!(waits(&mut leader, &redis(&large(0))));
}

#[test]
fn a_cross_shard_transaction_waits_only_once_and_without_its_locks() {
    let mut leader = leader(BACKLOG_BYTES_MAX);
    let subtxn = provisional(leader.execute(&step(0, None, &large(0)))).subtxn;
    assert!(waits(&mut leader, &step(1, None, &large(1))));
    assert!(!leader.executor.is_locked(&key("doc:1")));
    provisional(leader.execute(&step(0, Some(subtxn), &large(2))));

    // The first transaction may be waiting for the second in another group.
    leader.inputs.group_ms += 1000;
    provisional(leader.execute(&step(1, None, &large(1))));
}

#[test]
fn a_move_waits_only_before_its_handover() {
    let mut leader = leader(2 * BACKLOG_BYTES_MAX);
    for handed_over in [None, Some(1)] {
        let chunks = vec![(key("doc:0"), Chunk::Delete)];
        let copied = Box::new(Copied { chunks, handed_over, ..Copied::default() });
        let copy = Job::Action(Action::Move(MoveStep::Copy { started: 0, number: 1, copied }));
        assert_eq!(waits(&mut leader, &copy), handed_over.is_none());
    }
}
