//! The options that decide what happens in a run, and with which it can be run again.

use std::collections::BTreeSet;
use std::time::Duration;

use checker::Workload;
use checker::names::name_of;
use clap::{Args, ValueEnum, value_parser};
use sagedb_client::types::units::parse_duration;
use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Nemesis {
    /// Kill the leader, any replica, a majority, or all replicas with SIGKILL.
    Kill,
    /// Stop a replica with SIGSTOP for longer than an election takes.
    Pause,
    /// Cut links: in halves, around the leader, around a bridge, one way, or at random.
    Partition,
    /// Delay or throttle links.
    Slow,
    /// Kill or pause the processes of coordinators.
    Coordinator,
    /// Restart the replicas of a group one by one, as an upgrade does.
    Restart,
    /// Delete the disk of a node or of a replica.
    Wipe,
    /// Corrupt bytes on the disk of a stopped replica.
    Corrupt,
    /// Step the clock of a replica, or let it run fast or slow (needs libfaketime).
    Clock,
    /// Remove nodes or replicas and add them again, or let another replica lead.
    Members,
    /// Move all keys out of a group, and back.
    Grow,
    /// All of the above.
    Mix,
    /// Upgrade the servers one by one (see `--old-sage`), roll one back and forward, and finalize.
    Upgrade,
    /// Delete the files of running replicas, and then stop them all.
    DeleteFiles,
    /// Start a follower from an older copy of its disk.
    RollBack,
    /// Freeze and kill a node that has blocked workers, while jobs arrive.
    DeadWorkers,
    /// Write large values until the servers refuse writes.
    FullMemory,
    /// Fill one disk or all (needs the right to mount, as under `unshare -rm`).
    FullDisk,
    /// Ask for large replies without reading them, until the server disconnects such clients.
    SlowReaders,
    /// Put up to 300 ms of round trip between each two processes.
    Distance,
    /// Let DNS hang, or deny that names exist (needs `unshare` and `ip`). Combine it with `kill`.
    Dns,
    /// Drop the packets above 1,400 bytes from a leader, as with a wrong MTU.
    LargePackets,
    /// Delay each sync of one, several or all processes by up to 1 s (needs `cc`).
    SlowDisks,
    /// Limit one, several or all processes to a few Mbit/s (needs `unshare`, `ip` and `tc`).
    ThinLinks,
    /// Run imports, large values and slow scripts beside the workload `resend`.
    BusyNeighbors,
    /// Let all disks hang for longer than the clients of `hot-keys` wait (needs `cc`).
    HungDisks,
    /// Break nothing.
    None,
}

impl Nemesis {
    /// Whether its faults are lasting conditions of the network, under which a cluster must serve.
    pub(crate) fn is_condition(self) -> bool {
        matches!(self, Self::Distance | Self::Dns | Self::LargePackets)
    }

    /// Whether it can strike a setup. Behind a router, its faults must need no proxies, and strike
    /// one at a time.
    fn suits(self, setup: &Setup) -> bool {
        match self {
            Self::None => true,
            Self::BusyNeighbors => setup.workload == Workload::Resend,
            Self::HungDisks => setup.workload == Workload::HotKeys,
            Self::SlowDisks | Self::ThinLinks => setup.workload != Workload::HotKeys,
            _ => !setup.is_routed() || (self < Self::Mix && self != Self::Slow),
        }
    }
}

/// The victims of faults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Target {
    /// Any replica, preferably the leader.
    Any,
    /// Only leaders.
    Leader,
    /// All replicas at the same moment (`kill` only; otherwise as `any`).
    All,
}

/// How a Redis client makes a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Method {
    /// MULTI and EXEC, without conditions.
    Multi,
    /// WATCH and reads, then MULTI and EXEC.
    Watch,
    /// A script that declares no keys.
    Script,
    /// `POST /multi-exec` with an idempotency key, sent again to other nodes.
    Http,
}

#[derive(Clone, PartialEq, Eq, Debug, Args, Serialize, Deserialize)]
pub(crate) struct Setup {
    /// What the clients do.
    #[arg(long, value_enum, default_value = "register")]
    pub(crate) workload: Workload,
    /// Runs `bank` or `list-append` over the Redis protocol, with one or several of these methods.
    #[arg(long, value_enum, value_delimiter = ',', value_name = "METHOD")]
    #[serde(default)]
    pub(crate) redis: Vec<Method>,
    /// What breaks the cluster: one or several, separated by commas.
    #[arg(long, value_enum, value_delimiter = ',', default_value = "kill,partition")]
    pub(crate) nemesis: Vec<Nemesis>,
    /// The victims of kill, pause and partition.
    #[arg(long, value_enum, default_value = "any")]
    pub(crate) target: Target,
    /// Groups of the cluster.
    #[arg(long, default_value_t = 2, overrides_with = "groups")]
    #[arg(value_parser = value_parser!(u16).range(1..=16))]
    pub(crate) groups: u16,
    /// Replicas of each group, which is the number of nodes.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..=7))]
    pub(crate) replicas: u16,
    /// Runs this many `sage coordinator`, and a `sage shard` per replica, instead of `sage node`.
    #[arg(long, value_parser = value_parser!(u16).range(1..=8))]
    pub(crate) coordinators: Option<u16>,
    /// Sends Redis clients to the cluster ports of nodes, where they follow -MOVED.
    #[arg(long, conflicts_with = "coordinators")]
    #[serde(default)]
    pub(crate) cluster_ports: bool,
    /// Worker threads of each server, instead of its default.
    #[arg(long, value_parser = value_parser!(u16).range(1..=64))]
    pub(crate) threads: Option<u16>,
    /// The servers that get --lease-reads.
    #[arg(long, value_enum, default_value_t)]
    #[serde(default)]
    pub(crate) leases: Leases,
    /// Concurrent clients.
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u16).range(1..=1000))]
    pub(crate) clients: u16,
    /// How long the faults go on, such as 30s or 2m; with `all`, for each pair.
    #[arg(long, default_value = "30s", value_parser = duration)]
    pub(crate) duration: Duration,
    /// The timeout that clients give the servers for each request.
    #[arg(long, default_value = "2s", value_parser = duration)]
    pub(crate) deadline: Duration,
    /// Decides which operations and faults are drawn; their timing still varies.
    #[arg(long, default_value_t = 42)]
    pub(crate) seed: u64,
    /// Lets all processes and clients speak TLS, and gives the cluster users.
    #[arg(long)]
    pub(crate) tls: bool,
    /// Plants this bug in the servers, which must be built with the feature `planted-bugs`.
    #[arg(long, value_name = "NAME")]
    pub(crate) bug: Option<String>,
    /// Plants the bug only in processes whose name ends in this, such as node-1 or -r1.
    #[arg(long, value_name = "SUFFIX", default_value = "", allow_hyphen_values = true)]
    pub(crate) bug_on: String,
}

impl Setup {
    /// The nemeses at work, with `mix` spelled out.
    pub(crate) fn nemeses(&self) -> BTreeSet<Nemesis> {
        let mut nemeses: BTreeSet<Nemesis> = self.nemesis.iter().copied().collect();
        if nemeses.contains(&Nemesis::Mix) {
            let all = Nemesis::value_variants().iter().copied();
            nemeses.extend(all.filter(|nemesis| *nemesis < Nemesis::Mix));
        }
        nemeses.retain(|nemesis| !matches!(nemesis, Nemesis::Mix | Nemesis::None));
        nemeses
    }

    /// Whether `--redis` can be used with the workload.
    pub(crate) fn has_redis_variant(&self) -> bool {
        matches!(self.workload, Workload::Bank | Workload::ListAppend)
    }

    /// Whether each node has a network namespace behind a router, instead of a proxy.
    pub(crate) fn is_routed(&self) -> bool {
        matches!(self.workload, Workload::Resend | Workload::HotKeys)
    }

    /// Whether the servers' syncs are ever delayed.
    pub(crate) fn delays_syncs(&self) -> bool {
        self.workload == Workload::HotKeys || self.nemeses().contains(&Nemesis::SlowDisks)
    }

    /// An option that can't be used with the workload.
    pub(crate) fn unsupported_option(&self) -> Option<String> {
        if self.is_routed() && self.tls {
            return Some("--tls".into());
        }
        if self.is_routed() && self.coordinators.is_some() {
            return Some("--coordinators".into());
        }

        let nemesis = self.nemesis.iter().find(|nemesis| !nemesis.suits(self))?;
        Some(format!("--nemesis {}", name_of(nemesis)))
    }

    /// `bank`, or `bank --redis multi,watch`.
    pub(crate) fn workload_options(&self) -> String {
        let methods: Vec<String> = self.redis.iter().map(name_of).collect();
        let flag = if methods.is_empty() { "" } else { " --redis " };
        format!("{}{flag}{}", name_of(&self.workload), methods.join(","))
    }

    /// Whether keys move between groups.
    pub(crate) fn moves_keys(&self) -> bool {
        self.nemeses().contains(&Nemesis::Grow)
    }

    /// The names of the nemeses as given, separated by `separator`.
    pub(crate) fn nemesis_names(&self, separator: &str) -> String {
        self.nemesis.iter().map(name_of).collect::<Vec<_>>().join(separator)
    }

    /// The command that repeats the run.
    pub(crate) fn command_line(&self) -> String {
        let Self { groups, replicas, coordinators, clients, seed, bug_on, .. } = self;
        let workload = self.workload_options();
        let target = name_of(&self.target);
        let nemesis = self.nemesis_names(",");
        let duration = self.duration.as_millis();
        let deadline = self.deadline.as_millis();
        let separate = coordinators.map(|count| format!(" --coordinators {count}"));
        let separate = separate.unwrap_or_default();
        let ports = if self.cluster_ports { " --cluster-ports" } else { "" };
        let threads = self.threads.map(|count| format!(" --threads {count}")).unwrap_or_default();
        let leases = name_of(&self.leases);
        let tls = if self.tls { " --tls" } else { "" };
        let bug = self.bug.as_ref().map(|bug| format!(" --bug {bug} --bug-on={bug_on}"));

        format!(
            "cargo run --release -p jepsen -- test --workload {workload} --nemesis {nemesis} \
             --target {target} --groups {groups} --replicas {replicas}{separate}{ports}{threads} \
             --leases {leases} --clients {clients} --duration {duration}ms \
             --deadline {deadline}ms --seed {seed}{tls}{}",
            bug.unwrap_or_default()
        )
    }
}

/// The servers whose reads rely on leases.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Leases {
    #[default]
    None,
    /// Every other one.
    Some,
    All,
}

impl Leases {
    /// Whether the process with this number gets `--lease-reads`.
    pub(crate) fn are_used_by(self, process: usize) -> bool {
        self == Self::All || (self == Self::Some && process.is_multiple_of(2))
    }
}

/// Parses `500ms`, `30s` or `2m`, and refuses zero.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let duration = parse_duration(text).map_err(|error| error.to_string())?;
    if duration.is_zero() { Err("must be longer than 0".into()) } else { Ok(duration) }
}

/// The options of a small run under `kill`.
#[cfg(test)]
pub(crate) fn setup(workload: Workload) -> Setup {
    let second = Duration::from_secs(1);
    Setup {
        workload,
        redis: Vec::new(),
        cluster_ports: false,
        nemesis: vec![Nemesis::Kill],
        target: Target::Any,
        groups: 1,
        replicas: 3,
        coordinators: None,
        threads: None,
        leases: Leases::None,
        clients: 1,
        duration: second,
        deadline: second * 2,
        seed: 1,
        tls: false,
        bug: None,
        bug_on: String::new(),
    }
}
