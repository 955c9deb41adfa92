//! Every limit of the system, by name and unit. A queue, cache, retry or loop without a limit is a
//! bug. The sizes that a simulation varies are in [`knobs`].

use std::time::Duration;

pub use sagedb_types::limits::*;

use crate::knobs;

/// No [`memory_share`] is smaller than this, in bytes.
const SHARE_BYTES_MIN: usize = 32 * 1024 * 1024;

/// The bound for a buffer that clients can fill: `--max-memory` divided by `divisor`, but at most
/// `bytes_max`. With a fixed bound, they could leave a small node no memory for writes.
pub fn memory_share(max_memory: Option<u64>, divisor: u64, bytes_max: usize) -> usize {
    let share = max_memory.and_then(|max| usize::try_from(max / divisor).ok());
    share.unwrap_or(usize::MAX).max(SHARE_BYTES_MIN).min(bytes_max)
}

// Keys, values and groups.

/// The greatest version of a key. JSON numbers represent integers exactly up to here.
pub const VERSION_MAX: u64 = (1 << 53) - 1;
/// A restored key gets no higher version than this, so that enough are left for later writes.
pub const RESTORED_VERSION_MAX: u64 = VERSION_MAX / 2;
/// The least default of `--max-value-size`, in bytes.
pub const VALUE_BYTES_DEFAULT: usize = 8 * 1024 * 1024;
/// The longest group name (`--id`), in bytes.
pub const GROUP_NAME_BYTES_MAX: usize = 128;
/// The most vnodes of one group.
pub const VNODES_MAX: u32 = 4096;
/// The vnodes of each group in a new ring.
pub const VNODES_DEFAULT: u32 = 100;
/// The most items in one entry of a move.
pub const MOVED_ITEMS_MAX: usize = 1024;

/// The share of a memory limit that incoming keys of a move may fill. Clients need the rest: a move
/// takes extra memory until its source, perhaps in the same process, has deleted the keys.
/// The same applies to a migration into a cache.
pub const fn memory_for_moves(max: u64) -> u64 {
    max / 10 * 9
}

/// The most old transactions that a group reports at a time.
pub const OLD_TXNS_MAX: usize = 1024;
/// The most cross-shard transactions that are open in one group.
pub const OPEN_TXNS_MAX: usize = 4096;
/// The most keys that one `Expire` deletes after they have moved away. Like the next limit, it must
/// be the same in all members of a group.
pub const DELETED_KEYS_MAX: usize = 256;
/// The most keys that one step scans to find those that move, or have moved away.
pub const LOOKED_KEYS_MAX: usize = 4096;
/// The most sets of voters in one membership: two during joint consensus.
pub const VOTER_SETS_MAX: usize = 2;

// Client requests.

/// The most client requests in flight in one replica. Further ones get `503`.
pub const REQUESTS_IN_FLIGHT_MAX: usize = 16 * 1024;
/// A connection is closed after its client has read nothing of a response for this long.
pub const SLOW_READER_MAX: Duration = Duration::from_secs(30);
/// The most bytes of a refused body that the server reads and discards, so that the client gets to
/// read the refusal.
pub const BODY_LINGER_BYTES_MAX: usize = VALUE_BYTES_MAX;

// Routing: how a coordinator finds groups and their leaders.

/// The timeout of a coordinator's status request to one replica, over an open connection.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest pause before a request is sent to the members of a group again.
pub const ROUTE_PAUSE_MAX: Duration = Duration::from_millis(200);
/// A coordinator's deadline for a group is this much earlier than its caller's, so that the reason
/// of a failure arrives in time.
pub const ROUTE_MARGIN: Duration = Duration::from_millis(20);
/// The shortest timeout of a stale read at one member before another member is asked.
pub const READ_ATTEMPT_MIN: Duration = Duration::from_millis(100);
/// How long a coordinator waits for a leader's reply before it asks the group who leads.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);
/// A write with a soft deadline ends with an unknown outcome once its group has been unreachable
/// for this long. Its client can then fail over to another node.
pub const IN_DOUBT_OUTAGE_MAX: Duration = Duration::from_secs(10);

// Elections.

/// A group without a leader is logged after this time, which is longer than a failover.
pub const OUTAGE_BEFORE_LOG: Duration = Duration::from_secs(3);
/// The interval at which a lasting outage is logged again.
pub const OUTAGE_LOG_INTERVAL: Duration = Duration::from_secs(60);

// Connections between processes (`rpc`).

/// The largest frame, in bytes. It fits an entry with the largest value, the largest result that a
/// group remembers, and what surrounds them.
pub const FRAME_BYTES_MAX: usize =
    VALUE_BYTES_MAX + knobs::SESSION_ANSWER_BYTES_MAX.real + 1024 * 1024;
/// The most calls in flight on one connection. The caller refuses more, and the server stops
/// reading.
pub const CALLS_IN_FLIGHT_MAX: usize = 4096;
/// The most bytes of unanswered calls on one connection. Above it the server stops reading. One
/// larger call may be in flight alone.
pub const CALL_BYTES_IN_FLIGHT_MAX: usize = 128 * 1024 * 1024;
/// The most messages in the buffer of one stream.
pub const STREAM_QUEUE_FRAMES_MAX: usize = 256;
/// A write to a connection takes no further frames once it has this many bytes.
pub const WRITE_BATCH_BYTES: usize = 1024 * 1024;
/// The largest payload of the two frames that open a connection, in bytes. It bounds the memory
/// that an unknown peer can occupy.
pub const HANDSHAKE_BYTES_MAX: usize = 16 * 1024;
/// The interval of the keep-alive frames of a server that works on calls.
pub const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// A connection with open calls is broken after this long without a frame, rounded up to whole
/// [`KEEP_ALIVE_INTERVAL`]s. So calls to a paused leader fail by the time it is replaced.
pub const SILENCE_MAX: Duration = Duration::from_millis(1500);
/// The timeout of an attempt to connect: DNS, TCP, TLS, the upgrade and the handshake.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long calls wait for an attempt to connect, from its start. That is enough for its four round
/// trips wherever a vote arrives in time. Later calls fail at once, and the attempt continues.
pub const DIAL_WAIT: Duration = Duration::from_secs(2);
/// How long a closing connection reads and discards input, so that the kernel does not reset it and
/// drop the last replies.
pub const LINGER_MAX: Duration = Duration::from_secs(1);
/// How long a stopping process waits for the work in flight.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

// Snapshots.

/// The length of one message of a snapshot stream, in bytes.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// A block of a snapshot file takes no further records once it has this many bytes, before
/// compression.
pub const SNAPSHOT_BLOCK_BYTES: usize = 256 * 1024;
/// The largest block of a snapshot file, in bytes before compression: one record, whose key and
/// value came in one frame.
pub const SNAPSHOT_BLOCK_BYTES_MAX: usize = FRAME_BYTES_MAX + 1024;
/// The largest header of a snapshot file, in bytes. Its claim came in one frame; the rest is small.
pub const SNAPSHOT_HEADER_BYTES_MAX: usize = FRAME_BYTES_MAX + 1024 * 1024;

// The write-ahead log.

/// The size of a segment, in bytes. Each replica has one in use and at most one prepared.
pub const WAL_SEGMENT_BYTES_DEFAULT: u64 = 16 * 1024 * 1024;
/// The largest segment, in bytes. Recovery holds one at a time in memory.
pub const WAL_SEGMENT_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// The largest record, in bytes: an entry that came in one frame.
pub const WAL_RECORD_BYTES_MAX: usize = FRAME_BYTES_MAX;
/// A batch takes no further records once it has this many bytes.
pub const WAL_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// A disk is slow if its syncs take this long.
pub const SLOW_SYNC: Duration = Duration::from_millis(250);
/// While this many encoded bytes wait to be written, a replica takes no further entries.
pub const WAL_QUEUE_BYTES_MAX: usize = 16 * 1024 * 1024;

// Disks, corruption and metadata.

/// The default of `--min-free-disk`, in bytes: enough for several log segments.
pub const MIN_FREE_DISK_DEFAULT: u64 = 128 * 1024 * 1024;
/// The default of `--scrub-interval`.
pub const SCRUB_INTERVAL_DEFAULT: Duration = Duration::from_secs(6 * 60 * 60);
/// The most directories of corrupt metadata that are kept for inspection.
pub const META_CORRUPT_MAX: u32 = 4;
/// The most corrupt logs and snapshots that are kept for inspection: the first and the newest.
pub const DATA_CORRUPT_MAX: u32 = 2;
/// The most times that a replica discards its data and rejoins within [`REJOIN_WINDOW`].
pub const REJOINS_MAX: usize = 3;
/// The period in which rejoins are counted.
pub const REJOIN_WINDOW: Duration = Duration::from_secs(24 * 60 * 60);

// Comparison of replicas.

/// Replicas hash their state at every index that is a multiple of this, so that all replicas of a
/// group have the same checkpoints.
pub const CHECKPOINT_ENTRIES: u64 = 512;
/// The most checkpoints that a replica keeps and sends.
pub const CHECKPOINTS_MAX: usize = 64;

// Connections of clients.

/// The most client connections of one process.
pub const CLIENT_CONNECTIONS_MAX: usize = 16 * 1024;

// Scans.

/// The most scans and counts in flight in one process. Further ones wait.
pub const SCANS_IN_FLIGHT_MAX: usize = 64;
/// The most bytes of keys and values in one page. One larger item may be returned alone.
pub const SCAN_PAGE_BYTES_MAX: usize = 1024 * 1024;

// Backups.

/// A message with lines of a backup takes no further ones once it has this many bytes. Coordinators
/// hash each at once, and other requests wait meanwhile.
pub const BACKUP_CHUNK_BYTES: usize = 16 * 1024;
/// How long a group waits for the next chunk of its backup to be read.
pub const BACKUP_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// The most backups that one replica sends at a time, with moves to other groups. Further backups
/// get `503`, and further moves wait.
pub const BACKUPS_IN_FLIGHT_MAX: usize = 16;
/// The longest line, in bytes: a text that is all escapes.
pub const BACKUP_LINE_BYTES_MAX: usize = 6 * PAGE_BYTES_MAX + 1024 * 1024;

// The executor.

/// The most commands in one entry of the log.
pub const BATCH_COMMANDS_MAX: usize = 1024;
/// The most Redis commands and transactions in one request.
pub const PIPELINE_UNITS_MAX: usize = 1024;
/// The longest time that a script, a command or a transaction executes. The rest of a request's
/// time is for its commit.
pub const EXECUTION_TIME_MAX: Duration = Duration::from_secs(3);
/// How long a cross-shard transaction may execute in total, including its round trips to the
/// groups. Only the time between those counts against [`EXECUTION_TIME_MAX`].
pub const CROSS_SHARD_TIME_MAX: Duration = Duration::from_secs(10);
/// How long work may run on a thread of the runtime.
pub const INLINE_TIME_MAX: Duration = Duration::from_millis(10);

// Expiry.

/// The most expired values that one entry removes.
pub const EXPIRIES_MAX: usize = 1024;
/// The longest interval at which a leader checks for expired values.
pub const EXPIRY_LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// Clocks that differ by at most this many milliseconds agree.
pub const CLOCK_OFFSET_MS_MAX: u64 = 1000;
/// A group's time is off once most wall clocks have differed from it for this many milliseconds.
pub const CLOCKS_OFF_AFTER_MS: u64 = 30_000;
/// The longest step of a group's time without an operator, in milliseconds: seven days.
pub const AUTOMATIC_STEP_MS_MAX: u64 = 7 * 24 * 60 * 60 * 1000;

// Transactions and batches.

/// The most keys of a transaction over HTTP.
pub const TXN_KEYS_MAX: usize = 3 * TXN_OPS_MAX;
/// The most bytes of values that one transaction or batch reads.
pub const TXN_READ_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The longest body of a transaction or batch, and the most bytes that one writes.
pub const TXN_BODY_BYTES_MAX: usize = 16 * 1024 * 1024;

// Deduplication of retried writes.

/// The most open sessions of coordinators in one group. Opening another one ends the session that
/// has been idle for longest.
pub const SESSIONS_MAX: usize = 1024;
/// A session that has been idle for this long ends when another one is opened.
pub const SESSION_IDLE_MAX: Duration = Duration::from_secs(60 * 60);
/// The shortest time for which a group remembers the result of a write with an `Idempotency-Key`.
pub const IDEMPOTENCY_KEPT: Duration = Duration::from_secs(10 * 60);
/// A group accepts this many idempotency keys whatever its leader's memory. Further ones get `503`
/// unless they fit.
pub const IDEMPOTENCY_KEYS_ASSURED: usize = 256 * 1024;
/// The newest idempotency keys that a group remembers whatever their age.
pub const IDEMPOTENCY_KEYS_SPARED: usize = IDEMPOTENCY_KEYS_ASSURED / 2;
/// The most bytes of long values that a group remembers for one `Idempotency-Key`. Such results are
/// many, and are remembered for ten minutes.
pub const KEY_ANSWER_BYTES_MAX: u64 = 4 * 1024;
/// A value of at most this many bytes is always remembered.
pub const KEY_SHORT_VALUE_BYTES_MAX: u64 = 64;
/// The longest reply to Redis commands that is remembered for an `Idempotency-Key`, in bytes.
pub const KEY_REPLY_BYTES_MAX: usize = 64 * 1024;
/// The memory for the results of [`IDEMPOTENCY_KEYS_ASSURED`] idempotency keys, in bytes. Beyond
/// it, long values are not remembered, and new keys need free memory.
pub const TXN_ANSWERS_BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The memory that one operation's result counts for besides its value, in bytes.
pub const RESULT_OVERHEAD_BYTES: u64 = 96;
/// The memory that a remembered result counts for besides the results of its operations, in bytes.
pub const REMEMBERED_OVERHEAD_BYTES: u64 = 320;

// Watches.

/// The most keys and prefixes of one watch.
pub const WATCH_FILTERS_MAX: usize = 64;

/// The default of `--watch-history`, in bytes.
pub const WATCH_HISTORY_BYTES_DEFAULT: u64 = 32 * 1024 * 1024;
/// The most changes in one reply of a group to a watching process.
pub const WATCH_BATCH_EVENTS_MAX: usize = 1024;
/// A search through the history of changes yields to other tasks after this many.
pub const WATCH_LOOK_EVENTS: usize = 4096;
/// How long a group waits for a change before it replies that there is none. Shorter than
/// [`ANSWER_TIMEOUT`], so that coordinators don't suspect the leader.
pub const WATCH_WAIT: Duration = Duration::from_millis(250);
/// The pause before a failed watch request to a group is sent again.
pub const WATCH_PAUSE: Duration = Duration::from_millis(100);
/// If a group does not reply for this long, its watches end, and clients open them again.
pub const WATCH_SILENCE_MAX: Duration = Duration::from_secs(10);
/// How long a process follows a group after its last watcher has left.
pub const WATCH_LINGER: Duration = Duration::from_secs(30);
/// The most bytes of changes that are handed to one watcher at a time. One larger change may be
/// handed over alone.
pub const WATCH_STEP_BYTES: usize = 32 * 1024;
/// The most bytes of old changes that all lagging watchers of a process hold. Further ones wait.
pub const WATCH_CATCH_UP_BYTES_MAX: usize = 256 * 1024 * 1024;
/// The most lagging watchers of one process that read old changes from one group at a time.
pub const WATCH_CATCH_UPS_MAX: usize = 32;
/// The longest position of a watch that is read, in bytes: positions in all groups, in base64.
pub const RESUME_BYTES_MAX: usize = 40 * 1024;

// `sage bench`.

/// The most connections.
pub const BENCH_CLIENTS_MAX: usize = CLIENT_CONNECTIONS_MAX;
/// The most threads.
pub const BENCH_THREADS_MAX: usize = 256;
/// The first pause of a client after a failure. It doubles.
pub const BENCH_PAUSE_MIN: Duration = Duration::from_millis(10);
/// The longest pause of a client after a failure.
pub const BENCH_PAUSE_MAX: Duration = Duration::from_millis(200);
