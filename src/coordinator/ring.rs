//! The consistent-hashing ring: which group owns, or should own, each point of the hash space.
//!
//! Each group has `vnodes` tokens, which follow from its name. A point belongs to the group of the
//! first token at or after it; the hash space wraps around. If two tokens are equal, the smaller
//! name wins. So the ring is the same on every machine, whatever the order of the groups. A new
//! group takes points from the others, and nothing else moves.
//!
//! With the partitioner `slots`, the topology lists the tokens instead (`coordinator::slots`).

use std::ops::RangeInclusive;

use keyspace::slot::SLOTS;
use sagedb_types::ring::hash::{HashRange, Token};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::Topology;

/// The owner of every point. Groups are numbered in the order of their names as given.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ring {
    /// In the order of the tokens, which are unique; never empty.
    points: Vec<RingPoint>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct RingPoint {
    token: Token,
    group: usize,
}

impl Ring {
    /// The ring of groups with these names, which must be unique, and `vnodes` tokens each.
    ///
    /// # Panics
    /// Without names or tokens. A valid topology has both.
    pub fn new<S: AsRef<str>>(names: &[S], vnodes: u32) -> Self {
        let mut points = Vec::new();
        for (group, name) in names.iter().enumerate() {
            for vnode in 0..vnodes {
                points.push(RingPoint { token: Token::of_vnode(name.as_ref(), vnode), group });
            }
        }
        Self::arrange(points, names)
    }

    /// Sorts the points. Of two equal tokens, that of the group with the smaller name stays.
    fn arrange<S: AsRef<str>>(mut points: Vec<RingPoint>, names: &[S]) -> Self {
        assert!(!points.is_empty(), "a ring without tokens");
        points.sort_by_key(|point| (point.token, names[point.group].as_ref()));
        points.dedup_by_key(|point| point.token);
        Self { points }
    }

    /// The ring that follows from a topology. Leaving groups have no tokens.
    pub(super) fn of(topology: &Topology) -> Self {
        let names: Vec<&str> = topology.groups.iter().map(|group| group.name.as_str()).collect();
        match &topology.partitioner {
            Partitioner::Sha256 { vnodes } => {
                let mut ring = Self::new(&names, *vnodes);
                ring.points.retain(|point| !topology.groups[point.group].leaving);
                ring
            }
            Partitioner::Slots(table) => {
                let points = table.ranges.iter().map(|&(last, group)| RingPoint {
                    token: Token::of_slot(last),
                    group: group.into(),
                });
                Self::arrange(points.collect(), &names)
            }
        }
    }

    /// The ring that the groups report: `owned` has the ranges of each group, numbered as in this
    /// ring. A point without an owner goes to its owner in this ring. Also returns whether each
    /// point has exactly one owner.
    pub(super) fn owned(&self, owned: &[&[HashRange]]) -> (Self, bool) {
        let ranges = owned.iter().enumerate().flat_map(|(group, ranges)| {
            ranges.iter().map(move |range| (range.upto, range.after, group))
        });
        let mut ranges: Vec<(Token, Token, usize)> = ranges.collect();
        ranges.sort_unstable();

        // Each range should start where the one before it ends. The hash space wraps around, so the
        // last range comes before the first.
        let Some((mut before, ..)) = ranges.last().copied() else { return (self.clone(), false) };
        let mut points = Vec::new();
        let mut is_whole = true;
        for (upto, after, group) in ranges {
            let gap = HashRange { after: before, upto: after };
            if after != before {
                is_whole = false;
                // Reports from different moments may overlap. If they leave a gap instead, the
                // owners in this ring fill the gap.
                if !(HashRange { after, upto }).contains(before) {
                    let within = self.points.iter().filter(|point| gap.contains(point.token));
                    points.extend(within);
                    points.push(RingPoint { token: after, group: self.owner(after) });
                }
            }

            points.push(RingPoint { token: upto, group });
            before = upto;
        }

        points.sort_by_key(|point| point.token);
        points.dedup_by_key(|point| point.token);
        (Self { points }, is_whole)
    }

    /// The group that owns a point.
    pub fn owner(&self, token: Token) -> usize {
        let at = self.points.partition_point(|point| point.token < token);
        self.points.get(at).unwrap_or(&self.points[0]).group
    }

    /// The ranges that a group owns, by their upper ends. Neighbouring ranges are merged.
    pub fn ranges_of(&self, group: usize) -> Vec<HashRange> {
        // A range that ends where it starts is the whole ring.
        if self.points.iter().all(|point| point.group == group) {
            let end = self.points[0].token;
            return vec![HashRange { after: end, upto: end }];
        }

        let last = self.points.len() - 1;
        let mut ranges = Vec::new();
        // The last point of another group: the range starts after it.
        let mut after =
            self.points.iter().rfind(|point| point.group != group).map(|point| point.token);
        for (at, point) in self.points.iter().enumerate() {
            let next = &self.points[if at == last { 0 } else { at + 1 }];
            if point.group != group {
                after = Some(point.token);
            } else if next.group != group
                && let Some(after) = after
            {
                ranges.push(HashRange { after, upto: point.token });
            }
        }
        ranges
    }

    /// The ranges of Redis's slots with their owners, in ascending order.
    pub(super) fn slots(&self) -> Vec<(RangeInclusive<u16>, usize)> {
        let mut ranges: Vec<(RangeInclusive<u16>, usize)> = Vec::new();
        for last in self.points.iter().map(|point| point.token.slot()).chain([SLOTS - 1]) {
            let owner = self.owner(Token::of_slot(last));

            // Neighbouring ranges of the same owner become one.
            ranges.pop_if(|(_, before)| *before == owner);
            let first = match ranges.last() {
                Some((before, _)) => before.end() + 1,
                None => 0,
            };
            ranges.push((first..=last, owner));
        }
        ranges
    }

    /// The share of the ring that a group owns, from 0 to 1, rounded to six decimal places.
    pub(super) fn share_of(&self, group: usize) -> f64 {
        share(&self.ranges_of(group))
    }
}

/// The share of the ring that is in these ranges, from 0 to 1, rounded to six decimal places.
pub(super) fn share(ranges: &[HashRange]) -> f64 {
    const MILLION: u128 = 1_000_000;
    // Divides by 2^64. Adding half of that first rounds to the nearest millionth.
    let millionths = u32::try_from((width(ranges) * MILLION + (1 << 63)) >> 64).unwrap_or(u32::MAX);
    f64::from(millionths) / 1e6
}

/// The number of points in these ranges. The whole ring has 2^64.
pub(super) fn width(ranges: &[HashRange]) -> u128 {
    ranges.iter().map(|range| range.width()).sum()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use sagedb_types::ids::{ClusterId, GroupId};
    use sagedb_types::key::Key;
    use sagedb_types::ring::ranges::{contains, difference, intersection};
    use sagedb_types::ring::topology::Claim;

    use super::*;

    fn names(upto: u32) -> Vec<String> {
        (1..=upto).map(|n| format!("shard-{}", 4100 + n)).collect()
    }

    fn key_tokens(count: u32) -> impl Iterator<Item = Token> {
        (0..count).map(|n| Token::sha256(Key::new(format!("user:{n}")).expect("key").hash_part()))
    }

    fn claim(ring: &Ring, group: usize) -> Claim {
        let cluster = ClusterId(1);
        let home = GroupId(1);
        let topology = Topology {
            cluster,
            epoch: 1,
            partitioner: Partitioner::Sha256 { vnodes: 1 },
            home,
            groups: Vec::new(),
        };
        Claim { topology, owned: ring.ranges_of(group), owner_since: 0 }
    }

    #[test]
    fn a_new_group_takes_its_share_and_moves_nothing_else() {
        let three = Ring::new(&names(3), 100);
        let four = Ring::new(&names(4), 100);
        let mut moved = 0;
        for token in key_tokens(100_000) {
            let before = three.owner(token);
            let after = four.owner(token);
            if before != after {
                assert_eq!(after, 3, "a key moved between old shards");
                moved += 1;
            }
        }
        assert!((15_000..=35_000).contains(&moved), "{moved} of 100000 keys moved");
    }

    #[test]
    fn with_100_vnodes_8_groups_have_similar_shares() {
        let letters: Vec<String> = ('a'..='h').map(String::from).collect();
        let numbered: Vec<String> = (1..=8).map(|n| format!("shard-{n}")).collect();
        let short: Vec<String> = (1..=8).map(|n| format!("s{n}")).collect();
        for names in [names(8), letters, numbered, short] {
            let ring = Ring::new(&names, 100);
            let mut keys = vec![0_u32; 8];
            key_tokens(100_000).for_each(|token| keys[ring.owner(token)] += 1);
            let fullest = f64::from(*keys.iter().max().expect("eight")) / 12_500.0;
            assert!(fullest <= 1.35, "{names:?}: the fullest holds {fullest} x the mean: {keys:?}");
        }
    }

    #[test]
    fn the_ring_never_changes() {
        // By `sha256sum` over the texts a#0, a#1, a#2, b#0, b#1 and b#2.
        let golden = [
            "0ab14df98e9ade65 1",
            "0f902cf93256f2de 0",
            "38f8c89003c6dd20 1",
            "41794772eab729f3 1",
            "9fd357443296a7d1 0",
            "a090a256cb93456a 0",
        ];
        let ring = Ring::new(&["a", "b"], 3);
        let shown: Vec<String> =
            ring.points.iter().map(|p| format!("{:016x} {}", p.token.0, p.group)).collect();
        assert_eq!(shown, golden);
    }

    #[test]
    fn of_two_equal_tokens_the_smaller_name_wins() {
        let point = |token, group| RingPoint { token: Token(token), group };
        let tied = || vec![point(7, 0), point(7, 1), point(9, 1)];
        assert_eq!(Ring::arrange(tied(), &["a", "b"]).owner(Token(7)), 0);
        assert_eq!(Ring::arrange(tied(), &["b", "a"]).owner(Token(7)), 1);
    }

    proptest! {
        #[test]
        fn the_ring_is_whole_if_each_point_has_one_owner(
            vnodes in 1_u32..8,
            tokens in prop::collection::vec(any::<u64>(), 50),
            moved in any::<(u64, u64)>(),
        ) {
            // The groups own what they should own with other tokens, as if a move was under way.
            let planned = Ring::new(&names(3), vnodes);
            let real = Ring::new(&names(3), vnodes + 1);
            let mut owned: Vec<Vec<HashRange>> = (0..3).map(|group| real.ranges_of(group)).collect();
            let slices = |owned: &[Vec<HashRange>]| {
                let slices: Vec<&[HashRange]> = owned.iter().map(Vec::as_slice).collect();
                planned.owned(&slices)
            };
            let (ring, is_whole) = slices(&owned);
            prop_assert!(is_whole);
            for token in tokens.iter().copied().map(Token) {
                prop_assert_eq!(ring.owner(token), real.owner(token));
            }
            // Some ranges have no owner.
            let gap = [HashRange { after: Token(moved.0), upto: Token(moved.1) }];
            let gap = intersection(&gap, &owned[0]);
            owned[0] = difference(&owned[0], &gap);
            let (ring, is_whole) = slices(&owned);
            prop_assert_eq!(is_whole, gap.is_empty());
            for token in tokens.into_iter().map(Token) {
                let owner = if contains(&gap, token) { &planned } else { &real }.owner(token);
                prop_assert_eq!(ring.owner(token), owner);
            }
        }

        #[test]
        fn ranges_partition_the_ring_as_owner_says(
            names in prop::collection::btree_set("[a-z]{1,6}", 1..9),
            vnodes in 1_u32..40,
            tokens in prop::collection::vec(any::<u64>(), 50),
        ) {
            let names: Vec<String> = names.into_iter().collect();
            let ring = Ring::new(&names, vnodes);
            let claims: Vec<Claim> = (0..names.len()).map(|group| claim(&ring, group)).collect();
            let width: u128 =
                claims.iter().flat_map(|claim| &claim.owned).map(|range| range.width()).sum();
            prop_assert_eq!(width, 1 << 64);
            let mut ends = BTreeMap::new();
            for claim in &claims {
                prop_assert!(claim.owned.is_sorted_by(|a, b| a.upto < b.upto));
                for range in &claim.owned {
                    prop_assert!(ends.insert(range.after, range.upto).is_none());
                    // Neighbouring ranges are merged.
                    prop_assert!(
                        claim.owned.len() == 1
                            || claim.owned.iter().all(|other| other.upto != range.after)
                    );
                }
            }
            let edges = ring.points.iter().flat_map(|point| {
                let token = point.token.0;
                [token.wrapping_sub(1), token, token.wrapping_add(1)]
            });
            for token in edges.chain(tokens).chain([0, u64::MAX]).map(Token) {
                let owner = ring.owner(token);
                for (group, claim) in claims.iter().enumerate() {
                    prop_assert_eq!(claim.owns(token), group == owner);
                }
            }
            let shares: f64 = (0..names.len()).map(|group| ring.share_of(group)).sum();
            prop_assert!((shares - 1.0).abs() < 1e-5);
        }
    }
}
