//! One group's side of a flush.

use keyspace::effect::Predecessors;
use keyspace::redis::names;
use sagedb_protocol::cross_shard::{Decision, Survey, TxnStep};
use sagedb_protocol::moves::{Copied, LastPart, MoveStep};
use sagedb_protocol::versions::ATOMIC_FLUSHES;

use super::subtxns::step;
use super::*;

const ABANDONED: Result<Output, Decline> = Err(Decline::Abandoned);
/// The slot of the flush's write id.
const FLUSH: u32 = 9;

fn txn(slot: u32) -> TxnId {
    TxnId { decides: GroupId(1), write: write_id(slot) }
}

/// A leader with the key `k` in database 0, and with `other` in database 1.
fn leader() -> Leader {
    let mut leader = Leader::new();
    leader.run(&Job::Action(Action::RaiseLevel(ATOMIC_FLUSHES)));
    for command in ["SET k 1", "SET other 1", "MOVE other 1"] {
        leader.run(&redis(command));
    }
    leader
}

fn first_step(slot: u32, lock: &[Key], work: Work) -> Job {
    Job::Step(Arc::new(TxnOperation {
        txn: txn(slot),
        subtxn: None,
        lock: lock.iter().cloned().collect(),
        waits: true,
        work,
        instant: 0,
        ts: None,
        key: None,
        timeout_ms: 500,
    }))
}

/// The step that locks database 0.
fn flush(owner_since: Index) -> Job {
    first_step(FLUSH, &[names::database_lock(0)], Work::Flush { owner_since, catalog: None })
}

fn end(leader: &mut Leader, slot: u32, stepped: Executed, phase: Phase) -> Result<Output, Decline> {
    result(leader.run(&end_subtxn(txn(slot), provisional(stepped).subtxn, phase)))
}

fn decide() -> Phase {
    Phase::Decide { prepared: Predecessors::default(), keyed: None }
}

fn finish(slot: u32) -> Job {
    Job::Action(Action::EndTxn(TxnStep::Finish { txn: txn(slot), decision: Decision::Commit }))
}

#[test]
fn a_flush_stops_the_writes_and_deletes_the_keys_of_its_database_only() {
    let mut leader = leader();
    let locked = leader.run(&flush(0));
    assert_eq!(leader.run(&redis("SET new 1")), Executed::Blocked(vec![key("new")]));
    assert_eq!(leader.read("GET k"), Ok(Reply::bulk("1")));

    let elsewhere = Unit::Call(Invocation { database: 1, ..call("INCR other") });
    let increment = Job::Write(pipeline_of(vec![elsewhere]), None);
    assert_eq!(reply(leader.run(&increment)), Reply::Integer(2));

    assert_eq!(end(&mut leader, FLUSH, locked, decide()), Ok(Output::Done));
    assert_eq!(reply(leader.run(&redis("DBSIZE"))), Reply::Integer(0));
    assert_eq!(reply(leader.run(&increment)), Reply::Integer(3));
}

#[test]
fn a_flush_ends_unprepared_transactions_and_waits_for_prepared_ones() {
    let mut leader = leader();
    let unprepared = leader.run(&step(0, None, "SET a 1"));
    let prepared = leader.run(&step(1, None, "SET b 1"));
    assert_eq!(end(&mut leader, 1, prepared, Phase::Prepare), Ok(Output::Done));

    assert_eq!(leader.run(&flush(0)), Executed::Blocked(vec![key("b")]));
    assert_eq!(end(&mut leader, 0, unprepared, decide()), ABANDONED);

    assert!(leader.executor.is_locked_against(&flush(0), &key("b")));
    leader.run(&finish(1));
    assert!(!leader.executor.is_locked_against(&flush(0), &key("b")), "it waits for itself");
    let locked = leader.run(&flush(0));
    assert_eq!(end(&mut leader, FLUSH, locked, decide()), Ok(Output::Done));
    assert_eq!(leader.read("EXISTS a b k"), Ok(Reply::Integer(0)));
}

#[test]
fn a_flush_ends_the_transactions_that_have_counted_its_keys() {
    for (database, survives) in [(0, false), (1, true)] {
        let mut leader = leader();
        let span = names::spans(database, b"").remove(0);
        let work = RedisWork::Survey { span, want: Survey::Count, owner_since: 0 };
        let count = first_step(0, &[], Work::Redis { client: client(), allows_oom: true, work });
        let counted = leader.run(&count);

        let locked = leader.run(&flush(0));
        assert_eq!(end(&mut leader, FLUSH, locked, decide()), Ok(Output::Done));
        assert_eq!(end(&mut leader, 0, counted, decide()).is_ok(), survives);
    }
}

#[test]
fn a_flush_is_refused_if_the_ranges_have_changed_or_the_level_is_too_low() {
    for (mut leader, owner_since) in [(leader(), 5), (Leader::new(), 0)] {
        assert!(matches!(leader.run(&flush(owner_since)), Executed::Refused(_)));
        assert_eq!(reply(leader.run(&redis("SET k 2"))), Reply::OK);
    }
}

#[test]
fn a_prepared_flush_stops_reads_and_the_end_of_a_copy_even_at_the_next_leader() {
    let mut leader = leader();
    let locked = leader.run(&flush(0));
    assert_eq!(end(&mut leader, FLUSH, locked, Phase::Prepare), Ok(Output::Done));

    let mut leader = leader.successor();
    let last = Some(LastPart { version_floor: 0, keys_since: 0 });
    let copied =
        Copied { chunks: Vec::new(), named: Vec::new(), clock: 0, handed_over: None, last };
    let copy = MoveStep::Copy { started: 1, number: 0, copied: Box::new(copied) };
    let blocked = Executed::Blocked(vec![names::database_lock(0)]);
    assert_eq!(leader.run(&Job::Action(Action::Move(copy))), blocked);
    assert!(leader.read("GET k").is_err());

    leader.run(&finish(FLUSH));
    assert_eq!(leader.read("GET k"), Ok(Reply::Nil));
}
