//! Sets of hash ranges: lists in the order of their upper ends, without overlaps, and with
//! neighbours merged.

use crate::ring::hash::{HashRange, Token};

/// Whether one of the ranges contains `token`. Takes O(log n) for n ranges.
pub fn contains(ranges: &[HashRange], token: Token) -> bool {
    // The first range that ends at or after the token. The first of all may wrap around.
    let at = ranges.partition_point(|range| range.upto < token);
    let range = ranges.get(at).or_else(|| ranges.first());
    range.is_some_and(|range| range.contains(token))
}

/// The tokens in `a`, in `b`, or in both.
pub fn union(a: &[HashRange], b: &[HashRange]) -> Vec<HashRange> {
    combine(a, b, |a, b| a || b)
}

/// The tokens in `a` that are not in `b`.
pub fn difference(a: &[HashRange], b: &[HashRange]) -> Vec<HashRange> {
    combine(a, b, |a, b| a && !b)
}

/// The tokens in both.
pub fn intersection(a: &[HashRange], b: &[HashRange]) -> Vec<HashRange> {
    combine(a, b, |a, b| a && b)
}

/// Whether both have the same tokens.
pub fn are_same(a: &[HashRange], b: &[HashRange]) -> bool {
    combine(a, b, |a, b| a != b).is_empty()
}

/// The first `count` tokens of a set, or all of them if it has fewer.
pub fn first_tokens(ranges: &[HashRange], mut count: u128) -> Vec<HashRange> {
    let mut first = Vec::new();
    for range in ranges {
        match u64::try_from(count) {
            Ok(0) => break,
            Ok(rest) if count < range.width() => {
                first.push(HashRange { upto: Token(range.after.0.wrapping_add(rest)), ..*range });
                break;
            }
            Ok(_) | Err(_) => first.push(*range),
        }
        count -= range.width();
    }
    first
}

/// `keep` decides from whether a token is in `a` and in `b`. It must be false for neither.
fn combine(a: &[HashRange], b: &[HashRange], keep: impl Fn(bool, bool) -> bool) -> Vec<HashRange> {
    let mut ends: Vec<Token> =
        a.iter().chain(b).flat_map(|range| [range.after, range.upto]).collect();
    ends.sort_unstable();
    ends.dedup();

    let mut kept: Vec<HashRange> = Vec::new();
    // Between two neighbouring ends, all tokens are alike. The first part wraps around.
    let Some(mut after) = ends.last().copied() else { return kept };
    for upto in ends {
        if keep(contains(a, upto), contains(b, upto)) {
            match kept.last_mut() {
                Some(last) if last.upto == after => last.upto = upto,
                _ => kept.push(HashRange { after, upto }),
            }
        }
        after = upto;
    }

    // Join the last range and the first one if they meet across the end of the ring.
    if let [first, .., last] = &mut kept[..]
        && last.upto == first.after
    {
        first.after = last.after;
        kept.pop();
    }
    kept
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Few tokens, so that ends often coincide.
    fn token() -> impl Strategy<Value = Token> {
        prop_oneof![(0..12_u64).prop_map(Token), Just(Token(u64::MAX))]
    }

    /// A set, built from ranges that may overlap.
    fn set() -> impl Strategy<Value = Vec<HashRange>> {
        let range = (token(), token()).prop_map(|(after, upto)| HashRange { after, upto });
        vec(range, 0..4).prop_map(|ranges| {
            ranges.iter().fold(Vec::new(), |set, range| union(&set, std::slice::from_ref(range)))
        })
    }

    proptest! {
        #[test]
        fn each_token_is_in_the_result_as_it_should_be(a in set(), b in set()) {
            let both = intersection(&a, &b);
            let either = union(&a, &b);
            let only = difference(&a, &b);
            for token in (0..14).chain([u64::MAX - 1, u64::MAX]).map(Token) {
                let in_a = contains(&a, token);
                let in_b = contains(&b, token);
                prop_assert_eq!(contains(&either, token), in_a || in_b);
                prop_assert_eq!(contains(&both, token), in_a && in_b);
                prop_assert_eq!(contains(&only, token), in_a && !in_b);
            }
            let width = |set: &[HashRange]| set.iter().map(|range| range.width()).sum::<u128>();
            prop_assert_eq!(width(&either), width(&only) + width(&b));
            for set in [&both, &either, &only] {
                prop_assert!(set.is_sorted_by(|a, b| a.upto < b.upto));
                let merged = |range: &HashRange| set.iter().all(|other| other.upto != range.after);
                prop_assert!(set.len() == 1 || set.iter().all(merged), "{set:?}");
            }
            prop_assert!(are_same(&union(&only, &both), &a));
            prop_assert_eq!(are_same(&a, &b), width(&only) == 0 && width(&both) == width(&b));
        }

        #[test]
        fn the_first_tokens_are_a_subset_of_that_size(all in set(), count in token()) {
            let width = |set: &[HashRange]| set.iter().map(|range| range.width()).sum::<u128>();
            let first = first_tokens(&all, count.0.into());
            prop_assert_eq!(width(&first), width(&all).min(count.0.into()));
            prop_assert_eq!(intersection(&first, &all), first);
        }

        #[test]
        fn a_range_of_a_set_contains_what_it_says(range in (token(), token())) {
            let range = HashRange { after: range.0, upto: range.1 };
            for token in (0..14).chain([u64::MAX]).map(Token) {
                prop_assert_eq!(contains(&union(&[range], &[]), token), range.contains(token));
            }
        }
    }
}
