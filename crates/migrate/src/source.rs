//! The servers that are copied: their snapshots, and the streams of their writes.
//!
//! <https://redis.io/docs/latest/operate/oss_and_stack/management/replication/> describes `PSYNC`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Seek, Write};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use keyspace::rdb::{self, FileWriter, RdbError, RdbProblem, RdbRecord};
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_types::clock::{Clock, SystemClock};
use tokio::io::AsyncBufReadExt;
use tokio::sync::watch;

use super::cluster::SlotMap;
use super::connection::{
    Endpoint, ErrorReply, Reader, RespClient, array, closed, encode, invalid, is_transient, string,
    strings, succeeded,
};
use super::convert::show_key;
use super::probe::{PROBE_TIMEOUT, SourceInfo, write_position};

/// Redis's default `repl-timeout`. An idle primary sends `PING` every ten seconds.
const SILENCE_MAX: Duration = Duration::from_secs(60);
const SCAN_COUNT: &str = "500";

/// A single server, or the primary of some slots of a Redis Cluster.
pub(super) struct MigrationSource {
    /// The ranges of slots; empty for a single server.
    pub(super) slots: String,
    primary: watch::Sender<Endpoint>,
}

/// A position in the replication stream.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct StreamOffset {
    /// The replication ID.
    pub(super) history: Arc<str>,
    /// The number of bytes before it.
    pub(super) offset: u64,
}

/// The data of a source.
pub(super) struct SourceSnapshot {
    /// An anonymous temporary RDB file. It has not been verified.
    pub(super) file: File,
    /// The later writes; `None` if the source forbids `PSYNC`.
    pub(super) stream: Option<(RespClient, StreamOffset)>,
}

impl MigrationSource {
    /// The server itself, or all primaries of its cluster. Also returns the nodes of that cluster.
    ///
    /// # Errors
    /// A source is unreachable, or may not have the current data.
    pub(super) async fn discover(seed: &Endpoint) -> anyhow::Result<(Vec<Self>, Vec<Endpoint>)> {
        let mut connection = seed.connect(PROBE_TIMEOUT).await.context("can't read from Redis")?;
        let refused = |server: &Endpoint| format!("can't read from {server}");
        let info = SourceInfo::read(&mut connection).await.with_context(|| refused(seed))?;

        let (primaries, nodes) = if info.number("cluster_enabled") == Some(1) {
            let map = SlotMap::read(seed).await.with_context(|| refused(seed))?;
            ensure!(map.is_up, "{seed} says that its cluster is down; try again when it is up");
            (map.primaries, map.nodes)
        } else {
            ([(String::new(), seed.clone())].into(), Vec::new())
        };

        let mut sources = Vec::new();
        for (slots, primary) in primaries {
            let mut connection = primary.connect(PROBE_TIMEOUT).await?;
            write_position(&primary, &mut connection).await.with_context(|| refused(&primary))?;
            sources.push(Self { slots, primary: watch::Sender::new(primary) });
        }
        Ok((sources, nodes))
    }

    pub(super) fn primary(&self) -> Endpoint {
        self.primary.borrow().clone()
    }

    pub(super) fn fail_over(&self, primary: Endpoint) {
        self.primary.send_replace(primary);
    }

    /// Runs `work`, but fails with a transient error at a failover. A frozen primary doesn't close
    /// its connections.
    pub(super) async fn until_failover<T>(
        &self,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let mut primary = self.primary.subscribe();
        tokio::select! {
            done = work => done,
            _ = primary.changed() => bail!(io::Error::other("the cluster has replaced a primary")),
        }
    }

    pub(super) async fn connect(&self) -> anyhow::Result<RespClient> {
        self.primary().connect(SILENCE_MAX).await
    }

    /// Sends `PSYNC` for the stream from an offset on. Returns the fields of the reply.
    async fn psync(
        mut connection: RespClient,
        history: &str,
        offset: &str,
    ) -> anyhow::Result<(RespClient, Vec<String>)> {
        // Without a version, Valkey refuses to send path hashes, or fields that expire.
        for args in
            [&["REPLCONF", "capa", "eof", "capa", "psync2"][..], &["REPLCONF", "version", "9.2.0"]]
        {
            connection.writer.send(args).await?;
            connection.reader.reply().await?;
        }

        let Reply::Status(reply) = connection.call(&["PSYNC", history, offset]).await? else {
            bail!(invalid());
        };
        Ok((connection, reply.split(' ').map(str::to_owned).collect()))
    }

    /// Continues the stream. After a failover, `position` gets the new history. Returns `None` if
    /// the source doesn't have all writes since then.
    pub(super) async fn resume(
        &self,
        position: &mut StreamOffset,
    ) -> anyhow::Result<Option<RespClient>> {
        let next = (position.offset + 1).to_string();
        let (connection, reply) =
            Self::psync(self.connect().await?, &position.history, &next).await?;
        if reply[0] != "CONTINUE" {
            return Ok(None);
        }
        if let Some(history) = reply.get(1) {
            position.history = history.as_str().into();
        }
        Ok(Some(connection))
    }

    /// Takes a snapshot. `progress` gets the number of further bytes.
    pub(super) async fn snapshot(
        &self,
        progress: impl Fn(usize),
    ) -> anyhow::Result<SourceSnapshot> {
        let mut file = BufWriter::new(tempfile::tempfile().context("a temporary file")?);
        let write = |bytes: &[u8]| {
            progress(bytes.len());
            file.write_all(bytes).context("a temporary file; TMPDIR says where")
        };

        let stream = match Self::psync(self.connect().await?, "?", "-1").await {
            Ok((mut connection, reply)) => {
                let [_, history, offset] = &reply[..] else { bail!(invalid()) };
                let position =
                    StreamOffset { history: history.as_str().into(), offset: offset.parse()? };
                download(&mut connection.reader, write).await?;
                Some((connection, position))
            }
            Err(error) if is_forbidden(&error) => {
                tracing::warn!(
                    "{} refuses PSYNC ({error}); reading its keys with SCAN",
                    self.primary()
                );
                scan(self.connect().await?, write).await?;
                None
            }
            Err(error) => return Err(error),
        };

        let mut file = file.into_inner()?;
        file.rewind()?;
        Ok(SourceSnapshot { file, stream })
    }
}

/// Whether a command is refused for good. Hosted services use their own error texts for that.
fn is_forbidden(error: &anyhow::Error) -> bool {
    const FAILURES: [&str; 2] = ["NOAUTH", "ERR BGSAVE failed"];
    let Some(ErrorReply(reply)) = error.downcast_ref() else { return false };
    !is_transient(error) && !FAILURES.iter().any(|failure| reply.starts_with(failure))
}

/// Reads the file that follows `+FULLRESYNC`. It has a length in front, or a random mark on both
/// sides. In that case nothing follows it until we acknowledge.
async fn download(
    reader: &mut Reader,
    mut write: impl FnMut(&[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let header = reader.line().await?;
    let (mark, mut left) = match header.strip_prefix(b"$EOF:") {
        Some(mark) => (mark, usize::MAX),
        None => (&[][..], str::from_utf8(header.strip_prefix(b"$").ok_or_else(invalid)?)?.parse()?),
    };

    let mut unwritten = Vec::new();
    while left > 0 && (mark.is_empty() || unwritten != mark) {
        let chunk = reader.input.fill_buf().await?;
        ensure!(!chunk.is_empty(), closed());
        let len = chunk.len().min(left);
        unwritten.extend_from_slice(&chunk[..len]);
        reader.input.consume(len);
        left -= len;

        // Hold back the last bytes, which may be the closing mark.
        let certain = unwritten.len().saturating_sub(mark.len());
        write(unwritten.drain(..certain).as_slice())?;
    }
    Ok(())
}

/// Builds an RDB file with `SCAN` and `DUMP`. A key may be in it twice.
///
/// # Errors
/// The source has something that these commands can't read.
async fn scan(
    mut connection: RespClient,
    mut write: impl FnMut(&[u8]) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    // Without the stream, nothing shows how far a replica lags.
    let is_replica = SourceInfo::read(&mut connection).await?.is_replica();
    ensure!(!is_replica, "it is a replica that refuses PSYNC; give the URL of its primary");

    let mut encoded = Vec::new();
    let mut writer = FileWriter::new(&mut encoded);
    for code in libraries(&mut connection).await? {
        writer.write(&RdbRecord::Library(code), &mut encoded);
    }

    let before = persistent_keys(&mut connection).await?;
    for (&database, &listed) in &before {
        if database > 0 {
            let selected = connection.call(&["SELECT", &database.to_string()]).await;
            selected.with_context(|| format!("can't read database {database}"))?;
        }

        let mut found = 0;
        let mut cursor = Some(Bytes::from("0"));
        while let Some(next) = cursor {
            let page = connection.call(&[b"SCAN", &*next, b"COUNT", SCAN_COUNT.as_bytes()]).await;
            let page =
                page.with_context(|| format!("can't list the keys of database {database}"))?;
            let [next, keys] = array(page)?.try_into().map_err(|_| invalid())?;
            for record in dump(&mut connection, database, strings(keys)?).await? {
                let is_persistent = matches!(
                    record,
                    RdbRecord::Key { expires: None, .. }
                        | RdbRecord::ForeignKey { expires: None, .. }
                );
                found += u64::from(is_persistent);
                writer.write(&record, &mut encoded);
            }
            write(&std::mem::take(&mut encoded))?;
            cursor = Some(string(next)?).filter(|next| next != "0");
        }

        // Keys may be added or deleted during the scan, so expect the smaller count.
        let after = persistent_keys(&mut connection).await?.get(&database).copied();
        let expected = listed.min(after.unwrap_or(0));
        ensure!(
            found >= expected,
            "database {database} has {expected} keys without an expiry, but SCAN and DUMP return \
             only {found}; stop the writers, and log in as a user who may read all keys"
        );
    }

    writer.finish(&mut encoded);
    write(&encoded)
}

/// The number of keys without an expiry in each database. Redis also counts the expired keys that
/// `SCAN` hides, so only these keys can show that a scan is incomplete.
async fn persistent_keys(connection: &mut RespClient) -> anyhow::Result<BTreeMap<u8, u64>> {
    // A proxy may list no database.
    let mut counts = BTreeMap::from([(0, 0)]);
    for (name, fields) in connection.info("keyspace").await? {
        let Some(number) = name.strip_prefix("db") else { continue };
        let database = names::database(number.as_bytes()).ok();
        let database = database.with_context(|| format!("database {number} is not supported"))?;

        let field = |name: &str| {
            fields.split(',').find_map(|field| field.strip_prefix(name)?.parse::<u64>().ok())
        };
        let keys = field("keys=").zip(field("expires="));
        counts.insert(database, keys.map_or(0, |(all, expiring)| all.saturating_sub(expiring)));
    }
    Ok(counts)
}

/// The code of all libraries of functions.
///
/// # Errors
/// The server denies reading them, and nothing shows that it has none.
async fn libraries(connection: &mut RespClient) -> anyhow::Result<Vec<Bytes>> {
    let error = match connection.call(&["FUNCTION", "DUMP"]).await {
        Ok(payload) => return Ok(rdb::restore_libraries(&string(payload)?)?),
        Err(error) if is_transient(&error) => return Err(error),
        Err(error) => error,
    };

    let count = connection.number("memory", "number_of_libraries").await?;
    // Before version 7, Redis has neither the command nor the count.
    let is_unknown = error.to_string().to_lowercase().contains("unknown command");
    if count.map_or(is_unknown, |count| count == 0) {
        return Ok(Vec::new());
    }

    let count = count.map_or("unknown".into(), |count| count.to_string());
    Err(error.context(format!(
        "can't read the functions (libraries: {count}); allow PSYNC or FUNCTION DUMP"
    )))
}

/// Reads those of some keys that still exist.
async fn dump(
    connection: &mut RespClient,
    database: u8,
    keys: Vec<Bytes>,
) -> anyhow::Result<Vec<RdbRecord>> {
    // Before version 7, Redis has only relative times.
    let is_absolute = connection.call(&["PEXPIRETIME", ""]).await.is_ok();
    let mut commands = Vec::new();
    let expiry = if is_absolute { "PEXPIRETIME" } else { "PTTL" };
    for key in &keys {
        encode(&[b"DUMP", &**key], &mut commands);
        encode(&[expiry.as_bytes(), key], &mut commands);
    }

    let mut replies = connection.pipeline(&commands, 2 * keys.len()).await?.into_iter();
    let now = if is_absolute { 0 } else { SystemClock.now_ms() };

    let mut records = Vec::new();
    for name in keys {
        let mut next = || succeeded(replies.next().unwrap_or(Reply::Nil));
        let named = || format!("key {}", show_key(database, &name));
        if let (Reply::Bulk(payload), Reply::Integer(ttl @ -1..)) =
            (next().with_context(named)?, next().with_context(named)?)
        {
            let expires = u64::try_from(ttl).ok().map(|ttl| now.saturating_add(ttl));
            records.push(match rdb::restore(&payload, None) {
                Ok(value) => RdbRecord::Key { database, name, value, expires },
                Err(RdbError { problem: RdbProblem::Foreign(kind), .. }) => {
                    RdbRecord::ForeignKey { database, name, kind, expires }
                }
                Err(error) => return Err(error).with_context(named),
            });
        }
    }
    Ok(records)
}
