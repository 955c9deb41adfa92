//! `compare memory`: by how much the resident memory of a server grows with typical data.
//!
//! Of the three servers of each target, the largest counts for `SageDB`, and the smallest for
//! Redis, whose master also holds buffers for its replicas.

use std::time::Duration;

use anyhow::Result;
use redis::{AsyncConnectionConfig, Client, pipe};

use crate::apps::ready;
use crate::lab::{Lab, Target};
use crate::report::Cell;
use crate::{sage, show};

/// A name, a number of commands, and the command. `#` is replaced by its number, and `@` by a value
/// of 100 bytes.
#[rustfmt::skip]
const DATA: [(&str, usize, &str); 6] = [
    ("1,000,000 counters", 1_000_000, "INCR counter:#"),
    ("500,000 values of 100 bytes with a TTL", 500_000, "SET value:# @ EX 3600"),
    ("200,000 hashes of 8 short fields", 200_000,
        "HSET user:# name user-# mail #_example.org age 42 city Berlin plan free visits 7 lang en since 1700000000"),
    ("200,000 sets of 5 short members", 200_000, "SADD tags:# red green blue cyan t#"),
    ("a list of 400,000 jobs of 100 bytes", 400_000, "LPUSH jobs @"),
    ("a sorted set of 500,000 members", 500_000, "ZADD scores # member:#"),
];
const PIPELINE: usize = 1000;
/// The time in which replicas catch up, and allocators return what is free.
const SETTLING: Duration = Duration::from_secs(3);

/// Runs all rounds. If it fails or is dropped, `cells` has the results until then.
pub(crate) async fn memory(lab: &Lab, cells: &mut Vec<Cell>) -> Result<()> {
    let has_redis = lab.is_installed(Target::Redis);
    for (workload, count, command) in DATA.into_iter().cycle().take(lab.rounds * DATA.len()) {
        for setup in has_redis.then_some("Redis").into_iter().chain(["SageDB"]) {
            let cluster = match setup {
                "Redis" => ready(crate::redis::start(lab).await?, 1).await?,
                _ => ready(sage::start(lab, "")?, 3).await?,
            };
            let before = cluster.fleet.resident_bytes()?;
            load(&cluster.addresses[0], count, command).await?;
            tokio::time::sleep(SETTLING).await;
            let after = cluster.fleet.resident_bytes()?;
            let grown =
                after.iter().zip(before).map(|(after, before)| after.saturating_sub(before));
            let grown = if setup == "Redis" { grown.min() } else { grown.max() };
            let figure = f64::from(u32::try_from(grown.unwrap_or(0) >> 20)?);
            show(&format!("{workload} ({setup}): {figure} MiB"));
            cells.push(Cell { workload, setup, figure, errors: 0 });
        }
    }
    Ok(())
}

async fn load(address: &str, count: usize, command: &str) -> Result<()> {
    let config = AsyncConnectionConfig::new().set_response_timeout(None);
    let client = Client::open(format!("redis://{address}"))?;
    let mut connection = client.get_multiplexed_async_connection_with_config(&config).await?;
    let command = command.replace('@', &"v".repeat(100));
    for first in (0..count).step_by(PIPELINE) {
        let mut commands = pipe();
        for number in first..first + PIPELINE {
            let command = command.replace('#', &number.to_string());
            let mut args = command.split(' ');
            commands.cmd(args.next().unwrap_or_default()).arg(args.collect::<Vec<_>>());
        }
        commands.exec_async(&mut connection).await?;
    }
    Ok(())
}
