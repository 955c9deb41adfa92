//! The vocabulary of `SageDB`: plain data that all other modules share.
//!
//! Ids, keys, values, commands and their outcomes, the topology, errors, the JSON bodies of the
//! HTTP API and the messages between processes. This module does no I/O. Clocks and randomness
//! enter only through [`clock`] and [`host`]. These types check their data when they are made or
//! decoded, so other modules need not check it again.

mod as_json;
pub mod backup;
pub mod clock;
pub mod code;
pub mod codec;
pub mod command;
pub mod consistency;
pub mod deadline;
pub mod distributed;
pub mod error;
pub mod eviction;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
pub mod hash;
pub mod host;
pub mod http;
pub mod ids;
pub mod kv;
pub mod limits;
pub mod log;
pub mod members;
pub mod moves;
pub mod op_error;
pub mod outage;
pub mod output;
pub mod panics;
pub mod peer;
pub mod program;
pub mod ranges;
pub mod redis;
pub mod ring;
pub mod scan;
pub mod statistics;
pub mod status;
pub mod topology;
pub mod txn;
pub mod txn_body;
pub mod units;
pub mod url;
pub mod user;
pub mod watch;
pub mod write;
pub mod write_id;

pub use keyspace::encoding::{escaped, json};
pub use keyspace::{item, key, value};
