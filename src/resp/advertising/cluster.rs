//! `CLUSTER`: the slot map in Redis Cluster's formats. Only cluster ports show it.

use std::fmt::Write;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;

use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use keyspace::slot::{SLOTS, slot_of};
use sagedb_scripts::sha1;
use sagedb_types::ids::Index;

use crate::backend::{Kv, ShardMember};
use crate::coordinator::Coordinator;
use crate::resp::advertising::{AdvertisedNode, AdvertisedShard, Advertiser, ClientEndpoint};
use crate::resp::call::{LocalCall, map};

impl Advertiser {
    /// `CLUSTER`
    pub(in crate::resp) fn cluster(
        &self,
        kv: &Coordinator,
        endpoint: &ClientEndpoint,
        call: &LocalCall<'_>,
    ) -> Result<Reply, CommandError> {
        let Some(replica) = &endpoint.replica else { return Err(self.refuse_cluster(endpoint)) };
        if let [_, _, key] = call.args
            && call.is(1, "keyslot")
        {
            return Ok(Reply::count(slot_of(key)));
        }

        kv.refresh();
        let shards = shards(kv, replica);
        let own = shards.iter().find(|shard| shard.all().any(|node| node.is_own));
        // The group of this port may not be in the ring.
        let unlisted = || sha1(endpoint.local.to_string().as_bytes());

        Ok(match (&call.arg(1)?.to_ascii_lowercase()[..], &call.args[2..]) {
            (b"slots", []) => slots(&shards),
            (b"shards", []) => {
                let is_secure =
                    self.options.url.as_ref().is_some_and(|url| url.starts_with("https"));
                Reply::Array(shards.iter().map(|shard| shard.describe(is_secure)).collect())
            }
            (b"nodes", []) => {
                let lines =
                    shards.iter().flat_map(|shard| shard.all().map(|node| shard.line(node) + "\n"));
                Reply::bulk(lines.collect::<String>())
            }
            (b"replicas" | b"slaves", [id]) => {
                let unknown =
                    || CommandError::error(format!("Unknown node {}", LocalCall::show(id)));
                let shard =
                    shards.iter().find(|shard| shard.primary.id() == *id).ok_or_else(unknown)?;
                Reply::Array(
                    shard.replicas.iter().map(|node| Reply::bulk(shard.line(node))).collect(),
                )
            }
            (b"myid", []) => Reply::bulk(own.map_or_else(unlisted, |shard| shard.own().id())),
            (b"myshardid", []) => {
                Reply::bulk(own.map_or_else(unlisted, |shard| sha1(&shard.id.0.to_le_bytes())))
            }
            (b"info", []) => {
                // valkey-glide scans a shard again if its epoch has changed meanwhile.
                let epoch = kv.local_shard(replica).map_or(1, |shard| shard.claim.owner_since);
                Reply::bulk(info(&shards, kv.ready().ready, epoch))
            }
            _ => return Err(call.unknown_subcommand()),
        })
    }

    /// The error of a main port for the commands of cluster clients. Other clients send them, too,
    /// to find out the kind of their server.
    pub(in crate::resp) fn refuse_cluster(&self, endpoint: &ClientEndpoint) -> CommandError {
        if !self.has_advised.swap(true, Relaxed) {
            tracing::info!(
                from = %endpoint.remote.ip().to_canonical(),
                cluster_port = self.options.cluster_ports.first().map(|(port, _)| port),
                "a client has asked for Redis Cluster at the main port, which is a standalone Redis; \
                 cluster clients need --redis-cluster-port"
            );
        }
        CommandError::error("This instance has cluster support disabled")
    }
}

/// The groups by their cluster ports, as the port of the replica `own` shows them.
pub(super) fn shards(kv: &Coordinator, own: &str) -> Vec<AdvertisedShard> {
    let node = |member: &ShardMember| {
        let (host, main_port) = kv.client_address(&member.url);
        let port = member.cluster_port.unwrap_or(main_port);
        AdvertisedNode { host, port, is_up: member.is_up, is_own: *member.url == *own }
    };

    let shards = kv.shards().into_iter().filter_map(|shard| {
        // While no member has a cluster port, a main port keeps the map free of gaps.
        let mut nodes =
            shard.members.iter().filter(|member| member.cluster_port.is_some()).map(node);
        let primary = nodes.next().or_else(|| shard.members.first().map(node))?;
        Some(AdvertisedShard {
            id: shard.id,
            slots: shard.slots,
            primary,
            replicas: nodes.collect(),
        })
    });
    shards.collect()
}

impl AdvertisedShard {
    /// An element of `CLUSTER SHARDS`.
    fn describe(&self, is_secure: bool) -> Reply {
        let nodes = self.all().map(|node| {
            map([
                ("id", Reply::bulk(node.id())),
                (if is_secure { "tls-port" } else { "port" }, Reply::count(node.port)),
                ("ip", Reply::bulk(&node.host)),
                ("endpoint", Reply::bulk(&node.host)),
                ("role", Reply::bulk(if *node == self.primary { "master" } else { "replica" })),
                // Clients take 0 for a replica that is still loading.
                ("replication-offset", Reply::Integer(1)),
                ("health", Reply::bulk(if node.is_up { "online" } else { "fail" })),
            ])
        });

        let slots = self.slots.iter().flat_map(ends).collect();
        map([("slots", Reply::Array(slots)), ("nodes", Reply::Array(nodes.collect()))])
    }

    /// A line of `CLUSTER NODES`.
    fn line(&self, node: &AdvertisedNode) -> String {
        let own = if node.is_own { "myself," } else { "" };
        let (failed, link) = if node.is_up { ("", "connected") } else { (",fail", "disconnected") };
        let start = format!("{} {}@{} {own}", node.id(), node.address(), node.port);
        if *node != self.primary {
            return format!("{start}slave{failed} {} 0 0 1 {link}", self.primary.id());
        }

        let slots = self.slots.iter().map(|slots| match (slots.start(), slots.end()) {
            (first, last) if first == last => format!(" {first}"),
            (first, last) => format!(" {first}-{last}"),
        });
        format!("{start}master{failed} - 0 0 1 {link}{}", slots.collect::<String>())
    }
}

fn ends(slots: &RangeInclusive<u16>) -> [Reply; 2] {
    [*slots.start(), *slots.end()].map(Reply::count)
}

/// `CLUSTER SLOTS`
fn slots(shards: &[AdvertisedShard]) -> Reply {
    let mut ranges = Vec::new();
    for shard in shards {
        let nodes = shard.all().filter(|node| node.is_up || **node == shard.primary).map(|node| {
            let host = Reply::bulk(&node.host);
            let id = Reply::bulk(node.id());
            Reply::Array(vec![host, Reply::count(node.port), id, map([])])
        });
        let nodes: Vec<Reply> = nodes.collect();
        for range in &shard.slots {
            ranges.push((range.start(), [&ends(range)[..], &nodes].concat()));
        }
    }

    ranges.sort_by_key(|(first, _)| *first);
    Reply::Array(ranges.into_iter().map(|(_, range)| Reply::Array(range)).collect())
}

/// `CLUSTER INFO`. As without `cluster-require-full-coverage`, one failed shard leaves it `ok`.
fn info(shards: &[AdvertisedShard], is_ready: bool, epoch: Index) -> String {
    let all = usize::from(SLOTS);
    let serving = shards.iter().filter(|shard| is_ready && shard.primary.is_up);
    let served: usize = serving.flat_map(|shard| &shard.slots).map(ExactSizeIterator::len).sum();

    let mut text = format!("cluster_state:{}\r\n", if served > 0 { "ok" } else { "fail" });
    for (name, count) in [
        ("slots_assigned", all),
        ("slots_ok", served),
        ("slots_pfail", 0),
        ("slots_fail", all - served),
        ("known_nodes", shards.iter().flat_map(AdvertisedShard::all).count()),
        ("size", shards.iter().filter(|shard| !shard.slots.is_empty()).count()),
    ] {
        write!(text, "cluster_{name}:{count}\r\n").expect("a String accepts any text");
    }
    format!("{text}cluster_current_epoch:{epoch}\r\ncluster_my_epoch:{epoch}\r\n")
}
