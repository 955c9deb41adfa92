//! One process for each machine: a coordinator at `/`, and a replica of each group below
//! `/shards/`.

pub(super) mod readiness;
pub(super) mod shard_names;

use sagedb_types::ring::colocation::ColocationRule;
use sagedb_types::ring::partitioner::Partitioner;

use crate::coordinator::CoordinatorOptions;
use crate::raft::ReplicaOptions;
use crate::server::node::shard_names::{ShardLearner, ShardNames};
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
    shards: &ShardNames,
    into: Option<&String>,
    rules: Vec<ColocationRule>,
) -> ServerOptions {
    let mut cluster_ports = node.cluster_port.into_iter().flat_map(|first| first..=u16::MAX);
    let replicas = shards.all().map(|name| {
        let at = |node: &String| format!("{node}/shards/{name}");
        ReplicaOptions {
            data: node.data.join(&name),
            marker: Some(marker::path(&node.data, &name)),
            url: at(&node.url),
            peers: node.peers.iter().map(at).collect(),
            joins_ring: into.is_some() || !shards.are_first(),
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
        into: None,
        // Such names are learned from peers that have `--into`.
        only_joins: into.is_none() && !shards.are_first(),
        max_memory: node.max_memory,
    };
    if let Some(into) = into {
        let is_replica = into.contains("/shards/");
        let replica = if is_replica { into.clone() } else { format!("{into}/shards/shard-1") };
        coordinator.shards.push(replica.clone());
        coordinator.into = Some(replica);
        coordinator.joining = replicas.iter().map(|replica| replica.url.clone()).collect();
    }

    let cluster_ports = replicas
        .iter()
        .filter_map(|replica| Some((replica.cluster_port?, replica.url.as_str().into())))
        .collect();
    let advertising =
        AdvertisingOptions { url: Some(node.url.clone()), cluster_ports, ..server.advertising };
    let learner = ShardLearner {
        names: shards.clone(),
        data: node.data.clone(),
        peers: node.peers.clone(),
        was_empty: !replicas.iter().any(|replica| replica.data.join("wal").exists()),
    };
    ServerOptions {
        replicas,
        coordinator: Some(coordinator),
        advertising,
        learner: Some(learner),
        ..server
    }
}
