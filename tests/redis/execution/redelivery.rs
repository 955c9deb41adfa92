//! With `redeliver-keys`, a popped element returns to its list unless its reply is delivered.

use std::net::TcpStream;

use rustix::process::Signal;
use sagedb_base::knobs;

use super::blocking::until_blocked;
use super::dev;
use crate::common::node::url_of;
use crate::common::resp::{Client, connect};
use crate::common::tools::haproxy;
use crate::common::until::until;
use crate::common::world::World;
use crate::redis::connections::Raw;

with_one_and_three_groups! {
    a_pop_is_undone_if_its_connection_breaks_before_the_delivery,
}

async fn until_reply(client: &mut Client<TcpStream>, command: &str, expected: &str) {
    until(command, async || {
        let reply = client.call(command);
        if reply == expected { Ok(()) } else { Err(reply) }
    })
    .await;
}

/// A client that has got this reply, and sends nothing more.
fn popping(url: &str, command: &str, expected: &str) -> Client<TcpStream> {
    let mut worker = connect(url);
    assert_eq!(worker.call(command), expected);
    worker
}

async fn a_pop_is_undone_if_its_connection_breaks_before_the_delivery(groups: usize) {
    let mut world = World::new();
    let dev = dev(&mut world, groups).await;
    let url = &dev.url;
    let mut client = connect(url);
    assert_eq!(client.call("CONFIG SET redeliver-keys queue:*"), "OK");
    assert_eq!(
        ["RPUSH queue:a 1 2 3", "RPUSH tickets 1 2"].map(|it| client.call(it)),
        [":3", ":2"]
    );

    // These take effect once: another list, a transaction, and pops whose clients go on.
    drop(popping(url, "LPOP tickets", "1"));
    assert_eq!(client.call("RPUSH queue:b 1 2 3 4"), ":4");
    let mut worker = popping(url, "LPOP queue:b", "1");
    assert_eq!(
        ["MULTI", "LPOP queue:b", "EXEC"].map(|it| worker.call(it)),
        ["OK", "QUEUED", "[2]"]
    );
    drop(worker);
    let idle = popping(url, "LPOP queue:b", "3");
    assert_eq!(client.call("BLPOP time 1.5"), "nil");
    drop(idle);

    for (pop, reply) in [
        ("LPOP queue:a", "1"),
        ("RPOP queue:a 2", "[3 2]"),
        ("BRPOP none nothing queue:a 0", "[queue:a 3]"),
        ("LMPOP 2 none queue:a LEFT COUNT 9", "[queue:a [1 2 3]]"),
    ] {
        drop(popping(url, pop, reply));
        until_reply(&mut client, "LRANGE queue:a 0 -1", "[1 2 3]").await;
    }
    assert_eq!(
        ["LRANGE tickets 0 -1", "LRANGE queue:b 0 -1"].map(|it| client.call(it)),
        ["[2]", "[4]"]
    );
    assert_eq!(client.call("DBSIZE"), ":3");

    // A return is an ordinary push. The worker leaves its reply unread, so its close is a reset.
    let mut worker = connect(url);
    worker.send("LPOP queue:b");
    until_reply(&mut client, "LLEN queue:b", ":0").await;
    client.send("BLPOP queue:b 0");
    until_blocked(url, 1).await;
    drop(worker);
    assert_eq!(client.next(), "[queue:b 4]");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_leader_returns_the_pops_of_a_dead_node_unless_their_list_was_flushed_or_replaced() {
    let mut world = World::new();
    let ([mut group], coordinator) = world.cluster([1]).await;
    let url = &coordinator.url;
    let mut doomed = world.start_coordinator([&group]).await;
    let mut client = connect(url);
    assert_eq!(client.call("CONFIG SET redeliver-keys *"), "OK");
    for list in ["kept", "deleted", "replaced"] {
        assert_eq!(client.call(&format!("RPUSH {list} 1 2 3")), ":3");
    }
    assert_eq!(["SELECT 1", "RPUSH flushed 1"].map(|it| client.call(it)), ["OK", ":1"]);
    let mut flushed = popping(&doomed.url, "SELECT 1", "OK");
    assert_eq!(flushed.call("LPOP flushed"), "1");
    let pops = [("kept", "1"), ("kept", "2"), ("deleted", "1"), ("replaced", "1")];
    let _workers =
        pops.map(|(list, element)| popping(&doomed.url, &format!("LPOP {list}"), element));
    doomed.kill();
    for change in ["FLUSHDB", "SELECT 0", "SET replaced text"] {
        assert_eq!(client.call(change), "OK");
    }
    assert_eq!(client.call("DEL deleted"), ":1");

    // Backups show the elements as returned, and a restart keeps them.
    let has_all = |backup: String| {
        assert!(backup.contains(r#"["1","2","3"]"#) || backup.contains("[1,2,3]"), "{backup}");
    };
    has_all(world.shell(url, "sage backup -").await.exited(0));
    group.kill_all();
    has_all(
        world
            .shell("", &format!("sage backup - --data {}", group.data(0).display()))
            .await
            .exited(0),
    );
    group.start_all();
    world.until_ready(url).await;

    let mut client = connect(url);
    until_reply(&mut client, "LRANGE kept 0 -1", "[1 2 3]").await;
    until_reply(&mut client, "LRANGE deleted 0 -1", "[1]").await;
    assert_eq!(
        ["GET replaced", "SELECT 1", "DBSIZE"].map(|it| client.call(it)),
        ["text", "OK", ":0"]
    );
    let metrics = world.http.call("GET", &format!("{}/metrics", group.url(0)), "").await.text();
    let counted =
        |line: &str| line.starts_with("sage_redelivered_elements_total") && line.ends_with(" 3");
    assert!(metrics.lines().any(counted), "{metrics}");
}

/// A value that fits into no buffer of a socket.
const LARGE_BYTES: usize = 8_000_000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flush_drops_more_kept_pops_than_fit_into_one_entry() {
    const WORKERS: usize = 9;
    let pops = knobs::SPAN_DELETES_MAX.get() / (WORKERS - 1);
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let mut client = connect(&dev.url);
    assert_eq!(client.call("CONFIG SET redeliver-keys jobs"), "OK");
    client.call(&format!("RPUSH jobs{}", " x".repeat(WORKERS * pops)));
    client.call(&format!("SETRANGE large {LARGE_BYTES} x"));

    // No worker reads its replies, so all pops stay kept.
    let pipeline = "LPOP jobs\r\n".repeat(pops) + "GET large\r\n";
    let _workers = [(); WORKERS].map(|()| {
        let mut worker = Raw::sending(&dev.url, "PING\r\n");
        worker.expect("+PONG");
        worker.send(&pipeline);
        worker.expect("$1");
        worker
    });
    assert_eq!(client.call("FLUSHALL"), "OK");

    // A backup shows kept pops as returned.
    let backup = world.shell(&dev.url, "sage backup -").await.exited(0);
    assert!(!backup.contains(r#""key":"jobs""#), "{backup:.400}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_orderly_close_confirms_a_pop_if_the_worker_has_stayed_for_a_moment() {
    let mut world = World::new();
    let dev = dev(&mut world, 1).await;
    let mut client = connect(&dev.url);
    assert_eq!(client.call("CONFIG SET redeliver-keys *"), "OK");

    // A busy node may probe too late, and must then repeat the job. So this can take several tries.
    until("only the job of the crashed worker returns", async || {
        client.call("FLUSHALL");
        assert_eq!(client.call("RPUSH jobs finished unread"), ":2");
        let finished = popping(&dev.url, "LPOP jobs", "finished");
        let mut crashed = connect(&dev.url);
        crashed.send("LPOP jobs");
        assert_eq!(client.call("BLPOP time 0.5"), "nil");

        // With an unread reply, the kernel resets the connection.
        drop([finished, crashed]);
        assert_eq!(client.call("BLPOP time 0.5"), "nil");
        let jobs = client.call("LRANGE jobs 0 -1");
        if jobs == "[unread]" { Ok(()) } else { Err(jobs) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs HAProxy"]
async fn workers_that_give_up_on_a_frozen_node_confirm_nothing_also_behind_a_proxy() {
    let mut world = World::new();
    let ([group], healthy) = world.cluster([1]).await;
    let mut frozen = world.start_coordinator([&group]).await;
    let (_proxy, port) = haproxy(&mut world, frozen.url.trim_start_matches("http://")).await;
    let proxied = url_of(port);
    let urls = [&frozen.url, &proxied];
    let process = frozen.process.as_mut().expect("it runs");
    let mut client = connect(&healthy.url);
    assert_eq!(client.call("CONFIG SET redeliver-keys *"), "OK");
    assert_eq!(client.call("RPUSH early x x"), ":2");

    // The node freezes after the replies to some workers, and before those to others.
    let blocked = urls.map(|url| Raw::sending(url, "BLPOP late 0\r\n"));
    let mut quitting = urls.map(|url| Raw::sending(url, "BLPOP late 0\r\n"));
    until_blocked(urls[0], 4).await;
    let mut served = urls.map(|url| popping(url, "PING", "PONG"));
    for worker in &mut served {
        worker.send("LPOP early");
    }
    assert_eq!(served.each_mut().map(Client::next), ["x", "x"]);
    process.signal(Signal::STOP);
    drop(served);
    assert_eq!(client.call("RPUSH late x x x x"), ":4");

    // The workers time out, and all timers of the node expire.
    assert_eq!(client.call("BLPOP time 1.2"), "nil");
    for worker in &mut quitting {
        worker.send("QUIT\r\n");
    }
    drop([blocked, quitting]);
    assert_eq!(client.call("BLPOP time 0.3"), "nil");
    process.signal(Signal::CONT);

    until_reply(&mut client, "LLEN late", ":4").await;
    until_reply(&mut client, "LLEN early", ":2").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_worker_that_reads_slowly_keeps_its_job() {
    let mut world = World::new();
    let ([group], healthy) = world.cluster([1]).await;
    let mut doomed = world.start_coordinator([&group]).await;
    let mut client = connect(&healthy.url);
    assert_eq!(client.call("CONFIG SET redeliver-keys *"), "OK");
    assert_eq!(client.call(&format!("RPUSH jobs {} small", "x".repeat(LARGE_BYTES))), ":2");
    let mut slow = Raw::sending(&healthy.url, "LPOP jobs\r\n");
    slow.expect(&format!("${LARGE_BYTES}"));

    // Once the later pop of a dead node has returned, the leader's timeout has passed for both.
    let _worker = popping(&doomed.url, "LPOP jobs", "small");
    doomed.kill();
    until_reply(&mut client, "EXISTS jobs", ":1").await;
    assert_eq!(client.call("LPOS jobs small"), ":0");
    assert_eq!(client.call("LLEN jobs"), ":1");

    // The job is still kept.
    drop(slow);
    until_reply(&mut client, "LLEN jobs", ":2").await;
}
