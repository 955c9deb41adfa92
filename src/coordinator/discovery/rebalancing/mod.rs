//! Rebalancing: moves ranges until each group owns what the topology assigns to it.
//!
//! The topology says which ranges a group *should* own, and each group reports which ranges it
//! owns. Where the two differ, ranges move together with their keys (see
//! [`sagedb_protocol::moves`]).
//!
//! # Example
//!
//! Each group has one token: south `3c…`, east `4a…` and north `c8…`. The token of `user:1` is
//! `ab…`, so the key belongs to north.
//!
//! 1. `sage ring remove north` writes a topology in which north leaves the ring. No other token
//!    follows `ab…`. So the hash space wraps around to `3c…`, and south should own everything from
//!    `4a…` to `c8…`.
//! 2. North still owns this range. So [`next_rebalance_steps`](decide::next_rebalance_steps)
//!    decides to move it to south.
//! 3. [`Rebalancing`] executes the move. South copies `user:1`, north hands the range over, and
//!    south serves it.
//! 4. South reports that its copy is complete. So the next step is `Forget`, after which north
//!    deletes its keys.
//! 5. South and east own the whole ring. So the last step is a topology without north.
//!
//! If the coordinator dies in step 3, another one notices that the copy makes no progress. It
//! abandons the move and starts a new one.
//!
//! Every coordinator decides from the reports of all groups, and each group validates a step before
//! it applies it. So duplicate steps from several coordinators and stale reports are harmless.

mod act;
mod decide;

pub(crate) use self::act::Rebalancing;
