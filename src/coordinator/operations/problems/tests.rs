//! The sentences for each kind of problem.

use sagedb_types::http::{ArchiveStatus, DiskStatus, MemberStatus, PlacementStatus};
use sagedb_types::ids::{GroupId, NodeId};

use super::*;

const URLS: [&str; 5] = ["http://a", "http://b", "http://c", "http://d", "http://e"];

fn replica(at: usize, members: usize) -> ReplicaStatus {
    let member = |url: &&str| MemberStatus {
        node: NodeId(1),
        url: (*url).to_owned(),
        voter: true,
        ..MemberStatus::default()
    };
    ReplicaStatus {
        url: URLS[at].to_owned(),
        role: if at == 0 { Role::Leader } else { Role::Follower },
        members: URLS[..members].iter().map(member).collect(),
        lag_ms: Some(20),
        ..ReplicaStatus::default()
    }
}

/// A group of `members` replicas, of which the last `down` have not responded for a while.
fn group(members: usize, down: usize) -> GroupBody {
    let up = members - down;
    let unreachable = |(at, url): (usize, &&str)| Unreachable {
        url: (*url).to_owned(),
        reason: "refused".into(),
        silent_ms: (at > 0).then_some(at as u64 * 90_000),
    };
    GroupBody {
        ops_per_sec: 0,
        hot: false,
        unavailable: up <= members / 2,
        id: GroupId(1),
        name: "red".into(),
        share: 1.0,
        incoming: None,
        leader: (up > members / 2).then(|| URLS[0].to_owned()),
        members: URLS[..members].iter().map(ToString::to_string).collect(),
        replicas: (0..up).map(|at| replica(at, members)).collect(),
        unreachable: URLS[up..members].iter().enumerate().map(unreachable).collect(),
    }
}

/// The problems of a group of three after a change to its second replica.
fn changed(change: impl FnOnce(&mut ReplicaStatus)) -> GroupBody {
    let mut group = group(3, 0);
    change(&mut group.replicas[1]);
    group
}

fn sentences(group: GroupBody) -> Vec<String> {
    let problems = problems(&[group], &[]);
    problems
        .into_iter()
        .map(|problem| format!("{:?}: {} {}", problem.severity, problem.text, problem.cure))
        .collect()
}

#[test]
fn a_healthy_group_has_no_problems() {
    for members in [1, 3, 5] {
        assert_eq!(sentences(group(members, 0)), Vec::<String>::new());
    }
}

#[test]
fn leader_zones_without_a_voter_are_reported_unless_a_voter_is_silent() {
    for (zone, down, warns) in [("west", 0, true), ("east", 0, false), ("west", 1, false)] {
        let mut group = group(3, down);
        let leader_zones = vec!["east".into()];
        group.replicas[0].placement =
            Some(PlacementStatus { leader_zones, ..PlacementStatus::default() });
        group.replicas[1].zone = Some(zone.into());
        let text = sentences(group).concat();
        assert_eq!(
            text.contains("No voter of shard red is in a leader zone (east)"),
            warns,
            "{text}"
        );
    }
}

#[test]
fn missing_replicas_are_named_with_what_the_group_can_still_lose() {
    let start = "Start it again. If its disk is lost, start it with an empty data directory.";
    let cases = [
        (
            group(5, 1),
            "Warning: Shard red has lost redundancy: 1 of its 5 replicas can't serve \
                 (http://e). The shard can lose 1 more.",
            start,
        ),
        (
            group(3, 1),
            "Warning: Shard red has lost redundancy: 1 of its 3 replicas can't serve \
                 (http://c). If one more fails, the shard is unavailable.",
            start,
        ),
        (
            group(3, 2),
            "Critical: Shard red is unavailable: 2 of its 3 replicas can't serve (http://b, \
                 http://c for 90 s).",
            "Start at least 1 of them again, or repair their network.",
        ),
        (
            group(3, 3),
            "Critical: Shard red is unavailable: none of its 3 replicas can serve (http://a, \
                 http://b for 90 s, http://c for 3 min).",
            "Start at least 2 of them again, or repair their network.",
        ),
        (
            group(1, 1),
            "Critical: Shard red is unavailable: its only replica can't serve (http://a).",
            "Start it again, or repair its network.",
        ),
    ];
    for (group, text, cure) in cases {
        assert_eq!(sentences(group), [format!("{text} {cure}")]);
    }
}

/// The texts of the problems if each replica of `group` is a node with two shards.
fn on_nodes(group: &GroupBody) -> Vec<String> {
    let groups = ["red", "blue"].map(|name| {
        let mut json = serde_json::to_string(group).expect("JSON");
        for url in URLS {
            json = json.replace(url, &format!("{url}/shards/{name}"));
        }
        GroupBody { name: name.into(), ..serde_json::from_str(&json).expect("a group") }
    });
    problems(&groups, &[]).into_iter().map(|problem| problem.text).collect()
}

#[test]
fn a_node_that_is_down_is_one_problem_while_its_shards_serve() {
    assert_eq!(
        on_nodes(&group(3, 1)),
        ["http://c is down. One more failure can make a shard unavailable."]
    );
    assert_eq!(on_nodes(&group(5, 1)), ["http://e is down. Its shards can lose 1 more."]);

    let found = on_nodes(&group(3, 2));
    assert_eq!(
        found[..2],
        ["http://b is down.", "http://c is down. It has not responded for 90 s."]
    );
    assert_eq!(found[2..], ["All 2 shards are unavailable, because too many nodes are down."]);

    for reason in [DATA_CORRUPT, DISK_REPLACED, CERTIFICATE_EXPIRED] {
        let mut running = group(3, 1);
        running.unreachable[0].reason = reason.into();
        assert!(on_nodes(&running)[0].starts_with("Shard red has lost redundancy"), "{reason}");
    }
}

#[test]
fn a_lost_quorum_is_not_blamed_on_disks_or_links() {
    for (down, expected) in [(2, 4), (3, 1)] {
        let mut group = GroupBody { leader: Some(URLS[0].into()), ..group(5, down) };
        group.replicas[0].pending_write_ms = 60_000;
        group.replicas[0].members[0].stalled = true;
        group.replicas[1].lag_ms = Some(60_000);

        let found = sentences(group);
        assert_eq!(found.len(), expected, "{found:?}");
    }
}

#[test]
fn an_outage_masks_only_the_problems_that_it_hides() {
    for (down, id, expected) in [
        (1, "disk http://c", true),
        (1, "lag http://a", false),
        (2, "lag http://a", true),
        (1, "stuck-writes red", false),
        (2, "stuck-writes red", true),
        (2, "down http://removed", false),
    ] {
        assert_eq!(is_masked(&[group(3, down)], id), expected, "{id} with {down} down");
    }
}

#[test]
fn the_disk_of_a_node_is_one_problem() {
    let healthy = DiskStatus { sync_us: 200_000, free_bytes: Some(200 << 20), low_on_space: false };
    let with = |disk| on_nodes(&changed(|replica| replica.disk = Some(disk)));
    assert_eq!(with(healthy), [""; 0]);
    assert_eq!(
        with(DiskStatus { sync_us: 600_000, ..healthy }),
        ["The disk of http://b is slow: a sync takes 600 ms."]
    );
    assert_eq!(
        with(DiskStatus { low_on_space: true, ..healthy }),
        ["The disk of http://b is nearly full (200 MiB free)."]
    );

    let mut full = group(3, 0);
    full.replicas[0].disk_full = true;
    assert_eq!(
        on_nodes(&full),
        ["The disk of http://a is nearly full, so 2 shards refuse new values."]
    );
}

#[test]
fn new_disks_do_not_bring_a_lost_majority_back() {
    let replaced = |count: usize| {
        let mut group = group(3, 2);
        for member in group.unreachable.iter_mut().take(count) {
            member.reason = format!("this is node 7, not 2; {DISK_REPLACED}");
        }
        sentences(group).concat()
    };
    assert!(replaced(1).contains("Start at least 1 of them again"), "{}", replaced(1));
    assert!(replaced(2).contains("Most disks are lost"), "{}", replaced(2));
}

#[test]
fn a_group_repairs_corrupt_data_only_if_enough_others_can_start() {
    let corrupt = |count: usize| {
        let mut group = group(3, 2);
        for member in group.unreachable.iter_mut().take(count) {
            member.reason = format!("http://b: {DATA_CORRUPT}: a checksum is wrong");
        }
        sentences(group).concat()
    };
    let one = "(http://b with corrupt data, http://c for 90 s). Start at least 1 of them again";
    assert!(corrupt(1).contains(one), "{}", corrupt(1));
    assert!(corrupt(2).contains("see \"A disk is corrupt\""), "{}", corrupt(2));
}

#[test]
fn a_quorum_beyond_the_majority_counts() {
    let mut group = group(3, 1);
    group.replicas[0].quorum = 3;
    let found = sentences(group);
    assert!(matches!(&found[..], [one] if one.starts_with("Critical")), "{found:?}");
}

#[test]
fn a_group_with_a_lower_level_than_another_is_a_problem() {
    let at_level = |level| GroupBody {
        replicas: vec![ReplicaStatus { protocol: level, level, ..replica(0, 1) }],
        ..group(1, 0)
    };
    let found = problems(&[at_level(2), at_level(3)], &[]);
    assert!(matches!(&found[..], [one] if one.text.contains("and others 3")), "{found:?}");
}

#[test]
fn each_problem_has_a_sentence_with_its_figures() {
    let leaderless = GroupBody { leader: None, ..group(3, 0) };
    let cases = [
        (
            GroupBody {
                replicas: vec![ReplicaStatus { protocol: 3, level: 2, ..replica(0, 1) }],
                ..group(1, 0)
            },
            "Warning: Shard red uses version 2 of the protocol, although all replicas support 3.",
        ),
        (
            changed(|replica| {
                replica.overridden_flags = [("leader-zones".into(), "a".into())].into();
            }),
            "Warning: The cluster setting leader-zones overrides the flag of http://b, which is a.",
        ),
        (leaderless, "Critical: Shard red has no leader, although 3 of 3 replicas respond."),
        (
            changed(|replica| replica.differs = Some(512)),
            "Critical: The state of http://b differs from that of another replica of shard \
                 red at log index 512.",
        ),
        (
            changed(|replica| (replica.disk_full, replica.role) = (true, Role::Leader)),
            "Critical: The disk of http://b is nearly full, so shard red refuses new values.",
        ),
        (
            changed(|replica| replica.disk_full = true),
            "Warning: The disk of http://b is nearly full.",
        ),
        (
            changed(|replica| (replica.memory, replica.max_memory) = (93, Some(100))),
            "Warning: http://b uses 93% of its memory limit",
        ),
        (
            changed(|replica| replica.invariant_violations = Some(1)),
            "Critical: http://b has violated an invariant",
        ),
        (
            changed(|replica| replica.lag_ms = Some(12_000)),
            "Warning: http://b is 12 s behind the leader of shard red.",
        ),
        (
            changed(|replica| (replica.lag_ms, replica.committed) = (None, Some(2_000))),
            "Warning: http://b is 2000 log entries behind the leader of shard red.",
        ),
        (
            changed(|replica| replica.clock_offset_ms = -7_200_000),
            "Warning: The clock of http://b is 2 h ahead of the time of shard red.",
        ),
        (
            changed(|replica| replica.clock_offset_ms = 3_000),
            "Warning: The clock of http://b is 3 s behind the time of shard red.",
        ),
    ];
    for (group, expected) in cases {
        let found = sentences(group);
        assert!(matches!(&found[..], [one] if one.starts_with(expected)), "{found:?}");
    }
}

#[test]
fn a_group_should_survive_as_many_failures_as_the_others() {
    assert!(problems(&[group(3, 0), group(4, 0)], &[]).is_empty());
    let found = problems(&[group(3, 0), group(1, 0)], &[]);
    let text = "Shard red has 1 replica instead of 3, and survives fewer failures.";
    assert!(matches!(&found[..], [one] if one.text == text), "{found:?}");
}

#[test]
fn a_group_should_survive_as_many_failures_as_its_flags_ask_for() {
    for (members, listed, warns) in [(1, 3, true), (2, 3, true), (3, 5, true), (3, 4, false)] {
        let mut group = group(members, 0);
        group.replicas[0].listed_members = Some(listed);

        let found = sentences(group);
        assert_eq!(found.len(), usize::from(warns), "{found:?}");
        for sentence in found {
            assert!(sentence.contains(&format!("instead of {listed},")), "{sentence}");
            assert!(sentence.ends_with("--replicas of http://a."), "{sentence}");
        }
    }
}

#[test]
fn a_node_that_waits_to_join_is_one_problem() {
    let groups = ["red", "blue"].map(|name| {
        let mut group = GroupBody { name: name.into(), ..group(3, 0) };
        for replica in &mut group.replicas[..2] {
            replica.waiting_to_join = vec![format!("http://d/shards/{name}")];
        }
        group
    });

    let found = problems(&groups, &[]);
    let text = "http://d runs, but keeps no copy of 2 shards, because it is no member.";
    assert!(matches!(&found[..], [one] if one.text == text), "{found:?}");
}

#[test]
fn a_shard_whose_time_is_off_is_one_problem_that_names_the_effect() {
    for (offset, effect) in [(7_200_000, "new stream ids"), (-7_200_000, "expire late")] {
        let mut group = changed(|replica| replica.clock_offset_ms = offset);
        group.replicas[2].clock_offset_ms = offset + 20;
        let found = sentences(group);
        assert!(matches!(&found[..], [one] if one.contains(effect)), "{found:?}");
    }
}

#[test]
fn the_worst_problem_comes_first() {
    let lagging = changed(|replica| replica.lag_ms = Some(60_000));
    let found = problems(&[lagging, group(3, 2)], &[]);
    let severities: Vec<Severity> = found.iter().map(|problem| problem.severity).collect();
    assert_eq!(severities, [Severity::Critical, Severity::Warning]);
}

#[test]
fn the_worst_report_about_an_archive_counts() {
    let report = |age_ms, error: Option<&str>| {
        let newest = error.is_none().then_some(1);
        Some(ArchiveStatus {
            newest,
            age_ms,
            error: error.map(Into::into),
            other_clusters: Vec::new(),
        })
    };
    let fresh = || report(5000, None);
    let cases = [
        ([fresh(), fresh(), fresh()], ""),
        ([fresh(), None, fresh()], "Warning: Shard red is not archived while http://b leads it"),
        ([None, fresh(), None], "Critical: Shard red is not archived, because http://a leads it"),
        (
            [fresh(), report(9000, Some("no key")), fresh()],
            "Warning: Archiving shard red fails at http://b: no key",
        ),
        (
            [report(61_000, None), fresh(), fresh()],
            "Critical: Shard red has confirmed no restore point for 61 s",
        ),
    ];
    for (reports, expected) in cases {
        let mut group = group(3, 0);
        for (replica, report) in group.replicas.iter_mut().zip(reports) {
            replica.archive = report;
        }
        let found = sentences(group).concat();
        assert_eq!(found.split('.').next(), Some(expected));
    }
}
