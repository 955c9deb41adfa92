//! How groups become one ring.
//!
//! The topology lists the groups by name. The first one is the *home group*. Each group is
//! *claimed* for the ring through its own log: its claim holds the whole topology and the group's
//! ranges.
//!
//! # Example
//!
//! Coordinator A gets the URLs of the groups east, north and south. It starts ring 1, and dies
//! after two steps. Coordinator B knows only north and south:
//!
//! ```text
//! A  Claim at east       the home group is the first
//! A  Claim at north
//! B  Claim at south      B has found ring 1, with all its groups, in the claim of north
//! B  Confirm at east     from here on, ring 1 is active
//! B  Confirm at north, Confirm at south
//! ```
//!
//! Now every coordinator computes the same ring: `user:1` has the token `ab…`, and belongs to
//! north.
//!
//! Later, `sage ring add` writes a topology with a fourth group, west, into the log of the home
//! group. A coordinator sends it to every other group as a `Claim`. It is the first claim of west,
//! which owns nothing until keys have moved there (`rebalancing`).
//!
//! # Why there is only one ring
//!
//! Any number of coordinators may do this concurrently, crash at any step, have different lists of
//! groups, and see stale replies. They agree because the log of the home group orders the two
//! deciding commands:
//!
//! ```text
//! claim:    Claim at home → Claim at the others, by name → CONFIRM AT HOME → Confirm at the others
//! release:                                                 RELEASE AT HOME → Release at the others
//! ```
//!
//! - A ring is *active* from `Confirm` at home on. That is only sent once every other group has its
//!   claim, and home only accepts it while it holds the claim itself.
//! - A ring is *dead* from `Release` at home on: `Claim` is sent to the home group only once for
//!   each ring, so home can never confirm it. Only then are the other groups released. Home refuses
//!   to release an active ring.
//! - A coordinator that finds an unfinished claim completes it. It releases the claim if it can't
//!   succeed: a group has refused it, a group belongs to another ring, or the home group does not
//!   hold it. If old answers only made it look so, an attempt is lost, but never an active ring.
//! - Groups are claimed in the order of their names, so overlapping rings can't block each other.
//!
//! So two active rings never share a group, and a group of an active ring never loses its claim.
//! `tests/model.rs` checks this for every interleaving. A confirmed copy of the topology in any
//! group proves that the ring is active, so coordinators can serve while the home group is down.

mod act;
mod decide;
mod view;

#[cfg(test)]
mod tests;

pub(crate) use self::act::Claimer;
pub(crate) use self::decide::ClaimStep;
pub(crate) use self::view::ClaimView;
