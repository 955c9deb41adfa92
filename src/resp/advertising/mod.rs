//! Service discovery, so that Sentinel and Redis Cluster clients fail over automatically.
//!
//! A node's Sentinel port is a [`sentinel`]. Every main port serves every key, so its answer is
//! only advice. It names one *primary*: the node that leads the home group. With one group, that
//! saves clients a hop. During an election it stays the last leader, and a node that has never
//! known one names none.
//!
//! A cluster port is a Redis Cluster instance, and names each group's leader ([`cluster`]).
//! `docs/decisions/redis.md` has the reasons.

mod cluster;
mod events;
mod sentinel;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use parking_lot::Mutex;
use sagedb_base::presence::Presence;
use sagedb_base::small::SmallMap;
use sagedb_base::socket::SocketProbe;
use sagedb_scripts::sha1;
use sagedb_types::ids::GroupId;
use sagedb_types::url::node_of;
use tokio::time::Instant;

use crate::backend::ClientSocket;
use crate::coordinator::Coordinator;
use crate::resp::unsupported::CommandSet;

/// How a process presents itself to Redis clients.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct AdvertisingOptions {
    /// The URL of this node. A separate coordinator has none, and names only itself.
    pub(crate) url: Option<String>,
    pub(crate) main_port: u16,
    pub(crate) sentinel_port: Option<u16>,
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
    /// Whether it is the Sentinel port.
    pub(crate) is_sentinel: bool,
    /// Whether the commands have arrived in an HTTP request.
    pub(crate) is_http: bool,
    pub(crate) probe: SocketProbe,
    pub(crate) presence: Arc<Presence>,
}

impl ClientEndpoint {
    /// The endpoint of an HTTP request, which counts as a client of the main port.
    pub(super) fn of_request(socket: &ClientSocket) -> Self {
        Self {
            remote: socket.remote,
            local: socket.local,
            replica: None,
            is_sentinel: false,
            is_http: true,
            probe: socket.probe.clone(),
            presence: Arc::clone(&socket.presence),
        }
    }

    /// The value of `redis_mode`.
    pub(super) fn mode(&self) -> &'static str {
        match self.replica {
            Some(_) => "cluster",
            None if self.is_sentinel => "sentinel",
            None => "standalone",
        }
    }

    /// The commands of the port.
    pub(super) fn commands(&self) -> CommandSet {
        if self.is_sentinel { CommandSet::Sentinel } else { CommandSet::Server }
    }
}

pub(super) struct Advertiser {
    pub(super) options: AdvertisingOptions,
    /// The names by which clients know the master.
    names: Mutex<BTreeSet<String>>,
    /// The nodes that don't respond, by URL, and since when.
    silent_since: Mutex<SmallMap<String, Instant>>,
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

/// A group, as cluster ports show it.
struct AdvertisedShard {
    id: GroupId,
    slots: Vec<RangeInclusive<u16>>,
    primary: AdvertisedNode,
    replicas: Vec<AdvertisedNode>,
}

impl Advertiser {
    pub(super) fn new(options: AdvertisingOptions) -> Self {
        let names = Mutex::new(options.master_names.iter().cloned().collect());
        Self { names, options, silent_since: Mutex::default(), has_advised: false.into() }
    }

    /// The address of the primary, if the port calls itself a replica; `None` if it says `master`.
    pub(super) fn primary_of(
        &self,
        kv: &Coordinator,
        endpoint: &ClientEndpoint,
    ) -> Option<(String, u16)> {
        let primary = if let Some(replica) = &endpoint.replica {
            let shards = cluster::shards(kv, replica);
            if shards.is_empty() {
                None
            } else {
                let own = shards.into_iter().find(|shard| shard.all().any(|node| node.is_own))?;
                Some(own.primary)
            }
        } else if self.options.reports_replicas {
            self.view_at(kv, endpoint).map(|view| view.primary.node)
        } else {
            return None;
        };

        // Redis shows an unknown address like this.
        let Some(primary) = primary else { return Some(("?".into(), 0)) };
        if primary.is_own { None } else { Some((primary.host, primary.port)) }
    }

    /// Whether the main port says `slave`, and knows its primary.
    pub(super) fn is_replica(&self, kv: &Coordinator) -> bool {
        if !self.options.reports_replicas {
            return false;
        }
        let Some(leader) = kv.primary() else { return false };
        let Some(own) = self.options.url.as_deref() else { return false };

        // A separate replica serves no Redis clients, so it is never their primary.
        let node = node_of(&leader);
        let is_separate = node == &*leader;
        !is_separate && node != own
    }
}

impl AdvertisedNode {
    fn address(&self) -> String {
        format!("{}:{}", self.host, self.port)
    }

    /// A hash of the address, so that all nodes show the same id.
    fn id(&self) -> String {
        sha1(self.address().as_bytes())
    }
}

impl AdvertisedShard {
    fn all(&self) -> impl Iterator<Item = &AdvertisedNode> {
        [&self.primary].into_iter().chain(&self.replicas)
    }

    fn own(&self) -> &AdvertisedNode {
        self.all().find(|node| node.is_own).unwrap_or(&self.primary)
    }
}
