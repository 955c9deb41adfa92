//! Black-box tests over real servers. Each module tests one promise.
//!
//! They use the command line, the HTTP API and the Rust client. `cargo test --test promises
//! failover` runs the quick tests of one module. `docs/testing.md` describes the other tiers.

mod common;

mod archive;
mod cluster;
mod durability;
mod http;
mod links;
mod networks;
mod operations;
mod readme;
mod recipes;
mod redis;
mod search;
mod security;
mod sharding;
