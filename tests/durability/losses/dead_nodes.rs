//! A node dies, and takes neither jobs nor the order of writes with it.

use std::time::Duration;

use futures::future::join_all;
use rustix::process::Signal;
use tokio::time::sleep;

use crate::common::group::Group;
use crate::common::node::{Node, url_of};
use crate::common::resp::connect;
use crate::common::until::until;
use crate::common::world::World;

/// Three nodes with one shard, and the number of the leader.
async fn start_nodes(world: &mut World) -> ([Node; 3], usize) {
    let ports = [(); 3].map(|()| world.port());
    let join = ports.map(url_of).join(",");
    let mut nodes = ports.map(|port| {
        let (url, data) = (url_of(port), format!("data-{port}"));
        world.server(port, &["node", "--join", &join, "--advertise", &url, "--data", &data])
    });
    for node in &mut nodes {
        node.start().expect("the node can be started");
    }
    for node in &nodes {
        world.until_ready(&node.url).await;
        assert_eq!(connect(&node.url).call("SET first 1"), "OK");
    }

    let replica = |node: &Node| Node {
        launch: node.launch.clone(),
        url: format!("{}/shards/shard-1", node.url),
        process: None,
    };
    let group = Group { nodes: nodes.iter().map(replica).collect(), http: world.http.clone() };
    group.until_all_vote().await;
    (nodes, group.leader().await)
}

#[tokio::test]
async fn jobs_stop_going_to_the_workers_of_a_dead_machine() {
    const WORKERS: u32 = 25;
    let mut world = World::new();
    let (mut nodes, leader) = start_nodes(&mut world).await;
    let dead = (leader + 1) % 3;

    let mut workers: Vec<_> = (0..WORKERS).map(|_| connect(&nodes[dead].url)).collect();
    for worker in &mut workers {
        worker.send("BRPOP jobs 0");
    }
    until("all workers wait", async || {
        let info = connect(&nodes[dead].url).call("INFO clients");
        if info.contains(&format!("blocked_clients:{WORKERS}")) { Ok(()) } else { Err(info) }
    })
    .await;
    // This write follows the pops to the leader.
    assert_eq!(connect(&nodes[dead].url).call("SET last 1"), "OK");

    nodes[dead].process.as_mut().expect("it runs").signal(Signal::STOP);
    let mut producer = connect(&nodes[leader].url);
    for job in 0..WORKERS {
        producer.call(&format!("LPUSH jobs {job}"));
        sleep(Duration::from_millis(20)).await;
    }

    let left: u32 = producer.call("LLEN jobs")[1..].parse().expect("a number");
    assert!(left > WORKERS / 2, "only {left} of {WORKERS} jobs are left");
}

#[tokio::test]
async fn writes_that_wait_in_the_socket_of_a_leader_keep_their_order() {
    let mut world = World::new();
    let (mut nodes, leader) = start_nodes(&mut world).await;
    let follower = nodes[(leader + 1) % 3].url.clone();
    let leader = nodes[leader].process.as_mut().expect("it runs");

    for round in 0..10 {
        // The stall is too short for an election, or to count as a gap.
        leader.signal(Signal::STOP);
        let mut impatient = connect(&follower);
        impatient.send(&format!("SET k{round} old"));
        sleep(Duration::from_millis(100)).await;
        drop(impatient);

        let mut patient = connect(&follower);
        patient.send(&format!("SET k{round} new"));
        sleep(Duration::from_millis(20)).await;
        leader.signal(Signal::CONT);

        assert_eq!(patient.next(), "OK");
        assert_eq!(patient.call(&format!("GET k{round}")), "new", "round {round}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_write_that_is_abandoned_in_a_failover_does_not_replace_a_newer_one() {
    for _ in 0..4 {
        let mut world = World::new();
        let (mut nodes, leader) = start_nodes(&mut world).await;
        nodes[leader].kill();

        let clients = (0..20_u64).map(|client| {
            let url = nodes[(leader + 1 + usize::from(client % 4 < 2)) % 3].url.clone();
            async move {
                sleep(Duration::from_millis(5 * client)).await;
                let mut impatient = connect(&url);
                impatient.send(&format!("SET k{client} old"));
                sleep(Duration::from_millis(if client % 2 == 0 { 20 } else { 100 })).await;
                drop(impatient);
                let mut patient = connect(&url);
                patient.send(&format!("SET k{client} new"));
                patient
            }
        });
        for mut patient in join_all(clients).await {
            assert_eq!(patient.next(), "OK");
        }

        let mut reader = connect(&nodes[(leader + 1) % 3].url);
        for client in 0..20 {
            assert_eq!(reader.call(&format!("GET k{client}")), "new", "client {client}");
        }
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_coordinator_waits_for_its_cluster_while_another_one_has_one_of_its_addresses() {
    let mut world = World::new();
    let ([mut ours], first) = world.cluster([2]).await;
    let ([other], second) = world.cluster([1]).await;
    world.http.put(&first.url, "whose", "ours").await.expect(200);
    world.http.put(&second.url, "whose", "other").await.expect(200);

    ours.kill_all();
    let mut coordinator = world.coordinator([ours.urls(), other.urls()].concat());
    coordinator.start().expect("it can be started");
    until("it names the doubt", async || match world.http.ready(&coordinator.url).await {
        Ok(()) => panic!("it serves the other cluster"),
        Err(reason) if reason.contains("lacks most addresses") => Ok(()),
        Err(reason) => Err(reason),
    })
    .await;
}
