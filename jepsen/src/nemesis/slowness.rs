//! Slow disks and thin links. They make requests slow, but must not make the cluster unavailable.
//!
//! The workload's clients time out too early to tell the two apart. So the nemesis sends requests
//! of its own, with a bound that follows from the slowness. It has three phases:
//!
//! 1. No other fault strikes, and all groups must keep serving.
//! 2. Other faults strike.
//! 3. They pause again, and all groups must recover while the slowness lasts.

use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use checker::anomaly::{Anomaly, Kind};
use futures::future::try_join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use sagedb_client::types::kv::consistency::Consistency;
use sagedb_client::types::limits::REQUEST_TIMEOUT_MAX;
use tokio::sync::RwLockWriteGuard;
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::{Client, Outcome, Request, Server, Servers};
use crate::model::fault::{Effect, Fault};
use crate::model::setup::Nemesis;
use crate::nemesis::context::{Context, WHOLE_MAX};
use crate::net::namespace::is_isolated;

const SYNC_MS: RangeInclusive<u64> = 300..=1_000;
const MBIT_PER_SECOND: RangeInclusive<usize> = 4..=9;
/// The time of the large value on a thin link. It fits the default of `--max-value-size`.
const TRANSFER_SECONDS: usize = 7;

/// A write, a read and a delete of one key may take this long, plus a number of syncs or transfers.
const BOUND_MIN: Duration = Duration::from_secs(10);
const BOUND_SYNCS: u32 = 15;
/// The large value goes to the leader and back, and to each follower. It shares the links with the
/// workload, so it may take this many times as long as it would alone.
const CONTENTION: usize = 3;
/// The bound is this many times as long after other faults: processes start, and elect leaders.
const RECOVERY_FACTOR: u32 = 2;

/// The least duration of the first phase, the duration of the second, and the pause after the last.
const UNDISTURBED: Duration = Duration::from_secs(10);
const DISTURBED: Range<Duration> = Duration::from_secs(8)..Duration::from_secs(16);
const REST: Range<Duration> = Duration::from_secs(3)..Duration::from_secs(8);
/// The number of small keys for each group, so that hardly ever a group gets none.
const KEYS: usize = 6;
const PAUSE: Duration = Duration::from_millis(200);

/// Delays each sync of some processes.
pub(super) async fn slow_disks(context: &Context, mut rng: StdRng) -> Result<()> {
    let delays = context.sync_delays.as_ref().context("the servers' syncs can't be delayed")?;
    let Some(alone) = until_fault_free(context).await else { return Ok(()) };
    let delay = Duration::from_millis(rng.random_range(SYNC_MS));
    let names = context.names(&victims(context, &mut rng).await);

    let what = format!("delay each sync of {} by {delay:?}", names.join(" "));
    let mut fault = context.begin(Nemesis::SlowDisks, None, what);
    names.iter().try_for_each(|name| delays.impose(name, delay))?;
    let demand = Demand { bound: BOUND_MIN + BOUND_SYNCS * delay, large_value_bytes: None };
    check_availability(context, alone, &fault, demand, &mut rng).await?;

    let syncs = names.iter().map(|name| delays.lift(name)).collect::<Result<Vec<_>>>()?;
    fault.what = format!("{} ({} syncs)", fault.what, syncs.iter().sum::<usize>());
    context.end(fault, if syncs.contains(&0) { Effect::Unobserved } else { Effect::Observed });
    context.stopped_within(rng.random_range(REST)).await;
    Ok(())
}

/// Limits the bandwidth of some processes, and sends a value that takes seconds.
pub(super) async fn thin_links(context: &Context, mut rng: StdRng) -> Result<()> {
    if !is_isolated() {
        context.skip(Nemesis::ThinLinks, 0, "the harness has no network namespace".into());
        return Ok(());
    }
    let Some(alone) = until_fault_free(context).await else { return Ok(()) };
    let rate = rng.random_range(MBIT_PER_SECOND);
    let victims = victims(context, &mut rng).await;

    let hops = context.cluster.layout.group(0).len() + 1;
    let demand = Demand {
        bound: BOUND_MIN + Duration::from_secs((CONTENTION * hops * TRANSFER_SECONDS) as u64),
        large_value_bytes: Some(rate * 1_000_000 / 8 * TRANSFER_SECONDS),
    };
    let what = format!("limit {} to {rate} Mbit/s", context.names(&victims).join(" "));
    let mut fault = context.begin(Nemesis::ThinLinks, None, what);
    let shaping = context.net.shape(&victims, rate)?;
    check_availability(context, alone, &fault, demand, &mut rng).await?;

    let waits = shaping.lift()?;
    fault.what = format!("{} (packets waited {waits} times)", fault.what);
    context.end(fault, if waits == 0 { Effect::Unobserved } else { Effect::Observed });
    context.stopped_within(rng.random_range(REST)).await;
    Ok(())
}

/// Holds other faults back, and waits for the cluster to recover. `None` if the attack has ended.
async fn until_fault_free(context: &Context) -> Option<RwLockWriteGuard<'_, ()>> {
    let alone = context.injecting.write().await;
    context.cluster.until_ready(context.cluster.layout.all(), WHOLE_MAX).await.ok();
    (!context.stopped()).then_some(alone)
}

/// One process of a group, mostly the leader's; or the rest of that group; or all with replicas.
async fn victims(context: &Context, rng: &mut StdRng) -> Vec<usize> {
    let layout = &context.cluster.layout;
    let group = rng.random_range(0..layout.groups());
    let (one, _) = context.victim(group, rng).await;
    match rng.random_range(0..4) {
        0 => vec![one],
        1 if layout.group(group).len() > 1 => layout.group(group).filter(|at| *at != one).collect(),
        _ => layout.replica_hosts().collect(),
    }
}

/// What a slow cluster must achieve.
#[derive(Clone, Copy)]
struct Demand {
    /// The time for a write, a read and a delete of one key.
    bound: Duration,
    large_value_bytes: Option<usize>,
}

/// Runs the three phases, and reports an anomaly if the cluster fails the demand.
async fn check_availability(
    context: &Context,
    alone: RwLockWriteGuard<'_, ()>,
    fault: &Fault,
    demand: Demand,
    rng: &mut StdRng,
) -> Result<()> {
    let report = |phase: &str, failure: String| {
        let detail = format!("{}, {phase}: {failure}", fault.what);
        context.recorder.report(Anomaly::new(Kind::NotRecovered, "cluster", detail, []));
    };

    let probe = Probe::new(context, demand.bound)?;
    let number = rng.random_range(0..probe.keys);
    let large = async {
        let Some(bytes) = demand.large_value_bytes else { return Ok(()) };
        probe.use_key(probe.keys + number, bytes).await
    };
    if let Err(failure) = tokio::try_join!(large, probe.use_small_keys(UNDISTURBED)) {
        report("without other faults", failure);
        return Ok(());
    }

    drop(alone);
    if context.stopped_within(rng.random_range(DISTURBED)).await {
        return Ok(());
    }

    let _alone = context.injecting.write().await;
    let probe = Probe::new(context, RECOVERY_FACTOR * demand.bound)?;
    if let Err(failure) = probe.use_small_keys(Duration::ZERO).await {
        report("after other faults", failure);
    }
    Ok(())
}

/// A client with a long timeout, and with keys that no workload uses.
struct Probe {
    client: Client,
    coordinators: Vec<Server>,
    keys: usize,
    bound: Duration,
}

impl Probe {
    fn new(context: &Context, bound: Duration) -> Result<Self> {
        let servers =
            Servers { deadline: bound.min(REQUEST_TIMEOUT_MAX), ..context.cluster.servers() };
        let keys = KEYS * context.cluster.layout.groups();
        Ok(Self { client: Client::new(&servers)?, coordinators: servers.coordinators, keys, bound })
    }

    /// Uses all small keys at least once, and repeats that for `time`.
    async fn use_small_keys(&self, time: Duration) -> Result<(), String> {
        let until = Instant::now() + time;
        loop {
            try_join_all((0..self.keys).map(|number| self.use_key(number, 1))).await?;
            if Instant::now() >= until {
                return Ok(());
            }
            sleep(PAUSE).await;
        }
    }

    /// Writes, reads and deletes a key within the bound. Each request may be repeated.
    async fn use_key(&self, number: usize, bytes: usize) -> Result<(), String> {
        let key: Arc<str> = format!("probe-{number}").into();
        let server = &self.coordinators[number % self.coordinators.len()];
        let requests = [
            ("write", Request::put(&key, "x".repeat(bytes), None)),
            ("read", Request::get(&key, Consistency::Linearizable)),
            ("delete", Request::delete(&key, None)),
        ];

        let until = Instant::now() + self.bound;
        for (action, request) in requests {
            let mut last = "no response".to_owned();
            let repeat = async {
                while let Outcome::Failed(error)
                | Outcome::Unknown(error)
                | Outcome::Invalid(error) = self.client.send(server, &request).await
                {
                    last = error;
                    sleep(PAUSE).await;
                }
            };
            if timeout_at(until, repeat).await.is_err() {
                return Err(format!(
                    "{} could not {action} a {bytes}-byte value within {:?}: {last}",
                    server.name, self.bound
                ));
            }
        }
        Ok(())
    }
}
