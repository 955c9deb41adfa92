//! Requests while there is a ring.

use std::sync::Arc;

use futures::future::join_all;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::output::Output;
use sagedb_types::kv::scan::{Found, Scan, Span, Want};
use sagedb_types::ring::ranges::union;
use sagedb_types::ring::topology::Claim;

use super::*;
use crate::coordinator::ring::Ring;
use crate::store::dedup::Dedup;
use crate::store::state::State;

/// The number of times that a key was written.
fn writes(net: &Net, key: &Key) -> u64 {
    net.lock()[0].state.map.get(key).map_or(0, |item| item.version)
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_answer_is_lost_is_sent_again_and_takes_effect_once() {
    let (_time, net, coordinator) = cluster(2, 3).await;
    let at = key_of(&coordinator, "shard-1");
    put(&coordinator, &at, 1000).await.expect("it opens a session");
    net.behave(0, Behavior::LosesReplies);
    let lost = put(&coordinator, &at, 5000);
    let heal = async {
        until("it is sent again", || net.asked() > 3).await;
        net.behave(0, Behavior::Normal);
    };
    let (written, ()) = tokio::join!(lost, heal);
    let Written { output: Output::Written(key), .. } = written.expect("answered") else {
        panic!("not a write's")
    };
    assert_eq!((key.version, writes(&net, &at)), (2, 2));
    // A stale read is sent to other members while there is time.
    net.behave(0, Behavior::Hangs);
    let asked = net.asked();
    let read = get(&coordinator, &at, Consistency::Stale).await;
    assert_eq!(read.expect_err("hung").outcome(), WriteOutcome::NotApplied);
    assert!(net.asked() > asked + 1, "{}", net.asked());
}

#[tokio::test(start_paused = true)]
async fn a_write_without_an_answer_at_its_deadline_is_unknown_and_answered_in_time() {
    let (_time, net, coordinator) = cluster(1, 1).await;
    put(&coordinator, &key(1), 1000).await.expect("it opens a session");
    for behavior in [Behavior::LosesReplies, Behavior::Hangs] {
        net.behave(0, behavior);
        let deadline = timeout(300);
        let error = put(&coordinator, &key(1), 300).await.expect_err("lost");
        assert!(matches!(error, Error::OutcomeUnknown { .. }), "{behavior:?}: {error}");
        assert!(!deadline.has_passed(), "answered too late");
        assert_eq!(writes(&net, &key(1)), 2, "{behavior:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_waits_for_a_session() {
    let (_time, net, coordinator) = cluster(1, 3).await;
    net.behave(0, Behavior::LosesReplies);
    let error = put(&coordinator, &key(1), 300).await.expect_err("no session");
    assert_eq!((error.outcome(), net.asked()), (WriteOutcome::NotApplied, 0), "{error}");
    net.behave(0, Behavior::Normal);
    put(&coordinator, &key(1), 5000).await.expect("there is one");
}

#[tokio::test(start_paused = true)]
async fn a_session_that_has_ended_is_replaced_unless_a_reply_was_lost() {
    let (_time, net, coordinator) = cluster(1, 3).await;
    for _ in 0..2 {
        put(&coordinator, &key(1), 5000).await.expect("a new session");
        net.lock()[0].state.dedup = Dedup::default();
    }
    put(&coordinator, &key(1), 5000).await.expect("a new session");
    net.behave(0, Behavior::LosesReplies);
    let forget = async {
        until("it is sent", || writes(&net, &key(1)) == 4).await;
        net.lock()[0].state.dedup = Dedup::default();
        net.behave(0, Behavior::Normal);
    };
    let at = key(1);
    let (lost, ()) = tokio::join!(put(&coordinator, &at, 5000), forget);
    let error = lost.expect_err("unknown");
    assert_eq!((error.outcome(), writes(&net, &at)), (WriteOutcome::Unknown, 4), "{error}");
    put(&coordinator, &key(1), 5000).await.expect("a new session");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_hangs_at_an_old_leader_is_sent_to_the_new_one() {
    let (_time, net, coordinator) = cluster(1, 3).await;
    put(&coordinator, &key(1), 1000).await.expect("it opens a session");
    net.lock()[0].replicas[0].behavior = Behavior::Hangs;
    let replace = async {
        until("it is sent", || net.asked() > 1).await;
        net.lock()[0].leader = Some(1);
    };
    let at = key(1);
    let (written, ()) = tokio::join!(put(&coordinator, &at, 2300), replace);
    written.expect("by the new leader");
}

#[tokio::test(start_paused = true)]
async fn a_deadline_that_passes_while_a_connection_opens_leaves_the_coordinator_ready() {
    let (_time, net, coordinator) = cluster(1, 1).await;
    net.behave(0, Behavior::ConnectsSlowly);

    let read = Get::new(key(1), Consistency::Linearizable);
    coordinator.get(&read, timeout(400)).await.expect_err("no connection");
    assert!(coordinator.ready().ready);
}

#[tokio::test(start_paused = true)]
async fn a_slow_leader_is_asked_once_and_still_leads() {
    let (_time, net, coordinator) = cluster(1, 3).await;
    put(&coordinator, &key(1), 1000).await.expect("it opens a session");
    let leader = coordinator.route(&key(1)).expect("a ring").url;
    net.behave(0, Behavior::Overloaded);
    let asked = net.asked();
    let error = put(&coordinator, &key(1), 2500).await.expect_err("late");
    assert_eq!((error.outcome(), net.asked()), (WriteOutcome::Unknown, asked + 1), "{error}");
    let read = get(&coordinator, &key(1), Consistency::Linearizable).await;
    assert_eq!(read.expect_err("late").outcome(), WriteOutcome::NotApplied);
    assert_eq!(net.asked(), asked + 2);
    assert_eq!(coordinator.route(&key(1)).expect("a ring").url, leader);
    assert!(coordinator.ready().ready && coordinator.ready().reason.is_none());
    net.behave(0, Behavior::Normal);
    put(&coordinator, &key(1), 1000).await.expect("asked at once");
    assert_eq!(net.asked(), asked + 3);
}

#[tokio::test(start_paused = true)]
async fn a_span_is_deleted_in_all_groups_and_each_key_counts_once() {
    let (_time, net, coordinator) = cluster(3, 3).await;
    for number in 0..100 {
        put(&coordinator, &key(number), 1000).await.expect("put");
    }
    // One group loses all replies for a while.
    net.behave(1, Behavior::LosesReplies);
    // In several steps.
    let span = Span::of_prefix(b"user:1");
    let delete = ClientWrite::DeleteSpan { span, limit: 3, owner_since: None };
    let delete = coordinator.write_all(delete, timeout(5000));
    let heal = async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        net.behave(1, Behavior::Normal);
    };
    let (deleted, ()) = tokio::join!(delete, heal);
    let deleted = deleted.expect("deleted");
    assert_eq!((deleted.keys, deleted.at.len()), (11, 3));
    assert_eq!(net.lock().iter().map(|group| group.state.map.len()).sum::<usize>(), 89);

    net.behave(1, Behavior::Down);
    let error = coordinator
        .write_all(ClientWrite::delete(Span::default()), timeout(500))
        .await
        .expect_err("down");
    assert_eq!(error.outcome(), WriteOutcome::Unknown, "{error}");
    let left: Vec<_> = net.lock().iter().map(|group| group.state.map.len()).collect();
    assert!(left[0] == 0 && left[1] > 0 && left[2] == 0, "{left:?}");
    let gone = 89 - left[1];
    assert!(error.to_string().contains(&format!("{gone} keys were deleted")), "{error}");
    let error = coordinator
        .write_all(ClientWrite::delete(Span::default()), timeout(500))
        .await
        .expect_err("down");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "nothing was there elsewhere: {error}");
}

#[tokio::test(start_paused = true)]
async fn another_group_at_a_known_url_is_never_written_to() {
    let (_time, net, coordinator) = cluster(2, 1).await;
    let at = key_of(&coordinator, "shard-1");
    {
        let foreign = &mut net.lock()[0];
        foreign.id = GroupId(77);
        foreign.state = State::default();
    }
    let error = put(&coordinator, &at, 300).await.expect_err("not the shard");
    assert_eq!(error.outcome(), WriteOutcome::NotApplied, "{error}");
    assert!(net.lock()[0].state.map.is_empty());
    let problems = coordinator.cluster(timeout(1000)).await.expect("a ring").problems;
    assert!(problems.iter().all(|problem| !problem.cure.contains("sage ring add")), "{problems:?}");
}

#[tokio::test(start_paused = true)]
async fn the_successor_of_a_leader_that_hangs_is_found_without_requests() {
    let (_time, net, coordinator) = cluster(1, 3).await;
    {
        let group = &mut net.lock()[0];
        group.replicas[0].behavior = Behavior::Hangs;
        group.leader = Some(1);
    }
    until("the route names it", || {
        coordinator.route(&key(1)).expect("a ring").url == "http://shard-1:2"
    })
    .await;
    put(&coordinator, &key(1), 300).await.expect("served by the new leader");
}

#[tokio::test(start_paused = true)]
async fn a_replica_with_a_new_identity_is_found_at_its_old_url() {
    let (_time, net, coordinator) = cluster(1, 1).await;
    net.lock()[0].replicas[0].member.node = NodeId(4242);
    put(&coordinator, &key(1), 5000).await.expect("found again");
}

/// Waits until the coordinator knows the current members of the only group.
async fn until_members_are_known(net: &Net, coordinator: &Coordinator) {
    until("all members are known", || {
        let mut members: Vec<String> =
            net.lock()[0].replicas.iter().map(|replica| replica.member.url.clone()).collect();
        members.sort();
        coordinator.route(&key(1)).expect("a ring").replicas == members
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn members_that_move_are_found_even_after_they_were_all_down() {
    let (_time, net, coordinator) = cluster(1, 3).await;
    for (number, node) in [(2, 902), (1, 901)] {
        let url = format!("http://elsewhere:{number}");
        net.lock()[0].replicas[number].member = Member { node: NodeId(node), url };
        until_members_are_known(&net, &coordinator).await;
    }
    net.lock()[0].leader = Some(1);
    net.lock()[0].replicas[0].member =
        Member { node: NodeId(900), url: "http://elsewhere:0".into() };
    until_members_are_known(&net, &coordinator).await;
    // No member is at the URLs of `--shards` and the topology any more.
    net.behave(0, Behavior::Down);
    until("it is not ready", || !coordinator.ready().ready).await;
    net.behave(0, Behavior::Normal);
    until("it is ready", || coordinator.ready().ready).await;
}

#[tokio::test(start_paused = true)]
async fn stale_reads_are_spread_over_the_members_that_respond() {
    let (_time, net, coordinator) = cluster(1, 3).await;
    put(&coordinator, &key(1), 1000).await.expect("put");
    let asked = || {
        let mut groups = net.lock();
        let replicas = groups[0].replicas.iter_mut();
        replicas.map(|replica| std::mem::take(&mut replica.asked)).collect::<Vec<u32>>()
    };
    asked();
    for _ in 0..30 {
        get(&coordinator, &key(1), Consistency::Stale).await.expect("get");
    }
    assert_eq!(asked(), [10, 10, 10]);
    net.lock()[0].replicas[1].behavior = Behavior::Hangs;
    for _ in 0..30 {
        get(&coordinator, &key(1), Consistency::Stale).await.expect("get");
    }
    let spread = asked();
    assert!(spread[1] <= 2 && spread[0] >= 10 && spread[2] >= 10, "{spread:?}");
    net.behave(0, Behavior::Normal);
    for _ in 0..1000 {
        get(&coordinator, &key(1), Consistency::Stale).await.expect("get");
        if asked()[1] > 0 {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("a member that answers again is not asked again");
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_with_an_old_ring_cannot_put_a_key_into_the_wrong_group() {
    let (_time, net) = groups(3, 1);
    let two: Vec<String> = net.urls().into_iter().take(2).collect();
    let coordinator = start(&net, two);
    until("it is ready", || coordinator.ready().reason.is_none()).await;
    until("it is confirmed", || net.lock().iter().take(2).all(|group| group.state.confirmed)).await;
    let writes = || (0..200).map(key).collect::<Vec<_>>();
    let old = coordinator.route(&key(0)).expect("a ring").epoch;
    add_the_third(&net);
    let keys = writes();
    let written = join_all(keys.iter().map(|key| put(&coordinator, key, 5000))).await;
    assert!(written.iter().all(Result::is_ok), "{written:?}");
    net.assert_no_foreign_keys();
    let counts: Vec<usize> = net.lock().iter().map(|group| group.state.map.len()).collect();
    assert!(counts.iter().sum::<usize>() == 200 && counts[2] > 20, "{counts:?}");
    assert_eq!(coordinator.route(&key(0)).expect("a ring").epoch, old + 1);
    // Requests wait for the new ring instead of asking the groups again and again.
    assert!(net.asked() < 2000, "{} attempts", net.asked());
}

/// Moves the ring to its next epoch, with all groups, as if no keys had to move.
fn add_the_third(net: &Net) {
    let mut groups = net.lock();
    let old = groups[0].state.claim.as_ref().expect("claimed").topology.clone();
    let list = groups.iter().map(|group| Group {
        id: group.id,
        name: group.name.clone(),
        urls: vec![group.replicas[0].member.url.clone()],
        leaving: false,
    });
    let topology = Topology { epoch: old.epoch + 1, groups: list.collect(), ..old };
    let ring = Ring::of(&topology);
    for (at, group) in groups.iter_mut().enumerate() {
        let claim = Claim { topology: topology.clone(), owned: ring.ranges_of(at), owner_since: 9 };
        group.state.claim = Some(Arc::new(claim));
        group.state.confirmed = true;
    }
}

#[tokio::test(start_paused = true)]
async fn the_cluster_is_shown_in_time_although_members_hang() {
    let (_time, net, coordinator) = cluster(2, 3).await;
    net.lock()[0].replicas[1].behavior = Behavior::Down;
    net.lock()[1].replicas[2].behavior = Behavior::Hangs;
    let begun = Instant::now();
    let cluster = coordinator.cluster(timeout(1000)).await.expect("a ring");
    assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
    assert_eq!((cluster.epoch, cluster.vnodes, cluster.groups.len()), (1, Some(100), 2));
    let share: f64 = cluster.groups.iter().map(|group| group.share).sum();
    assert!((share - 1.0).abs() < 1e-5, "{share}");
    for (group, gone) in cluster.groups.iter().zip(["http://shard-1:2", "http://shard-2:3"]) {
        assert_eq!(group.leader, Some(format!("http://{}:1", group.name)));
        assert_eq!((group.members.len(), group.replicas.len()), (3, 2));
        let unreachable: Vec<&str> = group.unreachable.iter().map(|one| one.url.as_str()).collect();
        assert_eq!(unreachable, [gone]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_never_mixes_two_rings() {
    let (_time, net, coordinator) = cluster(2, 1).await;
    put(&coordinator, &key(1), 1000).await.expect("put");
    // All ranges of one group move to the other. For a while, they have no owner.
    let from = usize::from(net.lock()[0].state.map.is_empty());
    let own = |at: usize, owned| {
        let mut groups = net.lock();
        let claim = Arc::make_mut(groups[at].state.claim.as_mut().expect("claimed"));
        claim.owner_since += 1;
        std::mem::replace(&mut claim.owned, owned)
    };
    let moved = own(from, Vec::new());
    let map = std::mem::take(&mut net.lock()[from].state.map);
    let asked = net.asked();
    let later = async {
        until("all are asked again", || net.asked() >= asked + 2).await;
        for (key, item) in map.items() {
            net.lock()[1 - from].state.map.insert(&key, item);
        }
        let both = union(&moved, &own(1 - from, Vec::new()));
        own(1 - from, both);
    };
    let span = Span::default();
    let consistency = Consistency::Linearizable;
    let count = Scan { span, want: Want::Count, consistency };
    let (counted, ()) = tokio::join!(coordinator.scan(count, timeout(3000)), later);
    assert_eq!(counted.expect("one ring").found, Found::Count(1));
}

#[tokio::test(start_paused = true)]
async fn timeouts_in_a_large_cluster_cause_fewer_polls_and_not_more() {
    const GROUPS: usize = 16;
    let (_time, net, coordinator) = cluster(GROUPS as u64, 3).await;
    let polls_in_a_minute = async |behavior| {
        (0..GROUPS).for_each(|group| net.behave(group, behavior));
        tokio::time::sleep(Duration::from_secs(60)).await;
        let mut groups = net.lock();
        let replicas = groups.iter_mut().flat_map(|group| &mut group.replicas);
        replicas.map(|replica| std::mem::take(&mut replica.polled)).sum::<u32>()
    };
    let healthy = polls_in_a_minute(Behavior::Normal).await;
    let overloaded = polls_in_a_minute(Behavior::Hangs).await;
    assert!(overloaded < healthy / 2, "{overloaded} polls, after {healthy}");
    let recovered = polls_in_a_minute(Behavior::Normal).await;
    assert!(recovered > healthy / 2, "{recovered} polls, after {healthy}");
    put(&coordinator, &key(1), 1000).await.expect("it serves again");
}

#[tokio::test(start_paused = true)]
async fn the_polls_of_an_idle_cluster_return_no_claims() {
    let (_time, net, coordinator) = cluster(2, 3).await;
    let after_a_minute = async || {
        tokio::time::sleep(Duration::from_secs(60)).await;
        net.lock()[0].replicas[0].clone()
    };

    let before = after_a_minute().await;
    let after = after_a_minute().await;
    assert!(after.polled > before.polled);
    assert_eq!(after.claims_sent, before.claims_sent);
    put(&coordinator, &key(1), 1000).await.expect("it still has the ring");
}
