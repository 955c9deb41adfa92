//! What Redis clients send and receive: arguments, key names, patterns, replies and errors.

pub mod args;
pub mod budget;
pub mod cursor;
pub mod encoded;
pub mod error;
pub mod glob;
pub mod names;
pub mod reply;
pub mod scan;
pub mod shared;
