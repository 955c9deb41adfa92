//! Operations on keys: reads, writes, transactions and scans, with their options and results.

pub mod consistency;
pub mod eviction;
mod op_error;
pub mod scan;
pub mod statistics;
pub mod txn;
pub mod write;
pub mod write_id;
