//! Clients that start at the same time share the work of loading their scripts and settings.

use std::sync::Barrier;
use std::thread;

use redis::{Cmd, Value, cmd};

use super::recovery::SlowCluster;
use crate::common::metrics::Metrics;
use crate::common::world::redis;

const CLIENTS: usize = 50;

/// Lets each client send its command at the same time. All must succeed.
fn send_at_once(cluster: &SlowCluster, clients: usize, command: impl Fn(usize) -> Cmd) {
    let barrier = &Barrier::new(clients);
    thread::scope(|scope| {
        for client in 0..clients {
            let mut connection = redis(&cluster.coordinator.url);
            let command = command(client);
            scope.spawn(move || {
                barrier.wait();
                command.query::<Value>(&mut connection).expect("a success");
            });
        }
    });
}

async fn cpu_seconds(cluster: &SlowCluster) -> f64 {
    let metrics = Metrics::of(&cluster.world.http, &cluster.coordinator.url).await;
    metrics.value("process_cpu_seconds_total").expect("the CPU time")
}

/// Checks that a crowd with one text costs less than half as many different texts do.
async fn assert_shared(command: impl Fn(&str) -> Cmd) {
    let cluster = SlowCluster::start().await;
    let code = |number| format!("local x = {number} {}", "x=x+1 ".repeat(10_000));

    let start = cpu_seconds(&cluster).await;
    for number in 0..CLIENTS / 3 {
        send_at_once(&cluster, 1, |_| command(&code(number)));
    }
    let different = cpu_seconds(&cluster).await - start;

    let before = cluster.logged_bytes().await;
    send_at_once(&cluster, CLIENTS, |_| command(&code(CLIENTS)));
    let same = cpu_seconds(&cluster).await - start - different;
    let bytes = cluster.logged_bytes().await - before;

    // With one compilation for each client, the ratio would be 2 to 3.
    assert!(same < 1.5 * different, "{same} s, {different} s");
    assert!(bytes < 110_000.0, "{bytes} bytes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_crowd_compiles_a_new_script_once() {
    assert_shared(|code| cmd("EVAL").arg(code).arg(0).clone()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_crowd_stores_a_new_script_once() {
    assert_shared(|code| cmd("SCRIPT").arg("LOAD").arg(code).clone()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_crowd_loads_a_new_library_once() {
    assert_shared(|code| {
        let code = format!("#!lua name=lib\nredis.register_function('f', function() {code} end)");
        cmd("FUNCTION").arg("LOAD").arg("REPLACE").arg(code).clone()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn a_crowd_that_changes_the_same_setting_succeeds() {
    let cluster = SlowCluster::start().await;
    let args = ["SET", "notify-keyspace-events", "Ex"];
    send_at_once(&cluster, 2 * CLIENTS, |_| cmd("CONFIG").arg(&args).clone());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; needs Linux: LD_PRELOAD"]
async fn indexes_that_are_created_at_once_log_no_more_than_in_sequence() {
    const INDEXES: usize = 10;
    let create =
        |number| cmd("FT.CREATE").arg(number).arg("SCHEMA").arg("name").arg("TEXT").clone();

    let mut logged = Vec::new();
    for clients in [1, INDEXES] {
        let cluster = SlowCluster::start().await;
        let before = cluster.logged_bytes().await;
        for first in (0..INDEXES).step_by(clients) {
            send_at_once(&cluster, clients, |client| create(first + client));
        }
        logged.push(cluster.logged_bytes().await - before);
    }
    assert!(logged[1] < 1.7 * logged[0], "{logged:?}");
}
