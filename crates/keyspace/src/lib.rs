//! SageDB's data types, and the Redis commands as plain functions on them.
//!
//! ```text
//! arguments ──▶ command(&mut Keyspace) ──▶ Reply
//!                 reads: write set, then Base
//!                 writes: Effects ──▶ the log ──▶ Effect::apply on every replica
//! ```
//!
//! A command sees the data through a [`Keyspace`]. That is a write set on top of a read-only
//! [`Base`], and it records each change as an [`Effect`]. Only the leader executes commands. The
//! replicas apply the effects, which are unconditional and know no command.
//!
//! This crate opens no files or sockets. Time and randomness are inputs ([`Context`]).

pub mod chunk;
pub mod collections;
pub mod command;
pub mod commands;
pub mod dates;
pub mod effect;
mod element;
pub mod encoding;
pub mod event;
mod free;
pub mod invariants;
pub mod item;
pub mod key;
mod keyspace;
pub mod limits;
pub mod rdb;
pub mod redis;
pub mod slot;
pub mod span;
#[cfg(test)]
mod testing;
pub mod tree;
pub mod value;

pub use crate::effect::Effect;
pub use crate::keyspace::{
    Base, Context, Function, KeptPop, KeyMap, Keyspace, Lookups, Permission, Savepoint, WriteSet,
    merge_keys,
};
pub use free::lazy_frees;

/// Milliseconds since the Unix epoch.
pub type TimestampMs = u64;
