//! One process for each machine: a coordinator at `/`, and a replica of each group below
//! `/shards/`.

use std::fs;
use std::path::Path;

use sagedb_types::ring::colocation::ColocationRule;
use sagedb_types::ring::partitioner::Partitioner;

use crate::coordinator::CoordinatorOptions;
use crate::raft::ReplicaOptions;
use crate::server::{AdvertisingOptions, ServerOptions};
use crate::store::datadir::marker;

/// Adds the replicas and the coordinator of a node to its server. `node` has the settings of all
/// replicas, but its URL, the URLs of its peers and its directory are those of whole nodes.
///
/// `into` is a node or a replica of another cluster, whose ring the groups join. `rules` are for a
/// new ring.
pub(crate) fn with_node(
    server: ServerOptions,
    node: &ReplicaOptions,
    shards: u32,
    into: Option<&String>,
    rules: Vec<ColocationRule>,
) -> ServerOptions {
    // Groups that join another cluster need names that differ from that cluster's `shard-N`.
    let prefix = if into.is_some() {
        known_name(&node.data).unwrap_or_else(|| name_of(node))
    } else {
        "shard".to_owned()
    };

    let mut cluster_ports = node.cluster_port.into_iter().flat_map(|first| first..=u16::MAX);
    let replicas = (1..=shards).map(|number| {
        let name = format!("{prefix}-{number}");
        let at = |node: &String| format!("{node}/shards/{name}");
        ReplicaOptions {
            data: node.data.join(&name),
            marker: Some(marker::path(&node.data, &name)),
            url: at(&node.url),
            peers: node.peers.iter().map(at).collect(),
            cluster_port: cluster_ports.next(),
            sentinel_port: server.advertising.sentinel_port,
            default_name: name.clone(),
            name: Some(name),
            ..node.clone()
        }
    });
    let replicas: Vec<ReplicaOptions> = replicas.collect();

    // The coordinator discovers the ring through the replicas of this node and of its peers.
    let members =
        replicas.iter().flat_map(|replica| [&replica.url].into_iter().chain(&replica.peers));
    let mut coordinator = CoordinatorOptions {
        shards: members.cloned().collect(),
        partitioner: Some(Partitioner::slots(rules)),
        zone: node.zone.clone(),
        joining: Vec::new(),
        max_memory: node.max_memory,
    };
    if let Some(into) = into {
        let is_replica = into.contains("/shards/");
        let replica = if is_replica { into.clone() } else { format!("{into}/shards/shard-1") };
        coordinator.shards.push(replica);
        coordinator.joining = replicas.iter().map(|replica| replica.url.clone()).collect();
    }

    let cluster_ports = replicas
        .iter()
        .filter_map(|replica| Some((replica.cluster_port?, replica.url.as_str().into())))
        .collect();
    let advertising =
        AdvertisingOptions { url: Some(node.url.clone()), cluster_ports, ..server.advertising };
    ServerOptions { replicas, coordinator: Some(coordinator), advertising, ..server }
}

/// The prefix of the group names in this directory, such as `m4` for `m4-1`. [`name_of`] may return
/// another prefix by now, because the first node may have been replaced.
fn known_name(data: &Path) -> Option<String> {
    let mut replicas =
        fs::read_dir(data).ok()?.flatten().filter(|entry| entry.path().join("wal").exists());
    replicas.find_map(|entry| Some(entry.file_name().to_str()?.strip_suffix("-1")?.to_owned()))
}

/// A prefix for the group names of these nodes, which is the same on each node: the host of the
/// lowest URL, and its port unless that is 4000. For example, `http://m4:4001` gives `m4-4001`.
fn name_of(node: &ReplicaOptions) -> String {
    let first = node.peers.iter().chain([&node.url]).min().unwrap_or(&node.url);
    let address = first.split_once("://").map_or(&**first, |(_, address)| address);
    let address = address.strip_suffix(":4000").unwrap_or(address);

    let is_valid = |letter: &char| letter.is_ascii_alphanumeric() || ".-_".contains(*letter);
    let letters = address.chars().map(|letter| if is_valid(&letter) { letter } else { '-' });
    letters.collect()
}
