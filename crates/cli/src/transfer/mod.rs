//! Copies all keys into or out of a cluster. The work for each key is in [`sagedb_migrate`], which
//! is optimized.

pub mod backup;
pub(crate) mod import;
pub(crate) mod migrate;
mod preflight;
pub mod replace;
pub mod restore;
mod upload;
