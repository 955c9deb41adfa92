//! The indexes and queries behind the `FT.*` commands.
//!
//! ```text
//! FT.CREATE ──▶ Change ──▶ Catalog ──▶ Definition ──▶ Index ◀── update(key, item), at any lag
//!                                          │            │
//! FT.SEARCH ───────────────────────────▶ Request ──▶ run on each shard ──▶ merge ──▶ Outcome
//!                                                       ▲
//!                                                     State: the items, and the dirty keys
//! ```
//!
//! **A result doesn't depend on how far the index lags.** The [`State`] lists the keys that have
//! changed since, and each request builds a small index of those.
//!
//! To read the code, start with [`document`] and [`query`], which turn items and queries into
//! terms. [`index`] stores those, and [`view`] finds the matches.
//! `docs/search-queries.md` is the user's reference, and
//! `docs/decisions/search.md` has the reasons.
//!
//! This crate opens no files or sockets, and starts no threads.

pub mod aggregate;
mod arguments;
mod catalog;
mod column;
mod content;
mod document;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzz;
mod index;
mod query;
mod replies;
mod request;
mod schema;
#[cfg(test)]
mod tests;
mod text;
pub mod vectors;
mod view;

pub use crate::catalog::{CATALOG_BYTES_MAX, Catalog, Change};
pub use crate::index::{Index, IndexStats};
pub use crate::request::{Hit, Hits, Info, Outcome, Request};
pub use crate::schema::{Definition, IndexId, create_command_from_info};
pub use crate::view::State;
