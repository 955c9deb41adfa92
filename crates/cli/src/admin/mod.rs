//! The commands of operators: members, the ring, users, settings and certificates.

pub(crate) mod cert;
pub(crate) mod config;
pub(crate) mod member;
pub(crate) mod ring;
pub(crate) mod status;
pub(crate) mod user;
