//! Which primary of a Redis Cluster has which slots.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use anyhow::{bail, ensure};
use futures::future::join_all;
use keyspace::redis::reply::Reply;
use tokio::time::timeout;

use super::RESTART;
use super::connection::{Endpoint, array, invalid, string};
use super::probe::PROBE_TIMEOUT;

pub(super) fn moving() -> String {
    format!("slots are moving in the cluster; when that is over, {RESTART}")
}

/// A cluster according to one of its nodes.
pub(super) struct SlotMap {
    /// The primary of each set of slots.
    pub(super) primaries: BTreeMap<String, Endpoint>,
    /// The primaries and their replicas.
    pub(super) nodes: Vec<Endpoint>,
    /// Whether the cluster serves its slots.
    pub(super) is_up: bool,
    /// Each failover raises it.
    epoch: u64,
    /// Whether slots are leaving that node.
    is_migrating: bool,
}

impl SlotMap {
    pub(super) async fn read(server: &Endpoint) -> anyhow::Result<Self> {
        let mut connection = server.connect(PROBE_TIMEOUT).await?;
        let info = string(connection.call(&["CLUSTER", "INFO"]).await?)?;
        let info = String::from_utf8_lossy(&info);
        let field = |name| info.lines().find_map(|line| line.strip_prefix(name));
        let lines = string(connection.call(&["CLUSTER", "NODES"]).await?)?;

        let mut ranges = BTreeMap::new();
        let mut nodes = BTreeMap::new();
        for range in array(connection.call(&["CLUSTER", "SLOTS"]).await?)? {
            let range = array(range)?;
            let [Reply::Integer(first), Reply::Integer(last), owners @ ..] = &range[..] else {
                bail!(invalid());
            };
            for owner in owners {
                let owner = endpoint(owner, server)?;
                // The primary comes first.
                ranges.entry((*first, *last)).or_insert_with(|| owner.to_string());
                nodes.insert(owner.to_string(), owner);
            }
        }
        ensure!(!ranges.is_empty(), "the cluster has no slots");

        let mut slots = BTreeMap::<_, String>::new();
        for ((first, last), primary) in ranges {
            _ = write!(slots.entry(primary).or_default(), "{first}-{last},");
        }

        Ok(Self {
            primaries: slots.into_iter().map(|(at, slots)| (slots, nodes[&at].clone())).collect(),
            nodes: nodes.into_values().collect(),
            is_up: field("cluster_state:") != Some("fail"),
            epoch: field("cluster_current_epoch:").and_then(|text| text.parse().ok()).unwrap_or(0),
            // `CLUSTER NODES` shows a migrating slot as `[slot->-node]`.
            is_migrating: lines.windows(3).any(|bytes| bytes == b"->-"),
        })
    }

    /// The newest map of these nodes; `None` if none responds. All are asked at once, so frozen
    /// nodes cost one timeout.
    ///
    /// # Errors
    /// Slots move. A primary reports the keys that leave it as deleted, and we may not follow the
    /// one that gets them.
    pub(super) async fn newest(nodes: &[Endpoint]) -> anyhow::Result<Option<Self>> {
        let maps =
            join_all(nodes.iter().map(|node| timeout(PROBE_TIMEOUT, Self::read(node)))).await;
        let maps: Vec<Self> = maps.into_iter().flatten().flatten().collect();
        ensure!(!maps.iter().any(|map| map.is_migrating), moving());
        Ok(maps.into_iter().max_by_key(|map| map.epoch))
    }
}

/// A node in the reply of `server` to `CLUSTER SLOTS`.
fn endpoint(node: &Reply, server: &Endpoint) -> anyhow::Result<Endpoint> {
    let Reply::Array(node) = node else { bail!(invalid()) };
    let [host, Reply::Integer(port), ..] = &node[..] else { bail!(invalid()) };
    let host = match host {
        Reply::Bulk(host) if !host.is_empty() => str::from_utf8(host)?,
        _ => &server.host,
    };
    Ok(Endpoint { host: host.to_owned(), port: u16::try_from(*port)?, ..server.clone() })
}
