//! Large reads at the start of a pipeline stay out of the log, and its writes take effect once.

use super::*;

fn leader() -> Leader {
    let mut leader = Leader::new();
    leader.run(&redis("SETRANGE large 50000 x"));
    leader.run(&redis("SETRANGE half 5000 x"));
    leader
}

fn first_attempt(commands: &[&str], connections: u16) -> Job {
    let ClientWrite::Redis(pipeline) = pipeline(commands) else { panic!("a pipeline") };
    let pipeline = Pipeline { connections, ..Arc::unwrap_or_clone(pipeline) };
    Job::FirstAttempt(Arc::new(pipeline), write_id(0))
}

#[test]
fn a_pipeline_stops_only_for_large_reads_that_may_lead_a_client_s_commands() {
    for (commands, connections, answered, is_logged) in [
        ("GET large; INCR n", 1, 1, false),
        ("GET n; GET large; GET n; INCR n", 1, 3, false),
        ("GET half; GET half; INCR n", 1, 2, false),
        ("GET half; INCR n", 1, 2, true),
        ("INCR n; GET large; INCR n", 1, 3, true),
        ("GETEX large EX 9; INCR n", 1, 2, true),
        ("GET n; INCR n; GET large; INCR n", 1, 4, true),
        ("GET large; INCR n; GET large; INCR n", 2, 1, false),
        ("GET n; INCR n; GET half; GET half; INCR n", 2, 2, true),
        ("GET half; INCR n; GET half; INCR n", 2, 4, true),
        ("GET n; GETDEL large; GET n; INCR n", 2, 4, true),
    ] {
        let commands: Vec<&str> = commands.split("; ").collect();
        let mut leader = leader();
        let executed = leader.execute(&first_attempt(&commands, connections));
        assert_eq!(leader.executor.has_batches(), is_logged, "{commands:?}");
        leader.commit();

        let (Executed::Logged(index, outcome) | Executed::Unlogged(index, outcome)) = executed
        else {
            panic!("{executed:?}")
        };
        assert_eq!(replies(Executed::Logged(index, outcome)).len(), answered, "{commands:?}");

        let increments = commands[..answered].iter().filter(|command| **command == "INCR n");
        let counter = reply(leader.run(&redis("INCRBY n 0")));
        assert_eq!(counter, Reply::count(increments.count()), "{commands:?}");
    }
}

#[test]
fn a_delayed_attempt_executes_no_write_that_a_retry_has_handed_back() {
    let commands = ["GET large", "DEL large", "INCR n"];
    let retry = Job::Write(pipeline(&commands), Some(WriteId::Session(write_id(0))));
    let rest = Job::Write(pipeline(&commands[1..]), Some(WriteId::Session(write_id(1))));
    let mut leader = leader();
    let read = replies(leader.run(&retry));
    assert_eq!(read.len(), 1);
    leader.run(&rest);

    // The read is small now, so another execution would go on to the writes.
    let mut leader = leader.successor();
    for delayed in [first_attempt(&commands, 1), retry] {
        assert_eq!(replies(leader.run(&delayed)), read);
    }
    assert_eq!(leader.read("GET n"), Ok(Reply::bulk("1")));
}
