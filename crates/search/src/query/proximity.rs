//! Distances between words, for phrases, `SLOP` and `INORDER`.
//!
//! Each clause of an intersection has a sorted list of positions that is not empty. The *slop* of a
//! choice of one position from each list is the number of other words between them.

use keyspace::redis::budget::Budget;
use keyspace::redis::error::Result;

/// What an intersection demands of the positions of its words. By default, nothing.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Proximity {
    pub slop: Option<usize>,
    pub is_ordered: bool,
}

impl Proximity {
    pub(crate) fn holds(self, lists: &[Vec<u32>], budget: &Budget) -> Result<bool> {
        if lists.len() < 2 {
            return Ok(true);
        }
        let width_max = self.slop.unwrap_or(usize::MAX).saturating_add(lists.len() - 1);

        let first_lists = if self.is_ordered { &lists[..1] } else { lists };
        for &start in first_lists.iter().flatten() {
            let end = self.earliest_end(start, lists, budget)?;
            if end.is_some_and(|end| (end - start) as usize <= width_max) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The end of the shortest window from `start` on that has a position of each list.
    fn earliest_end(self, start: u32, lists: &[Vec<u32>], budget: &Budget) -> Result<Option<u32>> {
        let mut from = start;
        let mut end = start;
        for list in lists {
            budget.step(0)?;
            let Some(&next) = list.get(list.partition_point(|position| *position < from)) else {
                return Ok(None);
            };
            end = end.max(next);
            if self.is_ordered {
                from = next + 1;
            }
        }
        Ok(Some(end))
    }
}

/// The divisor of Redis's older scorers: the root of the squared distances of adjacent clauses.
pub(crate) fn penalty(lists: &[Vec<u32>]) -> f64 {
    let squares = lists.windows(2).map(|pair| f64::from(distance(&pair[0], &pair[1])).powi(2));
    squares.sum::<f64>().sqrt().floor().max(1.0)
}

/// The least distance between a position of one list and one of the other.
fn distance(mut left: &[u32], mut right: &[u32]) -> u32 {
    let mut least = u32::MAX;
    while let ([one, left_rest @ ..], [other, right_rest @ ..]) = (left, right) {
        least = least.min(one.abs_diff(*other));
        if one < other {
            left = left_rest;
        } else {
            right = right_rest;
        }
    }
    least
}
