//! The rules in the header of [`crate::executor`], in their order.

use std::sync::Arc;
use std::time::Instant;

use keyspace::redis::error::Abort;
use sagedb_base::limits::BATCH_COMMANDS_MAX;
use sagedb_types::kv::write::{KeyWrite, Write};
use sagedb_types::value::Value;

use super::*;
use crate::executor::TimeLimit;
use crate::store::dedup::Dedup;

fn put(name: &str) -> Job {
    Job::Write(ClientWrite::Key(KeyWrite::put(key(name), Value::text("v"))), None)
}

fn index(executed: &Executed) -> Index {
    let Executed::Logged(index, _) = executed else { panic!("{executed:?}") };
    *index
}

/// The microsecond that a reply to `TIME` shows.
fn micros(time: &Reply) -> u64 {
    let Reply::Array(parts) = time else { panic!("{time:?}") };
    parts.iter().fold(0, |sum, part| {
        let Reply::Bulk(digits) = part else { panic!("{time:?}") };
        sum * 1_000_000 + String::from_utf8_lossy(digits).parse::<u64>().unwrap()
    })
}

#[test]
fn jobs_see_the_actions_and_writes_before_them_that_are_not_applied_yet() {
    let mut leader = Leader::new();
    let session = SessionId(7);
    let id = WriteId::Session(SessionWriteId { session, slot: 0, seq: 1 });
    leader.execute(&Job::Action(Action::OpenSession { session }));
    let first = leader.execute(&Job::Write(pipeline(&["INCR n"]), Some(id)));
    let second = leader.execute(&redis("INCR n"));
    assert_eq!([reply(first), reply(second)], [1, 2].map(Reply::Integer));
    leader.commit();
    assert_eq!(leader.read("GET n"), Ok(Reply::bulk("2")));
}

#[test]
fn a_batch_that_was_computed_on_another_state_changes_nothing() {
    let mut leader = Leader::new();
    let [first, second] = ["SET a 1", "SET b 2"].map(|command| {
        leader.execute(&redis(command));
        leader.executor.take_batches().remove(0)
    });
    let assert_rejected = |state: &mut State, batch: &Batch| {
        let before = state.clone();
        assert_eq!(append(state, Payload::Batch(batch.clone())), ApplyVerdict::Rejected);
        assert_eq!(*state, State { applied: state.applied, ..before });
    };

    // Another leader's batch has replaced the parent. The index still fits.
    let mut other = leader.successor();
    other.run(&redis("SET a other"));
    assert_eq!(other.state.next_index(), second.index);
    assert_rejected(&mut other.state, &second);

    // A blank entry has taken the index. The parent still fits, and the child falls with it.
    let mut shifted = leader.state.clone();
    append(&mut shifted, Payload::Blank);
    assert_rejected(&mut shifted, &first);
    assert_rejected(&mut shifted, &second);

    apply_all(&mut leader.state, vec![first, second.clone()]);
    assert_rejected(&mut leader.state, &second);
}

#[test]
fn the_job_of_a_rejected_batch_is_executed_again_under_the_same_id() {
    let mut leader = Leader::new();
    let job = Job::Write(pipeline(&["INCR n"]), Some(WriteId::Session(write_id(0))));
    assert_eq!(reply(leader.execute(&job)), Reply::Integer(1));
    leader.executor.take_batches();
    let mut other = leader.successor();
    other.run(&redis("SET n 10"));
    leader.state = other.state;
    leader.commit();
    assert_eq!(reply(leader.run(&job)), Reply::Integer(11));
}

#[test]
fn a_reply_without_effects_waits_for_a_batch_too() {
    let mut leader = Leader::new();
    let once = Job::Write(pipeline(&["SET a 1"]), Some(WriteId::Session(write_id(0))));
    // The second one is recalled from a tip that is not applied yet.
    for job in [&once, &once, &redis("GET a"), &redis("SETNX a 2")] {
        let waits_for = index(&leader.execute(job));
        let batches = leader.executor.take_batches();
        assert_eq!(batches.iter().map(|batch| batch.index).collect::<Vec<_>>(), [waits_for]);
    }
}

#[test]
fn a_write_without_effects_consumes_its_id() {
    let keyed = WriteId::Key(IdempotencyKey::new("pop").unwrap());
    for id in [WriteId::Session(write_id(0)), keyed] {
        let mut leader = Leader::new();
        let pop = Job::Write(pipeline(&["LPOP jobs"]), Some(id));
        assert_eq!(reply(leader.run(&pop)), Reply::Nil);
        leader.run(&redis("RPUSH jobs one"));
        let mut leader = leader.successor();
        assert_eq!(reply(leader.run(&pop)), Reply::Nil, "a delayed duplicate");
        assert_eq!(leader.read("LLEN jobs"), Ok(Reply::Integer(1)));
    }
}

#[test]
fn a_first_attempt_is_logged_only_if_it_writes_or_sees_a_key_expire() {
    let mut leader = Leader::new();
    leader.inputs.group_ms = 1000;
    let written = index(&leader.execute(&redis("SET k v PX 100")));
    leader.executor.take_batches();
    let mut attempt = |slot, group_ms, command| {
        let ClientWrite::Redis(pipeline) = pipeline(&[command]) else { panic!("a pipeline") };
        leader.inputs.group_ms = group_ms;
        let executed = leader.execute(&Job::FirstAttempt(pipeline, write_id(slot)));
        (executed, leader.executor.take_batches().len())
    };
    assert!(
        matches!(attempt(0, 1050, "SETNX k w"), (Executed::Unlogged(at, _), 0) if at == written)
    );
    assert!(matches!(attempt(1, 1200, "LPOP jobs"), (Executed::Unlogged(..), 0)));
    assert!(matches!(attempt(2, 1200, "EXISTS k"), (Executed::Logged(..), 1)));
    assert!(matches!(attempt(3, 1200, "EXISTS k"), (Executed::Unlogged(..), 0)));
    assert!(matches!(attempt(4, 1200, "SETNX k w"), (Executed::Logged(..), 1)));
}

#[test]
fn unlogged_replies_that_wait_for_a_batch_stop_the_executor() {
    let mut leader = Leader::new();
    leader.execute(&redis("SETRANGE large 1000000 x"));
    assert!(!leader.executor.must_rebase());
    let ClientWrite::Redis(get) = pipeline(&["GET large"]) else { panic!("a pipeline") };
    for slot in 0..40 {
        leader.execute(&Job::FirstAttempt(Arc::clone(&get), write_id(slot)));
    }
    assert!(leader.executor.must_rebase());
}

#[test]
fn readers_see_a_write_only_once_it_is_applied() {
    let mut leader = Leader::new();
    leader.run(&redis("RPUSH list one"));
    leader.execute(&redis("RPUSH list two"));
    assert_eq!(leader.read("LLEN list"), Ok(Reply::Integer(1)));
    leader.commit();
    assert_eq!(leader.read("LLEN list"), Ok(Reply::Integer(2)));
    assert!(matches!(leader.read("DEL list"), Err(Abort::Failed(_))), "a reader can't write");
}

#[test]
fn time_rises_with_each_command_also_across_leaders_whose_clocks_are_behind() {
    let mut leader = Leader::new();
    let mut times = Vec::new();
    for group_ms in [5000, 5000, 10, 5001, 0] {
        leader.inputs.group_ms = group_ms;
        // More commands than a millisecond has microseconds.
        for _ in 0..400 {
            let executed = leader.run(&Job::Write(pipeline(&["TIME"; 3]), None));
            times.extend(replies(executed).iter().map(micros));
        }
        leader = leader.successor();
    }
    assert_eq!(times.len(), 5 * 400 * 3);
    assert_eq!(times.windows(2).find(|pair| pair[0] >= pair[1]), None);
}

#[test]
fn time_rises_when_a_former_leader_continues_on_the_state_of_another() {
    let mut leader = Leader::new();
    leader.run(&redis("TIME"));
    leader.executor.release_tip();
    let mut other = leader.successor();
    other.inputs.group_ms += 50;
    other.run(&redis("TIME"));
    let theirs = micros(&reply(other.run(&redis("TIME"))));
    leader.state = other.state;
    leader.commit();
    assert!(micros(&reply(leader.run(&redis("TIME")))) > theirs);
}

#[test]
fn an_aborted_unit_leaves_nothing_and_ends_its_pipeline() {
    let mut leader = Leader::new();
    let unknown = call(&format!("EVALSHA {} 0", "0".repeat(40)));
    let aborting = exec(vec![call("SET b 1"), call("RPUSH list x"), unknown]);
    let units = vec![Unit::Call(call("SET a 1")), aborting.clone(), Unit::Call(call("SET c 1"))];
    assert_eq!(replies(leader.run(&Job::Write(pipeline_of(units), None))), [Reply::OK]);
    let alone = leader.run(&Job::Write(pipeline_of(vec![aborting]), None));
    assert_eq!(result(alone), Ok(Output::Aborted(Box::new(Abort::UnknownScript))));
    assert_eq!(leader.state.map.keys().collect::<Vec<_>>(), [key("a")]);
}

#[test]
fn a_script_that_runs_out_of_time_leaves_nothing() {
    let mut leader = Leader::new();
    let endless = script("redis.call('set', 'a', 1) while true do end");
    let job = Job::Write(pipeline_of(vec![Unit::Call(endless)]), None);
    let soon = || Instant::now() + std::time::Duration::from_millis(50);
    leader.inputs.limit = TimeLimit::Inline(soon());
    assert_eq!(leader.execute(&job), Executed::Slow);
    assert_eq!(leader.executor.take_batches(), []);
    leader.inputs.limit = TimeLimit::OnThread(soon());
    assert_eq!(result(leader.run(&job)), Ok(Output::Aborted(Box::new(Abort::Timeout))));
    assert_eq!(leader.state.keys(), 0);
}

#[test]
fn a_change_of_a_sealed_key_starts_a_new_entry() {
    let mut leader = Leader::new();
    let first = leader.state.next_index();
    let jobs = [put("a"), put("b"), redis("SET c 1"), redis("SET c 2"), redis("DEL a"), put("b")];
    let indexes = jobs.map(|job| index(&leader.execute(&job)) - first);
    assert_eq!(indexes, [0, 0, 0, 0, 1, 1], "only HTTP responses name their entry");
    assert_eq!(index(&leader.execute(&put("b"))), first + 2);
    leader.commit();
    assert_eq!(leader.state.next_index(), first + 3);
}

#[test]
fn a_batch_never_has_more_commands_than_a_replica_decodes() {
    let mut leader = Leader::new();
    for _ in 0..=BATCH_COMMANDS_MAX {
        leader.execute(&redis("INCR n"));
    }
    let sizes = leader.executor.take_batches().into_iter().map(|batch| batch.commands.len());
    let sizes: Vec<usize> = sizes.collect();
    assert!(sizes.len() == 2 && sizes[0] <= BATCH_COMMANDS_MAX, "{sizes:?}");
}

#[test]
fn a_step_of_the_time_forgets_no_idempotency_key_early() {
    let id = WriteId::Key(IdempotencyKey::new("once").expect("a key"));
    let write = Write::Add { by: 1, ttl_ms: None };
    let write = KeyWrite { key: key("n"), condition: None, write };
    let add = Job::Write(ClientWrite::Key(write), Some(id));
    let mut leader = Leader::new();
    let first = result(leader.run(&add));

    for _ in 0..3 {
        leader.inputs.group_ms += 3_600_000;
        leader.inputs.stepped_ms += 3_600_000;
        leader.run(&Job::Action(Action::Expire));

        // A group with many newer keys would evict this one now.
        leader.state.dedup = Dedup::default();
        leader.commit();
        assert_eq!(result(leader.run(&add)), first);
    }

    leader.inputs.group_ms += 600_001;
    assert_ne!(result(leader.run(&add)), first, "the key has reached its age");
}

#[test]
fn the_tip_is_reused_only_if_it_equals_the_applied_state() {
    let incr = |slot| {
        let write = pipeline_of(vec![Unit::Call(call("INCR n"))]);
        Job::Write(write, Some(WriteId::Session(write_id(slot))))
    };
    let mut leader = Leader::new();
    for job in [incr(0), Job::Action(Action::Expire), incr(1)] {
        leader.execute(&job);
        leader.executor.suspend();
        assert!(!leader.executor.reuse_tip(&leader.state), "a batch is in flight");

        apply_all(&mut leader.state, leader.executor.take_batches());
        assert!(leader.executor.reuse_tip(&leader.state));
        let tip = State { applied: leader.state.applied, ..leader.executor.state().clone() };
        assert_eq!(tip, leader.state);
    }

    // Another leader has filled the index of the next batch.
    let mut successor = leader.successor();
    successor.run(&incr(2));
    leader.execute(&incr(3));
    assert!(!leader.executor.reuse_tip(&successor.state));
}
