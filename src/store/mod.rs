//! What a replica stores: its log on disk, its state in memory, snapshots and its identity.
//!
//! ```text
//! data directory   LOCK, QUARANTINED               one process at a time       datadir
//!                  REJOINED, TIME, meta/           rejoins, clocks, identity   datadir
//!                  wal/<segment>.seg               entries, votes, marks       wal
//!                  snapshot/<index>-<term>.snap    the state as of one entry   snapshot
//! file access      all of it except LOCK and meta/                             disk
//! memory           the result of all entries       state, apply, dedup, digest
//!                  locks of transactions           open_txns
//!                  how recent ones ended           outcomes
//!                  the latest changes              history
//!                  keys that move to another group copying
//!                  what a corrupt snapshot lacks   lost
//! ```
//!
//! An entry is first written to the log and synced. Once it is committed, [`apply::apply`] changes
//! the [`state::State`]. From time to time a clone of the state becomes a snapshot, and the log up
//! to there is purged. Recovery loads the newest snapshot and replays the rest of the log.
//!
//! What a method calls durable survives a power loss once the method has returned. Corrupt bytes
//! are an error that names the file, never data and never a panic. This module knows neither Raft
//! nor the network.

pub mod apply;
pub(crate) mod copying;
#[cfg(test)]
mod crashes;
pub(crate) mod datadir;
pub(crate) mod dedup;
pub(crate) mod digest;
pub mod disk;
pub mod floors;
pub(crate) mod footprint;
pub mod history;
pub mod load_meter;
pub(crate) mod long_reads;
pub mod lost;
pub mod map;
pub(crate) mod open_txns;
pub(crate) mod outcomes;
mod small_file;
pub mod snapshot;
pub mod state;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod threads;
pub mod wal;
