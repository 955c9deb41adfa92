//! The commands that can read data directories or archives, and so need the server's code.

pub(super) mod archive;
pub(super) mod backup;
pub(super) mod check;
pub(super) mod dump;
pub(super) mod inspect;
mod lost_archive;
mod recovered;
pub(super) mod replace;
pub(super) mod restore;
