//! Turns the streams of all groups into the lines of one backup.
//!
//! Each group sends its keys from one snapshot. The keys of one group are in order; those of
//! several groups alternate.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use sagedb_base::limits::{ROUTE_PAUSE_MAX, STALL_TIMEOUT};
use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::backup::{BACKUP_FORMAT, BackupFooter, BackupHeader};
use sagedb_protocol::settings::SettingValues;
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::scan::Span;
use sagedb_types::ring::hash::Checksum;
use serde::Serialize;
use tokio::task::yield_now;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::backend::{GroupBackup, Kv, Permit, Pool, Search};

/// The most backups that this process sends at a time. Further ones get `503`.
const BACKUPS_MAX: usize = 4;
/// The most attempts to start a backup.
const START_ATTEMPTS_MAX: u32 = 4;

pub(crate) static BACKUPS: LazyLock<Pool> =
    LazyLock::new(|| Pool::new("the list of backups in progress", BACKUPS_MAX));

/// Starts a backup, and returns the catalog of its point in time. Tries again if a leader is
/// replaced meanwhile, if keys move, or if the catalog changes.
pub(crate) async fn start(
    kv: &dyn Kv,
    search: Option<&Arc<dyn Search>>,
    span: &Span,
    deadline: Deadline,
) -> Result<(Vec<GroupBackup>, ClusterMetadata), Error> {
    for _ in 1..START_ATTEMPTS_MAX {
        let attempt = async {
            let catalog = read_catalog(search, deadline).await?;
            let groups = kv.back_up(span.clone(), deadline).await?;
            if read_catalog(search, deadline).await?.version != catalog.version {
                return Err(Error::unavailable("the search indexes are changing; try again"));
            }
            Ok((groups, catalog))
        };
        match attempt.await {
            Err(Error::Unavailable { .. }) if deadline.left() > ROUTE_PAUSE_MAX => {}
            started => return started,
        }

        // An attempt pauses writes, so let writers make progress before the next one.
        sleep(ROUTE_PAUSE_MAX).await;
    }

    // A client that keeps changing indexes must not prevent all backups. So the last attempt
    // accepts a catalog from just before its point in time.
    let catalog = read_catalog(search, deadline).await?;
    Ok((kv.back_up(span.clone(), deadline).await?, catalog))
}

async fn read_catalog(
    search: Option<&Arc<dyn Search>>,
    deadline: Deadline,
) -> Result<ClusterMetadata, Error> {
    match search {
        Some(search) => search.catalog(deadline).await,
        None => Ok(ClusterMetadata::default()),
    }
}

/// The header for the keys of these groups, without any metadata.
pub(crate) fn header_of(groups: &[GroupBackup]) -> BackupHeader {
    BackupHeader {
        format: BACKUP_FORMAT.to_owned(),
        cluster: groups.first().and_then(|group| group.start.cluster),
        ts: SystemClock.now_ms(),
        groups: groups.iter().map(|group| group.start.state.clone()).collect(),
        rules: groups.first().map(|group| group.start.rules.clone()).unwrap_or_default(),
        users: Vec::new(),
        users_lost: false,
        needs_password: false,
        settings: SettingValues::new(),
        catalog: String::new(),
        left_out: Vec::new(),
    }
}

/// A backup that is being streamed to a client.
pub(crate) struct BackupDownload {
    header: Option<BackupHeader>,
    groups: VecDeque<GroupBackup>,
    keys: u64,
    /// The hash of everything sent so far; `None` after the last line.
    digest: Option<Checksum>,
    stopping: CancellationToken,
    _permit: Permit,
}

impl BackupDownload {
    pub(crate) fn new(
        groups: Vec<GroupBackup>,
        header: BackupHeader,
        stopping: CancellationToken,
        permit: Permit,
    ) -> Self {
        let keys = header.groups.iter().map(|group| group.keys).sum();
        let groups = groups.into();
        let digest = Some(Checksum::default());
        Self { header: Some(header), groups, keys, digest, stopping, _permit: permit }
    }

    /// The next chunk of the file. After an error the client gets no footer, so that it can't take
    /// the backup for a complete one.
    pub(crate) async fn next(mut self) -> io::Result<Option<(Bytes, Self)>> {
        let Some(digest) = &mut self.digest else { return Ok(None) };

        // The file consists of the header, the lines of all groups, and the footer.
        let part = if let Some(header) = self.header.take() {
            line(&header)
        } else if let Some(lines) = next_lines(&mut self.groups, &self.stopping).await? {
            // Otherwise, a fast reader would starve other requests on this thread.
            yield_now().await;
            lines
        } else {
            let sha256 = digest.hex();
            self.digest = None;
            return Ok(Some((line(&BackupFooter { keys: self.keys, sha256 }), self)));
        };

        digest.update(&part);
        Ok(Some((part, self)))
    }
}

fn line(body: &impl Serialize) -> Bytes {
    let mut line = serde_json::to_vec(body).expect("a header and a footer are plain data");
    line.push(b'\n');
    line.into()
}

/// The next lines of any group. The groups are interleaved at line boundaries.
async fn next_lines(
    groups: &mut VecDeque<GroupBackup>,
    stopping: &CancellationToken,
) -> io::Result<Option<Bytes>> {
    while let Some(group) = groups.front_mut() {
        let next = tokio::select! {
            biased;
            next = group.stream.1.next_within(STALL_TIMEOUT) => next,
            () = stopping.cancelled() => Err(io::Error::other("this server is stopping")),
        };

        match next {
            Ok(Some(lines)) => {
                // A chunk may end within a line. Then the same group must send the next chunk.
                if lines.ends_with(b"\n") {
                    groups.rotate_left(1);
                }
                return Ok(Some(lines));
            }
            Ok(None) => drop(groups.pop_front()),
            Err(error) => {
                tracing::warn!(%error, group = group.start.state.name, "a backup was interrupted");
                return Err(error);
            }
        }
    }
    Ok(None)
}
