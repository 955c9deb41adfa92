//! `SageDB`: a sharded, Raft-replicated, in-memory database that speaks Redis and HTTP.
//!
//! Each shard is a Raft group. Its log is the write-ahead log, and its state machine is an ordered
//! map in memory with snapshots. Stateless coordinators hash keys to groups. `docs/architecture.md`
//! is the guide to the design, and the glossary (`CONTRIBUTING.md#glossary`) defines terms such as
//! *group*, *effect* and *tip*. This is the path of one `SET user:1 Ann`:
//!
//! 1. `resp` parses it, and passes it to the coordinator. HTTP enters through [`api`] instead.
//! 2. [`coordinator`] hashes the key to a group and sends the request to the group's leader.
//!    `retry` decides when it is sent again, and where.
//! 3. If the leader is in another process, [`sagedb_rpc`] carries it there.
//! 4. The leader's `executor` runs the command as a function on the key space ([`keyspace`]), and
//!    proposes its effects to Raft, in a batch with those of other writes.
//! 5. `raft::replication` sends the entry to the followers, and [`store::wal`] writes it to disk,
//!    on the leader and on each follower.
//! 6. When a majority has the entry on disk, [`store::apply`] applies the effects to the map, and
//!    the leader replies.
//!
//! A `GET` takes steps 1 to 3. Then a quorum confirms that the leader still leads, and it reads its
//! map. Nothing is logged.
//!
//! `docs/architecture.md` lists the layers of modules, and `tests/tidy.rs` checks them.
//! [`sagedb_base::planted`] contains bugs that can be switched on to test the tests, and `sim` runs
//! whole clusters in one thread on virtual time.

// Proving `Send` for a future that holds nested persistent maps takes more than the default.
#![recursion_limit = "256"]

pub mod api;
mod archive;
pub mod backend;
pub mod cli;
pub mod coordinator;
mod executor;
mod forwarding;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzz;
pub mod metrics;
mod offline;
mod raft;
mod resp;
mod retry;
mod search;
mod server;
#[cfg(test)]
mod sim;
pub mod store;
mod telemetry;
pub mod watch;

/// Makes the commands of other crates work in this process. The layers don't name those crates.
fn install_extensions() {
    keyspace::commands::install(sagedb_json::COMMANDS);
    keyspace::commands::install(search::COMMANDS);
}
