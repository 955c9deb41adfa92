//! Which jobs wait behind a write that is waiting, and which may overtake it.

use keyspace::redis::error::Ticket;
use sagedb_types::kv::scan::Span;
use sagedb_types::kv::write::{KeyWrite, Write};

use super::subtxns::step;
use super::*;

fn arrive(leader: &mut Leader, ticket: u64, job: &Job) -> Executed {
    leader.inputs.ticket = Some(Ticket(ticket));
    leader.execute(job)
}

fn behind(ticket: u64) -> Executed {
    Executed::Waiting(Wait::Write(Ticket(ticket)))
}

fn unit(unit: Unit) -> Job {
    Job::Write(pipeline_of(vec![unit]), None)
}

/// A leader at which a job is paced, with ticket 1.
fn pacing(job: &Job) -> Leader {
    let mut leader = Leader::new();
    leader.run(&redis("RPUSH list a b"));
    leader.inputs.is_paced = true;
    assert_eq!(arrive(&mut leader, 1, job), Executed::Waiting(Wait::Memory), "{job:?}");
    leader
}

#[test]
fn every_kind_of_delete_waits_for_every_kind_of_paced_write() {
    let paced = [
        redis("SET k old"),
        Job::Write(pipeline(&["SET other old", "SET k old"]), None),
        unit(Unit::Call(script("redis.call('set', 'other', 1) redis.call('set', 'k', 1)"))),
        unit(exec(vec![call("SET other old"), call("FLUSHDB")])),
        step(0, None, "SET k old"),
    ];
    let over_http = KeyWrite { key: key("k"), condition: None, write: Write::Delete };
    let deletes = [
        redis("DEL k"),
        redis("EXPIRE k 0"),
        Job::Write(pipeline(&["GET k", "DEL k"]), None),
        unit(Unit::Call(script("if redis.call('get', 'k') then redis.call('del', 'k') end"))),
        unit(exec(vec![call("FLUSHDB")])),
        Job::Write(ClientWrite::Key(over_http), None),
        Job::Write(ClientWrite::delete(Span::default()), None),
        step(1, None, "DEL k"),
    ];

    for old in &paced {
        for new in &deletes {
            let mut leader = pacing(old);
            assert_eq!(arrive(&mut leader, 2, new), behind(1), "{old:?}, then {new:?}");
            assert!(!leader.executor.has_batches());

            leader.executor.release(Ticket(1));
            assert!(!matches!(arrive(&mut leader, 2, new), Executed::Waiting(_)), "{new:?}");
        }
    }
}

#[test]
fn a_write_that_waits_behind_another_holds_back_later_writes_but_no_earlier_one() {
    let put = redis("SET k old");
    let flush = Job::Write(ClientWrite::delete(Span::default()), None);
    for second in [redis("DEL k list"), flush] {
        let mut leader = pacing(&put);
        assert_eq!(arrive(&mut leader, 2, &second), behind(1));
        assert_eq!(arrive(&mut leader, 3, &redis("PERSIST list")), behind(2));

        leader.inputs.is_paced = false;
        assert_eq!(reply(arrive(&mut leader, 1, &put)), Reply::OK);
    }
}

#[test]
fn pops_evictions_and_writes_of_other_keys_overtake() {
    let mut leader = pacing(&Job::Write(pipeline(&["RPUSH list c", "GET other"]), None));
    assert_eq!(reply(arrive(&mut leader, 2, &redis("DEL other"))), Reply::Integer(0));
    let pop = unit(Unit::Pop(call("LPOP list")));
    assert_eq!(reply(arrive(&mut leader, 3, &pop)), Reply::bulk("a"));
    leader.commit();

    let version = leader.state.map.get(&key("list")).expect("a list").version;
    leader.run(&Job::Evict(vec![(key("list"), version)]));
    assert_eq!(leader.read("EXISTS list"), Ok(Reply::Integer(0)));
}

#[test]
fn only_the_lock_holder_overtakes_a_write_that_waits_for_its_lock() {
    let mut leader = Leader::new();
    let subtxn = provisional(arrive(&mut leader, 1, &step(0, None, "SET locked 1"))).subtxn;
    let blocked = arrive(&mut leader, 2, &redis("MSET locked old k old"));
    assert_eq!(blocked, Executed::Blocked(vec![key("locked")]));

    assert_eq!(arrive(&mut leader, 3, &redis("SET k new")), behind(2));
    provisional(arrive(&mut leader, 4, &step(0, Some(subtxn), "SET k 1")));
}
