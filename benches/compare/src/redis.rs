//! Redis: a master with two replicas, or Redis Cluster. All servers sync each write to the
//! append-only file before they respond. A put is a `SET` and a `WAIT 1`, so that a replica has it
//! before it counts.
//!
//! That promises less than the others do: with `WAIT`, a replica has *received* the write, not
//! synced it to disk. And `GET` is not linearizable, because the server does not check that it
//! still is the master.
//!
//! The client costs about 4 µs of CPU time more than commands written by hand: 7 % of all CPU time
//! for a put, 14 % for a get.

use std::fmt::Display;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use redis::{AsyncConnectionConfig, Client, cmd, pipe};
use sagedb_bench::{BenchFailure, BenchOperation, BenchOutcome, Connect, Connection};

use crate::fleet::{Fleet, run};
use crate::lab::{Lab, Target};
use crate::run::Cluster;

/// Replicas of each master.
const REPLICAS: usize = 2;
/// The timeout of a response. The load generator has a shorter one.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A connection of one client.
pub(crate) struct RedisConnection<C>(C);

impl<C: ConnectionLike + 'static> Connection for RedisConnection<C> {
    async fn run(&mut self, operation: &BenchOperation) -> Result<BenchOutcome, BenchFailure> {
        match operation {
            BenchOperation::Read(key) => {
                let value: Option<Vec<u8>> =
                    cmd("GET").arg(key).query_async(&mut self.0).await.map_err(broken)?;
                Ok(if value.is_some() { BenchOutcome::Done } else { BenchOutcome::NotFound })
            }
            BenchOperation::Update(key, value) => {
                let mut commands = pipe();
                commands.set(key, &value[..]).ignore().cmd("WAIT").arg(1).arg(0);
                let (replicas,): (usize,) =
                    commands.query_async(&mut self.0).await.map_err(broken)?;
                if replicas == 0 {
                    Err(broken("no replica has the write"))
                } else {
                    Ok(BenchOutcome::Done)
                }
            }
        }
    }
}

fn broken(error: impl Display) -> BenchFailure {
    BenchFailure::Broken(format!("redis: {error}"))
}

/// Opens one connection for each client, because `WAIT` blocks it.
pub(crate) struct RedisConnect<C>(C);

impl Connect for RedisConnect<Client> {
    type Connection = RedisConnection<MultiplexedConnection>;

    async fn connect(&self, _: usize) -> Result<Self::Connection, BenchFailure> {
        let config = AsyncConnectionConfig::new().set_response_timeout(None);
        let opened = self.0.get_multiplexed_async_connection_with_config(&config).await;
        opened.map(RedisConnection).map_err(broken)
    }
}

impl Connect for RedisConnect<ClusterClient> {
    type Connection = RedisConnection<ClusterConnection>;

    async fn connect(&self, _: usize) -> Result<Self::Connection, BenchFailure> {
        self.0.get_async_connection().await.map(RedisConnection).map_err(broken)
    }
}

/// Starts a master and its replicas, and waits until these follow.
pub(crate) async fn start(lab: &Lab) -> Result<Cluster<RedisConnect<Client>>> {
    let mut fleet = Fleet::new(&lab.data)?;
    let addresses = fleet.addresses(1 + REPLICAS);
    let master = addresses[0].clone();
    start_server(&mut fleet, &master, "")?;
    for replica in &addresses[1..] {
        start_server(&mut fleet, replica, &format!("--replicaof {}", master.replace(':', " ")))?;
    }
    let follow = async || {
        let followers = cli(&format!("-p {} wait {REPLICAS} 1000", port(&master))).await?;
        ensure!(followers.trim() == REPLICAS.to_string(), "only {}", followers.trim());
        Ok(())
    };
    fleet.until("the replicas follow", follow).await?;
    let connect = RedisConnect(Client::open(format!("redis://{master}"))?).into();
    Ok(Cluster { target: Target::Redis, fleet, addresses, connect })
}

/// Starts a master without replicas.
pub(crate) fn start_alone(lab: &Lab, flags: &str) -> Result<Cluster<RedisConnect<Client>>> {
    let mut fleet = Fleet::new(&lab.data)?;
    let addresses = fleet.addresses(1);
    start_server(&mut fleet, &addresses[0], flags)?;
    let connect = RedisConnect(Client::open(format!("redis://{}", addresses[0]))?).into();
    Ok(Cluster { target: Target::Redis, fleet, addresses, connect })
}

/// Starts Redis Cluster with this many masters, which are the first servers.
pub(crate) async fn start_cluster(
    lab: &Lab,
    masters: usize,
) -> Result<Cluster<RedisConnect<ClusterClient>>> {
    let mut fleet = Fleet::new(&lab.data)?;
    let addresses = fleet.addresses(masters * (1 + REPLICAS));
    for address in &addresses {
        // Otherwise, a master without slots would lose its replicas, or become one.
        let flags = "--cluster-enabled yes --cluster-allow-replica-migration no";
        start_server(&mut fleet, address, flags)?;
    }
    let create = format!(
        "--cluster create {} --cluster-replicas {REPLICAS} --cluster-yes",
        addresses.join(" ")
    );
    fleet.until("Redis Cluster is created", async || cli(&create).await).await?;
    let check = format!("--cluster check {}", addresses[0]);
    fleet.until("all servers agree", async || cli(&check).await).await?;
    let urls = addresses.iter().map(|address| format!("redis://{address}"));
    let client = ClusterClient::builder(urls).response_timeout(TIMEOUT).build()?;
    let connect = RedisConnect(client).into();
    Ok(Cluster { target: Target::Redis, fleet, addresses, connect })
}

/// Runs `redis-cli`.
pub(crate) async fn cli(arguments: &str) -> Result<String> {
    run(Path::new("redis-cli"), arguments).await
}

pub(crate) fn port(address: &str) -> &str {
    address.rsplit(':').next().unwrap_or_default()
}

pub(crate) fn start_server(fleet: &mut Fleet, address: &str, flags: &str) -> Result<()> {
    // Snapshots and rewrites of the file would run in child processes, whose CPU time is not
    // counted. Without a delay, replicas start to follow at once.
    let arguments = format!(
        "--port {} --bind 127.0.0.1 --appendonly yes --appendfsync always \
         --repl-diskless-sync-delay 0 --auto-aof-rewrite-percentage 0 --save 1000000000 1 {flags}",
        port(address)
    );
    fleet.start(Path::new("redis-server"), &arguments)
}
