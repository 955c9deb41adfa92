//! The handlers of the HTTP API, with one file for each group of paths.

pub(super) mod backup;
pub(super) mod indexes;
pub(super) mod keys;
pub(super) mod kv;
pub(super) mod members;
pub(super) mod metrics;
pub(super) mod ring;
pub(super) mod search;
pub(super) mod settings;
pub(super) mod status;
pub(super) mod txn;
pub(super) mod upgrade;
pub(super) mod users;
pub(super) mod watch;
