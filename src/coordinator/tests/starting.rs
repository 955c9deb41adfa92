//! From URLs to a ring.

use sagedb_types::kv::scan::{Scan, Span, Want};

use super::*;

/// The ring of all groups, once every claim is confirmed.
fn only_ring(net: &Net) -> Option<Topology> {
    let groups = net.lock();
    let mut rings: Vec<Topology> = Vec::new();
    for group in groups.iter() {
        let claim = group.state.claim.as_ref().filter(|_| group.state.confirmed)?;
        rings.push(claim.topology.clone());
    }
    rings.dedup();
    let [ring] = &rings[..] else { panic!("more than one ring: {rings:?}") };
    Some(ring.clone())
}

#[tokio::test(start_paused = true)]
async fn coordinators_that_race_end_on_one_ring_and_route_alike() {
    for _ in 0..20 {
        let (_time, net) = groups(4, 1);
        let mut urls = net.urls();
        let coordinators: Vec<_> = (0..4)
            .map(|_| {
                urls.rotate_left(1);
                start(&net, urls.clone())
            })
            .collect();
        for coordinator in &coordinators {
            until("it is ready", || coordinator.ready().ready).await;
        }
        until("all is confirmed", || only_ring(&net).is_some()).await;
        let ring = only_ring(&net).expect("confirmed");
        for coordinator in &coordinators {
            let cluster = coordinator.cluster(timeout(1000)).await.expect("a ring");
            assert_eq!(cluster.cluster, ring.cluster);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn it_waits_for_every_shard_before_it_claims_and_says_for_which() {
    let (_time, net) = groups(2, 1);
    net.behave(1, Behavior::Down);
    let coordinator = start(&net, net.urls());
    let reason = "http://shard-2:1 does not answer";
    let waits = || coordinator.ready().reason.is_some_and(|text| text.starts_with(reason));
    until("it waits", waits).await;
    assert!(!coordinator.ready().ready && net.lock()[0].state.claim.is_none());
    // Requests wait for the ring, too.
    let error = put(&coordinator, &key(1), 100).await.expect_err("no ring");
    assert!(matches!(&error, Error::Unavailable { reason: text } if text.starts_with(reason)));
    let at = key(1);
    let (written, ()) =
        tokio::join!(put(&coordinator, &at, 5000), async { net.behave(1, Behavior::Normal) });
    written.expect("served as soon as the ring is there");
}

#[tokio::test(start_paused = true)]
async fn a_ring_is_served_while_its_home_group_is_down() {
    let (_time, net) = groups(3, 1);
    drop(started(&net).await);
    until("all is confirmed", || only_ring(&net).is_some()).await;
    net.behave(0, Behavior::Down);
    let coordinator = start(&net, net.urls());
    until("it is ready", || coordinator.ready().ready).await;
    until("leaders are known", || {
        coordinator.ready().reason.as_deref() == Some("no leader is known of shard-1")
    })
    .await;
    put(&coordinator, &key_of(&coordinator, "shard-2"), 1000).await.expect("served");
    let span = Span::default();
    let consistency = Consistency::Linearizable;
    let count = Scan { span, want: Want::Count, consistency };
    let error = coordinator.scan(count, timeout(1000)).await.expect_err("some keys are missing");
    assert_eq!(error.to_string(), "no leader is known of shard-1");
}

#[tokio::test(start_paused = true)]
async fn requests_fail_at_once_if_only_an_operator_can_help() {
    let (_time, net) = groups(2, 1);
    net.lock()[1].name = "shard-1".into();
    let coordinator = start(&net, net.urls());
    until("it is refused", || {
        coordinator.ready().reason.is_some_and(|text| text.starts_with("two shards are called"))
    })
    .await;
    let deadline = timeout(60_000);
    let request = KeyWrite::delete(key(1)).into();
    let error = coordinator.write(&request, deadline).await.expect_err("no ring");
    assert!(error.to_string().contains("two shards are called shard-1"), "{error}");
    assert!(deadline.left().as_secs() > 30, "it waited");
}

#[tokio::test(start_paused = true)]
async fn a_group_without_a_leader_keeps_no_others_out_of_the_ring() {
    let (_time, net) = groups(3, 1);
    net.lock()[2].leader = None;
    let mut shards = net.urls();
    let joining = shards.split_off(1);
    let options = CoordinatorOptions {
        shards,
        partitioner: None,
        zone: None,
        joining,
        into: None,
        only_joins: false,
        max_memory: None,
    };
    let _coordinator = Coordinator::over(net.connections(), options, CancellationToken::new());
    until("the second shard has joined", || net.lock()[1].state.claim.is_some()).await;
    assert_eq!(net.lock()[2].state.claim, None);
    net.lock()[2].leader = Some(0);
    until("the third shard has joined", || net.lock()[2].state.claim.is_some()).await;
}
