//! The commands that read, write or copy keys, as a client of a cluster.

pub(super) mod archive;
pub(super) mod backup;
pub(super) mod backup_file;
pub(super) mod bench;
pub(super) mod inspect;
pub(super) mod lock;
pub(super) mod migrate;
mod preflight;
mod progress;
pub(super) mod read;
mod recovered;
pub(super) mod restore;
mod upload;
pub(super) mod write;
