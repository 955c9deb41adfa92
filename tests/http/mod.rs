//! The HTTP API and the Rust client, over real servers and over stores that misbehave.

mod client;
mod commands;
pub(crate) mod console;
mod contract;
pub(crate) mod expiry;
pub(crate) mod fake_kv;
pub(crate) mod openapi;
mod pages;
pub(crate) mod proxies;
pub(crate) mod scan;
mod search;
pub(crate) mod watch;
