//! `CLIENT PAUSE WRITE` is a barrier. The expected replies are Redis 8.8's.

use super::blocking::until_blocked;
use super::dev;
use crate::common::resp::connect;
use crate::common::world::World;
use crate::redis::connections::Raw;

const PAUSE: &str = "CLIENT PAUSE 600000 WRITE";
/// Gives a write that has escaped the pause the time to show.
const LINGER: &str = "XREAD BLOCK 200 STREAMS time $";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_waits_for_the_writes_in_flight() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let mut admin = connect(&dev.url);
    let mut writers = [(); 8].map(|()| connect(&dev.url));
    let _parked = Raw::sending(&dev.url, "BLPOP jobs 0\r\n");
    until_blocked(&dev.url, 1).await;

    for _ in 0..20 {
        for writer in &mut writers {
            writer.send("INCR n");
        }
        assert_eq!(admin.call(PAUSE), "OK");
        let count = admin.call("GET n");

        for writer in &mut writers {
            writer.send("INCR n");
        }
        until_blocked(&dev.url, writers.len() + 1).await;
        assert_eq!(admin.call("GET n"), count);

        assert_eq!(admin.call("CLIENT UNPAUSE"), "OK");
        for writer in &mut writers {
            writer.next();
            writer.next();
        }
    }
    assert_eq!(admin.call("GET n"), "320");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_the_rest_of_a_pipeline_without_waiting_for_its_reader() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let mut admin = connect(&dev.url);
    admin.call("SETRANGE large 8000000 x");

    for (write, reply) in [("INCR n", ":1"), ("FLUSHALL", "+OK")] {
        let count = admin.call("GET n");
        let mut slow = Raw::sending(&dev.url, format!("GET large\r\n{write}\r\n"));
        slow.expect("$");
        assert_eq!(admin.call(PAUSE), "OK");

        slow.line();
        assert_eq!([admin.call(LINGER), admin.call("GET n")], ["nil", &count]);
        assert_eq!(admin.call("CLIENT UNPAUSE"), "OK");
        slow.expect(reply);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_a_blocked_client_that_polls() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let [mut admin, mut worker] = [(); 2].map(|()| connect(&dev.url));
    assert_eq!(admin.call("XGROUP CREATE jobs workers $ MKSTREAM"), "OK");
    assert_eq!(admin.call("XADD jobs 1-1 a b"), "1-1");
    admin.call("XREADGROUP GROUP workers ann STREAMS jobs >");
    worker.send("XREADGROUP GROUP workers bob BLOCK 0 CLAIM 600000 STREAMS jobs >");
    until_blocked(&dev.url, 1).await;

    // The entry becomes idle enough during the pause.
    for command in ["MULTI", "XCLAIM jobs workers ann 0 1-1 IDLE 599500", PAUSE, "EXEC"] {
        admin.call(command);
    }
    let pending = admin.call("XPENDING jobs workers");
    assert_eq!(admin.call("XREAD BLOCK 1000 STREAMS time $"), "nil");
    assert_eq!(admin.call("XPENDING jobs workers"), pending);

    assert_eq!(admin.call("CLIENT UNPAUSE"), "OK");
    assert!(worker.next().contains("1-1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_holds_the_same_commands_as_in_redis() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let [mut admin, mut flusher] = [(); 2].map(|()| connect(&dev.url));
    assert_eq!([flusher.call("MULTI"), flusher.call("FUNCTION FLUSH")], ["OK", "QUEUED"]);
    let pausing = ["MULTI", PAUSE, "FUNCTION FLUSH", "EXEC"].map(|command| admin.call(command));
    assert_eq!(pausing[3], "[OK OK]");

    assert_eq!(admin.eval("#!lua flags=no-writes\nreturn 1", &[]), ":1");
    let mut pipeline = Raw::sending(&dev.url, "EXISTS n\r\nINCR n\r\n");
    pipeline.expect(":0");
    flusher.send("EXEC");
    until_blocked(&dev.url, 2).await;

    assert_eq!(admin.call("CLIENT UNPAUSE"), "OK");
    assert_eq!([pipeline.line(), flusher.next()], [":1", "[OK]"]);

    for invalid in ["CLIENT UNPAUSE now", "CLIENT PAUSE 9223372036854775807"] {
        assert_eq!(admin.call(invalid), "ERR", "{invalid}");
    }
}
