//! Paths into JSON documents, and Redis's `JSON.*` commands.
//!
//! A document is stored as [text in blocks](keyspace::collections::json), and never becomes a tree.
//! A [`Path`] selects [`Node`]s, which are ranges of that text. A command that writes collects
//! replacements for such ranges, and logs the blocks that they change.
//!
//! ```text
//! JSON.TOGGLE k $..on      {"on":true,"fan":{"on":false}}
//!                                ^^^^             ^^^^^       nodes
//!                                false            true        replacements
//! ```
//!
//! To read a stored value, pass it to [`document_of`], open a [`Reader`] on the result, and call
//! [`Path::select`]. All work is charged to the reader's budget.

mod commands;
mod editor;
mod node;
mod output;
mod path;
#[cfg(test)]
mod tests;

pub use crate::commands::COMMANDS;
pub use crate::node::{Children, Node, Reader, Scalar, Type, document_of};
pub use crate::path::Path;
