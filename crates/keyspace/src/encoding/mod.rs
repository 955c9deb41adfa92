//! Encodings of numbers, text and lists, which know nothing of keys or commands.

pub mod bounded;
pub mod escaped;
pub mod json;
pub mod number;
pub(crate) mod varint;
