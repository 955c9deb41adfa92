//! The nodes in Sentinel's formats. Replies and [events](super::events) come from the same
//! [`SentinelView`], so a client that asks after an event finds what the event has said.
//!
//! Clients parse fields that mean nothing under Raft. These have Sentinel's defaults, or 0.

use std::time::Duration;

use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use sagedb_types::url::node_of;
use tokio::time::Instant;

use crate::backend::Kv;
use crate::coordinator::Coordinator;
use crate::resp::advertising::{AdvertisedNode, Advertiser, ClientEndpoint};
use crate::resp::call::{LocalCall, map};

/// A silent node is `s_down` after this time. One failed request must not move clients.
pub(super) const DOWN_AFTER: Duration = Duration::from_secs(1);
/// The most master names that a node learns from its clients, and their maximum length in bytes.
const NAMES_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 256;

/// What the Sentinel of this node monitors.
pub(super) struct SentinelView {
    pub(super) primary: Instance,
    pub(super) replicas: Vec<Instance>,
    /// The Sentinels of the other nodes.
    pub(super) sentinels: Vec<Instance>,
}

/// A node in one of its roles.
pub(super) struct Instance {
    pub(super) role: InstanceRole,
    pub(super) node: AdvertisedNode,
    /// For how long it has not responded.
    pub(super) silence: Duration,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum InstanceRole {
    Primary,
    Replica,
    Sentinel,
}

impl Advertiser {
    /// `SENTINEL`
    pub(in crate::resp) fn sentinel(
        &self,
        kv: &Coordinator,
        endpoint: &ClientEndpoint,
        call: &LocalCall<'_>,
    ) -> Result<Reply, CommandError> {
        kv.refresh();
        let view = self.view_at(kv, endpoint);
        // The reply of a Sentinel that monitors no master. Clients then ask the next one.
        let known =
            || view.as_ref().ok_or_else(|| CommandError::error("No such master with that name"));

        let subcommand = call.arg(1)?.to_ascii_lowercase();
        let arity = || CommandError::arity(&format!("sentinel|{}", subcommand.escape_ascii()));
        let name = || match call.args {
            [_, _, name] => Ok(self.learn(name)),
            _ => Err(arity()),
        };
        let describe_all = |instances: fn(&SentinelView) -> &[Instance]| {
            let name = name()?;
            let view = known()?;
            let described = instances(view).iter().map(|instance| view.describe(instance, &name));
            Ok(Reply::Array(described.collect()))
        };

        match &subcommand[..] {
            b"get-master-addr-by-name" | b"get-primary-addr-by-name" => {
                name()?;
                let Some(view) = &view else { return Ok(Reply::NilArray) };
                let AdvertisedNode { host, port, .. } = &view.primary.node;
                Ok(Reply::Array(vec![Reply::bulk(host), Reply::bulk(port.to_string())]))
            }
            b"master" | b"primary" => {
                let name = name()?;
                known().map(|view| view.describe(&view.primary, &name))
            }
            b"replicas" | b"slaves" => describe_all(|view| &view.replicas),
            b"sentinels" => describe_all(|view| &view.sentinels),
            b"ckquorum" => {
                name()?;
                let others = view.iter().flat_map(|view| &view.sentinels);
                let usable = others.filter(|other| !other.is_down()).count() + 1;
                Ok(quorum_reply(usable, kv.ready().ready))
            }
            b"masters" | b"primaries" | b"myid" | b"pending-scripts" if call.args.len() > 2 => {
                Err(arity())
            }
            b"masters" | b"primaries" => {
                let Some(view) = &view else { return Ok(Reply::Array(Vec::new())) };
                let names = self.names.lock();
                let masters = names.iter().map(|name| view.describe(&view.primary, name));
                Ok(Reply::Array(masters.collect()))
            }
            b"myid" => {
                let mut own = self.own_node(kv, endpoint);
                own.port = endpoint.local.port();
                Ok(Reply::bulk(own.id()))
            }
            b"pending-scripts" => Ok(Reply::Array(Vec::new())),
            _ => Err(call.unknown_subcommand()),
        }
    }

    /// `ROLE` at a Sentinel port.
    pub(in crate::resp) fn sentinel_role(&self) -> Reply {
        let names = self.names.lock().iter().map(Reply::bulk).collect();
        Reply::Array(vec![Reply::bulk("sentinel"), Reply::Array(names)])
    }

    /// A line of `INFO sentinel` for each master name.
    pub(in crate::resp) fn master_summaries(
        &self,
        kv: &Coordinator,
        endpoint: &ClientEndpoint,
    ) -> Vec<String> {
        let Some(view) = self.view_at(kv, endpoint) else { return Vec::new() };
        let summary = format!(
            "status={},address={},slaves={},sentinels={}",
            if view.primary.is_down() { "sdown" } else { "ok" },
            view.primary.node.address(),
            view.replicas.len(),
            view.sentinels.len() + 1,
        );
        self.names.lock().iter().map(|name| format!("name={name},{summary}")).collect()
    }

    /// The view for a client; `None` if no primary is known yet.
    pub(super) fn view_at(
        &self,
        kv: &Coordinator,
        endpoint: &ClientEndpoint,
    ) -> Option<SentinelView> {
        if let Some(own) = &self.options.url {
            return self.view(kv, own);
        }

        // A separate coordinator names only itself.
        let node = self.own_node(kv, endpoint);
        let primary = Instance { role: InstanceRole::Primary, node, silence: Duration::ZERO };
        Some(SentinelView { primary, replicas: Vec::new(), sentinels: Vec::new() })
    }

    /// The view of this node, whose URL is `own`. Also records which nodes have gone silent.
    pub(super) fn view(&self, kv: &Coordinator, own: &str) -> Option<SentinelView> {
        let leader = kv.primary()?;
        // A separate replica serves no Redis clients, so no node is better than this one.
        let primary = if node_of(&leader) == &*leader { own } else { node_of(&leader) };

        // Rebuild the map, so that it forgets the nodes that respond again or were removed.
        let nodes = kv.nodes();
        let mut silent_since = self.silent_since.lock();
        let earlier = std::mem::take(&mut *silent_since);
        for node in nodes.iter().filter(|node| !node.is_up && node.url != own) {
            let since = earlier.get(&node.url).copied().unwrap_or_else(Instant::now);
            silent_since.insert(node.url.clone(), since);
        }

        let instance = |role, url: &str| {
            let (host, port) = kv.client_address(url);
            let silence = silent_since.get(url).map(Instant::elapsed);
            let node = AdvertisedNode { host, port, is_up: silence.is_none(), is_own: url == own };
            Instance { role, node, silence: silence.unwrap_or_default() }
        };

        let mut replicas = Vec::new();
        let mut sentinels = Vec::new();
        for url in nodes.iter().map(|node| node.url.as_str()) {
            if url != primary {
                replicas.push(instance(InstanceRole::Replica, url));
            }

            if url != own
                && let Some(port) = kv.sentinel_port(url)
            {
                let mut sentinel = instance(InstanceRole::Sentinel, url);
                sentinel.node.port = port;
                sentinels.push(sentinel);
            }
        }

        Some(SentinelView {
            primary: instance(InstanceRole::Primary, primary),
            replicas,
            sentinels,
        })
    }

    /// The main port of this process.
    fn own_node(&self, kv: &Coordinator, endpoint: &ClientEndpoint) -> AdvertisedNode {
        let (host, port) = match &self.options.url {
            Some(own) => kv.client_address(own),
            None => (endpoint.local.ip().to_canonical().to_string(), self.options.main_port),
        };
        AdvertisedNode { host, port, is_up: true, is_own: true }
    }

    /// Remembers a name of the master for events, and returns it.
    fn learn(&self, name: &[u8]) -> String {
        let name = String::from_utf8_lossy(name).into_owned();
        // With a separator, a client could forge the later fields of an event or of `INFO`.
        let is_separator =
            |letter: char| letter.is_whitespace() || letter.is_control() || ",=".contains(letter);
        let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len()) && !name.contains(is_separator);

        let mut names = self.names.lock();
        if is_valid && names.len() < NAMES_MAX {
            names.insert(name.clone());
        }
        name
    }
}

fn quorum_reply(usable: usize, has_quorum: bool) -> Reply {
    if has_quorum {
        let verdict = "Quorum and failover authorization can be reached";
        Reply::Status(format!("OK {usable} usable Sentinels. {verdict}").into())
    } else {
        Reply::Error(format!("NOQUORUM {usable} usable Sentinels. A shard has no leader"))
    }
}

impl SentinelView {
    /// The fields of an instance, in Sentinel's order.
    fn describe(&self, instance: &Instance, master_name: &str) -> Reply {
        let Instance { role, node, silence } = instance;
        let millis = |time: Duration| time.as_millis().to_string();
        let down = if instance.is_down() { "s_down," } else { "" };
        let link = if instance.is_down() { ",disconnected" } else { "" };

        let mut fields = vec![
            ("name", instance.name(master_name)),
            ("ip", node.host.clone()),
            ("port", node.port.to_string()),
            ("runid", node.id()),
            ("flags", format!("{down}{}{link}", role.name())),
            ("link-pending-commands", "0".into()),
            ("link-refcount", "1".into()),
            ("last-ping-sent", millis(*silence)),
            ("last-ok-ping-reply", millis(*silence)),
            ("last-ping-reply", millis(*silence)),
        ];
        if let Some(down_time) = silence.checked_sub(DOWN_AFTER) {
            fields.push(("s-down-time", millis(down_time)));
        }
        fields.push(("down-after-milliseconds", millis(DOWN_AFTER)));

        if *role != InstanceRole::Sentinel {
            fields.extend([
                ("info-refresh", millis(*silence)),
                ("role-reported", role.name().into()),
                ("role-reported-time", "0".into()),
            ]);
        }
        match role {
            InstanceRole::Primary => fields.extend([
                ("config-epoch", "0".into()),
                ("num-slaves", self.replicas.len().to_string()),
                ("num-other-sentinels", self.sentinels.len().to_string()),
                ("quorum", (self.replicas.len().div_ceil(2) + 1).to_string()),
                ("failover-timeout", "180000".into()),
                ("parallel-syncs", "1".into()),
            ]),
            InstanceRole::Replica => fields.extend([
                ("master-link-down-time", "0".into()),
                ("master-link-status", "ok".into()),
                ("master-host", self.primary.node.host.clone()),
                ("master-port", self.primary.node.port.to_string()),
                ("slave-priority", "100".into()),
                ("slave-repl-offset", "0".into()),
                ("replica-announced", "1".into()),
            ]),
            InstanceRole::Sentinel => fields.extend([
                ("last-hello-message", millis(*silence)),
                ("voted-leader", "?".into()),
                ("voted-leader-epoch", "0".into()),
            ]),
        }

        map(fields.into_iter().map(|(name, value)| (name, Reply::bulk(value))))
    }
}

impl Instance {
    pub(super) fn is_down(&self) -> bool {
        self.silence >= DOWN_AFTER
    }

    pub(super) fn name(&self, master_name: &str) -> String {
        let AdvertisedNode { host, port, .. } = &self.node;
        match self.role {
            InstanceRole::Primary => master_name.into(),
            InstanceRole::Replica if host.contains(':') => format!("[{host}]:{port}"),
            InstanceRole::Replica => self.node.address(),
            InstanceRole::Sentinel => self.node.id(),
        }
    }
}

impl InstanceRole {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Primary => "master",
            Self::Replica => "slave",
            Self::Sentinel => "sentinel",
        }
    }
}
