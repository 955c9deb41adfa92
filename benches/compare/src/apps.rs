//! `compare apps`: what libraries for Redis send: pipelines, queues, transactions and scripts.
//!
//! Each round starts all setups anew. They alternate in each workload, so that changes of the
//! machine's speed affect them alike.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use clap::Args;
use sagedb_bench::{Connect, Settings, Workload};

use crate::fleet::run;
use crate::lab::{Lab, Target};
use crate::packets::{Packet, Packets};
use crate::report::Cell;
use crate::run::{Case, Cluster};
use crate::{redis, sage, show};

/// A name, the clients, the operations in a packet, the keys, and the commands of one operation.
/// `@value` and the names of [`SCRIPTS`] are replaced.
type App = (&'static str, usize, u32, u64, &'static str);

#[rustfmt::skip]
const APPS: [App; 19] = [
    ("set, 1 client", 1, 1, 100_000, "SET|k:########|@value"),
    ("set, 8 clients", 8, 1, 100_000, "SET|k:########|@value"),
    ("set", 64, 1, 100_000, "SET|k:########|@value"),
    ("set, pipeline 16", 64, 16, 100_000, "SET|k:########|@value"),
    ("get, 1 client", 1, 1, 100_000, "GET|k:########"),
    ("get", 64, 1, 100_000, "GET|k:########"),
    ("get, pipeline 16", 64, 16, 100_000, "GET|k:########"),
    ("hset", 64, 1, 10_000, "HSET|h:########|a|@value|b|1"),
    ("append", 64, 1, 10_000, "APPEND|a:########|x"),
    ("push and pop, pipeline 16", 64, 8, 100, "LPUSH|l:########|@value RPOP|l:########"),
    ("push and lmove, one queue", 64, 1, 1, "LPUSH|wait|@value LMOVE|wait|active|RIGHT|LEFT LPOP|active"),
    ("multi of 3 keys", 64, 1, 100_000, "MULTI SET|m:########|@value SADD|s:########|x INCR|c:######## EXEC"),
    ("multi, one hot key", 64, 1, 100_000, "MULTI HSET|job:########|d|@value SADD|queues|default LPUSH|queue|######## EXEC"),
    ("script: rate limit", 64, 1, 10_000, "EVAL|@limit|1|r:########"),
    ("script: one token bucket", 64, 1, 1, "EVAL|@bucket|1|bucket"),
    ("script: job, 1 client", 1, 1, 1, "EVAL|@job|2|jobs:id|jobs:wait|@value"),
    ("script: job", 64, 1, 1, "EVAL|@job|2|jobs:id|jobs:wait|@value"),
    ("xadd", 64, 1, 1, "XADD|events|MAXLEN|~|10000|*|a|@value"),
    ("publish", 64, 1, 100, "PUBLISH|ch:########|@value"),
];

const SCRIPTS: [(&str, &str); 3] = [
    (
        "@limit",
        "local count = redis.call('incr', KEYS[1])
         if count == 1 then redis.call('pexpire', KEYS[1], 60000) end
         return count",
    ),
    (
        "@bucket",
        "local tokens, at = unpack(redis.call('hmget', KEYS[1], 'tokens', 'at'))
         local now = tonumber(redis.call('time')[1])
         tokens = math.min(100, (tonumber(tokens) or 100) + now - (tonumber(at) or now))
         redis.call('hset', KEYS[1], 'tokens', tokens - 1, 'at', now)
         return tokens",
    ),
    // As in job queues, it uses keys that it doesn't declare.
    (
        "@job",
        "local id = redis.call('incr', KEYS[1])
         redis.call('hset', 'jobs:' .. id, 'data', ARGV[1])
         redis.call('lpush', KEYS[2], id)
         redis.call('del', 'jobs:' .. redis.call('rpop', KEYS[2]))
         return id",
    ),
];

/// This setup ends each packet of writes with `WAITAOF 1 1 0`: the nearest that Redis comes to the
/// durability of `SageDB`.
const WAITAOF: &str = "Redis, WAITAOF";
/// This setup has all clients at the leader, as those of Sentinel are. The others spread them.
const AT_LEADER: &str = "SageDB, at the leader";
/// This setup keeps each queue of `BullMQ` in one shard. It runs no other workload.
const COLOCATED: &str = "SageDB, 3 groups, colocated";
/// This setup has no append-only file, as most users of Redis. A crash loses minutes of writes.
const SNAPSHOTS_ONLY: &str = "Redis, one node, default persistence";
/// Each setup, its processes, and its flags if it is `SageDB`.
const SETUPS: [(&str, usize, Option<&str>); 9] = [
    ("Redis", 3, None),
    (WAITAOF, 3, None),
    (AT_LEADER, 3, Some("--shards 1")),
    ("SageDB, 1 group", 3, Some("--shards 1")),
    ("SageDB, 3 groups", 3, Some("--shards 3")),
    (COLOCATED, 3, Some("--shards 3 --colocate bull:*:")),
    ("Redis, one node", 1, None),
    (SNAPSHOTS_ONLY, 1, None),
    ("SageDB, one node", 1, Some("--shards 1")),
];

/// What to run.
#[derive(Args, Debug)]
pub(crate) struct Apps {
    /// Only the workloads whose names contain one of these words, such as script,bullmq
    #[arg(long, value_name = "WORD,WORD", value_delimiter = ',')]
    only: Vec<String>,
    /// Leave out the setups whose names contain one of these words, such as group
    #[arg(long, value_name = "WORD,WORD", value_delimiter = ',')]
    without: Vec<String>,
}

impl Apps {
    /// Runs all rounds. If it fails or is dropped, `runs` has the results until then.
    pub(crate) async fn run(&self, lab: &Lab, runs: &mut Vec<Cell>) -> Result<()> {
        let is_wanted =
            |name: &str| self.only.is_empty() || self.only.iter().any(|word| name.contains(word));
        let bullmq =
            if is_wanted("bullmq") { install_bullmq(lab).await } else { Err(anyhow!("--only")) };
        let bullmq =
            bullmq.inspect_err(|error| show(&format!("bullmq is left out: {error:#}"))).ok();
        let mut setups = SETUPS.to_vec();
        let has_redis = lab.is_installed(Target::Redis);
        setups.retain(|(.., flags)| flags.is_some() || has_redis);
        setups.retain(|(name, ..)| !self.without.iter().any(|word| name.contains(word)));
        for round in 1..=lab.rounds {
            let mut clusters = Vec::new();
            for &(setup, nodes, flags) in &setups {
                let mut cluster = match flags {
                    Some(flags) => ready(sage::start_nodes(lab, nodes, flags)?, nodes).await?,
                    None if setup == SNAPSHOTS_ONLY => {
                        ready(redis::start_alone(lab, "--appendonly no")?, 1).await?
                    }
                    None if nodes == 1 => ready(redis::start_alone(lab, "")?, 1).await?,
                    None => ready(redis::start(lab).await?, 1).await?,
                };
                if setup == AT_LEADER {
                    cluster.addresses = vec![sage::leader(&cluster.addresses[0]).await?];
                }
                clusters.push((setup, cluster));
            }
            for app in APPS.into_iter().filter(|app| is_wanted(app.0)) {
                for (setup, cluster) in clusters.iter_mut().filter(|(setup, _)| *setup != COLOCATED)
                {
                    runs.push(measure(lab, round, (setup, cluster), app).await?);
                }
            }
            if let Some(script) = &bullmq {
                for (setup, cluster) in clusters.iter().filter(|(setup, _)| *setup != WAITAOF) {
                    runs.extend(measure_bullmq(lab, script, setup, &cluster.addresses).await?);
                }
            }
            setups.rotate_left(1);
        }
        Ok(())
    }
}

/// Waits until the first servers accept writes. Only these get clients.
pub(crate) async fn ready<C>(cluster: Cluster<C>, servers: usize) -> Result<Cluster<Packets>> {
    let Cluster { target, mut fleet, mut addresses, .. } = cluster;
    addresses.truncate(servers);
    // So many keys reach all groups.
    let mut packet = Packet::new(100);
    (0..100).for_each(|operation| packet.push(operation, "DEL|k:########"));
    let connect = Arc::new(Packets { addresses: addresses.clone(), packet: packet.into() });
    for server in 0..servers {
        let write = async || {
            let error = connect.connect(server).await?.exchange(0).await?;
            error.map_or(Ok(()), |error| Err(anyhow!(error)))
        };
        fleet.until("the servers accept writes", write).await?;
    }
    Ok(Cluster { target, fleet, addresses, connect })
}

async fn measure(
    lab: &Lab,
    round: usize,
    (setup, cluster): (&'static str, &mut Cluster<Packets>),
    (workload, clients, pipeline, keys, commands): App,
) -> Result<Cell> {
    let mut packet = Packet::new(keys);
    let value = "v".repeat(lab.settings.value_size);
    for operation in 0..pipeline {
        for command in commands.split(' ') {
            let command = command.replace("@value", &value);
            let command = SCRIPTS.iter().fold(command, |it, (name, text)| it.replace(name, text));
            packet.push(operation.into(), &command);
        }
    }
    if setup == WAITAOF && !commands.starts_with("GET") && !commands.starts_with("PUBLISH") {
        packet.push(0, "WAITAOF|1|1|0");
    }
    cluster.connect =
        Arc::new(Packets { addresses: cluster.addresses.clone(), packet: packet.into() });
    let settings =
        Settings { clients, keys, threads: 1, prefix: String::new(), ..lab.settings.clone() };
    let case = Case { name: format!("{workload} ({setup}), packets"), round, settings };
    let total = cluster.measure(case, Workload::Put, &lab.stop).await?.report.total;
    let figure = total.ops_per_s * f64::from(pipeline);
    Ok(Cell { workload, setup, figure, errors: total.errors })
}

/// Installs `BullMQ` beside the data, and returns the program that loads it.
async fn install_bullmq(lab: &Lab) -> Result<PathBuf> {
    let directory = lab.data.join("bullmq");
    std::fs::create_dir_all(&directory)?;
    let install = format!("install --prefix {} bullmq@5 ioredis@5", directory.display());
    run(Path::new("npm"), &install).await.context("npm")?;
    let script = directory.join("bullmq.mjs");
    std::fs::write(&script, include_str!("bullmq.mjs"))?;
    Ok(script)
}

async fn measure_bullmq(
    lab: &Lab,
    script: &Path,
    setup: &'static str,
    addresses: &[String],
) -> Result<Vec<Cell>> {
    let milliseconds = lab.settings.duration.as_millis();
    let addresses = addresses.join(" ");
    let arguments = format!("{} {milliseconds} {addresses}", script.display());
    let printed = run(Path::new("node"), &arguments).await?;
    let (rates, errors): ([f64; 2], u64) = serde_json::from_str(&printed)?;
    show(&format!("bullmq ({setup}): {rates:.0?} jobs/s, {errors} errors"));
    let rates = ["bullmq: add", "bullmq: work"].into_iter().zip(rates);
    Ok(rates.map(|(workload, figure)| Cell { workload, setup, figure, errors }).collect())
}
