//! `sage dev`, a cluster in one process, and `sage shard` and `coordinator`, the parts of a node.

mod access_args;
mod first_start;
pub(super) mod node;
mod redis_files;
pub(super) mod redis_server;
mod remote_access;
pub(super) mod replica_args;
pub(super) mod server_args;

use std::path::PathBuf;
use std::process::ExitCode;
use std::slice;

use anyhow::{bail, ensure};
use clap::{Args, value_parser};
use sagedb_base::limits::{GROUPS_MAX, MEMBERS_MAX, VNODES_MAX};
use sagedb_base::logs;
use sagedb_cli::output::print_line;
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::units::parse_bytes;

use crate::cli::args;
use crate::cli::offline::archive::ArchivingArgs;
use crate::cli::serve::access_args::AccessArgs;
use crate::cli::serve::first_start::DataLayout;
use crate::cli::serve::node::{check_data, check_lost, has_entries};
use crate::cli::serve::replica_args::ReplicaArgs;
use crate::cli::serve::server_args::{DiscoveryArgs, ServerArgs, ShardingArgs, SlowRequestArgs};
use crate::server::{
    self, AdvertisingOptions, CoordinatorOptions, ReplicaOptions, ServerOptions, ShardNames,
    with_node,
};
use crate::store::datadir::marker;

/// Run a whole cluster in one process, with durable data
#[derive(Args, Debug)]
#[command(after_help = "\
Example: start one shard of three replicas, then store and read a value
  sage dev
  curl -X PUT 'http://127.0.0.1:4000/kv?key=greeting' -d hello
  curl 'http://127.0.0.1:4000/kv?key=greeting'
  redis-cli -p 4000 get greeting
Example: three shards, and which of them has a key
  sage dev --shards 3 --data sage-data-3
  curl 'http://127.0.0.1:4000/route?key=greeting'")]
pub(super) struct DevArgs {
    /// The number of shards. With several, consider --colocate now: rules can be added only while
    /// there is one shard
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=GROUPS_MAX as i64))]
    shards: u32,
    /// The number of nodes, each with a replica of every shard
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = value_parser!(u16).range(1..=MEMBERS_MAX as i64))]
    nodes: u16,
    /// The port of the first node. The others have the next ports
    #[arg(long, env = "SAGE_PORT", default_value_t = 4000, value_parser = value_parser!(u16).range(1..))]
    port: u16,
    /// The data directory. It is created if it does not exist
    #[arg(long, env = "SAGE_DATA", value_name = "DIR", default_value = "./sage-data")]
    data: PathBuf,
    /// The memory limit of all nodes together; 0 for none. By default half of the memory
    #[arg(long, env = "SAGE_MAX_MEMORY", value_name = "SIZE", value_parser = parse_bytes)]
    max_memory: Option<u64>,
    /// The number of worker threads of all nodes together. By default the number of CPUs
    #[arg(long, env = "SAGE_THREADS", value_name = "N", value_parser = value_parser!(u16).range(1..=args::THREADS_MAX))]
    pub(super) threads: Option<u16>,
    #[command(flatten)]
    policy: args::MemoryPolicyArgs,
    #[command(flatten)]
    events: args::KeyspaceEventArgs,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    slow: SlowRequestArgs,
    #[command(flatten)]
    advertising: DiscoveryArgs,
    #[command(flatten)]
    sharding: ShardingArgs,
    #[command(flatten)]
    archiving: ArchivingArgs,
}

impl DevArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        logs::set_slow_request(self.slow.slow_request);
        let nodes = self.options()?;
        let url = |node: &ServerOptions| format!("http://{}:{}", node.listen, node.port);
        let urls: Vec<String> = nodes.iter().map(url).collect();
        let needs_login = nodes.iter().any(|node| node.access.requires_password());
        server::run(nodes, Some(Box::new(move || greet(&urls, needs_login)))).await?;
        Ok(ExitCode::SUCCESS)
    }

    /// The nodes, which differ in their ports and directories.
    fn options(self) -> anyhow::Result<Vec<ServerOptions>> {
        ensure!(!self.data.as_os_str().is_empty(), "--data must name a directory");
        let access = self.access.options()?;
        let archive = self.archiving.options()?;
        let Self { shards, nodes, port, data, max_memory, policy, advertising, sharding, .. } =
            self;

        let Some(last) = port.checked_add(nodes - 1) else {
            bail!("--port {port} is too high for {nodes} nodes");
        };
        if let Some(first) = advertising.sentinel_port {
            let fits = first.checked_add(nodes - 1).is_some();
            ensure!(fits, "--sentinel-port {first} is too high for {nodes} nodes");
        }

        let max_memory = args::max_memory(max_memory)?;
        let memory_policy = policy.with(max_memory)?;
        let max_value_bytes =
            args::max_value_bytes(None, max_memory.map(|max| max / u64::from(nodes)))?;
        let defaults = ReplicaOptions::sharing(max_memory, shards * u32::from(nodes));

        let url = |port| format!("http://127.0.0.1:{port}");
        let first_port = sharding.first_port(shards * u32::from(nodes))?;
        let mut cluster_ports =
            first_port.into_iter().flat_map(|first| first..=u16::MAX).step_by(shards as usize);
        let node = |(number, own): (usize, u16)| {
            let replica = ReplicaOptions {
                data: data.join(format!("node-{number}")),
                url: url(own),
                peers: (port..=last).filter(|other| *other != own).map(url).collect(),
                cluster_port: cluster_ports.next(),
                // All nodes are here, so they move together.
                moved: true,
                memory_policy,
                keyspace_events: self.events.notify_keyspace_events.clone(),
                archive: archive.clone(),
                ..defaults.clone()
            };

            let sentinel_port = advertising.sentinel_port.map(|first| first + (own - port));
            let server = ServerOptions {
                port: own,
                access: access.clone(),
                max_value_bytes,
                advertising: AdvertisingOptions {
                    sentinel_port,
                    ..sharding.advertising(&advertising)
                },
                ..ServerOptions::default()
            };
            let names = ShardNames::first(shards);
            let mut server = with_node(server, &replica, &names, None, sharding.colocate.clone());
            // All nodes are in this process, and have the same flags.
            server.learner = None;

            // The directory of a whole node may get lost, too.
            for replica in &mut server.replicas {
                let name = format!("node-{number}-{}", replica.default_name);
                replica.marker = Some(marker::path(&data, &name));
            }
            server
        };
        let servers: Vec<ServerOptions> = (1..).zip(port..=last).map(node).collect();

        // Refuse to start without data that an earlier start had, or that Redis has left here.
        let entries = std::fs::read_dir(&data).into_iter().flatten().flatten();
        let directories: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
        let replicas: Vec<_> = servers.iter().flat_map(|server| server.replicas.clone()).collect();
        first_start::check(&data, DataLayout::Dev, &replicas)?;
        check_no_new_shards(&servers[0].replicas)?;
        check_data(&format!("--shards {shards} and --nodes {nodes}"), &directories, &replicas)?;
        check_lost(&replicas)?;
        redis_files::check(&data, &replicas)?;
        Ok(servers)
    }
}

/// Checks that `sage dev` adds no shards to existing data, given the replicas of its first node.
/// They would get no keys, but every later start would need them.
fn check_no_new_shards(replicas: &[ReplicaOptions]) -> anyhow::Result<()> {
    let Some(last) = replicas.iter().rposition(first_start::has_existed) else { return Ok(()) };
    let existing = last + 1;

    // A first start may have been interrupted before it had created all replicas.
    ensure!(
        existing == replicas.len() || !has_entries(&replicas[last].data),
        "--shards {} can't change existing data; start with --shards {existing}, or with another \
         --data",
        replicas.len()
    );
    Ok(())
}

/// Prints the addresses of all nodes and a first request.
fn greet(urls: &[String], needs_login: bool) {
    let (url, others) = urls.split_first().expect("there is at least one node");
    let port = url.rsplit(':').next().unwrap_or_default();
    let others = match others {
        [] => String::new(),
        others => format!("The other nodes: {}\n", others.join("  ")),
    };
    let login = if needs_login {
        "To log in, add `-u :PASSWORD` to curl, and `-a PASSWORD` to redis-cli.\n"
    } else {
        ""
    };

    let text = format!(
        "SageDB is ready at {url}\n{others}Open {url} in a browser, or try it in another \
         terminal:\n  curl -X PUT '{url}/kv?key=greeting' -d hello\n  curl \
         '{url}/kv?key=greeting'\nor as Redis:\n  redis-cli -p {port} get greeting\n{login}Ctrl-C \
         stops it; the data stays.",
    );
    if let Err(error) = print_line(&text) {
        tracing::warn!(%error, "can't print the addresses of the cluster");
    }
}

/// Run a coordinator, which routes requests to the shards
///
/// Any number of coordinators may run side by side.
#[derive(Args, Debug)]
#[command(after_help = "\
Example: three shards with one replica each
  sage coordinator --port 4000 --vnodes 100 \\
    --shards http://127.0.0.1:4101,http://127.0.0.1:4102,http://127.0.0.1:4103")]
pub(super) struct CoordinatorArgs {
    /// The port to listen on; 0 for any free port
    #[arg(long, env = "SAGE_PORT", default_value_t = 4000)]
    port: u16,
    /// At least one replica of each shard. With several of a shard, the coordinator can start while
    /// some of them are down
    #[arg(
        long,
        env = "SAGE_SHARDS",
        value_name = "URL,URL",
        value_delimiter = ',',
        required = true
    )]
    shards: Vec<String>,
    /// The virtual nodes of each shard in a new ring, 100 by default. An existing ring keeps its
    /// number
    #[arg(long, env = "SAGE_VNODES", value_name = "N", value_parser = value_parser!(u32).range(1..=i64::from(VNODES_MAX)))]
    vnodes: Option<u32>,
    #[command(flatten)]
    pub(super) server: ServerArgs,
    #[command(flatten)]
    advertising: DiscoveryArgs,
}

impl CoordinatorArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        logs::set_slow_request(self.server.slow.slow_request);
        server::run(vec![self.options()?], None).await?;
        Ok(ExitCode::SUCCESS)
    }

    fn options(self) -> anyhow::Result<ServerOptions> {
        let shards = args::urls("--shards", &self.shards)?;
        ensure!(!shards.is_empty(), "--shards must name a replica of at least one shard");
        let most = GROUPS_MAX * MEMBERS_MAX;
        ensure!(shards.len() <= most, "--shards lists more than {most} URLs");
        self.server.check_peer_access()?;

        // It doesn't know the memory of its shards.
        let server = self.server.options(self.port, &shards.iter().collect::<Vec<_>>(), Some(0))?;
        let coordinator = Some(CoordinatorOptions {
            shards,
            partitioner: self.vnodes.map(|vnodes| Partitioner::Sha256 { vnodes }),
            zone: self.server.zone,
            joining: Vec::new(),
            into: None,
            only_joins: false,
            max_memory: None,
        });
        Ok(ServerOptions { coordinator, advertising: self.advertising.options(), ..server })
    }
}

/// Run one replica of a shard
#[derive(Args, Debug)]
#[command(after_help = "\
Example: a shard of three replicas on one machine
  sage shard --port 4101 --data d1 --quorum 2 \\
    --replicas http://127.0.0.1:4102,http://127.0.0.1:4103
  sage shard --port 4102 --data d2 --quorum 2 \\
    --replicas http://127.0.0.1:4101,http://127.0.0.1:4103
  sage shard --port 4103 --data d3 --quorum 2 \\
    --replicas http://127.0.0.1:4101,http://127.0.0.1:4102")]
pub(super) struct ShardArgs {
    /// The port to listen on
    #[arg(long, env = "SAGE_PORT", default_value_t = 4101, value_parser = value_parser!(u16).range(1..))]
    port: u16,
    /// The URL at which other servers reach this replica. By default the address of --listen, or
    /// 127.0.0.1 if it listens on all addresses
    #[arg(long, env = "SAGE_ADVERTISE", value_name = "URL")]
    advertise: Option<String>,
    /// The other replicas of the shard. The list may include this replica, and is empty for a shard
    /// of one
    #[arg(long, env = "SAGE_REPLICAS", value_name = "URL,URL", value_delimiter = ',')]
    replicas: Vec<String>,
    /// The name of the shard. By default `shard-` and the port of the replica that forms the shard
    #[arg(long, env = "SAGE_ID", value_name = "NAME", value_parser = args::name)]
    id: Option<String>,
    #[command(flatten)]
    replica: ReplicaArgs,
    #[command(flatten)]
    pub(super) server: ServerArgs,
}

impl ShardArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        logs::set_slow_request(self.server.slow.slow_request);
        server::run(vec![self.options()?], None).await?;
        Ok(ExitCode::SUCCESS)
    }

    fn options(self) -> anyhow::Result<ServerOptions> {
        let advertise = match &self.advertise {
            Some(url) => args::url("--advertise", &args::with_scheme(self.server.scheme(), url))?,
            None => self.server.url(self.port),
        };
        let replicas = args::urls("--replicas", &self.replicas)?;
        let replica = self.replica.options("--replicas", advertise, replicas, 1)?;
        remote_access::check(&self.server, self.port, &replica, &replica.data)?;
        if !replica.peers.is_empty() {
            self.server.check_peer_access()?;
        }

        let urls = replica.peers.iter().chain([&replica.url]).collect::<Vec<_>>();
        let server = self.server.options(self.port, &urls, replica.max_memory)?;
        let replica = ReplicaOptions {
            name: self.id,
            zone: self.server.zone,
            default_name: format!("shard-{}", self.port),
            ..replica
        };

        first_start::check(&replica.data, DataLayout::Shard, slice::from_ref(&replica))?;
        redis_files::check(&replica.data, slice::from_ref(&replica))?;
        Ok(ServerOptions { replicas: vec![replica], ..server })
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use clap::Parser;

    use crate::cli::{Cli, CliCommand};

    use super::*;

    fn parse(line: &str) -> Result<CliCommand, String> {
        let args = ["sage"].into_iter().chain(line.split(' ').filter(|word| !word.is_empty()));
        let cli = Cli::try_parse_from(args).map_err(|error| error.to_string())?;
        Ok(cli.command)
    }

    fn dev(flags: &str) -> Result<Vec<ServerOptions>, String> {
        let CliCommand::Dev(mut args) = parse(&format!("dev {flags}"))? else { panic!("not dev") };

        // The options depend on existing data, and the README's first command leaves some here.
        let empty = tempfile::tempdir().expect("a directory");
        args.data = empty.path().join(&args.data);
        args.options().map_err(|error| format!("{error:#}"))
    }

    fn coordinator(flags: &str) -> Result<ServerOptions, String> {
        let command = parse(&format!("coordinator {flags}"))?;
        let CliCommand::Coordinator(args) = command else { panic!("not a coordinator") };
        args.options().map_err(|error| format!("{error:#}"))
    }

    fn shard(flags: &str) -> Result<ServerOptions, String> {
        let CliCommand::Shard(mut args) = parse(&format!("shard {flags}"))? else {
            panic!("not a shard")
        };

        // A developer may have the data of a node in `./data`.
        let empty = tempfile::tempdir().expect("a directory");
        args.replica.data = empty.path().join(&args.replica.data);
        args.options().map_err(|error| format!("{error:#}"))
    }

    #[track_caller]
    fn refuses<T: Debug>(parse: fn(&str) -> Result<T, String>, cases: &[(&str, &str)]) {
        for (flags, sentence) in cases {
            let error = parse(flags).expect_err(flags);
            assert!(error.contains(sentence), "{flags}: {error}");
        }
    }

    #[test]
    fn a_cluster_needs_no_flags() {
        let nodes = dev("").expect("valid flags");
        let ports: Vec<u16> = nodes.iter().map(|node| node.port).collect();
        assert_eq!(ports, [4000, 4001, 4002]);
        let replicas = &nodes[1].replicas;
        let max_memory = args::max_memory(None).expect("valid");
        assert_eq!((replicas.len(), replicas[0].max_memory), (1, max_memory));
        assert!(replicas[0].data.ends_with("sage-data/node-2/shard-1"), "{replicas:?}");
        let alone = dev("--max-memory 64MiB --port 65535 --nodes 1").expect("the last port");
        assert_eq!(alone[0].replicas[0].max_memory, Some(64 << 20));
    }

    #[test]
    fn a_coordinator_needs_shards_and_nothing_else() {
        let options = coordinator("--shards http://a:1,http://b:2/").expect("valid flags");
        let coordinator = options.coordinator.expect("a coordinator");
        assert_eq!((options.port, coordinator.partitioner), (4000, None));
        assert_eq!(coordinator.shards, ["http://a:1", "http://b:2"]);
    }

    #[test]
    fn a_replica_alone_needs_no_flags() {
        let options = shard("").expect("valid flags");
        assert_eq!(options.port, 4101);
        let [replica] = &options.replicas[..] else { panic!("{options:?}") };
        assert!(replica.data.ends_with("data") && replica.quorum == 1, "{replica:?}");
        assert!(replica.peers.is_empty(), "{replica:?}");
    }

    #[test]
    fn a_member_of_three_lists_the_others() {
        let three = shard("--port 4102 --quorum 3 --replicas http://a:1/,http://B:2 --id eu-1");
        let three = three.expect("valid flags");
        assert_eq!(three.replicas[0].peers, ["http://a:1", "http://b:2"]);
        assert_eq!(
            (three.replicas[0].quorum, three.replicas[0].name.as_deref()),
            (3, Some("eu-1"))
        );
        let same = shard("--replicas http://127.0.0.1:4101,http://a:1,http://b:2");
        assert_eq!(
            same.expect("valid flags").replicas[0].peers,
            three.replicas[0].peers,
            "all may use one list"
        );
    }

    #[test]
    fn what_it_advertises_can_be_reached() {
        let advertise = |flags| {
            shard(&format!("--insecure {flags}")).expect("valid flags").replicas[0].url.clone()
        };
        assert_eq!(advertise("--port 5000 --listen 0.0.0.0"), "http://127.0.0.1:5000");
        assert_eq!(advertise("--listen 10.0.0.7"), "http://10.0.0.7:4101");
        assert_eq!(advertise("--listen ::1"), "http://[::1]:4101");
        assert_eq!(advertise("--advertise http://Node:80/"), "http://node:80");
    }

    #[test]
    fn what_can_not_work_is_refused_with_a_sentence() {
        refuses(
            dev,
            &[
                ("--shards 1025", "--shards"),
                ("--nodes 16", "--nodes"),
                ("--port 0", "--port"),
                ("--port 65535", "too high for 3 nodes"),
                ("--data=", "--data"),
                ("--max-memory 1", "--max-memory"),
            ],
        );
        refuses(
            coordinator,
            &[
                ("", "--shards"),
                ("--shards=", "at least one shard"),
                ("--shards a:1", "not an http URL"),
                ("--shards http://a:1,", "--shards: "),
                ("--shards http://a:1 --vnodes 0", "0 is not in 1..=4096"),
            ],
        );
        let replicas = (1..=15).map(|port| format!("http://a:{port}")).collect::<Vec<_>>();
        refuses(
            shard,
            &[
                ("--port 0", "0 is not in 1..=65535"),
                ("--listen localhost", "invalid IP address"),
                ("--quorum 0", "--quorum must be at least 1"),
                ("--quorum 2", "--quorum 2 is more than the shard has: with --replicas it has 1"),
                ("--quorum 4 --replicas http://a:1,http://b:1", "it has 3"),
                ("--quorum 2 --replicas http://127.0.0.1:4101", "it has 1"),
                (&format!("--replicas {}", replicas.join(",")), "a shard of 16; at most 15"),
                ("--replicas http://a:1,http://a:1/", "lists http://a:1 twice"),
                ("--replicas https://a:1", "https://a:1 needs --tls-cert"),
                ("--proxy socks5://a:1", "--proxy: socks5://a:1 is not an http URL"),
                ("--id a/b", "a name has"),
                ("--max-value-size 65MiB", "--max-value-size must be"),
                ("--max-value-size x", "not a size"),
                ("--heartbeat 5ms", "--heartbeat must be at least 10ms"),
                ("--heartbeat 100", "not a duration"),
                ("--heartbeat 200ms", "at least three times --heartbeat"),
                ("--election-timeout-min 1s", "--election-timeout-max must be more"),
                ("--election-timeout-max 61s", "must be at most 60s"),
                ("--snapshot-log-size 1KiB", "--snapshot-log-size must be at least"),
                ("--max-memory 1023KiB", "--max-memory must be at least 1 MiB, or 0 for no limit"),
                ("--threads 0", "0 is not in 1..=1024"),
                ("--unknown", "unexpected argument"),
            ],
        );
    }
}
