//! Which process hosts which replicas and coordinators.
//!
//! By default every process is a `sage node`: `node-2` hosts `coordinator-2`, `shard-1-r2`,
//! `shard-2-r2` and so on. With `--coordinators`, each of these servers is a process of its own:
//! first the replicas of the first group, of the second and so on, then the coordinators.

use std::ops::Range;
use std::path::{Path, PathBuf};

use checker::Workload;
use checker::names::group_name;

use crate::cluster::node::{Node, url_of};
use crate::cluster::ports::Ports;
use crate::cluster::process::Launch;
use crate::model::setup::Setup;
use crate::net::router::Host;

/// Small enough that snapshots are taken and logs purged throughout the run.
const LOG_FLAGS: [&str; 4] = ["--snapshot-log-size", "262144", "--keep-log-entries", "500"];

/// The replica of a group in a process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Replica {
    pub(crate) group: usize,
    pub(crate) process: usize,
}

/// The processes of a cluster and their ports. The proxies need the ports before the cluster
/// starts.
#[derive(Debug)]
pub(crate) struct Layout {
    groups: usize,
    /// Replicas of each group.
    replicas: usize,
    /// Whether the processes are `sage node`.
    has_nodes: bool,
    /// Whether each process runs on a [`Host`] of its own.
    is_routed: bool,
    pub(crate) ports: Vec<u16>,
    /// The consecutive cluster ports of each node; empty without `--cluster-ports`.
    pub(crate) cluster_ports: Vec<Vec<u16>>,
    /// The Sentinel port of each process; empty unless the workload has Sentinel clients.
    pub(crate) sentinel_ports: Vec<u16>,
    _held: Ports,
}

impl Layout {
    pub(crate) fn new(setup: &Setup) -> Self {
        let mut held = Ports::hold();
        let separate = |coordinators| setup.groups * setup.replicas + coordinators;
        let count = setup.coordinators.map_or(setup.replicas, separate);
        let with_ports = 0..if setup.cluster_ports { count } else { 0 };
        let with_sentinel = 0..if setup.workload == Workload::Resend { count } else { 0 };

        Self {
            groups: setup.groups.into(),
            replicas: setup.replicas.into(),
            has_nodes: setup.coordinators.is_none(),
            is_routed: setup.is_routed(),
            ports: (0..count).map(|_| held.take()).collect(),
            cluster_ports: with_ports
                .map(|_| (0..setup.groups).map(|_| held.take()).collect())
                .collect(),
            sentinel_ports: with_sentinel.map(|_| held.take()).collect(),
            _held: held,
        }
    }

    /// Whether every process hosts a coordinator and a replica of each group.
    pub(crate) fn has_nodes(&self) -> bool {
        self.has_nodes
    }

    /// The number of groups.
    pub(crate) fn groups(&self) -> usize {
        self.groups
    }

    /// All processes.
    pub(crate) fn all(&self) -> Range<usize> {
        0..self.ports.len()
    }

    /// The processes that host a replica of this group.
    pub(crate) fn group(&self, group: usize) -> Range<usize> {
        if self.has_nodes { self.all() } else { group * self.replicas..(group + 1) * self.replicas }
    }

    /// The processes that host any replica.
    pub(crate) fn replica_hosts(&self) -> Range<usize> {
        0..self.group(self.groups - 1).end
    }

    /// The processes that host a coordinator.
    pub(crate) fn coordinators(&self) -> Range<usize> {
        if self.has_nodes { self.all() } else { self.replica_hosts().end..self.ports.len() }
    }

    /// The processes that host a replica of this group or a coordinator.
    pub(crate) fn group_and_coordinators(&self, group: usize) -> Vec<usize> {
        let group = self.group(group);
        let coordinators = self.coordinators();
        self.all().filter(|at| group.contains(at) || coordinators.contains(at)).collect()
    }

    /// The replicas of a group.
    pub(crate) fn replicas_of(&self, group: usize) -> impl Iterator<Item = Replica> + use<> {
        self.group(group).map(move |process| Replica { group, process })
    }

    /// The replicas that a process hosts.
    pub(crate) fn replicas_in(&self, process: usize) -> impl Iterator<Item = Replica> {
        let groups = (0..self.groups).filter(move |group| self.group(*group).contains(&process));
        groups.map(move |group| Replica { group, process })
    }

    /// The group that a fault of this group's processes or links affects; `None` for all groups.
    pub(crate) fn affected(&self, group: usize) -> Option<usize> {
        (!self.has_nodes).then_some(group)
    }

    /// `shard-1-r2`
    pub(crate) fn replica_name(&self, Replica { group, process }: Replica) -> String {
        format!("{}-r{}", group_name(group), process - self.group(group).start + 1)
    }

    /// `coordinator-2`; `None` if the process hosts no coordinator.
    pub(crate) fn coordinator_name(&self, process: usize) -> Option<String> {
        let number = process.checked_sub(self.coordinators().start)?;
        Some(format!("coordinator-{}", number + 1))
    }

    /// The names of the servers that are down together with a process.
    pub(crate) fn servers_in(&self, process: usize) -> Vec<String> {
        let replicas = self.replicas_in(process).map(|replica| self.replica_name(replica));
        self.coordinator_name(process).into_iter().chain(replicas).collect()
    }

    /// The name of a process, of its log file and of its data directory.
    pub(crate) fn name(&self, process: usize) -> String {
        if self.has_nodes {
            format!("node-{}", process + 1)
        } else {
            self.servers_in(process).concat()
        }
    }

    /// The URL of a replica, given that of its process.
    pub(super) fn replica_url(&self, process: &str, group: usize) -> String {
        if self.has_nodes {
            format!("{process}/shards/{}", group_name(group))
        } else {
            process.into()
        }
    }

    /// The data directory of a replica, given that of its process.
    pub(super) fn replica_data(&self, process: PathBuf, group: usize) -> PathBuf {
        if self.has_nodes { process.join(group_name(group)) } else { process }
    }

    fn url(&self, at: usize) -> String {
        let port = self.ports[at];
        if self.is_routed {
            format!("http://{}:{port}", Host::Server(at).address())
        } else {
            url_of(port)
        }
    }

    /// A process that is not started.
    pub(super) fn process(&self, at: usize, program: &Path, directory: &Path) -> Node {
        let name = self.name(at);
        let port = self.ports[at];
        let url = |at: usize| self.url(at);
        let mut flags = LOG_FLAGS.map(String::from).to_vec();
        let sentinel = self.sentinel_ports.get(at).map(|port| format!("--sentinel-port={port}"));

        if self.has_nodes {
            let join: Vec<String> = self.all().map(url).collect();
            let mut args = vec!["node".into(), "--join".into(), join.join(",")];
            args.extend(["--advertise".into(), url(at)]);
            args.extend(["--shards".into(), self.groups.to_string()]);
            args.extend(["--data".into(), directory.join(&name).display().to_string()]);
            if let Some(ports) = self.cluster_ports.get(at) {
                args.extend(["--redis-cluster-port".into(), ports[0].to_string()]);
            }
            args.extend(sentinel);
            args.extend(flags);

            let mut program = program.to_owned();
            if self.is_routed {
                args.push("--insecure".into());
                args.splice(
                    ..0,
                    [Host::Server(at).nsenter_option(), program.display().to_string()],
                );
                program = "nsenter".into();
            }

            let directory = directory.into();
            let launch = Launch { name, program, args, directory, env: Vec::new() };
            return Node { launch, url: url(at), process: None };
        }

        let Some(Replica { group, .. }) = self.replicas_in(at).next() else {
            let replicas: Vec<String> = self.replica_hosts().map(url).collect();
            let mut coordinator = Node::coordinator(program, directory, &name, port, &replicas);
            coordinator.launch.args.extend(sentinel);
            return coordinator;
        };

        let peers: Vec<String> = self.group(group).filter(|peer| *peer != at).map(url).collect();
        flags.extend(["--id".into(), group_name(group)]);
        Node::shard(program, directory, &name, port, &peers, &flags)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::setup::setup;

    /// For each process: its subcommand, its name, and the servers that are down with it.
    fn processes(coordinators: Option<u16>) -> Vec<String> {
        let setup = Setup { groups: 2, replicas: 2, coordinators, ..setup(Workload::Register) };
        let layout = Layout::new(&setup);
        let describe = |at| {
            let Launch { name, args, .. } =
                layout.process(at, "sage".as_ref(), ".".as_ref()).launch;
            format!("{} {name}: {}", args[0], layout.servers_in(at).join(" "))
        };
        layout.all().map(describe).collect()
    }

    #[test]
    fn a_node_hosts_a_coordinator_and_a_replica_of_each_group() {
        let expected = [
            "node node-1: coordinator-1 shard-1-r1 shard-2-r1",
            "node node-2: coordinator-2 shard-1-r2 shard-2-r2",
        ];
        assert_eq!(processes(None), expected);
    }

    #[test]
    fn with_coordinators_each_server_is_a_process() {
        let expected = [
            "shard shard-1-r1: shard-1-r1",
            "shard shard-1-r2: shard-1-r2",
            "shard shard-2-r1: shard-2-r1",
            "shard shard-2-r2: shard-2-r2",
            "coordinator coordinator-1: coordinator-1",
        ];
        assert_eq!(processes(Some(1)), expected);
    }
}
