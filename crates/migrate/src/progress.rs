//! The progress and replication lag of a migration.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use anyhow::Context;
use futures::future::try_join_all;
use tokio::time::Instant;

use super::connection::RespClient;
use super::probe::{PROBE_TIMEOUT, WritePosition, write_position};
use super::source::MigrationSource;

/// How long the source must be without writes before its writers count as stopped.
const QUIET: Duration = Duration::from_secs(2);
/// The applied offset of a source that refuses `PSYNC`, once its copy is complete.
pub(super) const NO_STREAM: u64 = u64::MAX;

/// The progress of one source.
#[derive(Default)]
pub(super) struct SourceCounters {
    /// The bytes of the snapshot that have arrived.
    pub(super) downloaded: AtomicU64,
    /// The keys in it, and those that are written.
    pub(super) keys: AtomicU64,
    pub(super) copied: AtomicU64,
    pub(super) is_following: AtomicBool,
    /// The offset up to which the stream is durable in the target; [`NO_STREAM`] without a stream.
    pub(super) applied: AtomicU64,
    /// The commands in the stream, except for deletions, which expiry causes too.
    pub(super) writes: AtomicU64,
    pub(super) deletions: AtomicU64,
}

/// The state of a migration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Status {
    /// This many bytes of the snapshots have arrived.
    Downloading(u64),
    /// Copies the source's snapshot.
    Copying {
        /// The keys that were copied so far.
        copied: u64,
        /// The keys that the source has reported.
        keys: u64,
    },
    /// The target is behind by this many bytes of writes, and by more than one poll.
    Behind(u64),
    /// It keeps up, and is behind by this many bytes.
    Following(u64),
    /// It has all writes, and the source gets no more.
    Quiet,
    /// The position of a source is unknown, for this reason.
    Unknown(String),
    /// Both sides are being compared.
    Comparing,
}

/// Compares the target's offsets with those of the sources.
pub(super) struct Monitor<'a> {
    sources: &'a [(MigrationSource, SourceCounters)],
    /// The connection to each source, with its address.
    connections: Vec<Option<(String, RespClient)>>,
    /// The positions at the last successful poll.
    positions: Option<Vec<WritePosition>>,
    /// The commands in the streams that count as writes of clients.
    writes: u64,
    last_write: Instant,
}

impl<'a> Monitor<'a> {
    pub(super) fn new(sources: &'a [(MigrationSource, SourceCounters)]) -> Self {
        let connections = sources.iter().map(|_| None).collect();
        Self { sources, connections, positions: None, writes: 0, last_write: Instant::now() }
    }

    pub(super) fn sum(&self, counter: impl Fn(&SourceCounters) -> &AtomicU64) -> u64 {
        self.sources.iter().map(|(_, counters)| counter(counters).load(Relaxed)).sum()
    }

    pub(super) fn is_following(&self) -> bool {
        self.sources.iter().all(|(_, counters)| counters.is_following.load(Relaxed))
    }

    /// When [`Monitor::status`] last noticed that a client had written to a source.
    pub(super) fn last_write(&self) -> Instant {
        self.last_write
    }

    pub(super) fn is_quiet(&self) -> bool {
        self.last_write.elapsed() >= QUIET
    }

    /// The positions that the sources have now.
    async fn poll(&mut self) -> anyhow::Result<Vec<WritePosition>> {
        let polls =
            self.sources.iter().zip(&mut self.connections).map(async |((source, _), slot)| {
                let server = source.primary();
                let address = server.to_string();
                let mut connection = match slot.take() {
                    Some((connected, connection)) if connected == address => connection,
                    _ => server.connect(PROBE_TIMEOUT).await?,
                };

                let position = write_position(&server, &mut connection).await;
                let position = position.with_context(|| address.clone())?;
                *slot = Some((address, connection));
                Ok(position)
            });
        try_join_all(polls).await
    }

    /// The bytes before these positions that are not applied.
    fn lag(&self, positions: &[WritePosition]) -> u64 {
        let applied = self.sources.iter().map(|(_, counters)| counters.applied.load(Relaxed));
        positions.iter().zip(applied).map(|(at, applied)| at.offset.saturating_sub(applied)).sum()
    }

    /// Records new positions, and whether clients have written since the last ones.
    fn advance(&mut self, positions: Vec<WritePosition>) {
        let mut writes = self.sum(|source| &source.writes);
        if positions.iter().any(|at| at.changes.is_none()) {
            writes += self.sum(|source| &source.deletions);
        }

        let is_unchanged = self.positions.as_ref().is_some_and(|old| {
            old.iter().zip(&positions).all(|(old, new)| new.is_unchanged_since(old))
        });
        if writes != self.writes || !is_unchanged {
            self.last_write = Instant::now();
        }
        self.writes = writes;
        self.positions = Some(positions);
    }

    pub(super) async fn status(&mut self) -> Status {
        let copied = self.sum(|source| &source.copied);
        let keys = self.sum(|source| &source.keys);
        if !self.is_following() {
            let downloading = Status::Downloading(self.sum(|source| &source.downloaded));
            return if keys == 0 { downloading } else { Status::Copying { copied, keys } };
        }

        let keeps_up = self.positions.as_ref().is_some_and(|last| self.lag(last) == 0);
        let positions = match self.poll().await {
            Ok(positions) => positions,
            Err(error) => return Status::Unknown(format!("{error:#}")),
        };
        let lag = self.lag(&positions);
        self.advance(positions);

        match keeps_up {
            true if self.is_quiet() => Status::Quiet,
            false if lag > 0 => Status::Behind(lag),
            _ => Status::Following(lag),
        }
    }
}
