//! `sage node`: one process for each machine of a cluster.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::{env, fs, io, slice};

use anyhow::{Context, bail, ensure};
use clap::{Args, value_parser};
use sagedb_base::limits::GROUPS_MAX;
use sagedb_base::logs;
use sagedb_types::url::{host_and_port, is_loopback, path_of};

use crate::cli::args;
use crate::cli::serve::first_start::{self, DataLayout};
use crate::cli::serve::replica_args::ReplicaArgs;
use crate::cli::serve::server_args::{DiscoveryArgs, ServerArgs, ShardingArgs};
use crate::cli::serve::{redis_files, remote_access};
use crate::server::{self, LearnedShards, ReplicaOptions, ServerOptions, ShardNames, with_node};
use crate::store::datadir::check::check;
use crate::store::datadir::marker;

/// Run a node of a cluster: a coordinator, and a replica of each shard
///
/// Start it with the same --join on each machine. Clients can use any node.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: a cluster of three machines; run this on each of them
  sage node --join m1:4000,m2:4000,m3:4000 --data /var/lib/sage \\
    --tls-ca ca.pem --tls-cert own.pem --tls-key own.key --users users.acl
Example: two nodes on one machine
  sage node --join 127.0.0.1:4000,127.0.0.2:4000 --listen 127.0.0.1 --data d1
  sage node --join 127.0.0.1:4000,127.0.0.2:4000 --listen 127.0.0.2 --data d2
Example: three more machines for the cluster of m1; run this on each of them, with its --archive
  sage node --join m4:4000,m5:4000,m6:4000 --into m1:4000 --data /var/lib/sage \\
    --archive s3://backups/sage \\
    --tls-ca ca.pem --tls-cert own.pem --tls-key own.key --users users.acl")]
pub(crate) struct NodeArgs {
    /// All nodes of the cluster, including this one. By default there are no others
    #[arg(long, env = "SAGE_JOIN", value_name = "HOST:PORT,HOST:PORT", value_delimiter = ',')]
    pub(super) join: Vec<String>,
    /// The URL or HOST:PORT at which others reach this node. By default the one in --join that
    /// belongs to this machine
    #[arg(long, env = "SAGE_ADVERTISE", value_name = "URL")]
    advertise: Option<String>,
    /// The address that Sentinel and Redis Cluster clients are told, if they can't reach that of
    /// --advertise. Cluster ports and the Sentinel port keep their numbers
    #[arg(long, env = "SAGE_REDIS_ANNOUNCE", value_name = "HOST:PORT")]
    redis_announce: Option<String>,
    /// The port to listen on. By default the one in --advertise
    #[arg(long, env = "SAGE_PORT", value_parser = value_parser!(u16).range(1..))]
    pub(super) port: Option<u16>,
    /// The number of shards, the same for all nodes. Several shards use more cores, but make
    /// transactions slower. Consider --colocate now, because rules can be added only while there is
    /// one shard. A higher number later brings new shards for `sage ring add`. An empty
    /// node also gets all shards of the nodes in --join
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=GROUPS_MAX as i64))]
    shards: u32,
    /// A node of an existing cluster. The shards of the new nodes join its ring, so give them its
    /// --archive, too
    #[arg(long, value_name = "HOST:PORT", requires = "join")]
    into: Option<String>,
    #[command(flatten)]
    pub(super) replica: ReplicaArgs,
    #[command(flatten)]
    pub(crate) server: ServerArgs,
    #[command(flatten)]
    advertising: DiscoveryArgs,
    #[command(flatten)]
    sharding: ShardingArgs,
}

impl NodeArgs {
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        logs::set_slow_request(self.server.slow.slow_request);
        let options = self.options()?;
        let replicas = options.replicas.clone();

        let Err(error) = server::run(vec![options], None).await else {
            return Ok(ExitCode::SUCCESS);
        };
        let LearnedShards(learned) = error.downcast()?;
        remove_guesses(&replicas, &learned).context("can't remove an unused replica")?;

        // A new image of the process has none of the old one's ports, threads and global state.
        logs::flush();
        let error = Command::new(env::current_exe()?).args(env::args_os().skip(1)).exec();
        Err(error).context("can't restart; start this node again")
    }

    pub(super) fn options(mut self) -> anyhow::Result<ServerOptions> {
        let scheme = self.server.scheme();
        let with_scheme = |text: &String| args::with_scheme(scheme, text);
        let join = args::urls("--join", &self.join.iter().map(with_scheme).collect::<Vec<_>>())?;
        let own = match &self.advertise {
            Some(own) => args::url("--advertise", &with_scheme(own))?,
            None if join.is_empty() => self.server.url(self.port.unwrap_or(4000)),
            None => find_own(&join, self.server.listen)?,
        };
        ensure!(path_of(&own).is_empty(), "{own} has a path; a node is HOST:PORT");

        let (host, port) = host_and_port(&own);
        let listen = match host.parse() {
            Ok(address) => address,
            // With a password or --insecure, `localhost` may be the mapped port of a container.
            Err(_) if is_loopback(host) && !self.server.may_serve_network()? => {
                IpAddr::V4(Ipv4Addr::LOCALHOST)
            }
            // A name may have other addresses here than elsewhere. `::` includes those of IPv4.
            Err(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        self.server.listen.get_or_insert(listen);

        let shards =
            ShardNames::of_node(&self.replica.data, &own, &join, self.shards, self.into.is_some());
        let mut node = self.replica.options("--join", own, join, shards.count())?;
        node.cluster_port = self.sharding.first_port(shards.count())?;
        if let Some(given) = self.redis_announce.as_ref().filter(|given| !given.is_empty()) {
            let url = args::url("--redis-announce", &with_scheme(given))?;
            ensure!(path_of(&url).is_empty(), "--redis-announce has a path; expected HOST:PORT");
            node.announced = Some(url);
        }
        node.zone.clone_from(&self.server.zone);

        let into =
            self.into.as_ref().map(|into| args::url("--into", &with_scheme(into))).transpose()?;
        if !node.peers.is_empty() || into.is_some() {
            remote_access::check(&self.server, port, &node, &node.data.join("shard-1"))?;
            self.server.check_peer_access()?;
        }

        let urls = node.peers.iter().chain([&node.url]).chain(&into).collect::<Vec<_>>();
        let server = self.server.options(self.port.unwrap_or(port), &urls, node.max_memory)?;
        let server =
            ServerOptions { advertising: self.sharding.advertising(&self.advertising), ..server };
        let server = with_node(server, &node, &shards, into.as_ref(), self.sharding.colocate);

        // Refuse to start without data that an earlier start had, or that Redis has left here.
        first_start::check(&node.data, DataLayout::Node, &server.replicas)?;
        let flags = format!("--shards {} and --into", self.shards);
        check_data(&flags, slice::from_ref(&node.data), &server.replicas)?;
        check_lost(&server.replicas)?;
        redis_files::check_node(&node.data, &server.replicas)?;
        let save_path = std::path::absolute(node.data.join(redis_files::RDB_NAME))?;
        Ok(ServerOptions { save_path: Some(save_path), ..server })
    }
}

/// Removes the replicas that a node has started under other names than it has `learned`. One with
/// entries stays, so that the next start reports it.
fn remove_guesses(replicas: &[ReplicaOptions], learned: &ShardNames) -> io::Result<()> {
    let is_learned =
        |replica: &ReplicaOptions| learned.all().any(|name| name == replica.default_name);
    for replica in replicas.iter().filter(|replica| !is_learned(replica)) {
        if replica.data.join("wal").exists() && has_entries(&replica.data) {
            continue;
        }

        // Without its marker, the directory doesn't look lost.
        if let Some(marker) = replica.marker.as_ref().filter(|marker| marker.exists()) {
            fs::remove_file(marker)?;
        }
        if replica.data.exists() {
            fs::remove_dir_all(&replica.data)?;
        }
    }
    Ok(())
}

/// Checks that none of these nodes' directories has data of other replicas than those that start.
/// `flags` decide which ones do.
pub(crate) fn check_data(
    flags: &str,
    nodes: &[PathBuf],
    replicas: &[ReplicaOptions],
) -> anyhow::Result<()> {
    let entries = nodes.iter().filter_map(|node| fs::read_dir(node).ok()).flatten().flatten();
    let with_data = entries.map(|entry| entry.path()).filter(|path| path.join("wal").exists());
    let left_out = with_data.filter(|path| replicas.iter().all(|replica| replica.data != *path));
    let left_out = left_out.filter(|path| has_entries(path));
    let mut left_out: Vec<String> = left_out.map(|path| path.display().to_string()).collect();
    left_out.sort();

    // The name of a group's directory ends with its number.
    let number = |path: &str| path.rsplit('-').next()?.parse::<u32>().ok();
    let started = replicas.iter().filter_map(|replica| number(replica.data.to_str()?)).max();
    let needed =
        left_out.iter().filter_map(|path| number(path)).max().filter(|n| Some(*n) > started);
    let needed = needed.map_or_else(String::new, |groups| format!(" (--shards {groups})"));
    ensure!(
        left_out.is_empty(),
        "{flags} leave out {}: start with the values that this data had{needed}, or move away the \
         directories of replicas that were never used",
        left_out.join(", ")
    );
    Ok(())
}

/// Whether a stopped replica may have log entries. One that has never joined its group has none.
pub(super) fn has_entries(replica: &Path) -> bool {
    check(replica).map_or(true, |report| report.log.last.is_some() || !report.snapshots.is_empty())
}

/// Checks that no group of this process would start empty because all its directories are gone. A
/// replica whose group has other members gets its data from them.
pub(crate) fn check_lost(replicas: &[ReplicaOptions]) -> anyhow::Result<()> {
    let lost = replicas.iter().filter_map(|replica| {
        let marker = replica.marker.as_ref()?;
        marker::is_lost(marker, &replica.data).then_some((replica, marker))
    });
    let lost: Vec<_> = lost.collect();

    for (replica, marker) in &lost {
        let data = replica.data.display();
        let is_lost = |url: &String| lost.iter().any(|(other, _)| other.url == *url);
        ensure!(
            !replica.peers.iter().all(is_lost),
            "the data in {data} is gone, and this command names no other replica that has it: put \
             it back, name the shard's other members with --join, or restore a backup into a new \
             --data; if the shard had no keys, or to start without them, delete {}",
            marker.display()
        );
        tracing::warn!(%data, "the data of this replica is gone; it needs a copy from the others");
    }
    Ok(())
}

/// The node that has an address of this machine, or the address to listen on.
fn find_own(join: &[String], listen: Option<IpAddr>) -> anyhow::Result<String> {
    let is_own = |address: IpAddr| match listen {
        Some(listen) if !listen.is_unspecified() => address == listen,
        _ => UdpSocket::bind((address, 0)).is_ok(),
    };

    let mut unknown = None;
    let mut own = Vec::new();
    for url in join {
        match host_and_port(url).to_socket_addrs() {
            Ok(mut addresses) => {
                if addresses.any(|address| is_own(address.ip())) {
                    own.push(url);
                }
            }
            Err(error) => {
                unknown.get_or_insert(format!("can't look up {}: {error}", host_and_port(url).0));
            }
        }
    }

    match own[..] {
        [own] => Ok(own.clone()),
        [] => bail!(
            "{}; name this node with --advertise",
            unknown.unwrap_or_else(|| "--join names no address of this machine".into())
        ),
        [one, other, ..] => bail!(
            "{one} and {other} are both on this machine; say which one this is with --advertise or \
             --listen"
        ),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, CliCommand};

    fn node(flags: &str) -> Result<ServerOptions, String> {
        // The options depend on existing data, and a developer may have some in `./data`.
        let empty = tempfile::tempdir().expect("a directory");
        let data = format!("--data={}", empty.path().display());

        let line = ["sage", "node", &data].into_iter().chain(flags.split_whitespace());
        let cli = Cli::try_parse_from(line).map_err(|error| error.to_string())?;
        let CliCommand::Node(args) = cli.command else { panic!("not a node") };
        args.options().map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn every_node_takes_the_same_list() {
        let join = "--join 127.0.0.1:4000,127.0.0.2:4000,198.51.100.1:4000";
        let second = node(&format!("{join} --listen 127.0.0.2 --shards 2")).expect("valid flags");
        assert_eq!((second.port, second.listen.to_string()), (4000, "127.0.0.2".into()));
        let urls: Vec<_> = second.replicas.iter().map(|replica| &*replica.url).collect();
        let expected =
            ["http://127.0.0.2:4000/shards/shard-1", "http://127.0.0.2:4000/shards/shard-2"];
        assert_eq!(urls, expected);
        let peers = &second.replicas[1].peers;
        let expected =
            ["http://127.0.0.1:4000/shards/shard-2", "http://198.51.100.1:4000/shards/shard-2"];
        assert_eq!(*peers, expected);
        assert_eq!(second.coordinator.expect("a coordinator").shards.len(), 6);

        let found = node("--join 198.51.100.1:4000,127.0.0.1:4001").expect("one is here");
        assert_eq!((found.port, found.listen.is_loopback()), (4001, true));
        let named = node("--advertise m1:4000 --insecure").expect("valid flags");
        assert_eq!(named.listen, Ipv6Addr::UNSPECIFIED, "the addresses of both families");
        assert_eq!(node("").expect("a node alone").replicas[0].peers, Vec::<String>::new());
    }

    #[test]
    fn a_node_that_does_not_know_itself_is_refused() {
        for (flags, reason) in [
            ("--join 127.0.0.1:4000,127.0.0.2:4000", "say which one this is"),
            ("--join 198.51.100.1:4000,198.51.100.2:4000", "no address of this machine"),
            ("--join m1", "no port"),
            ("--redis-announce m1", "--redis-announce"),
            ("--join m1:4000 --advertise m1:4000", "--users"),
            ("--join m1:4000,m2:4000 --advertise m1:4000 --quorum 3", "with --join it has 2"),
        ] {
            let error = node(flags).expect_err(flags);
            assert!(error.contains(reason), "{flags}: {error}");
        }
    }
}
