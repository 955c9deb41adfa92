//! Service discovery for Sentinel and Redis Cluster clients, so that they fail over automatically.
//!
//! Every node serves every key, so the answer is only advice. It names one *primary* for all slots:
//! the node that leads the home group. With one group, that saves clients a hop. With several,
//! clients that scan or count on each primary see each key once. While no leader is known, a node
//! names itself. `docs/decisions/discovery.md` compares the alternatives.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use keyspace::slot::{SLOTS, slot_of};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::backend::RedisKv;
use crate::resp::call::{LocalCall, map};
use crate::resp::pubsub::{Broker, SWITCH_MASTER};
use crate::scripts::sha1;
use crate::types::url::host_and_port;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The most master names that a node learns from its clients, and their maximum length in bytes.
const NAMES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 256;

/// How a process presents itself to Redis clients.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct DiscoveryOptions {
    /// The URL of this node. A separate coordinator has none, and names only itself.
    pub(crate) url: Option<String>,
    /// Whether `INFO` and `HELLO` say that this is a Redis Cluster.
    pub(crate) is_cluster: bool,
    /// The names that `SENTINEL MASTERS` lists from the start.
    pub(crate) master_names: Vec<String>,
    /// The zone of this machine, by which clients choose a node for replica reads.
    pub(crate) zone: Option<String>,
}

pub(super) struct ClientDiscovery {
    pub(super) options: DiscoveryOptions,
    /// The names by which clients know the master.
    names: Mutex<BTreeSet<String>>,
}

#[derive(Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
struct AdvertisedNode {
    host: String,
    port: u16,
    is_up: bool,
    is_own: bool,
}

/// This node's view of the cluster.
struct AdvertisedTopology {
    primary: AdvertisedNode,
    replicas: Vec<AdvertisedNode>,
}

impl ClientDiscovery {
    pub(super) fn new(options: DiscoveryOptions) -> Self {
        Self { names: Mutex::new(options.master_names.iter().cloned().collect()), options }
    }

    /// The value of `redis_mode`.
    pub(super) fn mode(&self) -> &'static str {
        if self.options.is_cluster { "cluster" } else { "standalone" }
    }

    /// Publishes `+switch-master` at this node whenever another node leads. Never returns.
    pub(super) async fn announce(&self, kv: &impl RedisKv, broker: &Broker) {
        if self.options.url.is_none() {
            return std::future::pending().await;
        }
        let mut primary = None;
        loop {
            sleep(CHECK_INTERVAL).await;
            let Some(new) = kv.nodes().into_iter().find(|node| node.leads) else { continue };
            let (host, port) = host_and_port(&new.url);
            let new = format!("{host} {port}");
            if let Some(old) = primary.replace(new.clone()).filter(|old| *old != new) {
                for name in self.names.lock().iter() {
                    broker.publish_locally(SWITCH_MASTER, format!("{name} {old} {new}").into());
                }
            }
        }
    }

    /// `local` is the address at which the client has reached this process.
    fn topology(&self, kv: &impl RedisKv, local: SocketAddr) -> AdvertisedTopology {
        let node = |url: &str, is_up| {
            let ((host, port), is_own) =
                (host_and_port(url), self.options.url.as_deref() == Some(url));
            AdvertisedNode { host: host.into(), port, is_up: is_up || is_own, is_own }
        };
        let Some(own) = &self.options.url else {
            let host = local.ip().to_canonical().to_string();
            let primary = AdvertisedNode { host, port: local.port(), is_up: true, is_own: true };
            return AdvertisedTopology { primary, replicas: Vec::new() };
        };
        let all = kv.nodes();
        let primary = all.iter().find(|node| node.leads && node.is_up).map_or(own, |it| &it.url);
        let others = all.iter().filter(|it| it.url != *primary).map(|it| node(&it.url, it.is_up));
        AdvertisedTopology { primary: node(primary, true), replicas: others.collect() }
    }

    /// `SENTINEL`
    pub(super) fn sentinel(
        &self,
        kv: &impl RedisKv,
        local: SocketAddr,
        call: &LocalCall<'_>,
    ) -> Result<Reply, CommandError> {
        let topology = self.topology(kv, local);
        let AdvertisedTopology { primary, replicas } = &topology;
        Ok(match (&call.arg(1)?.to_ascii_lowercase()[..], &call.args[2..]) {
            (b"get-master-addr-by-name" | b"get-primary-addr-by-name", [name]) => {
                self.learn(name);
                Reply::Array(vec![
                    Reply::bulk(&primary.host),
                    Reply::bulk(primary.port.to_string()),
                ])
            }
            (b"master" | b"primary", [name]) => topology.as_master(&self.learn(name)),
            (b"masters" | b"primaries", []) => Reply::Array(
                self.names.lock().iter().map(|name| topology.as_master(name)).collect(),
            ),
            (b"replicas" | b"slaves", [_]) => {
                let link = [
                    ("master-link-status", "ok".into()),
                    ("master-host", primary.host.clone()),
                    ("master-port", primary.port.to_string()),
                ];
                Reply::Array(
                    replicas.iter().map(|it| it.describe(&it.address(), "slave", &link)).collect(),
                )
            }
            (b"sentinels", [_]) => {
                let others = topology.all().filter(|node| !node.is_own);
                Reply::Array(others.map(|it| it.describe(&it.id(), "sentinel", &[])).collect())
            }
            (b"myid", []) => Reply::bulk(topology.own().id()),
            (b"ckquorum", [_]) if kv.ready().ready => {
                Reply::Status("OK a quorum is reachable".into())
            }
            (b"ckquorum", [_]) => Reply::Error("NOQUORUM no quorum is reachable".into()),
            _ => return Err(call.unknown_subcommand()),
        })
    }

    /// `CLUSTER`
    pub(super) fn cluster(
        &self,
        kv: &impl RedisKv,
        local: SocketAddr,
        call: &LocalCall<'_>,
    ) -> Result<Reply, CommandError> {
        let topology = self.topology(kv, local);
        let slots = || vec![Reply::Integer(0), Reply::count(SLOTS - 1)];
        Ok(match (&call.arg(1)?.to_ascii_lowercase()[..], &call.args[2..]) {
            (b"keyslot", [key]) => Reply::count(slot_of(key)),
            (b"slots", []) => {
                let nodes = topology.all().filter(|node| node.is_up).map(|node| {
                    Reply::Array(vec![
                        Reply::bulk(&node.host),
                        Reply::count(node.port),
                        Reply::bulk(node.id()),
                        map([]),
                    ])
                });
                Reply::Array(vec![Reply::Array(slots().into_iter().chain(nodes).collect())])
            }
            (b"shards", []) => {
                let is_secure =
                    self.options.url.as_ref().is_some_and(|url| url.starts_with("https"));
                let nodes = topology.all().map(|node| topology.in_shard(node, is_secure)).collect();
                Reply::Array(vec![map([
                    ("slots", Reply::Array(slots())),
                    ("nodes", Reply::Array(nodes)),
                ])])
            }
            (b"nodes", []) => Reply::bulk(
                topology.all().map(|node| topology.line(node) + "\n").collect::<String>(),
            ),
            (b"replicas" | b"slaves", [_]) => Reply::Array(
                topology.replicas.iter().map(|node| Reply::bulk(topology.line(node))).collect(),
            ),
            (b"myid", []) => Reply::bulk(topology.own().id()),
            (b"myshardid", []) => Reply::bulk(sha1(b"")),
            (b"info", []) => Reply::bulk(topology.info(kv.ready().ready)),
            _ => return Err(call.unknown_subcommand()),
        })
    }

    /// Remembers a name of the master for `+switch-master`, and returns it.
    fn learn(&self, name: &Bytes) -> String {
        let (name, mut names) = (String::from_utf8_lossy(name).into_owned(), self.names.lock());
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

impl AdvertisedTopology {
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

    /// A node in `CLUSTER SHARDS`.
    fn in_shard(&self, node: &AdvertisedNode, is_secure: bool) -> Reply {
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
    }

    /// A node in `CLUSTER NODES`.
    fn line(&self, node: &AdvertisedNode) -> String {
        let own = if node.is_own { "myself," } else { "" };
        let (failed, link) = if node.is_up { ("", "connected") } else { (",fail", "disconnected") };
        let start = format!("{} {}@{} {own}", node.id(), node.address(), node.port);
        if *node == self.primary {
            return format!("{start}master - 0 0 1 {link} 0-{}", SLOTS - 1);
        }
        format!("{start}slave{failed} {} 0 0 1 {link}", self.primary.id())
    }

    /// `CLUSTER INFO`
    fn info(&self, is_ready: bool) -> String {
        let (all, nodes) = (usize::from(SLOTS), self.all().count());
        let (state, served) = if is_ready { ("ok", all) } else { ("fail", 0) };
        let mut text = format!("cluster_state:{state}\r\n");
        for (name, count) in [
            ("slots_assigned", all),
            ("slots_ok", served),
            ("slots_pfail", 0),
            ("slots_fail", all - served),
            ("known_nodes", nodes),
            ("size", 1),
            ("current_epoch", 1),
            ("my_epoch", 1),
        ] {
            write!(text, "cluster_{name}:{count}\r\n").expect("a String accepts any text");
        }
        text
    }
}
