//! Service discovery, so that clients of Sentinel and Redis Cluster fail over automatically.
//!
//! A main port is a standalone Redis with a Sentinel. It serves every key, so its answer is only
//! advice. It names one *primary*: the node that leads the home group. With one group, that saves
//! clients a hop. During an election it stays the last leader, and a node that has never known one
//! names none.
//!
//! A cluster port is an instance of Redis Cluster, and names each group's leader ([`cluster`]).
//! `docs/decisions/discovery.md` has the reasons.

mod cluster;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_base::presence::Presence;
use sagedb_base::socket::SocketProbe;
use sagedb_scripts::sha1;
use sagedb_types::ids::GroupId;
use sagedb_types::url::node_of;
use tokio::time::sleep;

use crate::backend::RedisKv;
use crate::resp::call::{LocalCall, map};
use crate::resp::pubsub::{Broker, ChannelKind, SWITCH_MASTER};

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The most master names that a node learns from its clients, and their maximum length in bytes.
const NAMES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 256;

/// How a process presents itself to Redis clients.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct DiscoveryOptions {
    /// The URL of this node. A separate coordinator has none, and names only itself.
    pub(crate) url: Option<String>,
    /// The cluster ports of this node, each with the URL of its replica.
    pub(crate) cluster_ports: Vec<(u16, Arc<str>)>,
    /// Whether the main port says `slave` while another node is the primary.
    pub(crate) reports_replicas: bool,
    /// The names that `SENTINEL MASTERS` lists from the start.
    pub(crate) master_names: Vec<String>,
    /// The zone of this machine, by which clients choose a node for replica reads.
    pub(crate) zone: Option<String>,
}

/// The two ends of a client's connection.
#[derive(Clone, Debug)]
pub(crate) struct ClientEndpoint {
    pub(crate) remote: SocketAddr,
    pub(crate) local: SocketAddr,
    /// For a cluster port, the URL of its replica.
    pub(crate) replica: Option<Arc<str>>,
    pub(crate) probe: SocketProbe,
    pub(crate) presence: Arc<Presence>,
}

impl ClientEndpoint {
    /// The value of `redis_mode`.
    pub(super) fn mode(&self) -> &'static str {
        if self.replica.is_some() { "cluster" } else { "standalone" }
    }
}

pub(super) struct ClientDiscovery {
    pub(super) options: DiscoveryOptions,
    /// The names by which clients know the master.
    names: Mutex<BTreeSet<String>>,
    /// Whether the log has named the cluster ports.
    has_advised: AtomicBool,
}

#[derive(Clone, PartialEq, Eq)]
struct AdvertisedNode {
    host: String,
    port: u16,
    is_up: bool,
    is_own: bool,
}

/// A primary with its replicas. Only cluster ports use the id and the slots.
struct AdvertisedShard {
    id: GroupId,
    slots: Vec<RangeInclusive<u16>>,
    primary: AdvertisedNode,
    replicas: Vec<AdvertisedNode>,
}

impl ClientDiscovery {
    pub(super) fn new(options: DiscoveryOptions) -> Self {
        let names = Mutex::new(options.master_names.iter().cloned().collect());
        Self { names, options, has_advised: false.into() }
    }

    /// Publishes `+switch-master` at this node whenever another node leads. Never returns.
    pub(super) async fn announce(&self, kv: &impl RedisKv, broker: &Broker) {
        if self.options.url.is_none() {
            return std::future::pending().await;
        }
        let mut primary = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            if broker.subscribers(ChannelKind::Channel, &SWITCH_MASTER.into()) > 0 {
                kv.refresh();
            }
            let Some(new) = kv.primary().filter(|url| node_of(url) != &**url) else { continue };
            let (host, port) = kv.client_address(&new);
            let new = format!("{host} {port}");
            if let Some(old) = primary.replace(new.clone()).filter(|old| *old != new) {
                for name in self.names.lock().iter() {
                    broker.publish_locally(SWITCH_MASTER, format!("{name} {old} {new}").into());
                }
            }
        }
    }

    /// `local` is the address at which the client has reached this process. `None` if no primary is
    /// known yet.
    fn topology(&self, kv: &impl RedisKv, local: SocketAddr) -> Option<AdvertisedShard> {
        let node = |url: &str, is_up| {
            let (host, port) = kv.client_address(url);
            let is_own = self.options.url.as_deref() == Some(url);
            AdvertisedNode { host, port, is_up: is_up || is_own, is_own }
        };
        let (id, slots) = Default::default();
        let Some(own) = &self.options.url else {
            let host = local.ip().to_canonical().to_string();
            let primary = AdvertisedNode { host, port: local.port(), is_up: true, is_own: true };
            return Some(AdvertisedShard { id, slots, primary, replicas: Vec::new() });
        };
        let leader = kv.primary()?;
        // A separate replica serves no Redis clients, so no node is better than this one.
        let primary = if node_of(&leader) == &*leader { own.as_str() } else { node_of(&leader) };
        let all = kv.nodes();
        let is_up = all.iter().all(|node| node.is_up || node.url != primary);
        let others = all
            .iter()
            .filter(|other| other.url != primary)
            .map(|other| node(&other.url, other.is_up));
        let primary = node(primary, is_up);
        Some(AdvertisedShard { id, slots, primary, replicas: others.collect() })
    }

    /// `SENTINEL`
    pub(super) fn sentinel(
        &self,
        kv: &impl RedisKv,
        local: SocketAddr,
        call: &LocalCall<'_>,
    ) -> Result<Reply, CommandError> {
        kv.refresh();
        let topology = self.topology(kv, local);
        // The replies of a Sentinel that monitors no master. Clients then ask the next one.
        let known = || {
            topology.as_ref().ok_or_else(|| CommandError::error("No such master with that name"))
        };
        Ok(match (&call.arg(1)?.to_ascii_lowercase()[..], &call.args[2..]) {
            (b"get-master-addr-by-name" | b"get-primary-addr-by-name", [name]) => {
                self.learn(name);
                topology.as_ref().map_or(Reply::NilArray, |AdvertisedShard { primary, .. }| {
                    Reply::Array(vec![
                        Reply::bulk(&primary.host),
                        Reply::bulk(primary.port.to_string()),
                    ])
                })
            }
            (b"master" | b"primary", [name]) => known()?.as_master(&self.learn(name)),
            (b"masters" | b"primaries", []) => {
                let names = self.names.lock();
                let masters =
                    names.iter().filter_map(|name| Some(topology.as_ref()?.as_master(name)));
                Reply::Array(masters.collect())
            }
            (b"replicas" | b"slaves", [_]) => {
                let AdvertisedShard { primary, replicas, .. } = known()?;
                let link = [
                    ("master-link-status", "ok".into()),
                    ("master-host", primary.host.clone()),
                    ("master-port", primary.port.to_string()),
                ];
                Reply::Array(
                    replicas
                        .iter()
                        .map(|node| node.describe(&node.address(), "slave", &link))
                        .collect(),
                )
            }
            (b"sentinels", [_]) => {
                let others = known()?.all().filter(|node| !node.is_own);
                Reply::Array(
                    others.map(|node| node.describe(&node.id(), "sentinel", &[])).collect(),
                )
            }
            (b"myid", []) => Reply::bulk(known()?.own().id()),
            (b"ckquorum", [_]) if kv.ready().ready => {
                Reply::Status("OK a quorum is reachable".into())
            }
            (b"ckquorum", [_]) => Reply::Error("NOQUORUM no quorum is reachable".into()),
            _ => return Err(call.unknown_subcommand()),
        })
    }

    /// The primary of which a port says that it is a replica; `None` if it says `master`.
    pub(super) fn primary_of(
        &self,
        kv: &impl RedisKv,
        endpoint: &ClientEndpoint,
    ) -> Option<(String, u16)> {
        let shard = if let Some(replica) = &endpoint.replica {
            let shards = cluster::shards(kv, replica);
            if shards.is_empty() {
                None
            } else {
                Some(shards.into_iter().find(|shard| shard.all().any(|node| node.is_own))?)
            }
        } else {
            self.options.reports_replicas.then(|| self.topology(kv, endpoint.local))?
        };
        // Redis shows an unknown address like this.
        let Some(shard) = shard else { return Some(("?".into(), 0)) };
        (!shard.primary.is_own).then_some((shard.primary.host, shard.primary.port))
    }

    /// Whether the main port says `slave`, and knows its primary.
    pub(super) fn is_replica(&self, kv: &impl RedisKv) -> bool {
        let is_elsewhere = |leader: Arc<str>| {
            let node = node_of(&leader);
            node != &*leader && self.options.url.as_deref().is_some_and(|own| own != node)
        };
        self.options.reports_replicas && kv.primary().is_some_and(is_elsewhere)
    }

    /// Remembers a name of the master for `+switch-master`, and returns it.
    fn learn(&self, name: &Bytes) -> String {
        let name = String::from_utf8_lossy(name).into_owned();
        let mut names = self.names.lock();
        if names.len() < NAMES_MAX && name.len() <= NAME_BYTES_MAX && !name.contains(' ') {
            names.insert(name.clone());
        }
        name
    }
}

impl AdvertisedNode {
    fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// The same at all nodes.
    fn id(&self) -> String {
        sha1(self.address().as_bytes())
    }

    /// The node as Sentinel describes it.
    fn describe(&self, name: &str, role: &str, more: &[(&'static str, String)]) -> Reply {
        let flags = if self.is_up { role.into() } else { format!("s_down,{role},disconnected") };
        let fields = [
            ("name", name.into()),
            ("ip", self.host.clone()),
            ("port", self.port.to_string()),
            ("runid", self.id()),
            ("flags", flags),
        ];
        map(fields.iter().chain(more).map(|(name, value)| (*name, Reply::bulk(value))))
    }
}

impl AdvertisedShard {
    fn all(&self) -> impl Iterator<Item = &AdvertisedNode> {
        [&self.primary].into_iter().chain(&self.replicas)
    }

    fn own(&self) -> &AdvertisedNode {
        self.all().find(|node| node.is_own).unwrap_or(&self.primary)
    }

    fn as_master(&self, name: &str) -> Reply {
        let others = self.replicas.len();
        let counts = [
            ("num-slaves", others),
            ("num-other-sentinels", others),
            ("quorum", others.div_ceil(2) + 1),
        ];
        self.primary.describe(
            name,
            "master",
            &counts.map(|(name, count)| (name, count.to_string())),
        )
    }
}
