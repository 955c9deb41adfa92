//! A server that is asked to stop exits with 0, and a leader hands leadership over first.

use std::time::Duration;

use rustix::process::Signal;
use tokio::task::JoinSet;

use crate::common::command::stop;
use crate::common::http_suite::raw_http::{Connection, head};
use crate::common::load::Load;
use crate::common::until::until;
use crate::common::world::World;

/// The number of clients with an open connection.
const CLIENTS: usize = 32;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn a_rolling_restart_hands_leadership_over_and_loses_nothing() {
    let mut world = World::new();
    // Without a handover, writes would fail for at least 15 s.
    let timeouts = ["--election-timeout-min", "15s", "--election-timeout-max", "20s"];
    let mut group = world.start_group("group", 3, &timeouts).await;
    let coordinator = world.start_coordinator([&group]).await;
    let load = Load::start("w", [&coordinator.url], 8);
    load.until_more(100).await;
    for at in 0..3 {
        assert_eq!(stop(&mut group.nodes[at], Signal::TERM).await, Some(0));
        load.until_more(100).await;
        assert_ne!(group.leader().await, at);
        group.start(at);
        group.until_ready().await;
        group.until_caught_up(at).await;
    }
    let written = load.stop().await;
    written.verify(&world.http, &coordinator.url).await;
    assert!(written.longest_gap < Duration::from_secs(10), "{:?}", written.longest_gap);
}

#[tokio::test]
#[ignore = "slow"]
async fn every_server_stops_with_exit_0_and_keeps_its_data() {
    let mut world = World::new();
    let mut forming = world.group("forming", 2, &[]);
    forming.start(0);
    let ([mut group], mut coordinator) = world.cluster([1]).await;
    world.http.put(&coordinator.url, "k", "v").await.expect(200);
    // These come from programs that renew certificates or rotate logs, and from closed terminals.
    for (signal, name) in
        [(Signal::HUP, "SIGHUP"), (Signal::USR1, "SIGUSR1"), (Signal::USR2, "SIGUSR2")]
    {
        for node in [&mut coordinator, &mut group.nodes[0]] {
            node.process.as_mut().expect("the server runs").signal(signal);
            until("the server has logged the signal", async || {
                let log = std::fs::read_to_string(node.launch.log()).unwrap_or_default();
                if log.contains(name) { Ok(()) } else { Err(log) }
            })
            .await;
        }
        world.http.get(&coordinator.url, "k").await.expect(200);
    }
    for signal in [Signal::TERM, Signal::INT] {
        assert_eq!(stop(&mut coordinator, signal).await, Some(0));
        assert_eq!(stop(&mut group.nodes[0], signal).await, Some(0));
        group.start_all();
        world.start(&mut coordinator).await;
        world.http.get(&coordinator.url, "k").await.expect(200);
    }
    until("the replica responds", async || forming.status(0).await).await;
    assert_eq!(stop(&mut forming.nodes[0], Signal::TERM).await, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_that_stops_answers_all_requests_on_open_connections() {
    let mut world = World::new();
    let mut group = world.start_group("group", 3, &[]).await;
    let leader = group.leader().await;
    let url = group.url(leader).to_owned();
    world.http.put(&url, "k", "v").await.expect(200);
    // The leader is busy with most writes when it stops, and with few reads.
    let write = head(&url, "PUT", "/kv?key=k", &[("content-length", "1")]) + "\r\nv";
    let read = head(&url, "GET", "/kv?key=k&consistency=stale", &[]) + "\r\n";
    let mut clients = JoinSet::new();
    for request in [write, read].iter().cycle().take(CLIENTS) {
        let request = request.clone();
        let mut connection = Connection::open(&url).await;
        clients.spawn(async move {
            let mut is_open = true;
            while is_open {
                connection.send(request.as_bytes()).await;
                let response = connection.response(false).await.expect(200);
                is_open = response.header("connection") != Some("close");
            }
        });
    }
    assert_eq!(stop(&mut group.nodes[leader], Signal::TERM).await, Some(0));
    clients.join_all().await;
}

#[tokio::test]
async fn a_second_ctrl_c_does_not_wait_for_a_request_in_flight() {
    let mut world = World::new();
    let mut group = world.start_group("group", 1, &[]).await;
    let url = group.url(0).to_owned();
    world.http.put(&url, "k", "v").await.expect(200);

    // The body of this request never comes.
    let headers = [("content-length", "1"), ("expect", "100-continue")];
    let mut connection = Connection::open(&url).await;
    connection.send((head(&url, "PUT", "/kv?key=k", &headers) + "\r\n").as_bytes()).await;
    assert_eq!(connection.response(true).await.status, 100);

    group.signal(0, Signal::INT);
    until("the server says that it is stopping", async || {
        let log = std::fs::read_to_string(group.nodes[0].launch.log()).unwrap_or_default();
        if log.contains("Ctrl-C exits at once") { Ok(()) } else { Err(log) }
    })
    .await;
    assert_eq!(stop(&mut group.nodes[0], Signal::INT).await, Some(1));

    group.start(0);
    group.until_ready().await;
    world.http.get(&url, "k").await.expect(200);
}
