//! A search sees every write that was acknowledged before it began, or fails.
//!
//! So these tests don't wait for an index before they search. They repeat a search only after an
//! error that asks for a retry, and the first result must be right.

mod catalog;
mod client;
mod cursors;
mod failures;
mod freshness;
mod hostile;
mod hybrid;
mod imports;
mod isolation;
mod memory;
mod nodes;
mod restarts;
mod rights;
mod shards;
