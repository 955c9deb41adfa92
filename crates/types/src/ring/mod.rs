//! Consistent hashing: tokens, ranges of tokens, and the groups that own them.

pub mod colocation;
pub mod hash;
pub mod partitioner;
pub mod ranges;
pub mod topology;
