//! Blocking pops whose messages arrive in any order.

use keyspace::redis::reply::Reply;
use sagedb_base::knobs;
use sagedb_protocol::blocking::{Cancel, Park, PollerId};
use sagedb_protocol::command::{Action, ClientWrite, Outcome};
use sagedb_protocol::output::Output;
use sagedb_types::kv::write_id::WriteId;

use crate::executor::tests::{Leader, pipeline, redis, write_id};
use crate::executor::{Executed, Job};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Event {
    Attempt,
    Cancel,
    Push,
    Failover,
}

/// The number of elements in the reply to a cancellation.
fn delivered(executed: &Executed) -> usize {
    let (Executed::Logged(_, outcome) | Executed::Unlogged(_, outcome)) = executed else {
        panic!("{executed:?}")
    };
    let Outcome::Applied(applied) = outcome else { panic!("{outcome:?}") };
    let Ok(Output::Replies(replies)) = &applied.result else { panic!("{applied:?}") };
    usize::from(matches!(replies[0], Reply::Array(_)))
}

#[test]
fn a_cancelled_pop_takes_only_the_element_in_its_reply() {
    sagedb_base::planted::plant().expect("SAGE_BUG names a planted bug");
    let ClientWrite::Redis(pipeline) = pipeline(&["BLPOP queue 0"]) else { unreachable!() };
    let park = Job::Park(Park { pipeline, id: write_id(0), poller: PollerId(1) });
    let kinds = [Event::Attempt, Event::Cancel, Event::Push, Event::Failover];
    for number in 0..4_usize.pow(5) {
        let events = [0, 1, 2, 3, 4].map(|digit| kinds[number / 4_usize.pow(digit) % 4]);
        let count = |kind| events.iter().filter(|event| **event == kind).count();
        let cancel = Cancel { id: write_id(0), was_sent_once: count(Event::Attempt) == 1 };
        let mut leader = Leader::new();
        let mut reply = None;
        for event in events.into_iter().chain([Event::Cancel]) {
            match event {
                Event::Attempt => drop(leader.run(&park)),
                Event::Cancel => {
                    reply.get_or_insert(delivered(&leader.run(&Job::Cancel(cancel))));
                }
                Event::Push => drop(leader.run(&redis("RPUSH queue element"))),
                Event::Failover => leader = leader.successor(),
            }
        }
        let left = Reply::count(count(Event::Push) - reply.expect("the last event"));
        assert_eq!(leader.read("LLEN queue"), Ok(left), "an element is lost: {events:?}");
    }
}

#[test]
fn a_full_session_pops_nothing_until_it_acknowledges_and_no_acknowledged_pop_repeats() {
    const JOB_BYTES: usize = 127 * 1024;
    let mut leader = Leader::new();
    let push = redis(&format!("RPUSH queue {}", "x".repeat(JOB_BYTES)));
    let pop = |slot| Job::Write(pipeline(&["LPOP queue"]), Some(WriteId::Session(write_id(slot))));

    let full = u32::try_from(knobs::UNACKNOWLEDGED_BYTES_MAX.get() / JOB_BYTES + 2).unwrap();
    let refused = (0..full).find(|slot| {
        leader.run(&push);
        matches!(leader.run(&pop(*slot)), Executed::Refused(_))
    });
    let refused = refused.expect("the session is full");
    assert_eq!(leader.read("LLEN queue"), Ok(Reply::count(1)));

    // The pop in the slot `full` is acknowledged before it arrives.
    leader.run(&Job::Action(Action::Acknowledge(vec![write_id(0), write_id(full)])));
    for slot in [0, full] {
        assert!(matches!(leader.run(&pop(slot)), Executed::Logged(_, Outcome::Superseded)));
    }
    assert_eq!(leader.read("LLEN queue"), Ok(Reply::count(1)));

    leader.run(&pop(refused));
    assert_eq!(leader.read("LLEN queue"), Ok(Reply::count(0)));
}

#[test]
fn a_leader_that_returns_has_the_result_of_a_pop_that_another_one_has_served() {
    let ClientWrite::Redis(pipeline) = pipeline(&["BLPOP queue 0"]) else { unreachable!() };
    let park = Job::Park(Park { pipeline, id: write_id(0), poller: PollerId(1) });
    let mut first = Leader::new();
    assert_eq!(first.run(&park), Executed::Parked);

    let mut second = first.successor();
    second.run(&park);
    second.run(&redis("RPUSH queue element"));

    // The first leader has got no job meanwhile, so it has not resigned.
    first.state = second.state;
    first.executor.rebase(first.state.clone());
    assert_eq!(delivered(&first.run(&park)), 1);
}
