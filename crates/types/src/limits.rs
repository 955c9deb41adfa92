//! The limits that clients and servers share, by name and unit.

use std::time::Duration;

pub use keyspace::limits::*;

// Keys, values and groups.

/// The longest id of a request (`X-Request-Id`), in bytes.
pub const REQUEST_ID_BYTES_MAX: usize = 128;
/// The greatest index, term, segment number or sequence number that decoders accept. Real ones
/// count from 0 or 1 and never get near it, so adding to an accepted number can't overflow.
pub const COUNTER_MAX: u64 = u64::MAX / 2;
/// The longest time to live of a value.
pub const TTL_MAX: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// The most versions in `If-Match` of one request.
pub const CONDITION_VERSIONS_MAX: usize = 64;
/// The most positions in `X-Sage-Min-Index` of one request.
pub const MIN_INDEXES_MAX: usize = 64;
/// The most groups in one ring.
pub const GROUPS_MAX: usize = 1024;
/// The most ranges that one group owns. Each vnode of a ring begins a range, and a group that
/// leaves the ring last may own nearly all of them.
pub const RANGES_MAX: usize = 128 * 1024;
/// The most members of one group.
pub const MEMBERS_MAX: usize = 15;
/// The most nodes in one membership. Each member may have a learner beside it that replaces it.
pub const NODES_MAX: usize = 2 * MEMBERS_MAX;

// Client requests.

/// The default of `timeout=`. Some clients time out after 5 s, and should get the error first.
pub const REQUEST_TIMEOUT_DEFAULT: Duration = Duration::from_secs(4);
/// The same for `POST /restore`, whose requests are large and come several at a time.
pub const RESTORE_TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
/// The longest `timeout=`.
pub const REQUEST_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// The longest HTTP response that the client reads, in bytes.
pub const ANSWER_BYTES_MAX: usize = VALUE_BYTES_MAX + 1024 * 1024;

// Connections between processes (`rpc`).

/// The most entries in one append message.
pub const APPEND_ENTRIES_MAX: usize = 512;
/// The most memory that decoding a message takes per byte of it, in bytes. An empty URL takes 24,
/// a full membership 22, an empty element of a list 48. [`DECODED_BYTES_MAX`] comes on top.
pub const DECODED_BYTES_PER_BYTE: usize = 64;
/// The most memory that decoding a message takes on top of [`DECODED_BYTES_PER_BYTE`], in bytes:
/// enough for [`APPEND_ENTRIES_MAX`] small entries.
pub const DECODED_BYTES_MAX: usize = 512 * 1024;
/// The timeout of a client for TCP and TLS, and of a server for each step of a handshake.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection is broken if a write to it makes no progress for this long.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);

// Scans.

/// The default of `limit=`, in keys.
pub const SCAN_LIMIT_DEFAULT: u32 = 100;
/// The greatest `limit=`, in keys.
pub const SCAN_LIMIT_MAX: u32 = 10_000;
/// The most keys that one group returns at a time. Larger pages are collected in several steps.
pub const SCAN_PART_KEYS_MAX: usize = 8192;
/// The longest cursor that is read, in bytes: the longest key in base64.
pub const CURSOR_BYTES_MAX: usize = 22 * 1024;

// Transactions and batches.

/// The most operations in one batch, and in each list of a transaction.
pub const TXN_OPS_MAX: usize = 1000;

// Deduplication of retried writes.

/// The most slots of a session: the most writes that a coordinator has in flight in one group.
pub const SESSION_SLOTS_MAX: u32 = 16 * 1024;
/// The longest `Idempotency-Key`, in bytes.
pub const IDEMPOTENCY_KEY_BYTES_MAX: usize = 64;

// Watches.

/// The interval at which a watcher is sent its position while none of its keys changes. Some
/// clients time out after 5 s without a byte.
pub const WATCH_PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// The longest line of a watch that the client reads, in bytes: a text that is all escapes.
pub const EVENT_LINE_BYTES_MAX: usize = 6 * VALUE_BYTES_MAX + 1024 * 1024;
