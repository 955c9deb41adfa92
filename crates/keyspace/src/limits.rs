//! The limits of keys, values and requests.

/// The longest key, in bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 4 * 1024;
/// The largest `--max-value-size`, in bytes.
pub const VALUE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The longest text of a JSON document, in bytes. With its blocks' headers, it fits into the above.
pub const DOCUMENT_BYTES_MAX: usize = 60 * 1024 * 1024;
/// The most elements in one decoded list. A limit in bytes is reached before.
pub const ELEMENTS_MAX: usize = VALUE_BYTES_MAX / 8;
/// A larger collection is copied in chunks of this size, in bytes: to a snapshot, or to another
/// group. A larger element is a chunk of its own.
pub const CHUNK_BYTES: usize = 128 * 1024;
/// The same for the pages in which backups and HTTP return a collection.
pub const PAGE_BYTES: usize = 256 * 1024;
/// The most bytes that one request writes: the largest value, and its key. It fits into one entry
/// of the log.
pub const WRITE_BYTES_MAX: usize = VALUE_BYTES_MAX + 64 * 1024;
/// The largest page, in bytes: the largest write as context, such as a stream's group and consumer,
/// and further records. It fits into one message, and each of its mutations into one entry.
pub const PAGE_BYTES_MAX: usize = WRITE_BYTES_MAX + 2 * PAGE_BYTES;
/// The most memory of the replies to one command or transaction, in bytes.
pub const REPLY_BYTES_MAX: usize = WRITE_BYTES_MAX;
/// What an effect counts for besides its key and data, in bytes. Its encoding is not longer.
pub const EFFECT_OVERHEAD_BYTES: usize = 64;
/// The most effects of one request.
pub const EFFECTS_MAX: usize = WRITE_BYTES_MAX / EFFECT_OVERHEAD_BYTES;

/// Only a restore, a repair or a replacement raises a version floor this high. From then on, every
/// write continues above the floor.
pub const RECOVERED_VERSION_MIN: u64 = 1 << 50;
