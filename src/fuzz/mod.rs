//! Fuzz targets for every decoder that reads bytes from a disk or a socket.
//!
//! All have one property: any bytes can be decoded without a panic and with limited memory, and
//! what decodes is encoded to bytes that decode to the same value. A fuzzer can't guess checksums,
//! so the decoders accept any while a target runs.
//!
//! `cargo fuzz` runs the targets from `fuzz/` with the cargo feature `fuzzing`. `cargo test` runs
//! them with random bytes, and with the corpora in `fuzz/corpus/`, also modified. See
//! `docs/testing.md`.

mod documents;
#[cfg(test)]
mod tests;

pub use self::documents::json;
pub use crate::resp::fuzz::redis;
pub use crate::store::snapshot::fuzz::snapshot;
pub use crate::store::wal::fuzz::wal;
pub use sagedb_protocol::fuzz::{AllocationGuard, Decoded, FuzzTarget, command, cursor, peer, rdb};
pub use sagedb_rpc::fuzz::{frame, handshake};
