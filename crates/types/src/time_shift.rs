//! Converts the times in a value that goes from one group to another.
//!
//! Each group has its own time (`docs/decisions/reads.md`). Suppose that it is 14:00 in `north`
//! and 12:00 in `south`. A key that expires at 14:10 in `north` must expire at 12:10 in `south`.
//! The same holds for the deadlines of a hash's fields, and for the times at which a stream's
//! consumers were active. The ids of a stream stay as they are, because clients know them.

use std::sync::Arc;
use std::time::Instant;

use keyspace::Effect;
use keyspace::chunk::Chunk;
use keyspace::collections::stream::GroupMutation;
use keyspace::collections::{HashMutation, Kind, Mutation, Patch, StreamMutation};
use keyspace::effect::EffectOp;
use keyspace::item::{Expiry, Item};
use keyspace::value::{Data, Value};

use crate::clock::TimestampMs;

/// Two groups whose times differ by at most this many milliseconds count as equal. So in a healthy
/// cluster, a value keeps its exact dates.
const TOLERANCE_MS: i64 = 500;

/// The time of one group minus that of another. By default, they are equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TimeShift {
    ms: i64,
}

/// The time of a group, as it was at some moment between a request and its reply.
#[derive(Clone, Copy, Debug)]
pub struct TimeSample {
    /// The group's time.
    pub group_ms: TimestampMs,
    /// When the request was sent.
    pub sent: Instant,
    /// When the reply arrived.
    pub received: Instant,
}

impl TimeShift {
    /// The shift to a group whose time is ahead by `ms` milliseconds, which may be negative.
    pub fn by(ms: i64) -> Self {
        if (-TOLERANCE_MS..=TOLERANCE_MS).contains(&ms) { Self::default() } else { Self { ms } }
    }

    /// The shift from one group to another. There is none if slow requests can explain the
    /// difference between the samples.
    ///
    /// Otherwise it is the greatest shift that the samples allow, so that no deadline comes early.
    pub fn between(from: TimeSample, to: TimeSample) -> Self {
        let difference = to.group_ms.wrapping_sub(from.group_ms).cast_signed();
        let least = difference.saturating_sub(ms_between(from.sent, to.received));
        let most = difference.saturating_sub(ms_between(from.received, to.sent));
        let may_be_equal = least <= TOLERANCE_MS && most >= -TOLERANCE_MS;
        Self { ms: if may_be_equal { 0 } else { most } }
    }

    /// Whether the times are equal, so that the shift changes nothing.
    pub fn is_zero(self) -> bool {
        self.ms == 0
    }

    /// The inverse of [`TimeShift::time`].
    pub fn time_before(self, at: TimestampMs) -> TimestampMs {
        at.saturating_sub_signed(self.ms)
    }

    /// The same moment in the other group's time.
    pub fn time(self, at: TimestampMs) -> TimestampMs {
        at.saturating_add_signed(self.ms)
    }

    /// Shifts all times of an item but [`Item::ts`], which is a wall clock's. Takes O(n) for a hash
    /// or a stream.
    pub fn apply_to_item(self, item: &mut Item) {
        self.apply_to_expiry(&mut item.expires);
        self.apply_to_value(&mut item.value);
    }

    /// Shifts the times that an effect stores.
    pub fn apply_to_effect(self, effect: &mut Effect) {
        match &mut effect.op {
            EffectOp::Put { value, expires } => {
                self.apply_to_expiry(expires);
                self.apply_to_value(value);
            }
            EffectOp::Restore(item) => self.apply_to_item(item),
            EffectOp::SetExpiry(expires) | EffectOp::RestoreFrom { expires, .. } => {
                self.apply_to_expiry(expires);
            }
            EffectOp::Mutate(mutation) => _ = self.apply_to_mutation(mutation),
            EffectOp::CopyFrom(_)
            | EffectOp::Delete
            | EffectOp::Splice { .. }
            | EffectOp::Publish(_)
            | EffectOp::PublishAfter(..)
            | EffectOp::Notify
            | EffectOp::Flush { .. }
            | EffectOp::Catalog(_) => {}
        }
    }

    /// Shifts the times within the value of a chunk, but not the expiry of its key.
    pub fn apply_within_chunk(self, chunk: &mut Chunk) {
        match chunk {
            Chunk::Put(item) => self.apply_to_value(&mut item.value),
            Chunk::Mutate(mutations) => {
                for mutation in mutations {
                    self.apply_to_mutation(mutation);
                }
            }
            Chunk::Delete | Chunk::Begin(_) | Chunk::End { .. } => {}
        }
    }

    fn apply_to_expiry(self, expires: &mut Expiry) {
        *expires = expires.at().map(|at| self.time(at)).into();
    }

    fn apply_to_value(self, value: &mut Value) {
        let Data::Collection(collection) = &mut value.data else { return };
        if self.is_zero() || !matches!(collection.kind(), Kind::Hash | Kind::Stream) {
            return;
        }

        // Of the mutations that would build the collection, repeat those that set times.
        for mut mutation in Patch::of(collection).flatten() {
            if self.apply_to_mutation(&mut mutation) {
                Arc::make_mut(collection).apply(&mutation);
            }
        }
    }

    /// Returns whether the mutation sets times.
    fn apply_to_mutation(self, mutation: &mut Mutation) -> bool {
        match mutation {
            Mutation::Hash(HashMutation::SetExpiry(fields)) => {
                for (_, at) in fields {
                    *at = at.map(|at| self.time(at));
                }
            }
            Mutation::Stream(StreamMutation::Group(
                _,
                GroupMutation::SetConsumer { activity, claimed, .. },
            )) => {
                activity.seen_time = self.time(activity.seen_time);
                activity.active_time = activity.active_time.map(|at| self.time(at));
                for (_, delivery) in claimed {
                    delivery.time = self.time(delivery.time);
                }
            }
            _ => return false,
        }
        true
    }
}

/// The milliseconds from one instant to another; negative if the second one is earlier.
fn ms_between(from: Instant, to: Instant) -> i64 {
    let ms = |from: Instant, to: Instant| {
        i64::try_from(to.saturating_duration_since(from).as_millis()).unwrap_or(i64::MAX)
    };
    ms(from, to) - ms(to, from)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_a_difference_that_no_delay_explains_is_a_shift() {
        const HOUR: u64 = 3_600_000;
        let start = Instant::now();
        let sample = |[sent, group_ms, received]: [u64; 3]| TimeSample {
            group_ms,
            sent: start + Duration::from_millis(sent),
            received: start + Duration::from_millis(received),
        };

        let first = sample([0, 1, 2]);
        for (case, second) in [
            ("equal times", [2, 3, 4]),
            ("clocks that differ a little", [2, 300, 4]),
            ("a later request", [9000, 9001, 9002]),
            ("a wait for a lock", [2, 9001, 9002]),
            ("a slow reply", [2, 3, 9002]),
        ] {
            assert!(TimeShift::between(first, sample(second)).is_zero(), "{case}");
            assert!(TimeShift::between(sample(second), first).is_zero(), "{case}");
        }

        // The second group is an hour ahead. A delay may add to a shift, but never takes from it.
        for (case, second, added_ms) in [
            ("no delay", [2, HOUR + 3, 4], [2, 2]),
            ("a wait for a lock", [2, HOUR + 9001, 9002], [9000, 2]),
            ("a slow reply", [2, HOUR + 3, 9002], [2, 9000]),
        ] {
            let forth = TimeShift::between(first, sample(second)).ms - HOUR.cast_signed();
            let back = TimeShift::between(sample(second), first).ms + HOUR.cast_signed();
            assert_eq!([forth, back], added_ms, "{case}");
        }
    }
}
