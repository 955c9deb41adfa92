//! `compare scale`: how throughput grows with shards, beside Redis Cluster.
//!
//! All processes share this machine, so the total rate says nothing. But a cluster is as fast as
//! its busiest node, so the figure is operations per CPU second of the busiest process. That is a
//! model of a cluster with a machine for each process, not a measurement of one.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use sagedb_bench::{BenchFailure, Connect, Settings, Workload};
use sagedb_types::key::Key;
use sagedb_types::ring::partitioner::Partitioner;
use serde_json::Value as Json;

use crate::fleet::{Fleet, run};
use crate::lab::{Lab, Target};
use crate::packets::{Packet, PacketConnection, Packets};
use crate::redis::{cli, port, start_server};
use crate::report::Cell;
use crate::run::{Case, Cluster};

const CLIENTS_PER_SHARD: usize = 48;
const KEYS_PER_CLIENT: u64 = 200;
const SLOTS: usize = 16_384;

/// The number of shards, and the names of the two setups.
const SIZES: [(usize, &str, &str); 4] = [
    (1, "Redis, 1", "SageDB, 1"),
    (2, "Redis, 2", "SageDB, 2"),
    (4, "Redis, 4", "SageDB, 4"),
    (8, "Redis, 8", "SageDB, 8"),
];

/// A name, the commands in a packet, and the command. Each client has a `@tag` of its own.
const WORKLOADS: [(&str, u32, &str); 6] = [
    ("set", 1, "SET|@tag:########|@value"),
    ("set, pipeline 16", 16, "SET|@tag:########|@value"),
    ("get", 1, "GET|@tag:########"),
    ("get, pipeline 16", 16, "GET|@tag:########"),
    ("spublish", 1, "SPUBLISH|@tag:channel|@value"),
    (
        "script that publishes",
        1,
        "EVAL|return redis.call('publish', KEYS[1], redis.call('incr', KEYS[1]))|1|@tag:id",
    ),
];

/// The packet and the primary of each client.
#[derive(Default)]
struct Routed(Vec<Packets>);

impl Connect for Routed {
    type Connection = PacketConnection;

    async fn connect(&self, client: usize) -> Result<PacketConnection, BenchFailure> {
        self.0[client].connect(0).await
    }
}

/// Runs all rounds. If it fails or is dropped, `cells` has the results until then.
pub(crate) async fn scale(lab: &Lab, cells: &mut Vec<Cell>) -> Result<()> {
    let mut clusters = Vec::new();
    for (shards, redis, sage) in SIZES {
        clusters.push((redis, shards, start_redis(lab, shards).await?));
        clusters.push((sage, shards, start_sage(lab, shards).await?));
    }
    for round in 1..=lab.rounds {
        for (workload, pipeline, command) in WORKLOADS {
            let command = command.replace("@value", &"v".repeat(lab.settings.value_size));
            for (setup, shards, cluster) in &mut clusters {
                let clients = CLIENTS_PER_SHARD * *shards;
                cluster.connect =
                    route(&cluster.addresses[0], clients, pipeline, &command).await?.into();
                let settings = Settings {
                    clients,
                    threads: 1,
                    prefix: String::new(),
                    warmup: Duration::ZERO,
                    ..lab.settings.clone()
                };
                let case = Case { name: format!("{workload} ({setup})"), round, settings };
                let before = cluster.fleet.cpu_us_of_each()?;
                let run = cluster.measure(case, Workload::Put, &lab.stop).await?;
                let after = cluster.fleet.cpu_us_of_each()?;
                let busiest = after.iter().zip(before).map(|(after, before)| after - before).max();
                let seconds = Duration::from_micros(busiest.unwrap_or(0)).as_secs_f64();
                let total = run.report.total;
                let figure = total.ops_per_s * run.event_s * f64::from(pipeline) / seconds;
                cells.push(Cell { workload, setup, figure, errors: total.errors });
            }
        }
    }
    Ok(())
}

/// Sends each client to the primary of its tag, as a cluster client would. All primaries get
/// equally many clients: so few tags would otherwise load them unevenly.
async fn route(seed: &str, clients: usize, pipeline: u32, command: &str) -> Result<Routed> {
    let ranges = cli(&format!("-p {} --json cluster slots", port(seed))).await?;
    let ranges: Vec<Json> = serde_json::from_str(&ranges)?;
    let mut routes: Vec<Packets> = Vec::new();
    for number in 0..SLOTS {
        let tag = format!("{{{number:04}}}");
        let slot = Some(Partitioner::slots(Vec::new()).token(&Key::new(&tag)?).slot().into());
        let range = ranges.iter().find(|it| (it[0].as_u64()..=it[1].as_u64()).contains(&slot));
        let primary = &range.context("a slot has no owner")?[2][1];
        let addresses = vec![format!("127.0.0.1:{primary}")];
        if routes.iter().filter(|it| it.addresses == addresses).count() == CLIENTS_PER_SHARD {
            continue;
        }
        let mut packet = Packet::new(KEYS_PER_CLIENT);
        for operation in 0..pipeline {
            packet.push(operation.into(), &command.replace("@tag", &tag));
        }
        routes.push(Packets { addresses, packet: packet.into() });
    }
    ensure!(routes.len() == clients, "not every shard has a primary");
    Ok(Routed(routes))
}

async fn start_sage(lab: &Lab, shards: usize) -> Result<Cluster<Routed>> {
    let mut fleet = Fleet::new(&lab.data)?;
    let addresses = fleet.addresses(3 * shards);
    for (shard, nodes) in addresses.chunks(3).enumerate() {
        let into = if shard > 0 { format!("--into {}", addresses[0]) } else { String::new() };
        for (address, cluster) in nodes.iter().zip(fleet.addresses(3)) {
            let join = nodes.join(",");
            let cluster = port(&cluster);
            let flags = format!("--advertise {address} --redis-cluster-port {cluster} {into}");
            fleet.start(&lab.sage, &format!("node --join {join} {flags}"))?;
        }
        let status = format!("ring status -o json --url http://{}", addresses[0]);
        let has_joined = async || {
            let ring: Json = serde_json::from_str(&run(&lab.sage, &status).await?)?;
            ensure!(ring["done"] == true && ring["groups"][shard].is_object(), "{ring}");
            Ok(())
        };
        fleet.until("the shard has joined", has_joined).await?;
    }
    Ok(Cluster { target: Target::Sage, fleet, addresses, connect: Arc::default() })
}

/// `redis-cli --cluster create` would refuse fewer than three shards.
async fn start_redis(lab: &Lab, shards: usize) -> Result<Cluster<Routed>> {
    let mut fleet = Fleet::new(&lab.data)?;
    let addresses = fleet.addresses(3 * shards);
    let buses = fleet.addresses(3 * shards);
    let meet = format!("meet 127.0.0.1 {} {}", port(&addresses[0]), port(&buses[0]));
    let ask = async |at: usize, what: &str| {
        cli(&format!("-e -p {} cluster {what}", port(&addresses[at]))).await
    };
    for (at, address) in addresses.iter().enumerate() {
        let flags = format!(
            "--cluster-enabled yes --cluster-allow-replica-migration no --cluster-port {}",
            port(&buses[at])
        );
        start_server(&mut fleet, address, &flags)?;
        fleet.until("Redis has started", async || ask(at, &meet).await).await?;
    }
    for at in 0..addresses.len() {
        let shard = at / 3;
        let command = if at % 3 == 0 {
            format!("addslotsrange {} {}", SLOTS * shard / shards, SLOTS * (shard + 1) / shards - 1)
        } else {
            format!("replicate {}", ask(3 * shard, "myid").await?)
        };
        fleet.until("the server has its role", async || ask(at, &command).await).await?;
    }
    let check = format!("--cluster check {}", addresses[0]);
    fleet.until("all servers agree", async || cli(&check).await).await?;
    Ok(Cluster { target: Target::Redis, fleet, addresses, connect: Arc::default() })
}
