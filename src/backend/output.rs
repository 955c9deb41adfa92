//! Bounds the memory of replies that clients have not read yet, by disconnecting slow readers.
//!
//! A reply is never refused, because its command has taken effect. As with Redis's
//! `maxmemory-clients`, the clients that hold the memory pay instead: first the one with the
//! greatest product of bytes and time without progress.
//!
//! - Above the *soft limit*, clients that have read nothing for [`GRACE`] are disconnected.
//! - Above [`HARD_LIMIT_BYTES`], there is no grace period.
//! - A lone reply may have any size.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

const HARD_LIMIT_BYTES: usize = 512 * 1024 * 1024;
const GRACE: Duration = Duration::from_secs(2);
/// The interval of the checks while the soft limit is exceeded.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The unread replies of all clients of a server. Clones share them.
#[derive(Clone, Debug)]
pub struct OutputBuffers(Arc<Mutex<UnreadReplies>>);

#[derive(Debug, Default)]
struct UnreadReplies {
    soft_limit_bytes: usize,
    replies: BTreeMap<u64, UnreadReply>,
    bytes: usize,
    last_id: u64,
    /// Whether a task enforces the soft limit.
    is_monitored: bool,
}

#[derive(Debug)]
struct UnreadReply {
    bytes: usize,
    since: Instant,
    reader: Arc<ReplyReader>,
}

/// A connection whose client reads replies.
#[derive(Debug, Default)]
pub(crate) struct ReplyReader {
    /// Cancelled if the connection must be dropped at once.
    pub(crate) too_slow: CancellationToken,
    read_at: Mutex<Option<Instant>>,
}

impl ReplyReader {
    /// Records that the socket has taken more bytes.
    pub(crate) fn progress(&self) {
        *self.read_at.lock() = Some(Instant::now());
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
        Self(Arc::new(Mutex::new(UnreadReplies { soft_limit_bytes, ..UnreadReplies::default() })))
    }

    /// Counts a reply. That may disconnect any reader.
    pub(crate) fn hold(&self, bytes: usize, reader: &Arc<ReplyReader>) -> OutputGuard {
        let reader = Arc::clone(reader);
        let mut unread = self.0.lock();
        unread.last_id += 1;
        unread.bytes += bytes;
        let id = unread.last_id;
        unread.replies.insert(id, UnreadReply { bytes, since: Instant::now(), reader });
        unread.enforce(HARD_LIMIT_BYTES, Duration::ZERO);
        if unread.bytes > unread.soft_limit_bytes && !unread.is_monitored {
            unread.is_monitored = true;
            tokio::spawn(self.clone().monitor());
        }
        OutputGuard { buffers: self.clone(), id }
    }

    async fn monitor(self) {
        loop {
            sleep(CHECK_INTERVAL).await;
            let mut unread = self.0.lock();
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
        let now = Instant::now();
        let ranked = self.replies.iter().map(|(id, reply)| {
            let waited =
                now - reply.reader.read_at.lock().map_or(reply.since, |at| at.max(reply.since));
            (Reverse(waited.as_micros() * reply.bytes as u128), *id, waited)
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        for (_, id, waited) in ranked {
            if self.bytes <= limit || waited < grace || self.replies.len() == 1 {
                return;
            }
            if let Some(UnreadReply { bytes, reader, .. }) = self.remove(id) {
                tracing::warn!(bytes, ?waited, limit, "slow reader disconnected");
                reader.too_slow.cancel();
            }
        }
    }

    fn remove(&mut self, id: u64) -> Option<UnreadReply> {
        self.replies.remove(&id).inspect(|reply| self.bytes -= reply.bytes)
    }
}

impl Drop for OutputGuard {
    fn drop(&mut self) {
        self.buffers.0.lock().remove(self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_clients_that_hold_the_memory_are_disconnected() {
        let buffers = OutputBuffers::within(Some(400));
        let clients: [Arc<ReplyReader>; 4] = Default::default();
        let hold = |client: usize, bytes| buffers.hold(bytes, &clients[client]);
        let disconnected = || clients.each_ref().map(|it| it.too_slow.is_cancelled());

        let _held = [hold(0, 10), hold(1, 80), hold(2, 70)];
        sleep(GRACE / 2).await;
        assert_eq!(disconnected(), [false; 4]);
        clients[1].progress();
        sleep(GRACE * 3 / 4).await;
        assert_eq!(disconnected(), [false, false, true, false]);

        let _huge = hold(3, HARD_LIMIT_BYTES);
        assert_eq!(disconnected(), [true, true, true, false]);
        sleep(2 * GRACE).await;
        assert!(!clients[3].too_slow.is_cancelled(), "a lone reply may have any size");
    }
}
