//! Whole tables of answers, and the step that follows from each.

use super::*;

const URLS: [&str; 3] = ["http://a", "http://b", "http://c"];

fn member(node: u64) -> Member {
    Member {
        node: NodeId(node),
        url: URLS
            .iter()
            .cycle()
            .nth(usize::try_from(node).expect("small") - 1)
            .map(|url| (*url).into())
            .expect("endless"),
    }
}

fn seeds() -> Vec<String> {
    URLS.map(String::from).to_vec()
}

fn fresh(node: u64) -> Identity {
    Identity {
        member: member(node),
        fresh: true,
        seeds: seeds(),
        protocol: 1,
        ..Identity::default()
    }
}

fn formed(node: u64, members: &[u64]) -> Identity {
    Identity {
        group: Some(GroupId(7)),
        fresh: false,
        members: members.iter().copied().map(member).collect(),
        leader: Some(member(node)),
        ..fresh(node)
    }
}

fn view(node: u64, peers: Vec<Result<Identity, String>>) -> FormationView {
    let me = Me {
        member: member(node),
        name: None,
        group: None,
        members: Vec::new(),
        logged: Vec::new(),
        moved: false,
        leader: None,
        standing: Standing::Fresh,
    };
    let url = |answer: &Result<Identity, String>| {
        answer.as_ref().map_or("http://down".into(), |peer| peer.member.url.clone())
    };
    FormationView { me, peers: peers.into_iter().map(|answer| (url(&answer), answer)).collect() }
}

fn step(view: &FormationView) -> FormationStep {
    next_formation_step(view).0
}

fn waits(view: &FormationView, why: &str) {
    match step(view) {
        FormationStep::Wait(reason)
        | FormationStep::Misconfigured(reason)
        | FormationStep::Outdated(reason) => {
            assert!(reason.contains(why), "{reason}");
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_the_smallest_url_founds_and_only_when_all_are_fresh_and_agree() {
    let all = view(1, vec![Ok(fresh(2)), Ok(fresh(3))]);
    assert_eq!(step(&all), FormationStep::Found(vec![member(2), member(3), member(1)]));
    waits(&view(2, vec![Ok(fresh(1)), Ok(fresh(3))]), "waiting for http://a");
    waits(&view(1, vec![Ok(fresh(2)), Err("refused".into())]), "does not answer yet");
    waits(&view(1, vec![Err(format!("{NO_REPLICA} (404)"))]), "the same --join, --shards");
    let unsure = Identity { seeds: Vec::new(), ..fresh(3) };
    waits(&view(1, vec![Ok(fresh(2)), Ok(unsure)]), "has not found all members");
    let other = Identity { seeds: vec!["http://a".into(), "http://c".into()], ..fresh(3) };
    waits(&view(1, vec![Ok(fresh(2)), Ok(other)]), "lists other members");
    assert_eq!(step(&view(1, vec![])), FormationStep::Found(vec![member(1)]));
}

#[test]
fn a_fresh_replica_joins_wherever_one_peer_is_not_fresh() {
    // The disk was wiped: the group knows the URL under another identity.
    let wiped = view(4, vec![Ok(formed(2, &[1, 2, 3])), Err("down".into())]);
    assert_eq!(step(&wiped), FormationStep::Join("http://b".into()));
    // Two of three disks were wiped: the remaining replica prevents a second group.
    let two = view(4, vec![Ok(fresh(5)), Ok(formed(3, &[1, 2, 3]))]);
    assert_eq!(step(&two), FormationStep::Join("http://c".into()));
    // The group may exist if a peer has voted.
    let voted = Identity { fresh: false, ..fresh(2) };
    assert_eq!(
        step(&view(1, vec![Ok(voted), Ok(fresh(3))])),
        FormationStep::Join("http://b".into())
    );
    // Another replica has founded the group, and its entries are on their way.
    let mut adopted = view(2, vec![Ok(formed(1, &[1, 2, 3])), Ok(fresh(3))]);
    let join = FormationStep::Join("http://a".into());
    assert_eq!(step(&adopted), join, "another shard has adopted this replica since");
    adopted.me.group = Some(GroupId(7));
    waits(&adopted, "has formed");
}

#[test]
fn the_only_member_does_not_move_beside_a_copy_of_itself() {
    let at = |url: &str| Member { url: url.into(), ..member(1) };
    for (answering, is_copy) in [("http://c", true), ("http://b", false)] {
        let peer = Identity { member: at(answering), leader: None, ..formed(1, &[1]) };
        let mut moved = view(1, vec![Ok(peer)]);
        moved.me.member = at("http://b");
        moved.me.moved = true;
        moved.me.standing = Standing::Voter;
        moved.me.members = vec![member(1)];
        moved.me.group = Some(GroupId(7));
        assert_eq!(matches!(step(&moved), FormationStep::Refuse(_)), is_copy, "{answering}");
    }
}

#[test]
fn a_voter_is_done_unless_its_url_has_changed() {
    let mut voter = view(1, vec![Err("down".into()), Ok(formed(2, &[1, 2, 3]))]);
    voter.me.standing = Standing::Voter;
    voter.me.members = vec![member(1), member(2), member(3)];
    voter.me.group = Some(GroupId(7));
    assert_eq!(step(&voter), FormationStep::Done);
    voter.me.member.url = "http://moved".into();
    let is_old = |voter: &FormationView| match step(voter) {
        FormationStep::Refuse(reason) => assert!(reason.contains("old copy"), "{reason}"),
        other => panic!("{other:?}"),
    };
    is_old(&voter);
    voter.me.moved = true;
    voter.me.logged = vec!["http://older".into()];
    is_old(&voter);
    voter.me.logged = vec![member(1).url, "http://not-committed".into()];
    assert_eq!(step(&voter), FormationStep::Join("http://b".into()));
    // An entry with the new URL is in its log, but may not be committed.
    voter.me.members[0] = voter.me.member.clone();
    assert_eq!(step(&voter), FormationStep::Join("http://b".into()));
    voter.me.members[0] = member(1);
    voter.peers.clear();
    waits(&voter, "http://b, answers at none of --replicas");
    voter.me.members = vec![member(1)];
    waits(&voter, "the new URL");
    voter.me.leader = Some(member(1));
    assert_eq!(step(&voter), FormationStep::Join("http://a".into()));
}

#[test]
fn a_moved_replica_never_uses_an_old_url_that_is_not_listed() {
    let mut moved = view(1, Vec::new());
    moved.me.standing = Standing::Voter;
    moved.me.group = Some(GroupId(7));
    moved.me.member.url = "http://new-a".into();
    moved.me.members = vec![member(1), member(2), member(3)];
    let new_b = Member { node: NodeId(2), url: "http://new-b".into() };
    let answer = Identity { member: new_b.clone(), ..formed(2, &[1, 2, 3]) };
    let silent = |url: &str| (url.to_string(), Err("refused".into()));
    moved.peers = vec![(new_b.url.clone(), Ok(answer)), silent("http://new-c")];
    assert!(locate(&moved).unwrap_err().contains("http://c"));
    // Another replica at the old URL can't be mistaken for the member.
    for there in [silent("http://c"), (member(3).url, Ok(fresh(6)))] {
        moved.peers[1] = there;
        let found = locate(&moved).expect("all are known").into_values();
        assert_eq!(found.collect::<Vec<_>>(), ["http://new-a", "http://new-b", "http://c"]);
    }
}

#[test]
fn a_replica_with_outdated_data_waits() {
    let mut former = view(1, vec![Ok(formed(2, &[2, 3, 4])), Ok(formed(3, &[1, 2, 3]))]);
    former.me.standing = Standing::Voter;
    former.me.members = vec![member(1), member(2), member(3)];
    former.me.group = Some(GroupId(7));
    waits(&former, "http://b leads the shard without this replica");
    assert!(matches!(step(&former), FormationStep::Outdated(_)), "it must not vote");
    // A follower may know less than this replica.
    if let (_, Ok(behind)) = &mut former.peers[0] {
        behind.leader = Some(member(1));
    }
    assert_eq!(step(&former), FormationStep::Done);
}

#[test]
fn a_voter_starts_whatever_answers_at_the_url_of_another_member() {
    let foreign = Identity { group: Some(GroupId(8)), ..formed(3, &[3]) };
    let newer = Identity { level: u8::MAX, name: Some("other".into()), ..foreign.clone() };
    let silent = |reason: &str| Err(reason.to_owned());
    for there in [
        silent("connection refused"),
        silent("it responded with 200 OK instead of sage-rpc/1"),
        silent("it did not respond in time"),
        Ok(foreign),
        Ok(newer),
        Ok(fresh(3)),
    ] {
        let mut voter = view(1, vec![there.clone(), Ok(formed(2, &[1, 2, 3]))]);
        voter.me.standing = Standing::Voter;
        voter.me.members = vec![member(1), member(2), member(3)];
        voter.me.group = Some(GroupId(7));
        assert_eq!(step(&voter), FormationStep::Done, "{there:?}");
    }
    // The third member with a disk from the time when it was the only one.
    let mut voter = view(1, vec![Ok(formed(3, &[3]))]);
    voter.me.standing = Standing::Voter;
    voter.me.group = Some(GroupId(7));
    waits(&voter, "its data is outdated");
    voter.me.standing = Standing::Led;
    assert_eq!(step(&voter), FormationStep::Done, "the others know better");
}

#[test]
fn a_wiped_replica_finds_its_group_beside_another_one() {
    let foreign = Identity { group: Some(GroupId(8)), applied: Some(9), ..formed(3, &[3]) };
    let named = Identity { name: Some("other".into()), ..foreign };
    let mut wiped = view(4, vec![Ok(formed(2, &[1, 2, 3])), Ok(named)]);
    wiped.me.name = Some("ours".into());
    assert_eq!(step(&wiped), FormationStep::Join("http://b".into()));
}

#[test]
fn a_new_replica_waits_while_another_one_does_not_fit() {
    let mut named = view(1, vec![Ok(Identity { name: Some("x".into()), ..fresh(2) })]);
    named.me.name = Some("y".into());
    waits(&named, "--id y does not match http://b, which is x");
    assert!(next_formation_step(&named).1.is_empty(), "another one could found the shard");
    let twin = Identity { member: Member { node: NodeId(9), ..member(1) }, ..fresh(2) };
    waits(&view(1, vec![Ok(twin)]), "--advertise");
    let mut elsewhere = view(1, vec![Ok(formed(2, &[2, 3]))]);
    elsewhere.me.member.url = "http://moved".into();
    elsewhere.me.members = vec![member(1)];
    elsewhere.me.standing = Standing::Voter;
    elsewhere.me.group = Some(GroupId(8));
    waits(&elsewhere, "check --data and --replicas");
}
