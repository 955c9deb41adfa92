//! The protocol between processes: the messages that they exchange, and the entries of their logs.
//!
//! These are plain data. Their encoding is frozen, so read [`versions`] before you change one.
//!
//! ```text
//! peer          every request and reply between processes
//! kv, redis     requests of clients on their way to a leader;  output: the result of a write
//! remembered    what a retry with an idempotency key learns of that result
//! blocking      commands that wait at their leader
//! log, command  the entries of a log
//! cross_shard   two-phase locking and two-phase commit
//! moves, watch, backup   messages of moves between groups, of watches and of backups
//! search        one group's share of a search
//! settings      the settings of a cluster, which its groups store and report
//! ```

pub mod backup;
pub mod blocking;
pub mod command;
pub mod cross_shard;
pub mod fuzz;
pub mod kv;
pub mod log;
pub mod moves;
pub mod output;
pub mod peer;
pub mod redis;
pub mod remembered;
pub mod search;
pub mod selection;
pub mod settings;
pub mod versions;
pub mod watch;

/// Whether a checksum is right. A fuzzer can't guess checksums, so its targets accept any.
pub fn is_intact(stored: u32, computed: u32) -> bool {
    stored == computed || fuzz::is_fuzzing()
}
