//! Continuous backup: the committed log and the snapshots of each group, in a bucket or directory.
//!
//! Leaders upload objects that never change (`raft::tasks::archiving`). Their [`names`] say what
//! they cover, so one listing, the [`catalog`], shows which times can be restored and what
//! [`retention`] may delete. [`restore`] hands the objects for one time to
//! [`offline`](crate::offline). Replicas [`read_back`] what the newest point needs.
//!
//! A *timeline* is a log without a gap, with its snapshots. A group begins a new one whenever its
//! own log doesn't continue the archive: after a long outage, a repair, or a start from old disks.
//!
//! `docs/formats.md` draws the objects, and `docs/decisions/backup.md` has the reasons.

pub(crate) mod bucket;
pub(crate) mod catalog;
pub(crate) mod dates;
pub(crate) mod deletions;
pub(crate) mod envelope;
mod errors;
pub(crate) mod names;
pub(crate) mod progress;
pub(crate) mod read_back;
pub(crate) mod restore;
pub(crate) mod retention;
pub(crate) mod segment;
mod spool;
#[cfg(test)]
mod tests;
