//! Sends the lines of a backup to a cluster, and counts what the cluster does with them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::ensure;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use keyspace::redis::names;
use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, TXN_OPS_MAX};
use sagedb_client::{Client, ClientError};
use sagedb_migrate::backup::{BackupInput, BackupSummary, RestoreChunk, RestoreChunks};
use sagedb_protocol::backup::{is_internal, version_base};
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::code::Code;
use sagedb_types::http::RestoredBody;
use sagedb_types::key::Key;
use sagedb_types::kv::write::Merge;
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::output::{escaped, remark};
use crate::progress::ProgressPrinter;

/// The requests with lines that are in flight.
const RESTORES_IN_FLIGHT: usize = 8;
/// How long a request is retried while the cluster can't accept it.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(60);
/// The same while its memory is full. Other requests and snapshots hold memory for a while.
const FULL_MEMORY_TIMEOUT: Duration = Duration::from_secs(10);
/// The most times that the pages of a collection are sent.
const PASSES_MAX: usize = 4;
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

/// One attempt to write the keys of a file.
pub(super) struct Upload<'a> {
    client: &'a Client,
    content: &'a BackupSummary,
    merge: Merge,
    /// See [`Client::restore_from`].
    pub(super) source: Option<u64>,
    /// Whether the source's cluster may have issued versions that this one knows nothing of.
    pub(super) is_recovery: bool,
    pub(super) confirmed: Confirmed,
    /// The number of keys and internal items that the cluster has answered for.
    items: u64,
    /// The collections of which the cluster may have staged pages.
    incomplete: BTreeSet<Key>,
    progress: ProgressPrinter,
}

impl<'a> Upload<'a> {
    pub(super) fn new(client: &'a Client, content: &'a BackupSummary, merge: Merge) -> Self {
        Self {
            client,
            content,
            merge,
            source: None,
            is_recovery: false,
            confirmed: Confirmed::default(),
            items: 0,
            incomplete: BTreeSet::new(),
            progress: ProgressPrinter::start(),
        }
    }

    /// Sends all keys, and then the header.
    pub(super) async fn run(&mut self, input: &BackupInput) -> anyhow::Result<()> {
        let mut lost = self.pass(input, None).await?;
        for _ in 1..PASSES_MAX {
            if !lost.is_empty() {
                lost = self.pass(input, Some(lost.into_keys().collect())).await?;
            }
        }
        if let Some((_, error)) = lost.pop_first() {
            return Err(error.into());
        }

        let items = self.items;
        let expected = self.content.items();
        ensure!(items == expected, "the cluster has confirmed {items} of {expected} items");

        let Some(mut header) = self.content.header.clone() else { return Ok(()) };
        // The indexes were restored before the keys, unless the user has excluded them.
        header.catalog.clear();
        // Values that have expired since are not restored, and their versions must not come back.
        header.raise_version_floor(self.content.expiring);
        if self.is_recovery {
            let highest = header.version_floor().max(self.content.highest_version);
            header.raise_version_floor(version_base(SystemClock.now_ms(), highest));
        }

        // The header comes last, because it would raise the versions of the restored keys, too.
        match send(self.client, serde_json::to_vec(&header)?.into(), self.merge).await {
            Err(error) if is_forbidden(&error) => {
                tracing::warn!(
                    "keys may get versions that they had in the source: only a user \
                     who administers all keys can prevent that"
                );
            }
            sent => drop(sent?),
        }
        Ok(())
    }

    /// Sends the lines of all keys, or `only` of some. Returns the collections that the cluster
    /// needs again from their first page.
    async fn pass(
        &mut self,
        input: &BackupInput,
        only: Option<BTreeSet<Key>>,
    ) -> anyhow::Result<BTreeMap<Key, ClientError>> {
        let mut chunks = RestoreChunks::open(input, &self.content.plan, only)?;
        let mut lost = BTreeMap::new();
        let mut running = FuturesUnordered::new();
        let mut next = chunks.next_chunk()?;
        let Self { client, merge, source, .. } = *self;

        loop {
            // Start as many requests as the limit allows, and only then wait for a response.
            let limit = |chunk: &RestoreChunk| if chunk.must_wait { 1 } else { RESTORES_IN_FLIGHT };
            if let Some(RestoreChunk { lines, page, .. }) =
                next.take_if(|chunk| running.len() < limit(chunk))
            {
                if page.as_ref().is_none_or(|(key, _)| !lost.contains_key(key)) {
                    self.progress.bytes += lines.len() as u64;
                    self.incomplete.extend(page.as_ref().map(|(key, _)| key.clone()));
                    running.push(async move {
                        let is_internal = is_internal(&lines);
                        (send_from(client, source, lines, merge).await, page, is_internal)
                    });
                }
                next = chunks.next_chunk()?;
                continue;
            }

            let Some((sent, page, is_internal)) = running.next().await else { return Ok(lost) };
            match (sent, page) {
                // The page is valid, so the earlier ones are missing.
                (Err(error), Some((key, _))) if error.has_code(Code::BadRequest) => {
                    lost.insert(key, error);
                }
                (sent, page) => {
                    let sent = sent?;
                    if let Some((key, _)) = page.filter(|(_, bounds)| bounds.is_last()) {
                        self.incomplete.remove(&key);
                    }
                    self.items += sent.restored + sent.kept + sent.expired;
                    self.confirmed.add(sent, is_internal);
                }
            }
            self.progress.show(self.items, Some(self.content.items()));
        }
    }

    /// Frees the pages that a failed upload has left, if the cluster responds. They would fill its
    /// memory until they expire.
    pub(super) async fn discard_incomplete(&self) {
        let expired_page = |key: &Key| {
            let page = json!({"from": 0, "to": 1, "of": 2});
            let line = json!({"page": page, "key": key.as_str(), "value": [""], "type": "list",
                              "ts": 0, "version": 1, "expires": 0});
            format!("{line}\n")
        };

        let lines: String = self.incomplete.iter().take(TXN_OPS_MAX).map(expired_page).collect();
        if !lines.is_empty() {
            let client = self.client.clone().with_timeout(REQUEST_TIMEOUT_DEFAULT);
            client.restore_from(self.source, lines.into(), self.merge).await.ok();
        }
    }
}

/// Sends lines, with retries, until the cluster has accepted all of them.
pub(super) async fn send(
    client: &Client,
    lines: Bytes,
    merge: Merge,
) -> Result<RestoredBody, ClientError> {
    send_from(client, None, lines, merge).await
}

async fn send_from(
    client: &Client,
    source: Option<u64>,
    lines: Bytes,
    merge: Merge,
) -> Result<RestoredBody, ClientError> {
    loop {
        let restored = send_once(client, source, &lines, merge).await?;
        if restored.unfinished_keys.is_empty() {
            return Ok(restored);
        }
    }
}

/// Sends lines, with retries, until the cluster has executed one request with them.
async fn send_once(
    client: &Client,
    source: Option<u64>,
    lines: &Bytes,
    merge: Merge,
) -> Result<RestoredBody, ClientError> {
    let mut first_failure = None;
    let mut pause = Duration::from_millis(100);
    loop {
        let error = match client.restore_from(source, lines.clone(), merge).await {
            Ok(restored) => return Ok(restored),
            Err(error) => error,
        };

        let timeout = if error.is_transient() {
            RESTORE_TIMEOUT
        } else if error.has_code(Code::OutOfMemoryBudget) {
            FULL_MEMORY_TIMEOUT
        } else {
            Duration::ZERO
        };
        if first_failure.get_or_insert_with(Instant::now).elapsed() >= timeout {
            return Err(error);
        }

        tracing::debug!(%error, "sending the lines again");
        sleep(pause).await;
        pause = (pause * 2).min(Duration::from_secs(2));
    }
}

/// Whether the user lacks a right.
pub(super) fn is_forbidden(error: &ClientError) -> bool {
    error.has_code(Code::Forbidden)
}
