//! Black-box tests over real servers. Each module tests one promise.
//!
//! They use the command line, the HTTP API and the Rust client. `cargo test --test promises
//! failover` runs one module.

mod common;

mod addresses;
mod backlogs;
mod backup;
mod bench;
mod bounded_disk;
mod cli;
mod consistency;
mod console;
mod corrupt_replica;
mod crowds;
mod dead_log;
mod dev;
#[cfg(feature = "planted-bugs")]
mod differing_replica;
mod eviction;
mod exactly_once;
mod execution;
mod execution_limits;
mod expiry;
mod failover;
mod fencing;
mod forming;
mod full_disk;
mod growing;
mod hostile_clients;
mod http;
mod large_keys;
mod locking;
mod logs;
mod memory_budget;
mod metrics;
mod migration;
mod monitoring;
mod no_majority;
mod nodes;
mod offline_tools;
mod openapi;
mod planted;
mod proxies;
mod pubsub;
mod readme;
mod recipes;
mod redis;
mod redis_connections;
mod redis_outages;
mod redis_tools;
mod rejoining;
mod ring;
mod scan;
mod scripts;
mod scrub;
mod seats;
mod self_report;
mod startup;
mod stopping;
mod tls;
mod transactions;
#[cfg(feature = "planted-bugs")]
mod upgrades;
mod users;
mod watch;
