//! The scores of sorted sets.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A number that is not `NaN`, ordered by its value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Score(u64);

const SIGN: u64 = 1 << 63;

impl Score {
    /// `None` for `NaN`.
    pub fn new(number: f64) -> Option<Self> {
        // Without the sign of zero.
        let bits = (number + 0.0).to_bits();
        let ordered = if bits & SIGN == 0 { bits | SIGN } else { !bits };
        (!number.is_nan()).then_some(Self(ordered))
    }

    /// The number.
    pub fn get(self) -> f64 {
        f64::from_bits(if self.0 & SIGN == 0 { !self.0 } else { self.0 & !SIGN })
    }

    /// A score that lies above this one and below all that are greater, or equals the next one.
    #[must_use]
    pub fn next(self) -> Self {
        // The highest number, infinity, is far below the highest integer.
        Self(self.0 + 1)
    }

    pub(super) fn to_bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }

    /// Reverts [`Score::to_bytes`] at the start of `bytes`, and returns the rest too.
    pub(super) fn split_off(bytes: &[u8]) -> (Self, &[u8]) {
        let (score, rest) = bytes.split_first_chunk().expect("a stored score has eight bytes");
        (Self(u64::from_be_bytes(*score)), rest)
    }
}

impl fmt::Debug for Score {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().fmt(f)
    }
}

impl Serialize for Score {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.get().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Score {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let number = f64::deserialize(deserializer)?;
        Self::new(number).ok_or_else(|| serde::de::Error::custom("a score is not a number"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scores_are_ordered_like_their_numbers() {
        let numbers = [f64::NEG_INFINITY, -2.5, -1e-300, 0.0, 1e-300, 2.5, f64::INFINITY];
        let scores = numbers.map(|number| Score::new(number).expect("a number"));
        assert!(scores.is_sorted());
        let same = |(score, number): (&Score, &f64)| score.get().total_cmp(number).is_eq();
        assert!(scores.iter().zip(&numbers).all(same));
        assert!(scores.iter().all(|score| Score::split_off(&score.to_bytes()).0 == *score));
        assert_eq!(Score::new(-0.0), Score::new(0.0));
        assert_eq!(Score::new(f64::NAN), None);
    }
}
