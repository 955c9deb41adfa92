//! The limits of keys, values and requests.

/// The longest key, in bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// The largest `--max-value-size`, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The largest collection, in bytes, because snapshots and moves copy it as one record.
pub const COLLECTION_BYTES_MAX: usize = VALUE_BYTES_MAX;
/// The most elements in one decoded list. A limit in bytes is reached before.
pub const ELEMENTS_MAX: usize = COLLECTION_BYTES_MAX / 8;
/// The most bytes that one request writes: the largest value, and its key. It fits into one entry
/// of the log.
pub const WRITE_BYTES_MAX: usize = VALUE_BYTES_MAX + 64 * 1024;
/// The most memory of the replies to one command or transaction, in bytes.
pub const REPLY_BYTES_MAX: usize = WRITE_BYTES_MAX;
/// What an effect counts for besides its key and data, in bytes. Its encoding is not longer.
pub const EFFECT_OVERHEAD_BYTES: usize = 64;
/// The most effects of one request.
pub const EFFECTS_MAX: usize = WRITE_BYTES_MAX / EFFECT_OVERHEAD_BYTES;
