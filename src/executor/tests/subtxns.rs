//! The subtransactions of one participant; `two_phase` has whole transactions.

use keyspace::effect::Predecessors;
use keyspace::redis::error::Abort;
use sagedb_protocol::cross_shard::{Decision, TxnStep};

use super::*;

const ABANDONED: Result<Output, Decline> = Err(Decline::Abandoned);
const LOST: Executed = Executed::Provisional(StepReply::Lost);
const TIMEOUT_MS: u32 = 500;

fn txn(slot: u32) -> TxnId {
    TxnId { decides: GroupId(1), write: write_id(slot) }
}

/// A step that locks the keys of a command, and executes it. Only a first step waits.
pub(super) fn step(slot: u32, subtxn: Option<Subtxn>, command: &str) -> Job {
    let unit = Unit::Call(call(command));
    let txn = txn(slot);
    let lock = unit.keys().into_iter().collect();
    let work =
        Work::Redis { client: client(), allows_oom: false, work: RedisWork::Units(vec![unit]) };
    let waits = subtxn.is_none();
    let timeout_ms = TIMEOUT_MS;
    Job::Step(Arc::new(TxnOperation {
        txn,
        subtxn,
        lock,
        waits,
        work,
        instant: 0,
        ts: None,
        key: None,
        timeout_ms,
    }))
}

fn subtxn(executed: Executed) -> Subtxn {
    provisional(executed).subtxn
}

/// The three ways to end the subtransaction of transaction 0 with a commit.
fn commits(subtxn: Subtxn) -> [Job; 3] {
    let decide = Phase::Decide { prepared: Predecessors::default(), keyed: None };
    [Phase::Validate, Phase::Prepare, decide].map(|phase| end_subtxn(txn(0), subtxn, phase))
}

fn assert_can_not_commit(leader: &Leader, subtxn: Subtxn) {
    for job in commits(subtxn) {
        let mut leader = leader.clone();
        let before = leader.state.map.clone();
        assert_eq!(result(leader.run(&job)), ABANDONED, "{job:?}");
        assert!(leader.state.open_txns.is_empty() && leader.state.map == before, "{job:?}");
    }
}

#[test]
fn a_repeated_step_returns_its_cached_reply_and_is_not_executed_again() {
    let mut leader = Leader::new();
    let first = step(0, None, "INCR n");
    let one = leader.run(&first);
    assert_eq!(leader.run(&first), one);
    let second = step(0, Some(subtxn(one)), "INCR n");
    let two = leader.run(&second);
    assert_eq!(leader.run(&second), two);
    assert_eq!(leader.run(&first), LOST, "only the last reply is kept");
    let [.., decide] = commits(subtxn(two));
    let decided = leader.run(&decide);
    assert_eq!(result(decided), Ok(Output::Done));
    assert_eq!(result(leader.run(&decide)), Ok(Output::Done), "a repeated decision");
    assert_eq!(leader.read("GET n"), Ok(Reply::bulk("2")));
}

#[test]
fn a_subtxn_ends_with_its_leader() {
    let mut leader = Leader::new();
    let held = subtxn(leader.run(&step(0, None, "SET a 1")));
    let mut other = leader.successor();
    assert_can_not_commit(&other, held);
    assert_eq!(other.run(&step(0, Some(held), "SET a 2")), LOST);

    other.run(&redis("SET a other"));
    leader.state = other.state;
    leader.commit();
    assert_can_not_commit(&leader, held);
}

#[test]
fn a_subtxn_ends_after_its_timeout_only_if_a_request_waits_for_its_keys() {
    let mut leader = Leader::new();
    let held = subtxn(leader.run(&step(0, None, "SET a 1")));
    let timeout_at = leader.inputs.group_ms + u64::from(TIMEOUT_MS);
    leader.executor.expire_subtxns([key("a")].iter(), timeout_at);
    leader.executor.expire_subtxns([key("b")].iter(), timeout_at + 1);
    assert!(leader.executor.is_locked(&key("a")));
    leader.executor.expire_subtxns([key("a")].iter(), timeout_at + 1);
    assert!(!leader.executor.is_locked(&key("a")));
    assert_can_not_commit(&leader, held);
}

#[test]
fn a_transaction_can_not_commit_with_another_number_of_steps() {
    let mut leader = Leader::new();
    let one = subtxn(leader.run(&step(0, None, "SET a 1")));
    let two = subtxn(leader.run(&step(0, Some(one), "SET b 1")));
    assert_can_not_commit(&leader, one);
    assert_can_not_commit(&leader, Subtxn { steps: 3, ..two });
    for job in commits(two) {
        assert_eq!(result(leader.clone().run(&job)), Ok(Output::Done));
    }
}

#[test]
fn a_late_duplicate_of_the_first_step_does_not_revive_a_subtxn() {
    let mut leader = Leader::new();
    let first = step(0, None, "INCR n");
    let held = subtxn(leader.run(&first));
    let mut leader = leader.successor();
    leader.run(&redis("SET n 10"));
    leader.run(&first);
    assert_eq!(leader.run(&step(0, Some(held), "INCR n")), LOST);
    assert_can_not_commit(&leader, held);
}

#[test]
fn a_locked_key_that_expires_aborts_the_transaction() {
    let mut leader = Leader::new();
    leader.run(&redis("SET a 1 PX 100"));
    let held = subtxn(leader.run(&step(0, None, "INCR a")));
    leader.inputs.group_ms += 99;
    let [_, prepare, _] = commits(held);
    assert_eq!(result(leader.clone().run(&prepare)), Ok(Output::Done));
    leader.inputs.group_ms += 1;
    assert_eq!(reply(leader.run(&redis("GET a"))), Reply::Nil, "readers don't wait for a subtxn");
    assert_can_not_commit(&leader, held);
    assert_eq!(leader.run(&step(0, Some(held), "GET a")), LOST);
}

/// A leader with a hash whose field `due` expires in 100 ms, and `later` in 900 ms.
fn leader_with_expiring_fields() -> Leader {
    let mut leader = Leader::new();
    leader.run(&redis("HSET h due 1 later 1 a 1 b 1 c 1 d 1"));
    leader.run(&redis("HPEXPIRE h 100 FIELDS 1 due"));
    leader.run(&redis("HPEXPIRE h 900 FIELDS 1 later"));
    leader
}

#[test]
fn an_expiring_field_aborts_only_a_transaction_that_depends_on_it() {
    for (command, is_independent) in [
        ("RENAME h g", true),
        ("COPY h g", true),
        ("DEL h", true),
        ("HGET h later", true),
        ("HINCRBY h a 1", true),
        ("HGET h due", false),
        ("HPERSIST h FIELDS 1 due", false),
        ("HLEN h", false),
        ("HGETALL h", false),
        ("DUMP h", false),
        ("HDEL h later a b c d", false),
    ] {
        let mut leader = leader_with_expiring_fields();
        let held = subtxn(leader.run(&step(0, None, command)));
        leader.inputs.group_ms += 100;
        for job in commits(held) {
            let expected = if is_independent { Ok(Output::Done) } else { ABANDONED };
            assert_eq!(result(leader.clone().run(&job)), expected, "{command}");
        }
    }
}

#[test]
fn a_transaction_commits_on_top_of_the_fields_that_have_expired_meanwhile() {
    let mut leader = leader_with_expiring_fields();
    let held = subtxn(leader.run(&step(0, None, "HINCRBY h a 1")));
    leader.inputs.group_ms += 100;
    leader.run(&Job::Action(Action::Expire));
    let item = |leader: &Leader| leader.executor.batches.tip.item(&key("h")).expect("it exists");
    let before = item(&leader);
    assert_eq!(before.value.as_hash().map(|hash| hash.get(b"due")), Some(None));
    let [_, _, decide] = commits(held);
    assert_eq!(result(leader.run(&decide)), Ok(Output::Done));
    let after = item(&leader);
    let hash = after.value.as_hash().expect("a hash");
    assert_eq!((hash.get(b"a"), hash.get(b"due")), (Some(&b"2"[..]), None));
    assert_eq!(after.version, before.version + 1);
}

#[test]
fn a_field_that_expired_before_the_lock_raises_the_version_once() {
    let versions = [false, true].map(|is_removed_meanwhile| {
        let mut leader = leader_with_expiring_fields();
        leader.inputs.group_ms += 100;
        let held = subtxn(leader.run(&step(0, None, "HINCRBY h a 1")));
        if is_removed_meanwhile {
            leader.run(&Job::Action(Action::Expire));
        }
        let [_, _, decide] = commits(held);
        assert_eq!(result(leader.run(&decide)), Ok(Output::Done));
        leader.executor.batches.tip.item(&key("h")).expect("it exists").version
    });
    assert_eq!(versions[0], versions[1]);
}

#[test]
fn a_subtxn_blocks_writers_and_a_prepared_write_blocks_readers_too() {
    let mut leader = Leader::new();
    let blocked = Executed::Blocked(vec![key("a")]);
    let held = subtxn(leader.run(&step(0, None, "SET a 1")));
    assert_eq!(leader.run(&redis("SET a 2")), blocked);
    assert_eq!(leader.run(&step(1, None, "GET a")), blocked);
    assert_eq!(leader.read("GET a"), Ok(Reply::Nil));

    let [_, prepare, _] = commits(held);
    for _ in 0..2 {
        assert_eq!(result(leader.run(&prepare)), Ok(Output::Done));
        leader = leader.successor();
    }
    assert_eq!(leader.run(&redis("SET a 2")), blocked);
    assert_eq!(leader.read("GET a"), Err(Abort::Locked(key("a"))));
    for (decision, value) in [(Decision::Commit, Reply::bulk("1")), (Decision::Abort, Reply::Nil)] {
        let mut leader = leader.clone();
        leader.run(&Job::Action(Action::EndTxn(TxnStep::Finish { txn: txn(0), decision })));
        assert_eq!(leader.read("GET a"), Ok(value));
        assert_eq!(reply(leader.run(&redis("SET a 2"))), Reply::OK);
    }
}

#[test]
fn a_later_step_never_waits_and_locks_all_of_its_keys_or_none() {
    let mut leader = Leader::new();
    leader.run(&step(0, None, "SET c 1"));
    let held = subtxn(leader.run(&step(1, None, "SET a 1")));
    let aborted = StepReply::Aborted(Abort::Locked(key("c")));
    assert_eq!(leader.run(&step(1, Some(held), "MSET b 1 c 1")), Executed::Provisional(aborted));
    assert!(!leader.executor.is_locked(&key("b")));
}

#[test]
fn a_shared_request_aborts_instead_of_waiting_for_a_lock() {
    let mut leader = Leader::new();
    leader.run(&step(0, None, "INCR n"));
    let own = pipeline(&["INCR n", "INCR m"]);
    let ClientWrite::Redis(pipeline) = &own else { panic!("{own:?}") };
    let shared = Arc::new(Pipeline { connections: 2, ..Pipeline::clone(pipeline) });
    assert_eq!(leader.run(&Job::Write(own, None)), Executed::Blocked(vec![key("n")]));
    let aborted = Output::Aborted(Box::new(Abort::Locked(key("n"))));
    assert_eq!(result(leader.run(&Job::Write(ClientWrite::Redis(shared), None))), Ok(aborted));
    assert_eq!(leader.state.keys(), 0);
}
