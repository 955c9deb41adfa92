//! Bounds the memory of replies that clients have not read yet.
//!
//! Replies [share](keyspace::redis::shared) their large buffers, and each buffer counts once.
//!
//! The reply to a write is never refused, because its command has taken effect. As with Redis's
//! `maxmemory-clients`, the clients that hold the memory pay instead: first the one with the
//! greatest product of bytes and time without progress.
//!
//! - Above the *soft limit*, clients that have read nothing for [`GRACE`] are disconnected. A read
//!   with a large reply discards it, waits for a [`Reservation`], and executes again.
//! - Above the *hard limit*, there is no grace period.
//! - A lone reply may have any size.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use sagedb_base::runtime;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The highest hard limit, in bytes.
const HARD_LIMIT_BYTES: usize = 512 * 1024 * 1024;
/// A read that is admitted at the soft limit must not reach the hard limit with its reply.
const MARGIN_BYTES_MIN: usize = 128 * 1024 * 1024;
const GRACE: Duration = Duration::from_secs(2);
/// The interval of the checks while the soft limit is exceeded.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Reads with smaller replies never wait, in bytes.
const RESERVED_BYTES_MIN: usize = 512 * 1024;

/// The unread replies of all clients of a server. Clones share them.
#[derive(Clone, Debug)]
pub struct OutputBuffers(Arc<SharedBuffers>);

#[derive(Debug, Default)]
struct SharedBuffers {
    unread: Mutex<UnreadReplies>,
    /// The reads that wait for a reservation, in their order. The first one holds the lock.
    queue: tokio::sync::Mutex<()>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct UnreadReplies {
    soft_limit_bytes: usize,
    replies: FxHashMap<u64, UnreadReply>,
    /// How often the replies contain each buffer.
    holders: FxHashMap<BufferId, usize>,
    /// The size of these buffers.
    bytes: usize,
    reserved_bytes: usize,
    /// The memory that slow readers don't release, in bytes: the lowest usage since a wait for a
    /// reservation last timed out. If that exceeds the soft limit, reads use it as their limit.
    stuck_bytes: usize,
    last_id: u64,
    /// Whether a task enforces the soft limit.
    is_monitored: bool,
}

#[derive(Debug)]
struct UnreadReply {
    buffers: Vec<Bytes>,
    since: Instant,
    reader: Arc<ReplyReader>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct BufferId {
    address: usize,
    len: usize,
}

impl BufferId {
    fn of(buffer: &Bytes) -> Self {
        Self { address: buffer.as_ptr().addr(), len: buffer.len() }
    }
}

/// Memory for the reply to a read, until [`OutputBuffers::hold`] counts it. Dropping it releases
/// the memory.
#[derive(Debug, Default)]
pub(crate) struct Reservation(Option<(OutputBuffers, usize)>);

/// A connection whose client reads replies.
#[derive(Debug, Default)]
pub(crate) struct ReplyReader {
    /// Cancelled if the connection must be dropped at once.
    pub(crate) too_slow: CancellationToken,
    read_at: Mutex<Option<Instant>>,
}

impl ReplyReader {
    /// Records that the socket has taken more bytes.
    pub(crate) fn progress(&self, now: Instant) {
        *self.read_at.lock() = Some(now);
    }
}

/// Guard for an unread reply. Dropping it releases the reply's bytes.
#[derive(Debug)]
pub(crate) struct OutputGuard {
    buffers: OutputBuffers,
    id: u64,
}

impl Default for OutputBuffers {
    fn default() -> Self {
        Self::within(None)
    }
}

impl OutputBuffers {
    /// Buffers whose soft limit is a quarter of `--max-memory`, and at most half the hard limit.
    pub fn within(max_memory: Option<u64>) -> Self {
        let share = max_memory.and_then(|max| usize::try_from(max / 4).ok());
        let soft_limit_bytes = share.unwrap_or(usize::MAX).min(HARD_LIMIT_BYTES / 2);
        let unread = Mutex::new(UnreadReplies { soft_limit_bytes, ..UnreadReplies::default() });
        Self(Arc::new(SharedBuffers { unread, ..SharedBuffers::default() }))
    }

    /// Reserves memory for a reply of this many bytes. `None` means that the caller must discard
    /// the reply, and call [`OutputBuffers::reserve`].
    pub(crate) fn try_reserve(&self, bytes: usize) -> Option<Reservation> {
        if bytes < RESERVED_BYTES_MIN {
            return Some(Reservation::default());
        }

        // A new read must not overtake the reads that wait.
        let _first = self.0.queue.try_lock().ok()?;
        if self.has_capacity() { Some(self.take(bytes)) } else { None }
    }

    /// Waits until replies are within the soft limit, and reserves memory for another one. The
    /// first in the queue waits at most [`GRACE`], because a slow reader may never stall. After
    /// that, reads go on one at a time, beside the slow readers.
    pub(crate) async fn reserve(&self, bytes: usize) -> Reservation {
        let _first = self.0.queue.lock().await;

        let capacity = async {
            while !self.has_capacity() {
                self.0.freed.notified().await;
            }
        };
        if timeout(GRACE, capacity).await.is_err() {
            let mut unread = self.0.unread.lock();
            unread.stuck_bytes = unread.bytes + unread.reserved_bytes;
        }

        self.take(bytes)
    }

    fn has_capacity(&self) -> bool {
        let mut unread = self.0.unread.lock();
        let used = unread.bytes + unread.reserved_bytes;
        unread.stuck_bytes = unread.stuck_bytes.min(used);
        used <= unread.soft_limit_bytes.max(unread.stuck_bytes)
    }

    fn take(&self, bytes: usize) -> Reservation {
        self.0.unread.lock().reserved_bytes += bytes;
        Reservation(Some((self.clone(), bytes)))
    }

    /// Counts a reply that consists of these buffers. That may disconnect any reader.
    pub(crate) fn hold(&self, buffers: Vec<Bytes>, reader: &Arc<ReplyReader>) -> OutputGuard {
        let reply = UnreadReply { buffers, since: Instant::now(), reader: Arc::clone(reader) };
        let mut unread = self.0.unread.lock();
        let id = unread.insert(reply);

        let soft_limit = unread.soft_limit_bytes;
        unread.enforce(soft_limit + soft_limit.max(MARGIN_BYTES_MIN), Duration::ZERO);
        if unread.bytes > soft_limit && !unread.is_monitored {
            unread.is_monitored = true;
            runtime::spawn(self.clone().monitor());
        }
        OutputGuard { buffers: self.clone(), id }
    }

    /// Enforces the soft limit periodically, until the replies are within it.
    async fn monitor(self) {
        loop {
            sleep(CHECK_INTERVAL).await;

            let mut unread = self.0.unread.lock();
            let limit = unread.soft_limit_bytes;
            unread.enforce(limit, GRACE);
            if unread.bytes <= limit {
                unread.is_monitored = false;
                return;
            }
        }
    }
}

impl UnreadReplies {
    /// Disconnects clients until at most `limit` bytes are left, or the next one still has time.
    fn enforce(&mut self, limit: usize, grace: Duration) {
        if self.bytes <= limit {
            return;
        }

        // Rank the replies by the product of bytes and time without progress, greatest first.
        let now = Instant::now();
        let ranked = self.replies.iter().map(|(id, reply)| {
            let read_at = reply.reader.read_at.lock().unwrap_or(reply.since);
            let waited = now - read_at.max(reply.since);
            let bytes = self.share_of(reply);
            (Reverse(waited.as_micros() * bytes as u128), *id, waited, bytes)
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();

        for (_, id, waited, bytes) in ranked {
            if self.bytes <= limit || waited < grace || self.replies.len() == 1 {
                return;
            }
            if let Some(UnreadReply { reader, .. }) = self.remove(id) {
                tracing::warn!(bytes, ?waited, limit, "slow reader disconnected");
                reader.too_slow.cancel();
            }
        }
    }

    /// The bytes of a reply, with each buffer divided among its holders.
    fn share_of(&self, reply: &UnreadReply) -> usize {
        let holders = |buffer| self.holders.get(&BufferId::of(buffer)).copied().unwrap_or(1);
        reply.buffers.iter().map(|buffer| buffer.len() / holders(buffer)).sum()
    }

    fn insert(&mut self, reply: UnreadReply) -> u64 {
        for buffer in &reply.buffers {
            let holders = self.holders.entry(BufferId::of(buffer)).or_default();
            if *holders == 0 {
                self.bytes += buffer.len();
            }
            *holders += 1;
        }

        self.last_id += 1;
        self.replies.insert(self.last_id, reply);
        self.last_id
    }

    fn remove(&mut self, id: u64) -> Option<UnreadReply> {
        let reply = self.replies.remove(&id)?;
        for buffer in reply.buffers.iter().map(BufferId::of) {
            if let Some(holders) = self.holders.get_mut(&buffer)
                && *holders > 1
            {
                *holders -= 1;
            } else {
                self.holders.remove(&buffer);
                self.bytes -= buffer.len;
            }
        }
        Some(reply)
    }
}

impl Drop for OutputGuard {
    fn drop(&mut self) {
        let reply = self.buffers.0.unread.lock().remove(self.id);
        // Not under the lock: freeing large buffers takes time.
        drop(reply);
        self.buffers.0.freed.notify_one();
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((buffers, bytes)) = &self.0 {
            buffers.0.unread.lock().reserved_bytes -= bytes;
            buffers.0.freed.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_clients_that_hold_the_memory_are_disconnected() {
        let buffers = OutputBuffers::within(Some(400));
        let clients: [Arc<ReplyReader>; 4] = Default::default();
        let hold =
            |client: usize, bytes| buffers.hold(vec![vec![0; bytes].into()], &clients[client]);
        let disconnected = || clients.each_ref().map(|it| it.too_slow.is_cancelled());

        let _held = [hold(0, 10), hold(1, 80), hold(2, 70)];
        sleep(GRACE / 2).await;
        assert_eq!(disconnected(), [false; 4]);
        clients[1].progress(Instant::now());
        sleep(GRACE * 3 / 4).await;
        assert_eq!(disconnected(), [false, false, true, false]);

        let _huge = hold(3, HARD_LIMIT_BYTES);
        assert_eq!(disconnected(), [true, true, true, false]);
        sleep(2 * GRACE).await;
        assert!(!clients[3].too_slow.is_cancelled(), "a lone reply may have any size");
    }

    #[tokio::test(start_paused = true)]
    async fn a_shared_buffer_counts_once_and_large_reads_wait_above_the_limit() {
        let buffers = OutputBuffers::within(Some(400));
        let client = Arc::default();
        let shared = Bytes::from(vec![0; 100]);
        let _held = [(); 9].map(|()| buffers.hold(vec![shared.clone()], &client));
        assert!(buffers.try_reserve(RESERVED_BYTES_MIN).is_some());

        let other = buffers.hold(vec![vec![0].into()], &client);
        assert!(buffers.try_reserve(RESERVED_BYTES_MIN).is_none());
        assert!(buffers.try_reserve(RESERVED_BYTES_MIN - 1).is_some());
        let begun = Instant::now();
        let read = async {
            sleep(GRACE / 2).await;
            drop(other);
        };
        let (_first, ()) = tokio::join!(buffers.reserve(RESERVED_BYTES_MIN), read);
        assert_eq!(begun.elapsed(), GRACE / 2);
        for _ in 0..3 {
            let _next = buffers.reserve(RESERVED_BYTES_MIN).await;
            assert_eq!(begun.elapsed(), GRACE / 2 + GRACE, "only the first waits in vain");
            assert!(buffers.try_reserve(RESERVED_BYTES_MIN).is_none());
        }
        assert!(!client.too_slow.is_cancelled());
    }
}
