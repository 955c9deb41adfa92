//! Only a majority of all voters can call a replica wrong, and never a majority of them.

use std::collections::BTreeMap;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use sagedb_types::ids::{LogId, StateHash};

use super::*;

fn checkpoint(index: Index, hash: u64) -> Checkpoint {
    Checkpoint { id: LogId { term: 1, leader: NodeId(1), index }, hash: StateHash(hash) }
}

/// `at` are indexes and hashes.
fn checkpoints(at: &[(Index, u64)]) -> Checkpoints {
    let taken = at.iter().map(|(index, hash)| checkpoint(*index, *hash)).collect();
    Checkpoints { digest: digest::VERSION, taken }
}

fn voters(sets: &[&[u64]]) -> Vec<BTreeSet<NodeId>> {
    sets.iter().map(|set| set.iter().copied().map(NodeId).collect()).collect()
}

/// The verdict about node 1. Nodes 2, 3, … have answered.
fn judged(mine: &[(Index, u64)], others: &[&[(Index, u64)]], sets: &[&[u64]]) -> MajorityVerdict {
    let others = (2..).map(NodeId).zip(others.iter().map(|at| checkpoints(at))).collect();
    judge_replica(NodeId(1), &checkpoints(mine), &others, &voters(sets))
}

/// The index where a majority agrees, and the checkpoint of a majority that node 1 contradicts.
type Summary = (Option<Index>, Option<(Index, u64)>);

fn summary(verdict: MajorityVerdict) -> Summary {
    (verdict.agreed, verdict.wrong.map(|found| (found.theirs.id.index, found.theirs.hash.0)))
}

#[test]
fn only_a_majority_of_all_voters_decides() {
    const THREE: &[&[u64]] = &[&[1, 2, 3]];
    const FIVE: &[&[u64]] = &[&[1, 2, 3, 4, 5]];
    type Case<'a> = (&'a [(Index, u64)], &'a [&'a [(Index, u64)]], &'a [&'a [u64]]);
    type Expected<'a> = (Case<'a>, Option<Index>, Option<(Index, u64)>);
    let one = |at: Index| Some((at, 1));
    let cases: [Expected<'_>; 21] = [
        // In a group of one or two there is never a majority against a replica.
        ((&[(512, 1)], &[], &[&[1]]), Some(512), None),
        ((&[(512, 1)], &[&[(512, 1)]], &[&[1, 2]]), Some(512), None),
        ((&[(512, 2)], &[&[(512, 1)]], &[&[1, 2]]), None, None),
        // Three voters.
        ((&[(512, 1)], &[&[(512, 1)]], THREE), Some(512), None),
        ((&[(512, 2)], &[&[(512, 1)], &[(512, 1)]], THREE), None, one(512)),
        ((&[(512, 2)], &[&[(512, 1)]], THREE), None, None),
        ((&[(512, 2)], &[&[(512, 1)], &[(512, 3)]], THREE), None, None),
        ((&[(512, 2)], &[&[(512, 2)], &[(512, 1)]], THREE), Some(512), None),
        // Checkpoints at different indexes say nothing.
        ((&[(512, 2)], &[&[(1024, 1)], &[(1024, 1)]], THREE), None, None),
        ((&[(512, 2)], &[&[(512, 1)], &[(1024, 1)]], THREE), None, None),
        ((&[], &[&[(512, 1)], &[(512, 1)]], THREE), None, None),
        // The first difference and the newest agreement count.
        (
            (
                &[(512, 1), (1024, 2), (1536, 2)],
                &[&[(512, 1), (1024, 1), (1536, 1)], &[(512, 1), (1024, 1), (1536, 1)]],
                THREE,
            ),
            Some(512),
            one(1024),
        ),
        ((&[(512, 1), (1024, 1)], &[&[(512, 1), (1024, 1)]], THREE), Some(1024), None),
        // Two of five are not a majority, even if all that answered agree.
        ((&[(512, 2)], &[&[(512, 1)], &[(512, 1)]], FIVE), None, None),
        ((&[(512, 2)], &[&[(512, 1)], &[(512, 1)], &[(512, 1)]], FIVE), None, one(512)),
        // Half of four is not a majority.
        ((&[(512, 2)], &[&[(512, 1)], &[(512, 1)], &[(512, 2)]], &[&[1, 2, 3, 4]]), None, None),
        // Learners (4 and 5) don't count.
        ((&[(512, 2)], &[&[(512, 1)], &[], &[(512, 1)], &[(512, 1)]], THREE), None, None),
        // The voters judge a learner.
        ((&[(512, 1)], &[&[(512, 1)], &[(512, 1)]], &[&[2, 3, 4]]), Some(512), None),
        ((&[(512, 2)], &[&[(512, 1)], &[(512, 1)]], &[&[2, 3, 4]]), None, one(512)),
        // In a joint configuration a majority of each set is needed.
        ((&[(512, 2)], &[&[(512, 1)], &[(512, 1)]], &[&[1, 2, 3], &[1, 4, 5]]), None, None),
        // There are no voters yet.
        ((&[(512, 2)], &[&[(512, 1)], &[(512, 1)]], &[]), None, None),
    ];
    for (at, ((mine, others, sets), agreed, quarantined)) in cases.into_iter().enumerate() {
        assert_eq!(summary(judged(mine, others, sets)), (agreed, quarantined), "case {at}");
    }
}

#[test]
fn another_entry_at_the_same_index_is_a_difference() {
    let mut other = checkpoints(&[(512, 1)]);
    other.taken[0].id.term = 2;
    let others = [(NodeId(2), other.clone()), (NodeId(3), other.clone())].into();
    let mine = checkpoints(&[(512, 1)]);
    let verdict = judge_replica(NodeId(1), &mine, &others, &voters(&[&[1, 2, 3]]));
    assert_eq!(verdict.wrong.map(|found| found.theirs), Some(other.taken[0]));
    assert!(matches!(compare(&mine, &other), Compared::Differ(_)));
}

#[test]
fn hashes_of_another_version_are_ignored() {
    let mut other = checkpoints(&[(512, 1)]);
    other.digest += 1;
    let others = [(NodeId(2), other.clone()), (NodeId(3), other.clone())].into();
    let mine = checkpoints(&[(512, 2)]);
    let verdict = judge_replica(NodeId(1), &mine, &others, &voters(&[&[1, 2, 3]]));
    assert_eq!(verdict, MajorityVerdict::default());
    assert_eq!(compare(&mine, &other), Compared::Nothing);
}

#[test]
fn two_are_compared_at_the_newest_index_that_both_have() {
    let mine = checkpoints(&[(512, 1), (1024, 2), (1536, 3)]);
    for (theirs, same) in [
        (vec![], None),
        (vec![(2048, 3)], None),
        (vec![(512, 1)], Some(true)),
        (vec![(512, 9), (1024, 2)], Some(true)),
        (vec![(512, 1), (1024, 9)], Some(false)),
        (vec![(1536, 3), (2048, 9)], Some(true)),
    ] {
        let found = match compare(&mine, &checkpoints(&theirs)) {
            Compared::Nothing => None,
            Compared::Same => Some(true),
            Compared::Differ(_) => Some(false),
        };
        assert_eq!(found, same, "{theirs:?}");
    }
}

#[test]
fn only_the_newest_checkpoints_are_kept() {
    let recent = RecentCheckpoints::default();
    for number in 0..=CHECKPOINTS_MAX as u64 {
        let applied = Some(checkpoint(number * CHECKPOINT_ENTRIES, 0).id);
        recent.record(&State { applied, ..State::default() });
    }
    let taken = recent.get().taken;
    assert_eq!((taken.len(), taken[0].id.index), (CHECKPOINTS_MAX, CHECKPOINT_ENTRIES));
}

/// The checkpoints of seven nodes: at a few indexes, one of three states.
fn said() -> impl Strategy<Value = Vec<BTreeMap<u64, u64>>> {
    vec(btree_map(0..4_u64, 1..4_u64, 0..4), 7)
}

proptest! {
    /// Compares the verdict with a plain count.
    #[test]
    fn a_verdict_needs_a_majority(said in said(), size in 1..=7_usize) {
        let set: Vec<u64> = (1..=size as u64).collect();
        let mine: Vec<_> = said[0].clone().into_iter().collect();
        let others: Vec<Vec<_>> =
            said[1..].iter().map(|one| one.clone().into_iter().collect()).collect();
        let others: Vec<&[_]> = others.iter().map(Vec::as_slice).collect();
        let verdict = judged(&mine, &others, &[&set]);
        let behind = |index: Index, hash: u64| {
            let voters = said[..size].iter();
            voters.filter(|one| one.get(&index) == Some(&hash)).count() * 2 > size
        };
        let quarantined = said[0].iter().find_map(|(index, own)| {
            (1..4).find(|hash| hash != own && behind(*index, *hash)).map(|hash| (*index, hash))
        });
        let agreed = said[0].iter().rev().find(|(index, own)| behind(**index, **own));
        prop_assert_eq!(summary(verdict), (agreed.map(|(index, _)| *index), quarantined));
    }
}
