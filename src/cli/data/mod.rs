//! The commands that read, write or copy keys, as a client of a cluster.

pub(super) mod backup;
pub(super) mod backup_file;
pub(super) mod bench;
pub(super) mod lock;
pub(super) mod migrate;
pub(super) mod read;
pub(super) mod write;
