//! Faults that make the writes of impatient clients wait, while all processes keep running: busy
//! neighbors, slow or hung disks, and a full link. A *neighbor* is a client outside of the history.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use redis::{Pipeline, pipe};
use tokio::time::sleep;

use crate::client::{Connection, Server};
use crate::model::fault::Effect;
use crate::model::setup::Nemesis;
use crate::nemesis::context::Context;
use crate::nemesis::slow_sync::SyncDelays;
use crate::net::Shaping;
use crate::net::router::Host;

/// The time of each sync in the workload `hot-keys`.
pub(super) const HOT_KEYS_SYNC: Duration = Duration::from_millis(50);
/// Longer than the clients of `hot-keys` wait, but too short for a change of leader.
const HANG: Range<Duration> = Duration::from_millis(3_500)..Duration::from_millis(4_500);
/// A write waits for longer than a gap, but rarely until its client times out.
const SYNC_MS: RangeInclusive<u64> = 300..=500;

/// How long neighbors are busy. The faults before and after excuse the bursts at both ends.
const BUSY: Duration = Duration::from_secs(30);
const BUSY_PAUSE: Range<Duration> = Duration::from_millis(300)..Duration::from_secs(3);
const IMPORT_KEYS: usize = 4_000;
const IMPORT_VALUE_BYTES: usize = 200;
const LARGE_VALUE_BYTES: usize = 2_000_000;
/// The neighbors' keys expire, so that snapshots stay small.
const EXPIRY_SECONDS: u64 = 5;
/// With these iterations, the script blocks the writes of its group for up to about a second.
const ITERATIONS: Range<u32> = 5_000_000..20_000_000;
const SLOW_SCRIPT: &str =
    "local n = 0 for at = 1, ARGV[1] + 0 do n = n + at % 7 end return redis.call('INCR', KEYS[1])";

const THIN: Duration = Duration::from_secs(20);
const MBIT_PER_SECOND: RangeInclusive<usize> = 4..=8;
/// The neighbors on a thin link together send as much as it carries in this time.
const QUEUE_SECONDS: usize = 8;
const BULK_NEIGHBORS: [usize; 3] = [1, 8, 64];
const BULK_PAUSE: Range<Duration> = Duration::from_millis(50)..Duration::from_millis(300);
/// The time for senders to adapt to a new rate, and to retransmit what the change has dropped.
const SETTLE: Duration = Duration::from_secs(2);

pub(super) async fn busy_neighbors(context: &Context, mut rng: StdRng) {
    let what = "imports, large values and slow scripts".into();
    let fault = context.begin(Nemesis::BusyNeighbors, None, what);
    let effect = keep_busy(context, &mut rng).await;
    context.end(fault, effect);
}

/// Slows all disks alike, so that no leader yields, while neighbors are busy.
pub(super) async fn slow_disks(context: &Context, mut rng: StdRng) -> Result<()> {
    let delay = Duration::from_millis(rng.random_range(SYNC_MS));
    let what = format!("delay each sync by {delay:?}, with busy neighbors");
    let fault = context.begin(Nemesis::SlowDisks, None, what);
    delay_syncs(context, delay)?;
    let effect = keep_busy(context, &mut rng).await;

    let syncs = on_all_disks(context, SyncDelays::lift)?;
    context.end(fault, if syncs.contains(&0) { Effect::Unobserved } else { effect });
    Ok(())
}

/// Lets all disks hang until clients have timed out.
pub(super) async fn hung_disks(context: &Context, mut rng: StdRng) -> Result<()> {
    let time = rng.random_range(HANG);
    let fault = context.begin(Nemesis::HungDisks, None, format!("all disks hang for {time:.1?}"));
    let unknown = context.recorder.counts().unknown;
    on_all_disks(context, SyncDelays::hang)?;
    context.stopped_within(time).await;
    delay_syncs(context, HOT_KEYS_SYNC)?;

    let has_timeouts = context.recorder.counts().unknown > unknown;
    context.end(fault, if has_timeouts { Effect::Observed } else { Effect::Unobserved });
    Ok(())
}

/// Limits what a follower sends to its peers, and has neighbors fill that link.
pub(super) async fn thin_link(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    let rate = rng.random_range(MBIT_PER_SECOND);
    let neighbors = BULK_NEIGHBORS[rng.random_range(0..BULK_NEIGHBORS.len())];
    let hosts: Vec<Host> = cluster.layout.all().map(Host::Server).collect();
    let Some(leader) = cluster.leader(group).await.filter(|_| hosts.len() > 1) else {
        context.skip(Nemesis::ThinLinks, group, "no node follows a leader".into());
        return Ok(());
    };
    let victim = (leader.process + rng.random_range(1..hosts.len())) % hosts.len();

    let bytes = rate * 1_000_000 / 8 * QUEUE_SECONDS / neighbors;
    let name = cluster.name(victim);
    let what = format!("limit {name} to {rate} Mbit/s, and send {neighbors} × {bytes} bytes");
    let fault = context.begin(Nemesis::ThinLinks, None, what);
    let shaping = Shaping::of_uplink(hosts[victim], &hosts, rate)?;
    sleep(SETTLE).await;

    let nodes = &cluster.servers().coordinators[victim..=victim];
    let neighbor = Neighbor { context, nodes, time: THIN, pause: BULK_PAUSE };
    let work = (0..neighbors).map(|_| neighbor.repeat(Load::Bulk { bytes }, rng.random()));
    let transfers: usize = join_all(work).await.into_iter().sum();

    let was_full = shaping.lift()? > 0 && transfers > 0;
    sleep(SETTLE).await;
    context.end(fault, if was_full { Effect::Observed } else { Effect::Unobserved });
    Ok(())
}

/// Delays each sync of all processes.
pub(super) fn delay_syncs(context: &Context, delay: Duration) -> Result<()> {
    on_all_disks(context, |delays, name| delays.impose(name, delay)).map(drop)
}

fn on_all_disks<T>(
    context: &Context,
    change: impl Fn(&SyncDelays, &str) -> Result<T>,
) -> Result<Vec<T>> {
    let delays = context.sync_delays.as_ref().context("the servers' syncs can't be delayed")?;
    let cluster = &context.cluster;
    cluster.layout.replica_hosts().map(|at| change(delays, cluster.name(at))).collect()
}

/// Runs three neighbors. They have had an effect if each has succeeded.
async fn keep_busy(context: &Context, rng: &mut StdRng) -> Effect {
    let nodes = &context.cluster.servers().coordinators;
    let neighbor = Neighbor { context, nodes, time: BUSY, pause: BUSY_PAUSE };
    let loads = [Load::Import, Load::LargeValue, Load::SlowScript];
    let successes = join_all(loads.map(|load| neighbor.repeat(load, rng.random()))).await;
    if successes.contains(&0) { Effect::Unobserved } else { Effect::Observed }
}

/// What a neighbor sends at once.
#[derive(Clone, Copy)]
enum Load {
    Import,
    LargeValue,
    SlowScript,
    /// A write whose condition fails. It fills the link to its leader, but not the log, so the
    /// other nodes stay fast.
    Bulk {
        bytes: usize,
    },
}

impl Load {
    fn commands(self, rng: &mut StdRng) -> Pipeline {
        // The key decides which group is busy.
        let number: u8 = rng.random();
        let mut commands = pipe();
        match self {
            Self::Import => {
                let value = "x".repeat(IMPORT_VALUE_BYTES);
                for at in 0..IMPORT_KEYS {
                    commands.set_ex(format!("import-{{{number}}}-{at}"), &value, EXPIRY_SECONDS);
                }
            }
            Self::LargeValue => {
                let value = "x".repeat(LARGE_VALUE_BYTES);
                commands.set_ex(format!("large-{number}"), value, EXPIRY_SECONDS);
            }
            Self::SlowScript => {
                commands.cmd("EVAL").arg(SLOW_SCRIPT).arg(1).arg(format!("script-{number}"));
                commands.arg(rng.random_range(ITERATIONS));
            }
            Self::Bulk { bytes } => {
                commands.cmd("SET").arg(format!("bulk-{number}")).arg("x".repeat(bytes)).arg("XX");
            }
        }
        commands
    }
}

/// A patient client of random nodes.
struct Neighbor<'a> {
    context: &'a Context,
    nodes: &'a [Server],
    /// How long it works.
    time: Duration,
    pause: Range<Duration>,
}

impl Neighbor<'_> {
    /// Sends a load again and again. Returns how often that has succeeded.
    async fn repeat(&self, load: Load, seed: u64) -> usize {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut successes = 0;
        let work = async {
            loop {
                let node = &self.nodes[rng.random_range(0..self.nodes.len())];
                successes += usize::from(send(node, &load.commands(&mut rng)).await.is_ok());
                sleep(rng.random_range(self.pause.clone())).await;
            }
        };

        tokio::select! {
            () = work => {}
            _ = self.context.stopped_within(self.time) => {}
        }
        successes
    }
}

async fn send(node: &Server, commands: &Pipeline) -> Result<()> {
    let mut connection = Connection::open(node, Host::Clients.address()).await?;
    connection.exchange(&commands.get_packed_pipeline(), commands.len()).await.map(drop)
}
