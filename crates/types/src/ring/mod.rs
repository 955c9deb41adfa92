//! Consistent hashing: tokens, ranges of tokens, and the groups that own them.

pub mod hash;
pub mod ranges;
pub mod topology;
