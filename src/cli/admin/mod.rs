//! The commands of operators: members, the ring, users, settings, certificates and directories.

pub(super) mod cert;
pub(super) mod check;
pub(super) mod config;
pub(super) mod dump;
pub(super) mod member;
pub(super) mod ring;
pub(super) mod status;
pub(super) mod user;
