//! The files of `sage backup` and `sage restore`.

mod catalog;
mod chunks;
mod download;
mod file;
mod summary;

pub use self::catalog::catalog_within;
pub use self::chunks::{RESTORE_CHUNK_BYTES, RestoreChunk, RestoreChunks, RestorePlan};
pub use self::download::Download;
pub use self::file::{BackupInput, BackupOutput, Checker, Line, Lines, Renderer, STDIO, omissions};
pub use self::summary::BackupSummary;
