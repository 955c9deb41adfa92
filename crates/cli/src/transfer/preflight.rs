//! Checks that a cluster will accept all keys of a restore, before the first one is written.
//!
//! The cluster itself judges the user's rights and the size of values. It gets *probes*: lines
//! whose values expired long ago. They pass the same checks as other lines, and change nothing.

use std::collections::BTreeMap;
use std::io::Write;

use anyhow::{Context, bail};
use bytes::Bytes;
use keyspace::redis::names;
use sagedb_base::limits::TXN_OPS_MAX;
use sagedb_client::{Client, ClientError};
use sagedb_migrate::backup::{BackupInput, BackupSummary, Lines, RESTORE_CHUNK_BYTES};
use sagedb_types::http::{ReplicaStatus, Role};
use sagedb_types::key::Key;
use sagedb_types::kv::write::Merge;
use serde_json::json;

use crate::output::{remark, show_bytes};
use crate::transfer::upload::{is_forbidden, send};

/// A restore needs at least this percentage of [`BackupSummary::memory`], which is an estimate.
const CERTAIN_MEMORY_PERCENT: u64 = 90;

/// Fails if the restore would fail halfway.
pub(super) async fn check(
    client: &Client,
    input: &BackupInput,
    content: &BackupSummary,
) -> anyhow::Result<()> {
    check_rights(client, input, content).await?;
    check_memory(&replicas(client).await, content)?;
    let Some((key, bytes)) = &content.longest_string else { return Ok(()) };

    // A probe is as large as the value, so it is sent only if the value may not fit.
    let max = send(client, Bytes::new(), Merge::Cluster).await?.max_value_bytes;
    if max.is_some_and(|max| *bytes as u64 <= max) {
        return Ok(());
    }
    match send(client, probe(key, *bytes), Merge::Cluster).await {
        Err(error @ ClientError::Api { status: 400, .. }) => Err(error).context(format!(
            "a string has {}; start the cluster with a larger --max-value-size",
            show_bytes(*bytes as u64)
        )),
        sent => Ok(sent.map(drop)?),
    }
}

/// Says so if a restore has filled the cluster beyond its limit.
pub(super) async fn remark_if_full(client: &Client) {
    let replicas = replicas(client).await;
    let is_full = |replica: &&ReplicaStatus| replica.memory_percent() >= Some(100);
    let mut leaders = replicas.iter().map(|(_, replica)| replica).filter(|own| is_leader(own));
    if let Some(full) = leaders.find(is_full) {
        let effect = if full.evicts { "it evicts keys" } else { "it may refuse writes" };
        let memory = show_bytes(full.memory);
        remark(&format!("{} uses {memory}, more than its --max-memory, so {effect}", full.url));
    }
}

async fn check_rights(
    client: &Client,
    input: &BackupInput,
    content: &BackupSummary,
) -> anyhow::Result<()> {
    // A user who may write internal keys may write all keys, but perhaps not select each database.
    match send(client, probe(&names::functions(), 0), Merge::Cluster).await {
        Ok(_) => return probe_keys(client, content.first_keys.values().cloned().map(Ok)).await,
        Err(error) if is_forbidden(&error) && content.internal > 0 => {
            let advice = "restore as an administrator, or only the keys of a --prefix";
            return Err(error).context(format!("the source has scripts or functions; {advice}"));
        }
        Err(error) if is_forbidden(&error) => {}
        Err(error) => return Err(error.into()),
    }

    let mut lines = Lines::open(input)?;
    let keys = std::iter::from_fn(|| lines.next_line().map(|line| Some(line?.key)).transpose());
    probe_keys(client, keys).await
}

async fn probe_keys(
    client: &Client,
    keys: impl Iterator<Item = anyhow::Result<Key>>,
) -> anyhow::Result<()> {
    let mut keys = keys.peekable();
    while keys.peek().is_some() {
        let mut lines = Vec::new();
        for key in keys.by_ref().take(TXN_OPS_MAX) {
            lines.write_all(&probe(&key?, 0))?;
            if lines.len() >= RESTORE_CHUNK_BYTES {
                break;
            }
        }
        send(client, lines.into(), Merge::Cluster).await?;
    }
    Ok(())
}

/// A line with an expired string of this many bytes.
fn probe(key: &Key, bytes: usize) -> Bytes {
    let value = "x".repeat(bytes);
    let line = json!({"key": key.as_str(), "value": value, "version": 1, "expires": 0});
    format!("{line}\n").into()
}

/// The replicas that respond, each with its shard's share of the ring.
pub(super) async fn replicas(client: &Client) -> Vec<(f64, ReplicaStatus)> {
    let Ok(cluster) = client.cluster().await else {
        // The server may be a replica without a coordinator.
        return client.status().await.into_iter().map(|replica| (1.0, replica)).collect();
    };
    let groups = cluster.groups.into_iter();
    groups.flat_map(|group| std::iter::repeat(group.share).zip(group.replicas)).collect()
}

fn is_leader(replica: &ReplicaStatus) -> bool {
    replica.role == Role::Leader
}

/// Fails if the keys don't fit, however they are distributed: each leader would be too small.
#[expect(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "an estimate"
)]
fn check_memory(replicas: &[(f64, ReplicaStatus)], content: &BackupSummary) -> anyhow::Result<()> {
    let leaders = || replicas.iter().map(|(_, replica)| replica).filter(|own| is_leader(own));
    // The replicas of one process share its memory limit.
    let mut shares = BTreeMap::<&str, f64>::new();
    for (share, replica) in replicas {
        *shares.entry(process(replica)).or_default() += share;
    }

    let needed = |leader: &ReplicaStatus| {
        let spread = (content.memory as f64 * shares[process(leader)]) as u64;
        spread.max(content.largest_memory)
    };
    let is_too_small = |leader: &ReplicaStatus| {
        leader.max_memory.is_some_and(|max| needed(leader) / 100 * CERTAIN_MEMORY_PERCENT > max)
    };

    if let Some(leader) = leaders().next().filter(|_| leaders().all(is_too_small)) {
        bail!(
            "the keys need about {} at {}, whose --max-memory is {}; raise it, add shards, or choose a --prefix",
            show_bytes(needed(leader)),
            leader.url,
            show_bytes(leader.max_memory.unwrap_or(0))
        );
    }
    Ok(())
}

/// Names the process of a replica.
fn process(replica: &ReplicaStatus) -> &str {
    replica.process.as_deref().unwrap_or(&replica.url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_cluster_that_is_certainly_too_small_is_refused() {
        // Each replica: its process, its shard's share, and its limit.
        let fits = |layout: &[(&str, f64, u64)], largest_memory| {
            let replica = |&(process, share, max): &(&str, f64, u64)| {
                let process = Some(process.to_owned());
                let base = ReplicaStatus { role: Role::Leader, ..ReplicaStatus::default() };
                (share, ReplicaStatus { process, max_memory: Some(max), ..base })
            };
            let content = BackupSummary { memory: 1000, largest_memory, ..Default::default() };
            check_memory(&layout.iter().map(replica).collect::<Vec<_>>(), &content).is_ok()
        };
        assert!(fits(&[], 100), "nothing is known");
        assert!(fits(&[("a", 1.0, 950)], 100));
        assert!(!fits(&[("a", 1.0, 800)], 100));
        assert!(fits(&[("a", 0.5, 600), ("b", 0.5, 600)], 100));
        assert!(!fits(&[("a", 0.5, 600), ("a", 0.5, 600)], 100), "one process");
        assert!(!fits(&[("a", 0.5, 600), ("b", 0.5, 600)], 900), "one large key");
        assert!(fits(&[("a", 0.5, 100), ("b", 0.5, 2000)], 100), "hash tags");
    }
}
