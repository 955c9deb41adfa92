//! Group membership: bootstrap, joining, rejoining after data loss, and changes by operators.

pub(crate) mod changing;
pub(crate) mod formation;
pub(crate) mod formation_step;
pub(crate) mod joining;
pub(crate) mod member_step;
pub(crate) mod rejoin;
