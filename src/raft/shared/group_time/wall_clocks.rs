//! Decides whether the group's time is *off*: the wall clocks of a majority agree with each other,
//! and have differed from the group's time for 30 s.
//!
//! An *offset* is the group's time minus a wall clock. For example, three voters report the offsets
//! 0, −8 h and −8 h. The first clock is outvoted, and after 30 s the group counts as 8 h behind.

use sagedb_base::limits::{CLOCK_OFFSET_MS_MAX, CLOCKS_OFF_AFTER_MS};

/// What the wall clocks say about the group's time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum TimeVerdict {
    /// No majority agrees, or it has not differed from the group's time for long enough.
    Unknown,
    /// A majority agrees with the group's time.
    Right,
    /// The group's time is behind by this many milliseconds.
    Behind(u64),
    /// The group's time is ahead by this many milliseconds.
    Ahead(u64),
}

/// The wall clocks of a group, as one replica has observed them.
#[derive(Default)]
pub(super) struct WallClocks {
    differing: Option<Difference>,
    /// Until this steady time, the voters may still report their offsets from before the group took
    /// the time of its ring.
    outdated_until_ms: u64,
}

/// A majority differs from the group's time.
#[derive(Clone, Copy)]
struct Difference {
    offset_ms: i64,
    /// The steady clock when the majority was first seen at about this offset.
    since_ms: u64,
}

impl WallClocks {
    /// The clocks of a group that has taken the time of its ring at the steady time `steady_ms`.
    pub(super) fn after_join(steady_ms: u64) -> Self {
        Self { differing: None, outdated_until_ms: steady_ms.saturating_add(CLOCKS_OFF_AFTER_MS) }
    }

    /// Records the offset of a majority, if one agrees, at the steady time `steady_ms`.
    pub(super) fn observe(&mut self, majority_ms: Option<i64>, steady_ms: u64) -> TimeVerdict {
        let before = self.differing.take();
        let Some(offset_ms) = majority_ms else { return TimeVerdict::Unknown };
        if agree(offset_ms, 0) {
            let may_be_outdated = steady_ms < self.outdated_until_ms;
            return if may_be_outdated { TimeVerdict::Unknown } else { TimeVerdict::Right };
        }

        // Clocks that jump to another time start the 30 s again.
        let before = before.filter(|before| agree(before.offset_ms, offset_ms));
        let since_ms = before.map_or(steady_ms, |before| before.since_ms);
        self.differing = Some(Difference { offset_ms, since_ms });

        if steady_ms.saturating_sub(since_ms) < CLOCKS_OFF_AFTER_MS {
            TimeVerdict::Unknown
        } else if offset_ms < 0 {
            TimeVerdict::Behind(offset_ms.unsigned_abs())
        } else {
            TimeVerdict::Ahead(offset_ms.unsigned_abs())
        }
    }
}

/// The first of the offsets with which a majority of a group with this many voters agrees.
pub(crate) fn majority_offset(offsets_ms: &[i64], voters: usize) -> Option<i64> {
    offsets_ms.iter().copied().find(|offset| {
        let agreeing = offsets_ms.iter().filter(|other| agree(**other, *offset));
        agreeing.count() > voters / 2
    })
}

fn agree(one_ms: i64, other_ms: i64) -> bool {
    one_ms.abs_diff(other_ms) <= CLOCK_OFFSET_MS_MAX
}

#[cfg(test)]
mod tests {
    use super::TimeVerdict::{Ahead, Behind, Right, Unknown};
    use super::*;

    #[test]
    fn only_a_majority_of_all_voters_counts() {
        for (offsets, voters, expected) in [
            (&[-9000][..], 1, Some(-9000)),
            (&[-9000], 3, None),
            (&[-9000, 0], 2, None),
            (&[-9000, 0, 20], 3, Some(0)),
            (&[0, -9000, -9020], 3, Some(-9000)),
            (&[0, -9000, 9000], 3, None),
            (&[9000, 9000], 5, None),
            (&[i64::MIN, i64::MAX, i64::MAX], 3, Some(i64::MAX)),
        ] {
            assert_eq!(majority_offset(offsets, voters), expected, "{offsets:?} of {voters}");
        }
    }

    #[test]
    fn the_time_is_off_after_30_seconds_at_the_same_offset() {
        let mut clocks = WallClocks::default();
        for (seconds, majority, expected) in [
            (0, Some(900), Right),
            (1, Some(-9000), Unknown),
            (30, Some(-8990), Unknown),
            (31, Some(-8985), Behind(8985)),
            // Another step.
            (32, Some(5000), Unknown),
            (62, Some(5000), Ahead(5000)),
            // The majority is lost for a moment.
            (63, None, Unknown),
            (64, Some(5000), Unknown),
            // The clocks were right in between.
            (80, Some(0), Right),
            (95, Some(5000), Unknown),
        ] {
            assert_eq!(clocks.observe(majority, seconds * 1000), expected, "after {seconds} s");
        }
    }
}
