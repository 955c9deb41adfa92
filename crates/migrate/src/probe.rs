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

    pub(super) fn number(&self, name: &str) -> Option<u64> {
        self.text(name).parse().ok()
    }

    fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }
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
            let offset = info.number("master_repl_offset").unwrap_or(0);
            let changes = info.number("rdb_changes_since_last_save");
            return Ok(WritePosition { offset, changes });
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
