//! Why an operation of a transaction or batch fails.

use serde::{Deserialize, Serialize};

/// Why an operation failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum OpError {
    /// The key has no value to touch.
    #[error("the key has no value")]
    NoValue,
    /// The value is not an integer of 64 bits.
    #[error("the value is not a JSON integer of 64 bits, and text doesn't count as one")]
    NotAnInteger,
    /// The sum would not fit into 64 bits.
    #[error("the sum would not be an integer of 64 bits")]
    Overflow,
    /// The values read are together larger than a reply may be.
    #[error("the response would be too large; read fewer values at a time")]
    TooLong,
    /// The value to restore has expired.
    #[error("the value has expired")]
    Expired,
    /// The key has a value of another kind.
    #[error("the key holds another kind of value")]
    WrongType,
    /// The writes of the request would be too large.
    #[error("the writes of one request can have at most 64 MiB")]
    Full,
    /// The sum of two infinite scores.
    #[error("the score would not be a number")]
    NotANumber,
    /// A page of a backup doesn't continue the earlier ones.
    #[error("a page of the collection is missing or incomplete; restore it from its first page")]
    MissingPage,
    /// A retry gets this instead of a long value that the first attempt has read. Since version 7.
    #[error("the value was read, but was too long to remember for a retry")]
    NotKept,
}
