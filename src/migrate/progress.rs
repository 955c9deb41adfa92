//! The progress and replication lag of a migration.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout};

use super::connection::RespClient;
use super::source::MigrationSource;

/// How long the source must be without writes before it is safe to switch.
const QUIET: Duration = Duration::from_secs(2);
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The progress of one source.
#[derive(Default)]
pub(super) struct SourceCounters {
    /// The bytes of the snapshot that have arrived.
    pub(super) downloaded: AtomicU64,
    /// The keys in it, and those that are written.
    pub(super) keys: AtomicU64,
    pub(super) copied: AtomicU64,
    pub(super) is_following: AtomicBool,
    /// The offset up to which the stream is durable in the target.
    pub(super) applied: AtomicU64,
    /// The commands in the stream, except for deletions, which expiry causes too.
    pub(super) writes: AtomicU64,
}

/// The state of a migration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Status {
    /// This many bytes of the snapshots have arrived.
    Downloading(u64),
    Copying {
        copied: u64,
        keys: u64,
    },
    /// The target is behind by this many bytes of writes, and by more than one poll.
    Behind(u64),
    /// It keeps up, and is behind by this many bytes.
    Following(u64),
    /// It has all writes, and the source gets no more.
    Quiet,
    /// A source doesn't respond.
    Unreachable,
}

/// Compares the target's offsets with those of the sources.
pub(super) struct Monitor<'a> {
    sources: &'a [(MigrationSource, SourceCounters)],
    connections: Vec<Option<RespClient>>,
    /// The offsets at the last poll.
    offsets: Option<Vec<u64>>,
    /// The number of writes, and since when.
    writes: (u64, Instant),
}

impl<'a> Monitor<'a> {
    pub(super) fn new(sources: &'a [(MigrationSource, SourceCounters)]) -> Self {
        let connections = sources.iter().map(|_| None).collect();
        Self { sources, connections, offsets: None, writes: (0, Instant::now()) }
    }

    pub(super) fn sum(&self, counter: impl Fn(&SourceCounters) -> &AtomicU64) -> u64 {
        self.sources.iter().map(|(_, counters)| counter(counters).load(Relaxed)).sum()
    }

    pub(super) fn is_following(&self) -> bool {
        self.sources.iter().all(|(_, counters)| counters.is_following.load(Relaxed))
    }

    /// The offsets that the sources have now.
    async fn poll(&mut self) -> Option<Vec<u64>> {
        let polls =
            self.sources.iter().zip(&mut self.connections).map(async |((source, _), slot)| {
                let mut connection = match slot.take() {
                    Some(connection) => connection,
                    None => source.connect().await.ok()?,
                };
                let offset =
                    connection.number("replication", "master_repl_offset").await.ok()??;
                *slot = Some(connection);
                Some(offset)
            });
        timeout(POLL_TIMEOUT, join_all(polls)).await.ok()?.into_iter().collect()
    }

    /// The bytes before these offsets that are not applied.
    fn lag(&self, offsets: &[u64]) -> u64 {
        let applied = self.sources.iter().map(|(_, counters)| counters.applied.load(Relaxed));
        offsets.iter().zip(applied).map(|(offset, applied)| offset.saturating_sub(applied)).sum()
    }

    /// Whether the target has all that the sources had at the last [`Monitor::status`].
    pub(super) fn has_caught_up(&self) -> bool {
        self.offsets.as_ref().is_some_and(|offsets| self.lag(offsets) == 0)
    }

    pub(super) async fn status(&mut self) -> Status {
        let (copied, keys) = (self.sum(|it| &it.copied), self.sum(|it| &it.keys));
        if !self.is_following() {
            let downloading = Status::Downloading(self.sum(|it| &it.downloaded));
            return if keys == 0 { downloading } else { Status::Copying { copied, keys } };
        }
        let keeps_up = self.has_caught_up();
        self.offsets = None;
        let Some(offsets) = self.poll().await else { return Status::Unreachable };
        let (lag, writes) = (self.lag(&offsets), self.sum(|it| &it.writes));
        self.offsets = Some(offsets);
        if writes != self.writes.0 || !keeps_up {
            self.writes = (writes, Instant::now());
        }
        match keeps_up {
            true if self.writes.1.elapsed() >= QUIET => Status::Quiet,
            false if lag > 0 => Status::Behind(lag),
            _ => Status::Following(lag),
        }
    }
}
