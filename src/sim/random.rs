//! Random choices of clients, from the seed of their machine.

use std::ops::Range;

use sagedb_types::host;

/// A number below `bound`, or 0.
pub(in crate::sim) fn below(bound: usize) -> usize {
    let bound = bound.max(1) as u64;
    usize::try_from(host::random() % bound).unwrap_or_default()
}

/// A number of a range, or its start if it is empty.
pub(in crate::sim) fn one_of(range: &Range<usize>) -> usize {
    range.start + below(range.len())
}

/// `true` with this probability.
pub(in crate::sim) fn percent(percent: usize) -> bool {
    below(100) < percent
}
