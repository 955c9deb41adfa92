//! A committed reply reaches its client, whatever its size, while its leader's process and its
//! client's node live.

use std::net::TcpStream;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use redis::{Commands, RedisResult, cmd};
use rustix::process::Signal;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::blocking::until_blocked;
use crate::cluster::nodes::nodes;
use crate::common::group::Group;
use crate::common::metrics::Metrics;
use crate::common::node::Node;
use crate::common::resp::{Client, connect};
use crate::common::until::until;
use crate::common::world::{World, redis};
use crate::security::hostile_clients::memory_kb;

/// The size of a job whose pop has a reply that the group doesn't remember.
const LONG_JOB_BYTES: usize = 1_100_000;

/// Pushes jobs with one command. Each is its number, padded to this many bytes.
fn push(url: &str, numbers: Range<usize>, bytes: usize) {
    let jobs: Vec<_> = numbers.map(|number| number.to_string() + &"x".repeat(bytes)).collect();
    redis(url).lpush::<_, _, ()>("jobs", jobs).expect("the push is acknowledged");
}

/// The number of a job.
fn number(job: &str) -> usize {
    let number = job.split_once('x').and_then(|(number, _)| number.parse().ok());
    number.unwrap_or_else(|| panic!("this is no job: {job}"))
}

/// Clients that are blocked in a command.
async fn blocked(url: &str, count: usize, command: &str) -> Vec<Client<TcpStream>> {
    let mut clients: Vec<_> = (0..count).map(|_| connect(url)).collect();
    for client in &mut clients {
        client.send(command);
    }
    until_blocked(url, count).await;
    clients
}

/// Checks that the workers get the jobs from 0 on, one each.
#[track_caller]
fn assert_served(workers: &mut [Client<TcpStream>]) {
    let mut jobs = Vec::new();
    for worker in &mut *workers {
        jobs.push(number(worker.next().trim_start_matches("[jobs ")));
    }
    jobs.sort_unstable();
    assert_eq!(jobs, (0..workers.len()).collect::<Vec<_>>());
}

fn signal(node: &mut Node, signal: Signal) {
    node.process.as_mut().expect("it runs").signal(signal);
}

async fn stop(node: &mut Node) {
    signal(node, Signal::TERM);
    until("the process has ended", async || node.ended().ok_or("it runs".into())).await;
}

/// Waits until another replica than `old` leads.
async fn until_replaced(group: &Group, old: usize) {
    until("another replica leads", async || {
        for other in group.others(old) {
            if group.status(other).await?.role == sagedb_types::http::Role::Leader {
                return Ok(());
            }
        }
        Err("none does".into())
    })
    .await;
}

/// Threads that pop jobs in a loop, and connect again if their node closes the connection.
#[derive(Default)]
struct Workers {
    received: Arc<Mutex<Vec<usize>>>,
    is_done: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Workers {
    fn add(&mut self, url: &str, count: usize, timeout_seconds: f64) {
        for _ in 0..count {
            let node = redis::Client::open(url.replacen("http", "redis", 1)).expect("a URL");
            let received = Arc::clone(&self.received);
            let is_done = Arc::clone(&self.is_done);
            self.threads.push(thread::spawn(move || {
                let work = || -> RedisResult<()> {
                    let mut client = node.get_connection()?;
                    while !is_done.load(Relaxed) {
                        let popped: Option<[String; 2]> = client.brpop("jobs", timeout_seconds)?;
                        received.lock().extend(popped.map(|[_, job]| number(&job)));
                    }
                    Ok(())
                };
                while !is_done.load(Relaxed)
                    && let Err(error) = work()
                {
                    assert_ne!(error.code(), Some("ERR"), "{error}");
                    thread::park_timeout(Duration::from_millis(50));
                }
            }));
        }
    }

    /// Waits until the workers have got each job below `count`, and checks that none came twice.
    async fn until_received(&self, count: usize) {
        let mut received = until("all jobs have arrived", async || {
            assert!(!self.threads.iter().any(JoinHandle::is_finished), "a worker has failed");
            let received = self.received.lock().clone();
            let missing: Vec<_> = (0..count).filter(|job| !received.contains(job)).collect();
            if missing.is_empty() { Ok(received) } else { Err(format!("{missing:?} are missing")) }
        })
        .await;
        received.sort_unstable();
        assert_eq!(received, (0..count).collect::<Vec<_>>());
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.is_done.store(true, Relaxed);
    }
}

/// Each round has a handover and a graceful restart, both between two bursts of jobs.
async fn hand_over_and_restart(rounds: usize) {
    const BURST: usize = 30;
    const JOB_BYTES: [usize; 5] = [LONG_JOB_BYTES, 200_000, 100, LONG_JOB_BYTES, 20_000];
    let mut world = World::new();
    let mut nodes = nodes(&mut world, 3, &[]).await;
    let mut workers = Workers::default();
    for node in &nodes {
        workers.add(&node.url, 12, 0.0);
        workers.add(&node.url, 2, 0.01);
    }

    for event in 0..2 * rounds {
        // The node that gets the leadership is the one that restarts next.
        let target = event / 2 % 3;
        let other = nodes[(target + 1) % 3].url.clone();
        let bytes = JOB_BYTES[event % JOB_BYTES.len()];
        let first = 2 * event * BURST;
        let is_handover = event % 2 == 0;
        if is_handover {
            world.sage(&other, &["member", "lead", &other]).await.exited(0);
        }

        push(&other, first..first + BURST, bytes);
        let pushing = spawn_blocking(move || push(&other, first + BURST..first + 2 * BURST, bytes));
        let node = &mut nodes[target];
        if is_handover {
            world.sage(&node.url, &["member", "lead", &node.url]).await.exited(0);
        } else {
            stop(node).await;
            world.start(node).await;
        }

        pushing.await.expect("the jobs are pushed");
        workers.until_received(first + 2 * BURST).await;
    }
    assert_eq!(redis(&nodes[0].url).llen("jobs"), Ok(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: 127.0.0.2"]
async fn no_job_is_lost_or_repeated_through_handovers_and_graceful_restarts() {
    hand_over_and_restart(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes"]
async fn long_run_no_job_is_lost_or_repeated_through_20_handovers_and_20_graceful_restarts() {
    hand_over_and_restart(20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_former_leader_hands_out_what_it_has_committed() {
    let mut world = World::new();
    let ([mut group], producer) = world.cluster([3]).await;
    let mut consumer = world.start_coordinator([&group]).await;
    for event in ["handover", "freeze", "stop"] {
        let old = group.leader().await;
        let mut workers = blocked(&consumer.url, 12, "BRPOP jobs 0").await;

        // The workers' node can't collect their jobs before the leader changes.
        signal(&mut consumer, Signal::STOP);
        push(&producer.url, 0..12, LONG_JOB_BYTES);
        match event {
            "handover" => {
                let new = group.url(group.others(old)[0]);
                world.sage(&producer.url, &["member", "lead", new]).await.exited(0);
            }
            "freeze" => group.signal(old, Signal::STOP),
            _ => group.signal(old, Signal::TERM),
        }
        until_replaced(&group, old).await;
        signal(&mut consumer, Signal::CONT);
        group.signal(old, Signal::CONT);

        assert_served(&mut workers);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_delivers_its_pops_before_it_stops() {
    let mut world = World::new();
    let mut node = super::dev(&mut world, 1).await;
    let mut workers = Workers::default();
    workers.add(&node.url, 40, 0.0);
    until_blocked(&node.url, 40).await;

    push(&node.url, 0..40, LONG_JOB_BYTES);
    stop(&mut node).await;
    world.start(&mut node).await;
    workers.until_received(40).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_pop_that_times_out_in_flight_loses_no_job() {
    let mut world = World::new();
    let mut group = world.group("red", 1, &[]);
    let link = world.link(&mut group, 0, None).await;
    group.start_all();
    let coordinator = world.start_coordinator([&group]).await;

    // The first attempt takes one round trip, and the timeout ends during the second.
    link.conditions.lock().round_trip = Duration::from_millis(60);
    let mut workers = Workers::default();
    workers.add(&coordinator.url, 3, 0.1);
    for job in 0..20 {
        push(&coordinator.url, job..job + 1, LONG_JOB_BYTES);
    }
    workers.until_received(20).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_long_reply_survives_a_broken_connection_to_its_leader() {
    let mut world = World::new();
    let mut group = world.group("red", 1, &[]);
    let link = world.link(&mut group, 0, Some(1_000_000)).await;
    group.start_all();
    let coordinator = world.start_coordinator([&group]).await;
    let value = "x".repeat(LONG_JOB_BYTES);
    let break_after_commit = async || {
        until("the key is deleted", async || {
            let status = world.http.get(group.url(0), "key").await.status;
            if status == 404 { Ok(()) } else { Err(format!("status {status}")) }
        })
        .await;
        link.break_connections().await;
    };

    world.http.put(group.url(0), "key", &value).await.expect(200);
    let mut client = connect(&coordinator.url);
    client.send("GETDEL key");
    break_after_commit().await;
    assert_eq!(client.next().len(), value.len());

    world.http.put(group.url(0), "key", &value).await.expect(200);
    let url = format!("{}/txn?timeout=30s", coordinator.url);
    let txn =
        json!({"then": [{"op": "get", "key": "key"}, {"op": "delete", "key": "key"}]}).to_string();
    let (response, ()) = tokio::join!(world.http.call("POST", &url, txn), break_after_commit());
    assert!(response.expect(200).text().contains(&value));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn short_replies_survive_a_crash_of_the_leader_after_many_others() {
    const JOB_BYTES: usize = 1_000_000;
    let mut world = World::new();
    let ([mut group], producer) = world.cluster([3]).await;

    // More than 64 MiB of replies, in slots that no later write uses.
    let mut workers = blocked(&producer.url, 80, "BRPOP jobs 0").await;
    for first in (0..80).step_by(10) {
        push(&producer.url, first..first + 10, JOB_BYTES);
    }
    assert_served(&mut workers);

    let mut consumer = world.start_coordinator([&group]).await;
    let mut workers = blocked(&consumer.url, 25, "BRPOP jobs 0").await;
    let leader = group.leader().await;
    signal(&mut consumer, Signal::STOP);
    push(&producer.url, 0..25, JOB_BYTES);
    group.kill(leader);
    signal(&mut consumer, Signal::CONT);
    assert_served(&mut workers);

    until("the replies are freed", async || {
        let metrics = Metrics::of(&world.http, group.url(group.others(leader)[0])).await;
        let bytes = metrics.value("sage_remembered_bytes").expect("the metric");
        if bytes < 1e6 { Ok(()) } else { Err(format!("{bytes} bytes")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_pipeline_of_large_pops_loses_no_job_when_its_leader_is_killed() {
    const JOBS: usize = 300;
    const JOB_BYTES: usize = 10_000;
    let mut world = World::new();
    let ([mut group], producer) = world.cluster([3]).await;
    let mut consumer = world.start_coordinator([&group]).await;
    push(&producer.url, 0..JOBS, JOB_BYTES);

    // The followers are frozen until the first pops are in the leader's log. Then the consumer's
    // node is, so that their replies die with the leader.
    let mut worker = connect(&consumer.url);
    assert_eq!(worker.call("INCR started"), ":1");
    let leader = group.leader().await;
    let followers = group.others(leader);
    let logged = async |group: &Group| group.status(leader).await.map(|status| status.wal_bytes);
    let before = logged(&group).await.expect("a status");

    for at in &followers {
        group.signal(*at, Signal::STOP);
    }
    worker.send_pipeline(&["RPOP jobs"; JOBS]).expect("sent");

    // The first entry usually has 1 MiB of replies. But a leader that is preempted ends the request
    // early, and gets the remaining pops only after the commit. So only one reply is certain.
    until("the leader has logged the first replies", async || {
        let bytes = logged(&group).await? - before;
        if bytes >= JOB_BYTES as u64 { Ok(()) } else { Err(format!("{bytes} bytes")) }
    })
    .await;
    signal(&mut consumer, Signal::STOP);
    for at in &followers {
        group.signal(*at, Signal::CONT);
    }

    // A later write commits them.
    assert_eq!(connect(&producer.url).call("INCR started"), ":2");
    group.kill(leader);
    signal(&mut consumer, Signal::CONT);

    for job in 0..JOBS {
        assert_eq!(number(&worker.next()), job);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_workers_of_a_frozen_node_take_no_jobs_and_keep_their_places() {
    let mut world = World::new();
    let ([group], producer) = world.cluster([1]).await;
    let mut frozen = world.start_coordinator([&group]).await;
    let mut workers = Vec::new();
    for count in 1..=10 {
        workers.push(connect(&frozen.url));
        workers[count - 1].send("BLPOP jobs 0");
        until_blocked(&frozen.url, count).await;
    }

    signal(&mut frozen, Signal::STOP);
    let mut client = connect(&producer.url);
    assert_eq!(client.call("BLPOP time 1.5"), "nil");
    assert_eq!(client.call("RPUSH jobs 0 1 2 3 4 5 6 7 8 9"), ":10");
    assert_eq!(client.call("LLEN jobs"), ":10");

    signal(&mut frozen, Signal::CONT);
    for (job, worker) in workers.iter_mut().enumerate() {
        assert_eq!(worker.next(), format!("[jobs {job}]"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs Linux: /proc")]
async fn one_entry_for_many_blocked_readers_takes_bounded_memory() {
    let mut world = World::new();
    let group = world.start_group("red", 1, &["--max-memory", "256MiB"]).await;
    let coordinator = world.start_coordinator([&group]).await;
    let readers = blocked(&coordinator.url, 150, "XREAD BLOCK 0 STREAMS log $").await;

    // Replies don't share fields of this size.
    let mut entry = cmd("XADD");
    entry.arg("log").arg("*");
    for field in 0..100 {
        entry.arg(field).arg("x".repeat(40_000));
    }
    entry.exec(&mut redis(&coordinator.url)).expect("the entry is added");
    thread::scope(|scope| {
        for mut reader in readers {
            scope.spawn(move || assert!(reader.next().len() > 4_000_000));
        }
    });

    let peak_kb = memory_kb(&group.nodes[0]);
    assert!(peak_kb < 256 * 1024, "{peak_kb} kB");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "slow"]
async fn kept_jobs_do_not_return_while_their_node_collects_them() {
    let mut world = World::new();
    let mut group = world.group("red", 1, &[]);
    let _link = world.link(&mut group, 0, Some(1_000_000)).await;
    group.start_all();
    let coordinator = world.start_coordinator([&group]).await;
    let mut client = connect(&coordinator.url);
    assert_eq!(client.call("CONFIG SET redeliver-keys jobs"), "OK");
    let mut workers = Workers::default();
    workers.add(&coordinator.url, 14, 0.0);
    until_blocked(&coordinator.url, 14).await;

    // The link needs longer for these jobs than a leader waits for a confirmation.
    let script = "for job = 0, 13 do redis.call('lpush', KEYS[1], job .. ('x'):rep(6e5)) end";
    assert_eq!(client.eval(script, &["jobs"]), "nil");
    workers.until_received(14).await;
    let metrics = Metrics::of(&world.http, group.url(0)).await;
    assert_eq!(metrics.value("sage_redelivered_elements_total"), Some(0.0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_reader_that_was_skipped_gets_its_entry_at_its_timeout() {
    let mut world = World::new();
    let ([group], producer) = world.cluster([1]).await;
    let mut frozen = world.start_coordinator([&group]).await;
    let mut readers = blocked(&frozen.url, 10, "XREAD BLOCK 5000 STREAMS log $").await;

    signal(&mut frozen, Signal::STOP);
    let mut client = connect(&producer.url);
    let commands = ["BLPOP time 1.5", "XADD log 1-1 a b", "BLPOP time 3.5"];
    assert_eq!(commands.map(|line| client.call(line)), ["nil", "1-1", "nil"]);

    signal(&mut frozen, Signal::CONT);
    for reader in &mut readers {
        assert_eq!(reader.next(), "[[log [[1-1 [a b]]]]]");
    }
}
