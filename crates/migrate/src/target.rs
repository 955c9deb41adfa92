//! The cluster that is written to. Each batch is one transaction that also compares and sets a
//! checkpoint, so retries are idempotent.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use keyspace::redis::error::UNAVAILABLE;
use keyspace::redis::names;
use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_client::{Client, ClientError};
use sagedb_types::key::Key;
use sagedb_types::kv::write::Merge;
use sagedb_types::value::Value;
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::connection::{
    Endpoint, ErrorReply, RespClient, encode, is_transient, strings, succeeded,
};
use super::convert::show_key;

/// How long a migration can pause. Until then, the cluster keeps expired keys, and evicts none.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(15 * 60);
/// Markers are placed by their hashes. With this many for each group, every group owns one.
const MARKERS_PER_GROUP: usize = 64;
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(15);

/// A cluster, over both protocols.
pub struct MigrationTarget {
    /// For requests over HTTP.
    pub client: Client,
    /// The nodes, for commands over the Redis protocol.
    pub endpoints: Vec<Endpoint>,
}

/// Commands that take effect atomically, each with its database.
#[derive(Default)]
pub(super) struct ImportTxn {
    pub(super) commands: Vec<(u8, Vec<Bytes>)>,
    /// The checkpoint after them.
    pub(super) checkpoint: String,
}

/// Sends an idempotent request until it has an outcome.
async fn retry<T, F>(request: impl Fn() -> F) -> anyhow::Result<T>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let begun = Instant::now();
    loop {
        match request().await {
            Err(error) if error.is_transient() && begun.elapsed() < PAUSE_MAX / 2 => {
                sleep(RETRY_INTERVAL).await;
            }
            done => return Ok(done?),
        }
    }
}

impl MigrationTarget {
    /// Connects to the first node that accepts, starting at `first`.
    pub(super) async fn connect(&self, first: usize) -> anyhow::Result<RespClient> {
        let mut connected = Err(anyhow::anyhow!("no URL was given"));
        for endpoint in self.endpoints.iter().cycle().skip(first).take(self.endpoints.len()) {
            connected = endpoint.connect(SILENCE_MAX).await;
            if connected.is_ok() {
                break;
            }
        }
        connected
    }

    /// Returns once the cluster has reported no slow transfer for [`SILENCE_MAX`].
    async fn until_stalled(&self) {
        let latest = Instant::now() + PAUSE_MAX / 2;
        let mut due = Instant::now() + SILENCE_MAX;
        while Instant::now() < due.min(latest) {
            sleep(POLL_INTERVAL).await;
            if self.client.health().await.is_ok_and(|health| health.delayed) {
                due = Instant::now() + SILENCE_MAX;
            }
        }
    }

    /// The size of the largest string that the cluster stores, in bytes.
    pub async fn value_bytes_max(&self) -> anyhow::Result<usize> {
        let reply = self.connect(0).await?.call(&["CONFIG", "GET", "proto-max-bulk-len"]).await?;
        let limit = strings(reply)?.pop().context("the cluster doesn't report its limits")?;
        Ok(str::from_utf8(&limit)?.parse()?)
    }

    /// The URLs for standalone Redis clients, or for Redis Cluster clients. The latter are
    /// missing for nodes that have no cluster ports, or don't respond.
    pub(super) async fn urls(&self, for_cluster: bool) -> Vec<String> {
        let mut urls = Vec::new();
        for endpoint in &self.endpoints {
            let cluster_port = async {
                let mut connection = endpoint.connect(SILENCE_MAX).await.ok()?;
                connection.number("cluster", "sagedb_first_shard_port").await.ok()?
            };
            let port = if for_cluster { cluster_port.await } else { Some(endpoint.port.into()) };

            let scheme = if endpoint.tls.is_some() { "rediss" } else { "redis" };
            let host = &endpoint.host;
            let host = if host.contains(':') { format!("[{host}]") } else { host.clone() };
            urls.extend(port.map(|port| format!("{scheme}://{host}:{port}")));
        }
        urls
    }

    /// The number of keys in all databases.
    pub(super) async fn keys(&self) -> anyhow::Result<u64> {
        Ok(self.client.count("").await?)
    }

    async fn get(&self, key: &Key) -> anyhow::Result<Option<String>> {
        let item = retry(|| self.client.get(key.as_str())).await?;
        Ok(item.map(|item| String::from_utf8_lossy(&item.value.content()).into_owned()))
    }

    /// A checkpoint; empty if there is none.
    pub(super) async fn checkpoint(&self, name: &str) -> anyhow::Result<String> {
        Ok(self.get(&names::checkpoint(name.as_bytes())).await?.unwrap_or_default())
    }

    /// Overwrites a checkpoint. That stops any other process that uses it.
    pub(super) async fn set_checkpoint(&self, name: &str, value: &str) -> anyhow::Result<()> {
        let key = names::checkpoint(name.as_bytes());
        retry(|| self.client.put(key.as_str(), Value::text(value))).await.map(drop)
    }

    /// Whether the cluster has kept all expired keys since [`MigrationTarget::retain_expired`].
    pub(super) async fn retains_expired(&self) -> anyhow::Result<bool> {
        Ok(self.get(&names::retention("0")).await?.is_some())
    }

    /// Makes the cluster keep expired keys for [`PAUSE_MAX`]. The source may have extended their
    /// lives with writes that we have yet to apply.
    pub(super) async fn retain_expired(&self) -> anyhow::Result<()> {
        for group in 0..retry(|| self.client.ring()).await?.groups.len() {
            let mut lines = String::new();
            for number in group * MARKERS_PER_GROUP..(group + 1) * MARKERS_PER_GROUP {
                // The first marker is the one that is checked, so it expires before the others.
                let seconds = PAUSE_MAX.as_secs() + if number == 0 { 0 } else { 60 };
                let key = names::retention(&number.to_string());
                let ttl = format!("{seconds}s");
                writeln!(lines, "{}", json!({ "key": key.as_str(), "value": "", "ttl": ttl }))?;
            }

            let lines = Bytes::from(lines);
            retry(|| self.client.restore(lines.clone(), Merge::File)).await?;
        }
        Ok(())
    }

    /// Renews [`MigrationTarget::retain_expired`]. Returns only if that fails.
    pub(super) async fn keep_retaining(&self) -> anyhow::Result<()> {
        loop {
            sleep(Duration::from_secs(60)).await;
            ensure!(self.retains_expired().await?, "the migration has paused for too long");
            self.retain_expired().await?;
        }
    }

    /// Deletes the checkpoints and the markers.
    pub(super) async fn end_migration(&self) -> anyhow::Result<()> {
        let prefix = names::migration();
        retry(|| self.client.delete_prefix(prefix.as_str())).await.map(drop)
    }
}

/// Applies the writes of one source.
pub(super) struct Importer<'a> {
    pub(super) target: &'a MigrationTarget,
    name: &'a str,
    checkpoint: String,
    connection: Option<RespClient>,
    failures: usize,
}

impl<'a> Importer<'a> {
    pub(super) fn new(target: &'a MigrationTarget, name: &'a str, checkpoint: String) -> Self {
        Self { target, name, checkpoint, connection: None, failures: 0 }
    }

    /// Applies transactions exactly once, in order.
    pub(super) async fn apply(&mut self, batch: &[ImportTxn]) -> anyhow::Result<()> {
        if batch.len() > 1 && self.commit(batch).await.is_ok() {
            return Ok(());
        }
        // The batch may have been too much work. Otherwise this finds the command that fails.
        for transaction in batch {
            let committed = self.commit(std::slice::from_ref(transaction)).await;
            committed.with_context(|| describe(&transaction.commands))?;
        }
        Ok(())
    }

    async fn commit(&mut self, batch: &[ImportTxn]) -> anyhow::Result<()> {
        let Some(ImportTxn { checkpoint: next, .. }) = batch.last() else { return Ok(()) };

        let mut encoded = Vec::new();
        let mut count = 3; // `MULTI`, `SAGE.CHECKPOINT` and `EXEC`
        let mut selected = None;
        encode(&["MULTI"], &mut encoded);
        encode(&["SAGE.CHECKPOINT", self.name, &self.checkpoint, next], &mut encoded);
        for (database, args) in batch.iter().flat_map(|txn| &txn.commands) {
            if selected != Some(database) {
                selected = Some(database);
                encode(&["SELECT", &database.to_string()], &mut encoded);
                count += 1;
            }
            encode(args, &mut encoded);
            count += 1;
        }
        encode(&["EXEC"], &mut encoded);

        // The transaction includes its checkpoint, which shows whether a failed attempt committed.
        while let Err(error) = self.send(&encoded, count).await {
            let stored = self.target.checkpoint(self.name).await?;
            if stored == *next {
                break;
            }
            ensure!(stored == self.checkpoint, "another `sage migrate` has taken over");
            self.prepare_retry(error, RETRY_INTERVAL).await?;
        }
        self.checkpoint.clone_from(next);
        Ok(())
    }

    /// Executes an idempotent command that can't be part of a transaction.
    pub(super) async fn execute(
        &mut self,
        database: u8,
        args: &[impl AsRef<[u8]>],
    ) -> anyhow::Result<()> {
        let mut encoded = Vec::new();
        encode(&["SELECT", &database.to_string()], &mut encoded);
        encode(args, &mut encoded);

        loop {
            let stored = self.target.checkpoint(self.name).await?;
            ensure!(stored == self.checkpoint, "another `sage migrate` has taken over");
            let Err(error) = self.send(&encoded, 2).await else { return Ok(()) };
            // The failed attempt must be over, or it could take effect after later writes.
            self.prepare_retry(error, 2 * REQUEST_TIMEOUT_DEFAULT).await?;
        }
    }

    async fn send(&mut self, commands: &[u8], count: usize) -> anyhow::Result<()> {
        let mut connection = if let Some(connection) = self.connection.take() {
            connection
        } else {
            let mut connection = self.target.connect(self.failures).await?;
            connection.call(&["CLIENT", "IMPORT-SOURCE", "ON"]).await?;
            connection
        };

        for reply in connection.pipeline_until(commands, count, self.target.until_stalled()).await?
        {
            succeeded(reply)?;
        }
        self.connection = Some(connection);
        Ok(())
    }

    /// Returns the error, unless another attempt may succeed.
    async fn prepare_retry(&mut self, error: anyhow::Error, pause: Duration) -> anyhow::Result<()> {
        let starts = [UNAVAILABLE, "ERR the outcome of the write", "ERR command partially applied"];
        let reply = error.downcast_ref::<ErrorReply>();
        let is_retryable =
            reply.is_some_and(|reply| starts.iter().any(|start| reply.0.starts_with(start)));
        if !is_transient(&error) && !is_retryable {
            return Err(error);
        }

        tracing::warn!("writing to SageDB again: {error:#}");
        self.failures += 1;
        sleep(pause).await;
        Ok(())
    }
}

fn describe(commands: &[(u8, Vec<Bytes>)]) -> String {
    let Some((database, args)) = commands.first() else { return "can't store a checkpoint".into() };
    let [name, key] = [0, 1].map(|at| args.get(at).cloned().unwrap_or_default());
    let whole = if commands.len() > 1 { "the transaction that begins with " } else { "" };
    format!("can't apply {whole}{} {}", name.escape_ascii(), show_key(*database, &key))
}
