//! The vocabulary that the servers and the clients of `SageDB` share.
//!
//! These types validate their data when they are constructed or decoded. This crate does no I/O:
//! time and randomness enter only through [`clock`] and [`host`].

pub mod clock;
pub mod code;
pub mod codec;
pub mod error;
pub mod host;
pub mod http;
pub mod ids;
pub mod kv;
pub mod limits;
pub mod ring;
pub mod time_shift;
pub mod timeouts;
pub mod units;
pub mod url;

pub use keyspace::encoding::{escaped, json};
pub use keyspace::{item, key, value};
pub use timeouts::deadline;
