//! Checks that a Redis server has the current data, and how far its writes have got.
//!
//! A replica can't tell what it lacks: it reports its link as up for `repl-timeout` after the link
//! has failed. So the position of the writes always comes from the primary.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use super::connection::{Endpoint, RespClient, invalid};

/// How long a server may take to describe itself.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most replicas between a source and its primary.
const CHAIN_MAX: usize = 8;

/// How far the writes of a primary have got.
#[derive(Clone, Copy)]
pub(super) struct WritePosition {
    /// The offset in the replication stream.
    pub(super) offset: u64,
    /// The changes by clients since the last save, if the server reports them. Unlike the stream,
    /// this count tells their deletions from expiry.
    pub(super) changes: Option<u64>,
    /// The keys and fields that have expired, if the server counts those as changes, too.
    pub(super) expired: Option<u64>,
}

impl WritePosition {
    /// Whether the count of changes shows no write of a client since an `earlier` position. A save
    /// resets that count.
    pub(super) fn is_unchanged_since(&self, earlier: &Self) -> bool {
        match (self.expired.zip(earlier.expired), earlier.changes) {
            (Some((now, then)), Some(changes)) => {
                self.changes <= Some(changes.saturating_add(now.saturating_sub(then)))
            }
            _ => [earlier.changes, Some(0)].contains(&self.changes),
        }
    }
}

/// The fields of `INFO`.
pub(super) struct SourceInfo(BTreeMap<String, String>);

impl SourceInfo {
    /// Fails unless the server is a Redis that serves its data.
    pub(super) async fn read(connection: &mut RespClient) -> anyhow::Result<Self> {
        let info = Self(connection.info("default").await?.into_iter().collect());
        ensure!(
            info.text("sagedb_version").is_empty(),
            "it is a SageDB; use `sage backup` and `sage restore`"
        );
        ensure!(
            info.text("redis_mode") != "sentinel" && info.text("server_mode") != "sentinel",
            "it is a Sentinel; give the URL of the primary, which SENTINEL MASTERS shows"
        );
        ensure!(info.text("loading") != "1", "it is still loading its data; try again later");
        Ok(info)
    }

    pub(super) fn is_replica(&self) -> bool {
        !self.text("master_host").is_empty()
    }

    /// The position of a primary.
    fn position(&self) -> WritePosition {
        let version = self.text("valkey_version").split('.').map_while(|part| part.parse().ok());
        let counts_expiry = version.collect::<Vec<u32>>()[..] >= [9, 2][..];
        let expired =
            ["expired_keys", "expired_fields"].iter().filter_map(|name| self.number(name));
        WritePosition {
            offset: self.number("master_repl_offset").unwrap_or(0),
            changes: self.number("rdb_changes_since_last_save"),
            expired: counts_expiry.then(|| expired.fold(0, u64::saturating_add)),
        }
    }

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }
}

/// Whether `server` waits for its replicas before it shuts down. `slot` keeps a connection.
pub(super) async fn is_stopping(
    server: &Endpoint,
    slot: &mut Option<RespClient>,
) -> anyhow::Result<bool> {
    let mut connection = match slot.take() {
        Some(connection) => connection,
        None => server.connect(PROBE_TIMEOUT).await?,
    };
    let fields = connection.info("server").await?;
    *slot = Some(connection);
    Ok(fields.iter().any(|(name, _)| name == "shutdown_in_milliseconds"))
}

/// The position of `server`, or of its primary if it is a replica.
///
/// # Errors
/// Nothing shows that the server will get all writes up to that position.
pub(super) async fn write_position(
    server: &Endpoint,
    connection: &mut RespClient,
) -> anyhow::Result<WritePosition> {
    let mut info = SourceInfo::read(connection).await?;
    for _ in 0..CHAIN_MAX {
        if !info.is_replica() {
            return Ok(info.position());
        }

        let port = info.text("master_port").parse().map_err(|_| invalid())?;
        let primary = Endpoint { host: info.text("master_host").into(), port, ..server.clone() };
        let upstream = async {
            ensure!(info.text("master_link_status") == "up", "its link is down");
            let upstream = SourceInfo::read(&mut primary.connect(PROBE_TIMEOUT).await?).await?;
            ensure!(
                upstream.text("master_replid") == info.text("master_replid"),
                "their replication IDs differ"
            );
            Ok(upstream)
        };
        info = upstream.await.with_context(|| {
            format!("it is a replica that may lack writes; give the URL of its primary, {primary}")
        })?;
    }
    bail!("it is a replica of other replicas; give the URL of their primary")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether 100 changes and 50 expired keys, and then these, show a client's write.
    fn is_written(valkey: &str, changes: u64, expired: u64) -> bool {
        let position = |changes: u64, expired: u64| {
            let fields = [
                ("valkey_version", valkey.to_owned()),
                ("rdb_changes_since_last_save", changes.to_string()),
                ("expired_keys", expired.to_string()),
            ];
            SourceInfo(fields.map(|(name, value)| (name.to_owned(), value)).into()).position()
        };
        !position(changes, expired).is_unchanged_since(&position(100, 50))
    }

    #[test]
    fn expiry_is_no_write_even_if_the_source_counts_it_as_a_change() {
        for valkey in ["9.2.0", "9.10.1", "10.0.0"] {
            assert!(!is_written(valkey, 107, 57), "{valkey}");
            assert!(!is_written(valkey, 3, 57), "{valkey} after a save");
            assert!(is_written(valkey, 108, 57), "{valkey}");
        }
        for other in ["", "9.1.3"] {
            assert!(!is_written(other, 100, 57), "{other}");
            assert!(is_written(other, 101, 57), "{other}");
        }
    }
}
