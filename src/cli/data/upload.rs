//! Sends the lines of a backup to a cluster, and counts what the cluster does with them.

use std::time::Duration;

use anyhow::ensure;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use keyspace::redis::names;
use tokio::time::{Instant, sleep};

use crate::cli::data::backup_file::{BackupInput, BackupSummary, Line, Lines, RESTORE_CHUNK_BYTES};
use crate::cli::data::progress::ProgressPrinter;
use crate::cli::output::{escaped, remark};
use crate::client::{Client, ClientError};
use crate::limits::TXN_OPS_MAX;
use crate::protocol::backup::is_internal;
use crate::types::code::Code;
use crate::types::error::WriteOutcome;
use crate::types::http::RestoredBody;
use crate::types::key::Key;
use crate::types::kv::write::Merge;

/// The requests with lines that are in flight.
const RESTORES_IN_FLIGHT: usize = 8;
/// How long a request is retried while the cluster can't accept it.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);
/// The same while its memory is full. Other requests and snapshots hold memory for a while.
const FULL_MEMORY_TIMEOUT: Duration = Duration::from_secs(10);
/// The most keys that a remark names.
const NAMES_MAX: usize = 10;

/// What the cluster has confirmed.
#[derive(Default)]
pub(super) struct Confirmed {
    /// Of the keys of all databases, with the first names.
    pub(super) keys: RestoredBody,
    /// The number of internal items that were restored.
    pub(super) internal: u64,
    /// Whether the functions in the cluster have won the merge.
    keeps_functions: bool,
}

impl Confirmed {
    fn add(&mut self, mut sent: RestoredBody, is_internal: bool) {
        if is_internal {
            self.internal += sent.restored;
            let functions = names::functions();
            self.keeps_functions |= sent.kept_keys.iter().any(|key| key == functions.as_str());
            return;
        }
        self.keys.restored += sent.restored;
        self.keys.kept += sent.kept;
        self.keys.expired += sent.expired;
        self.keys.kept_keys.append(&mut sent.kept_keys);
        self.keys.kept_keys.truncate(NAMES_MAX);
        self.keys.expired_keys.append(&mut sent.expired_keys);
        self.keys.expired_keys.truncate(NAMES_MAX);
    }

    /// Names what was not restored.
    pub(super) fn remark(&self) {
        let RestoredBody { kept, kept_keys, expired, expired_keys, .. } = &self.keys;
        for (reason, count, keys) in
            [("the cluster's value has won", kept, kept_keys), ("expired", expired, expired_keys)]
        {
            let keys = keys.iter().filter_map(|key| Key::new(key).ok());
            let shown: Vec<_> = keys.map(|key| escaped(names::show(&key).as_bytes())).collect();
            let more = match count.saturating_sub(shown.len() as u64) {
                0 => String::new(),
                more => format!(" and {more} more"),
            };
            if !shown.is_empty() {
                remark(&format!("not restored ({reason}): {}{more}", shown.join(", ")));
            }
        }
        if self.keeps_functions {
            remark("not restored: the functions, because the cluster has others");
        }
    }
}

/// Sends all keys of a file to the cluster, and then its header.
pub(super) async fn upload(
    client: &Client,
    input: &BackupInput,
    merge: Merge,
    content: &BackupSummary,
    confirmed: &mut Confirmed,
) -> anyhow::Result<()> {
    let mut chunks = RestoreChunks { lines: Lines::open(input)?, held: RestoreChunk::default() };
    let mut progress = ProgressPrinter::new();
    let mut running = FuturesUnordered::new();
    let mut items = 0;
    let mut next = chunks.next()?;
    loop {
        let in_flight = |chunk: &RestoreChunk| if chunk.must_wait { 1 } else { RESTORES_IN_FLIGHT };
        if let Some(RestoreChunk { lines, .. }) =
            next.take_if(|chunk| running.len() < in_flight(chunk))
        {
            progress.bytes += lines.len() as u64;
            let is_internal = is_internal(&lines);
            running.push(async move { (send(client, lines.freeze(), merge).await, is_internal) });
            next = chunks.next()?;
            continue;
        }
        let Some((sent, is_internal)) = running.next().await else { break };
        let sent = sent?;
        items += sent.restored + sent.kept + sent.expired;
        confirmed.add(sent, is_internal);
        progress.show(items, Some(content.items()));
    }
    let expected = content.items();
    ensure!(items == expected, "the cluster has confirmed {items} of {expected} items");
    if let Some(mut header) = chunks.lines.checker.header {
        // Values that have expired since are not restored, and their versions must not come back.
        if let Some(group) = header.groups.first_mut() {
            group.version_floor = group.version_floor.max(content.expiring);
        }
        // The header comes last, because it would raise the versions of the restored keys, too.
        match send(client, serde_json::to_vec(&header)?.into(), merge).await {
            Err(error) if is_forbidden(&error) => {
                tracing::warn!(
                    "deleted keys may get versions that they had before the backup: only a user \
                     who administers all keys can prevent that"
                );
            }
            sent => drop(sent?),
        }
    }
    Ok(())
}

/// Sends lines, with retries, until the cluster has accepted them.
pub(super) async fn send(
    client: &Client,
    lines: Bytes,
    merge: Merge,
) -> Result<RestoredBody, ClientError> {
    let begun = Instant::now();
    let mut pause = Duration::from_millis(100);
    loop {
        let error = match client.restore(lines.clone(), merge).await {
            Ok(restored) => return Ok(restored),
            Err(error) => error,
        };
        let timeout = if error.may_try_another() || error.outcome() == WriteOutcome::Unknown {
            RESTORE_TIMEOUT
        } else if has_code(&error, Code::OutOfMemoryBudget) {
            FULL_MEMORY_TIMEOUT
        } else {
            Duration::ZERO
        };
        if begun.elapsed() >= timeout {
            return Err(error);
        }
        tracing::debug!(%error, "sending the lines again");
        sleep(pause).await;
        pause = (pause * 2).min(Duration::from_secs(2));
    }
}

/// Whether the user lacks a right.
pub(super) fn is_forbidden(error: &ClientError) -> bool {
    has_code(error, Code::Forbidden)
}

fn has_code(error: &ClientError, expected: Code) -> bool {
    matches!(error, ClientError::Api { code, .. } if code == expected.as_str())
}

/// The lines of a file, in requests.
struct RestoreChunks {
    lines: Lines,
    /// A line that did not fit into the last request.
    held: RestoreChunk,
}

/// The lines of one request.
#[derive(Default)]
struct RestoreChunk {
    lines: BytesMut,
    /// Whether all earlier requests must be complete first. In the files of other programs, the
    /// last line of a key counts. A backup has each key once, but its pages must arrive in order.
    must_wait: bool,
}

impl RestoreChunks {
    /// The lines of the next request; `None` at the end of the file. A long line gets a request of
    /// its own, and so does each page, because other writes wait while its elements are added.
    /// Either all of its keys are internal, or none.
    fn next(&mut self) -> anyhow::Result<Option<RestoreChunk>> {
        let mut chunk = std::mem::take(&mut self.held);
        let mut keys = usize::from(!chunk.lines.is_empty());
        while keys < TXN_OPS_MAX && chunk.lines.len() < RESTORE_CHUNK_BYTES {
            let Some(Line { text, page, .. }) = self.lines.next()? else { break };
            let must_wait = page.is_some_and(|page| page.from > 0);
            let fits = chunk.lines.len() + text.len() <= RESTORE_CHUNK_BYTES
                && is_internal(text) == is_internal(&chunk.lines);
            if keys > 0 && (must_wait || !fits) {
                self.held = RestoreChunk { lines: text.into(), must_wait };
                break;
            }
            chunk.lines.extend_from_slice(text);
            chunk.must_wait |= must_wait;
            keys += 1;
        }
        chunk.must_wait |= self.lines.checker.header.is_none();
        Ok((!chunk.lines.is_empty()).then_some(chunk))
    }
}
