//! `compare grow`: a fourth group joins three others and leaves again, while clients read and write
//! at a fixed rate. Beside it, Redis Cluster moves its slots with `redis-cli`.

use std::time::Duration;

use anyhow::{Context, Result};
use sagedb_bench::{Connect, Settings, Workload};
use tokio::time::{Instant, sleep};

use crate::fleet::run;
use crate::lab::{Lab, Target};
use crate::run::{Case, Cluster, Run};
use crate::{redis, sage};

/// All groups, with the one that joins and leaves.
const GROUPS: usize = 4;
/// Requests per second of all clients.
const RATE: u64 = 1000;
/// The longest run. It ends with its event.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// How much longer than its event a run is.
const TAIL: Duration = Duration::from_millis(500);

/// Measures all systems. If it fails or is dropped, `runs` has the results until then.
pub(crate) async fn grow(lab: &Lab, runs: &mut Vec<Run>) -> Result<()> {
    let cluster = sage::start(lab, &format!("--shards {GROUPS}"))?;
    let node = cluster.addresses[0].clone();
    let change = async |joins| {
        let change = if joins {
            format!("add http://{node}/shards/shard-{GROUPS}")
        } else {
            format!("remove shard-{GROUPS}")
        };
        run(&lab.sage, &format!("ring {change} --url http://{node}")).await
    };
    rounds(lab, cluster, change, runs).await?;

    if !lab.is_installed(Target::Redis) {
        return Ok(());
    }
    let cluster = redis::start_cluster(lab, GROUPS).await?;
    let first = cluster.addresses[0].clone();
    let last = &cluster.addresses[GROUPS - 1];
    let last = redis::cli(&format!("-p {} cluster myid", redis::port(last))).await?;
    let change = async |joins| {
        let weight = format!("{}={}", last.trim(), u8::from(joins));
        let rebalance = format!("rebalance {first} --cluster-use-empty-masters");
        redis::cli(&format!("--cluster {rebalance} --cluster-weight {weight}")).await
    };
    rounds(lab, cluster, change, runs).await
}

async fn rounds<C: Connect>(
    lab: &Lab,
    mut cluster: Cluster<C>,
    change: impl AsyncFn(bool) -> Result<String>,
    runs: &mut Vec<Run>,
) -> Result<()> {
    cluster.fleet.until("the last group has left", async || change(false).await).await?;
    cluster.load(&lab.settings, &lab.stop).await?;
    for round in 1..=lab.rounds {
        for name in ["no change", "a group joins", "a group leaves"] {
            let settings = Settings { duration: TIMEOUT, rate: Some(RATE), ..lab.settings.clone() };
            let stop = lab.stop.child_token();
            let event = async {
                let start = Instant::now();
                match name {
                    "no change" => sleep(lab.settings.duration).await,
                    name => drop(change(name == "a group joins").await.context(name)?),
                }
                let took = start.elapsed();
                sleep(TAIL).await;
                stop.cancel();
                Ok(took)
            };
            let case = Case { name: name.into(), round, settings };
            runs.push(cluster.observe(case, Workload::YcsbA, &stop, event).await?);
        }
    }
    Ok(())
}
