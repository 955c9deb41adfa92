//! The indexes and queries behind the `FT.*` commands.
//!
//! This crate opens no files or sockets, and starts no threads.

pub mod aggregate;
pub mod vectors;
