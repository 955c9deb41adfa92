//! Single decisions.

use sagedb_protocol::command::Action;
use sagedb_protocol::peer::Identity;
use sagedb_types::ids::{ClusterId, GroupId, NodeId};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::{Epoch, Group, Member, Topology};

use crate::coordinator::discovery::claiming::decide::{ClaimProposal, ClaimStep, next_claim_step};
use crate::coordinator::discovery::claiming::view::ClaimView;
use crate::coordinator::topology;

fn member(group: u64, replica: u64) -> Member {
    Member { node: NodeId(10 * group + replica), url: format!("http://g{group}r{replica}") }
}

/// A replica of a group of two, which the first one leads.
fn identity(group: u64, replica: u64) -> Identity {
    Identity {
        member: member(group, replica),
        group: Some(GroupId(group)),
        name: Some(format!("g{group}")),
        members: vec![member(group, 1), member(group, 2)],
        leader: Some(member(group, 1)),
        ..Identity::default()
    }
}

fn ring(cluster: u64, epoch: Epoch, groups: &[u64]) -> Topology {
    let group = |&group: &u64| Group {
        id: GroupId(group),
        name: format!("g{group}"),
        urls: vec![member(group, 1).url, member(group, 2).url],
        leaving: false,
    };
    let cluster = ClusterId(cluster);
    let home = GroupId(groups[0]);
    let groups = groups.iter().map(group).collect();
    Topology { cluster, epoch, partitioner: Partitioner::Sha256 { vnodes: 2 }, home, groups }
}

fn claimed(group: u64, topology: &Topology, confirmed: bool) -> Identity {
    let mut claims = topology::claims(topology);
    let (_, claim) = claims.find(|(listed, _)| listed.id == GroupId(group)).expect("in the ring");
    Identity { claim: Some(claim.into()), confirmed, ..identity(group, 1) }
}

/// A view of these answers. All URLs are given.
fn view(answers: impl IntoIterator<Item = Identity>) -> ClaimView {
    let answers = answers.into_iter().map(|answer| (answer.member.url.clone(), Ok(answer)));
    let mut view = ClaimView {
        partitioner: Some(Partitioner::Sha256 { vnodes: 2 }),
        new_cluster: ClusterId(99),
        ..ClaimView::default()
    };
    view.answers = answers.collect();
    view.given = view.answers.keys().cloned().collect();
    view
}

fn down(mut view: ClaimView, url: &str) -> ClaimView {
    view.given.push(url.into());
    view.answers.insert(url.into(), Err("connection refused".into()));
    view
}

#[track_caller]
fn decides(view: &ClaimView, expected: &str) {
    let proposal = |proposal: &ClaimProposal| {
        let action = match &proposal.action {
            Action::Claim(_) => "claim",
            Action::Confirm { .. } => "confirm",
            Action::Release { .. } => "release",
            other => panic!("not a change of a claim: {other:?}"),
        };
        format!("{action} {}", proposal.group.name)
    };
    let step = match next_claim_step(view) {
        ClaimStep::Wait(reason) => format!("wait: {reason}"),
        ClaimStep::Refuse(reason) => format!("refuse: {reason}"),
        ClaimStep::Suspect(cluster) => format!("suspect {}", cluster.0),
        ClaimStep::Serve(topology) => format!("adopt {} at {}", topology.cluster.0, topology.epoch),
        ClaimStep::Idle => "idle".into(),
        ClaimStep::Propose(cluster, proposals) => {
            let proposals: Vec<String> = proposals.iter().map(proposal).collect();
            format!("{}: {}", cluster.0, proposals.join(", "))
        }
    };
    assert!(step.starts_with(expected), "{step:?} is not {expected:?}");
}

#[test]
fn a_ring_starts_only_when_every_url_is_known_and_every_group_has_formed() {
    let both = || view([identity(1, 1), identity(2, 1)]);
    decides(&down(both(), "http://x"), "wait: http://x does not answer: connection refused");
    let claims = "99: claim g1, claim g2, confirm g1, confirm g2";
    decides(&down(both(), "http://g2r2"), claims);
    let leaderless = Identity { leader: None, ..identity(2, 1) };
    decides(&view([identity(1, 1), leaderless]), "wait: shard g2 has no leader at");
    let forming = Identity { group: None, fresh: true, ..identity(2, 1) };
    decides(&view([identity(1, 1), forming]), "wait: http://g2r1: its shard has not formed yet");
    let mut silent = both();
    silent.given.push("http://y".into());
    decides(&silent, "wait: http://y has not answered yet");
}

#[test]
fn an_impossible_ring_is_refused_with_a_reason() {
    decides(&ClaimView::default(), "refuse: no shards are given; use --shards");
    let twin = Identity { name: Some("g1".into()), ..identity(2, 1) };
    decides(&view([identity(1, 1), twin]), "refuse: two shards are called g1");
    let two = [claimed(1, &ring(7, 1, &[1]), true), claimed(2, &ring(8, 1, &[2]), true)];
    decides(&view(two), "refuse: the shards belong to more than one ring");
    let invalid = Topology { partitioner: Partitioner::Sha256 { vnodes: 0 }, ..ring(7, 1, &[1]) };
    let mut answer = claimed(1, &ring(7, 1, &[1]), true);
    std::sync::Arc::make_mut(answer.claim.as_mut().expect("claimed")).topology = invalid;
    decides(&view([answer]), "refuse: the claim of shard g1 is invalid: 0 vnodes");
}

#[test]
fn a_separate_coordinator_waits_while_most_of_its_urls_may_be_of_another_ring() {
    let answering = || view([claimed(1, &ring(7, 1, &[1, 2]), true)]);
    let doubtful = down(down(answering(), "http://x"), "http://y");
    decides(&doubtful, "wait: cluster");

    // Silent URLs count for the ring that lists them.
    decides(&down(down(doubtful, "http://g2r1"), "http://g2r2"), "adopt 7");
    decides(&down(answering(), "http://x"), "adopt 7");
}

#[test]
fn a_cluster_at_the_url_of_a_lost_member_is_not_served() {
    let ours = claimed(1, &ring(7, 1, &[1]), true);
    let other = |url: &str| {
        let mut ring = ring(8, 1, &[9]);
        ring.groups[0].urls = vec![url.into()];
        let member = Member { url: url.into(), ..member(9, 1) };
        Identity { members: vec![member.clone()], member, ..claimed(9, &ring, true) }
    };
    decides(&view([ours.clone(), other("http://g1r2")]), "adopt 7");
    // The list is outdated, but a replica in this process knows its ring.
    let mut outdated = view([ours.clone(), other("http://former")]);
    decides(&outdated, "refuse: the shards belong to more than one ring");
    outdated.own = vec!["http://g1r1".into()];
    decides(&outdated, "adopt 7");
    let mut opening = down(view([other("http://g1r2")]), "http://g1r1");
    opening.own = outdated.own;
    decides(&opening, "wait: the replicas of this node are opening their data");
    opening.answers.insert("http://g1r3".into(), Ok(ours.clone()));
    decides(&opening, "adopt 7");
    let mut serving = view([ours.clone(), other("http://g1r2")]);
    serving.served = ours.claim.map(|claim| claim.topology.clone());
    assert_eq!(serving.reports().len(), 1);
}

#[test]
fn the_newest_confirmed_topology_is_adopted() {
    let old = ring(7, 1, &[1, 2]);
    let new = ring(7, 2, &[1, 2, 3]);
    decides(&down(view([claimed(2, &old, true)]), "http://g1r1"), "adopt 7 at 1");
    let mut both = view([claimed(1, &new, true), claimed(2, &old, true)]);
    decides(&both, "adopt 7 at 2");
    both.served = Some(old);
    decides(&both, "adopt 7 at 2");
    both.served = Some(new);
    decides(&both, "7: claim g2, confirm g2");
    let ring = ring(7, 1, &[1, 2]);
    let leaderless = Identity { leader: None, ..identity(2, 1) };
    let mut waiting = view([claimed(1, &ring, true), leaderless, identity(3, 1)]);
    waiting.served = Some(ring);
    decides(&waiting, "idle");
}

#[test]
fn an_unfinished_claim_is_completed_once_all_its_groups_respond() {
    let ring = ring(7, 1, &[1, 2]);
    let waits = "wait: the claim of ring c0000000000000007 is unfinished, and shard ";
    decides(&down(view([claimed(1, &ring, false)]), "http://g2r1"), &format!("{waits}g2"));
    decides(&down(view([claimed(2, &ring, false)]), "http://g1r1"), &format!("{waits}g1"));
    // The example in the header of `claiming`.
    let three = self::ring(7, 1, &[1, 2, 3]);
    let found = view([claimed(1, &three, false), claimed(2, &three, false), identity(3, 1)]);
    decides(&found, "7: claim g3, confirm g1, confirm g2, confirm g3");
}

#[test]
fn a_lagging_follower_is_outvoted() {
    let ring = ring(7, 1, &[1]);
    decides(&view([claimed(1, &ring, false), identity(1, 2)]), "7: confirm g1");
    let no_leader = Identity { leader: None, ..claimed(1, &ring, true) };
    decides(&view([no_leader, identity(1, 2)]), "adopt 7");
}

#[test]
fn a_group_that_answers_is_not_looked_for_at_its_urls_in_the_ring() {
    let new = Member { url: "http://new".into(), ..member(1, 1) };
    let members = vec![new.clone()];
    let leader = Some(new.clone());
    let moved = Identity { member: new, members, leader, ..claimed(1, &ring(7, 1, &[1, 2]), true) };
    let urls: Vec<String> = view([moved]).urls().into_iter().collect();
    assert_eq!(urls, ["http://g2r1", "http://g2r2", "http://new"]);
}
