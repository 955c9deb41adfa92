//! The commands that read and write keys.

pub(crate) mod bench;
pub(crate) mod lock;
mod process_tree;
pub(crate) mod read;
pub(crate) mod write;
