//! The rule, on the statuses of made-up clusters.

use std::collections::BTreeSet;

use proptest::prelude::*;
use proptest::sample::{Index, subsequence};
use sagedb_protocol::peer::{IndexHealth, Pong};
use sagedb_types::http::{MemberStatus, PlacementStatus, ReplicaStatus, Role};
use sagedb_types::ids::{ClusterId, NodeId, Vote};
use sagedb_types::ring::topology::Member;

use crate::raft::leadership::health::{self, Contact, Health, MemberHealth};
use crate::raft::leadership::placement::{Layout, Move};
use crate::raft::leadership::successor;

/// Each node is a letter, and is alone in the zone of that name. Each group is the letters of its
/// voters, with the leader first. Group 0 is the home group.
#[derive(Clone, Debug)]
struct Cluster {
    groups: Vec<Vec<char>>,
    leader_zones: Vec<char>,
    unfit: Vec<char>,
}

impl Cluster {
    fn new(groups: &str, leader_zones: &str, unfit: &str) -> Self {
        Self {
            groups: groups.split(' ').map(|group| group.chars().collect()).collect(),
            leader_zones: leader_zones.chars().collect(),
            unfit: unfit.chars().collect(),
        }
    }

    fn leads(&self, node: char) -> u32 {
        self.groups.iter().map(|group| u32::from(group[0] == node)).sum()
    }

    fn is_preferred(&self, node: char) -> bool {
        self.leader_zones.is_empty() || self.leader_zones.contains(&node)
    }

    fn statuses(&self) -> Vec<Vec<ReplicaStatus>> {
        let group = |(number, voters): (usize, &Vec<char>)| {
            let member = |node: &char| MemberStatus {
                node: NodeId(u64::from(*node)),
                url: format!("http://{node}:1/shards/{number}"),
                voter: true,
                matched: Some(5000),
                ..MemberStatus::default()
            };
            let status = |node: &char| ReplicaStatus {
                node: member(node).node,
                url: member(node).url,
                name: Some(number.to_string()),
                zone: Some(node.to_string()),
                role: if *node == voters[0] { Role::Leader } else { Role::Follower },
                cluster: Some(ClusterId(1)),
                last_index: Some(5000),
                members: voters.iter().map(member).collect(),
                placement: Some(PlacementStatus {
                    fit: !self.unfit.contains(node),
                    leader_zones: self.leader_zones.iter().map(char::to_string).collect(),
                    node_leads: self.leads(*node),
                    home: number == 0,
                }),
                ..ReplicaStatus::default()
            };
            voters.iter().map(status).collect()
        };
        self.groups.iter().enumerate().map(group).collect()
    }

    /// The next move, as a node sees it that has only its own groups in view.
    fn next_move_at(&self, node: char) -> Option<Move> {
        let statuses = self.statuses();
        let own = statuses.iter().zip(&self.groups).filter(|(_, voters)| voters.contains(&node));
        Layout::new(own.map(|(statuses, _)| statuses.as_slice())).next_move()
    }

    fn apply(&mut self, next: &Move) {
        let voters = &mut self.groups[next.group.parse::<usize>().expect("a number")];
        let successor = voters.iter().position(|node| *node == letter(next.to.node));
        voters.swap(0, successor.expect("a voter"));
    }
}

fn letter(node: NodeId) -> char {
    char::from(u8::try_from(node.0).expect("a letter"))
}

fn layout(statuses: &[Vec<ReplicaStatus>]) -> Layout {
    Layout::new(statuses.iter().map(Vec::as_slice))
}

fn show(moves: impl IntoIterator<Item = Move>) -> String {
    let show =
        |next: Move| format!("{} to {}: {:?}", next.group, letter(next.to.node), next.reason);
    moves.into_iter().map(show).collect::<Vec<_>>().join(", ")
}

#[test]
fn a_leader_moves_only_for_its_zone_or_for_balance() {
    for (groups, leader_zones, unfit, expected) in [
        ("cab", "", "", ""),
        ("abc bac", "", "", ""),
        ("abc bac cab abc", "", "", ""),
        ("abc abc", "", "", "1 to c: Balance"),
        ("abc abc", "", "c", "1 to b: Balance"),
        ("abc abc", "", "bc", ""),
        ("abc abc cab", "", "", "1 to b: Balance"),
        // The busiest node goes first.
        ("abc abc abc bac bac", "", "", "2 to c: Balance"),
        // Only a voter can take a group, and groups that it leads elsewhere count.
        ("ab ab bc", "", "", ""),
        // The home group stays.
        ("abc ad da", "", "", ""),
        ("abc", "b", "", "0 to b: Zone"),
        ("abc", "ab", "", ""),
        ("abc", "b", "b", ""),
        ("abc cab", "bc", "", "0 to b: Zone"),
        // Zones come before balance.
        ("abc abc abc", "a", "", ""),
        ("abc abc abc", "ab", "", "2 to b: Balance"),
        ("abc abc abc cab", "ab", "", "3 to b: Zone"),
        ("abc abc abc", "x", "", ""),
    ] {
        let statuses = Cluster::new(groups, leader_zones, unfit).statuses();
        let next = show(layout(&statuses).next_move());
        assert_eq!(next, expected, "{groups}, zones {leader_zones:?}, unfit {unfit:?}");
    }
}

#[test]
fn a_voter_without_its_search_indexes_takes_over_only_as_a_last_resort() {
    let voter = |node: u64, node_leads: u32, indexes: IndexHealth| MemberHealth {
        member: Member { node: NodeId(node), url: format!("http://{node}:1") },
        contact: Contact::Follows,
        pong: Pong { leader: Some(NodeId(1)), fit: true, node_leads, indexes, ..Pong::default() },
        ..MemberHealth::default()
    };

    let complete = IndexHealth::default();
    for (indexes, expected) in [
        (complete, 2),
        (IndexHealth { first_missing: Some(1), ..complete }, 3),
        (IndexHealth { lacks_graphs: true, ..complete }, 3),
        (IndexHealth { is_starting: true, ..complete }, 3),
    ] {
        // For balance, only voter 2 is better than the leader.
        let mut group = Health {
            me: voter(1, 2, complete),
            others: vec![voter(2, 0, indexes), voter(3, 1, complete)],
            ..Health::default()
        };
        group.raft.vote = Some(Vote { term: 1, node: NodeId(1), committed: true });
        group.raft.role = health::Role::Leader;
        group.raft.is_balanced = true;

        let picked = successor::pick(&group.me, group.others.iter()).expect("a successor");
        assert_eq!(picked.member.node, NodeId(expected), "{indexes:?}");
        assert!(successor::pick(&group.me, group.others[..1].iter()).is_some());

        let mut layout = Layout::default();
        layout.add("group", true, &group);
        assert_eq!(layout.next_move().is_some(), indexes == complete, "{indexes:?}");
    }
}

#[test]
fn a_leader_stays_unless_its_successor_is_known_to_be_ready() {
    type Change = fn(&mut Vec<ReplicaStatus>);
    let changes: [(&str, Change); 6] = [
        ("is silent", |group| group.truncate(1)),
        ("is a learner", |group| group[0].members[1].voter = false),
        ("reports no placement", |group| group[1].placement = None),
        ("follows a leader that reports no placement", |group| group[0].placement = None),
        ("is in a later term", |group| group[1].term += 1),
        ("would hand the group back", |group| {
            group[1].placement.as_mut().expect("a placement").leader_zones = vec!["a".into()];
        }),
    ];
    for (name, change) in changes {
        let mut statuses = Cluster::new("ab", "b", "").statuses();
        assert_eq!(show(layout(&statuses).next_move()), "0 to b: Zone");
        change(&mut statuses[0]);
        assert_eq!(layout(&statuses).next_move(), None, "the successor {name}");
    }
}

#[test]
fn a_handover_in_progress_delays_other_moves() {
    let mut statuses = Cluster::new("abc abc abc", "", "").statuses();
    assert!(layout(&statuses).next_move().is_some());
    statuses[1][2].term += 1;
    assert_eq!(layout(&statuses).next_move(), None);
}

#[test]
fn the_forecast_includes_voters_that_are_not_fit_yet() {
    let statuses = Cluster::new("abc abc abc", "", "bc").statuses();
    assert_eq!(show(layout(&statuses).forecast()), "2 to c: Balance, 1 to b: Balance");
}

const NODES: [char; 6] = ['a', 'b', 'c', 'd', 'e', 'f'];

/// Clusters whose groups have at least this many of the nodes as voters.
fn clusters(voters_min: usize) -> impl Strategy<Value = Cluster> {
    let group = subsequence(NODES.to_vec(), voters_min..=NODES.len()).prop_shuffle();
    let some = || subsequence(NODES.to_vec(), 0..4);
    (prop::collection::vec(group, 1..16), some(), some())
        .prop_map(|(groups, leader_zones, unfit)| Cluster { groups, leader_zones, unfit })
}

/// The moves that the nodes would execute now, each by its own view.
fn due_moves(cluster: &Cluster) -> Vec<Move> {
    let own = |node| cluster.next_move_at(node).filter(|next| letter(next.from.node) == node);
    NODES.into_iter().filter_map(own).collect()
}

proptest! {
    #[test]
    fn nodes_with_different_groups_converge(mut cluster in clusters(1), first: Index) {
        let mut seen = BTreeSet::new();
        loop {
            prop_assert!(seen.insert(cluster.groups.clone()), "a cycle: {cluster:?}");
            let moves = due_moves(&cluster);
            if moves.is_empty() {
                break;
            }
            cluster.apply(first.get::<Move>(&moves));
        }
        for (number, voters) in cluster.groups.iter().enumerate() {
            let leader = voters[0];
            let is_eligible = |node: &&char| {
                cluster.is_preferred(**node) && !cluster.unfit.contains(node)
            };
            for other in voters[1..].iter().filter(is_eligible) {
                prop_assert!(cluster.is_preferred(leader), "{cluster:?}");
                let is_balanced = cluster.leads(leader) < cluster.leads(*other) + 2;
                prop_assert!(number == 0 || is_balanced, "{cluster:?}");
            }
        }
    }

    #[test]
    fn nodes_with_the_same_groups_move_one_at_a_time_as_forecast(
        mut cluster in clusters(NODES.len()),
    ) {
        cluster.unfit.clear();
        for next in layout(&cluster.statuses()).forecast() {
            prop_assert_eq!(due_moves(&cluster), [next.clone()]);
            cluster.apply(&next);
        }
        prop_assert_eq!(due_moves(&cluster), []);
    }
}
