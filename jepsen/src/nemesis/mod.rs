//! Nemeses: the tasks that break the cluster.
//!
//! A nemesis chooses a fault at random, injects it, waits, ends it, and reports whether it had an
//! effect. Faults of several nemeses may overlap, except those of disks: together with another
//! fault, a lost disk could destroy the last copy of the data.
//!
//! The seed decides which faults are chosen, but not which replica leads at that time.

mod clock;
mod conditions;
mod context;
mod disk;
mod faketime;
mod grow;
mod impatient;
mod limits;
mod links;
mod members;
mod process;
mod slow_sync;
mod slowness;
mod upgrade;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use checker::Workload;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::RwLock;
use tokio::task::JoinSet;

use crate::model::setup::{Nemesis, Setup};
pub(crate) use crate::nemesis::context::Context;
pub(crate) use crate::nemesis::faketime::Clocks;
pub(crate) use crate::nemesis::slow_sync::SyncDelays;

/// The pause between two faults.
const PAUSE: Range<Duration> = Duration::from_millis(300)..Duration::from_secs(2);
/// The time for the throughput of `hot-keys` to reach its level.
const WARM_UP: Duration = Duration::from_secs(6);
/// The time after a fault for an election, for that throughput to recover, and to measure it.
const RECOVERY: Duration = Duration::from_secs(19);
/// The nemeses whose faults overlap with no other.
const SOLITARY: [Nemesis; 5] = [
    Nemesis::Wipe,
    Nemesis::Corrupt,
    Nemesis::DeleteFiles,
    Nemesis::RollBack,
    Nemesis::DeadWorkers,
];
/// The nemeses that limit a resource. One is active at a time, so that a reaction has one cause.
const LIMITS: [Nemesis; 5] = [
    Nemesis::FullMemory,
    Nemesis::FullDisk,
    Nemesis::SlowReaders,
    Nemesis::SlowDisks,
    Nemesis::ThinLinks,
];

/// Injects faults until the attack ends.
pub(crate) async fn run(context: Context, setup: Setup) -> Result<()> {
    if setup.is_routed() {
        return inject_serially(&context, &setup).await;
    }

    let seed = setup.seed;
    let mut nemeses = setup.nemeses();
    let upgrades = nemeses.remove(&Nemesis::Upgrade);
    let context = Arc::new(context);
    let (limits, nemeses): (Vec<_>, Vec<_>) =
        nemeses.into_iter().partition(|nemesis| LIMITS.contains(nemesis));
    let (conditions, nemeses): (Vec<_>, Vec<_>) =
        nemeses.into_iter().partition(|nemesis| nemesis.is_condition());
    let nemeses: Arc<[Nemesis]> = nemeses.into();

    // Faults of disks hold the lock for writing, all others for reading.
    let disks = Arc::new(RwLock::new(()));
    let mut tasks = JoinSet::new();
    for task in 0..nemeses.len().min(2) {
        let rng = StdRng::seed_from_u64(seed ^ (0x5eed << (8 * task)));
        tasks.spawn(inject(Arc::clone(&context), Arc::clone(&nemeses), Arc::clone(&disks), rng));
    }

    if upgrades {
        let rng = StdRng::seed_from_u64(seed);
        tasks.spawn(upgrade::run(Arc::clone(&context), Arc::clone(&disks), setup.duration, rng));
    }
    for condition in conditions {
        let rng = StdRng::seed_from_u64(seed ^ ((condition as u64) << 32));
        tasks.spawn(cycle(Arc::clone(&context), vec![condition], Arc::clone(&disks), rng));
    }
    tasks.spawn(cycle(context, limits, disks, StdRng::seed_from_u64(seed)));

    while let Some(ended) = tasks.join_next().await {
        ended??;
    }
    Ok(())
}

/// Injects one fault at a time, so that impatient clients must recover from each. Every round has
/// one fault of each nemesis.
async fn inject_serially(context: &Context, setup: &Setup) -> Result<()> {
    let measures_recovery = setup.workload == Workload::HotKeys;
    if measures_recovery {
        impatient::delay_syncs(context, impatient::HOT_KEYS_SYNC)?;
        context.stopped_within(WARM_UP).await;
    }

    let mut rng = StdRng::seed_from_u64(setup.seed);
    let mut round = Vec::new();
    while !context.stopped_within(rng.random_range(PAUSE)).await {
        if round.is_empty() {
            round.extend(setup.nemeses());
            round.shuffle(&mut rng);
        }
        let Some(nemesis) = round.pop() else { break };
        strike(context, nemesis, StdRng::seed_from_u64(rng.random())).await?;

        if measures_recovery {
            context.stopped_within(RECOVERY).await;
        } else {
            context.check_progress().await;
        }
    }
    Ok(())
}

async fn inject(
    context: Arc<Context>,
    nemeses: Arc<[Nemesis]>,
    disks: Arc<RwLock<()>>,
    mut rng: StdRng,
) -> Result<()> {
    while !context.stopped_within(rng.random_range(PAUSE)).await {
        let drawn = nemeses[rng.random_range(0..nemeses.len())];
        // Each fault has its own generator, so that its course does not change later faults.
        let rng_of_fault = StdRng::seed_from_u64(rng.random());
        if SOLITARY.contains(&drawn) {
            let _alone = disks.write().await;
            strike(&context, drawn, rng_of_fault).await?;
        } else {
            let _shared = disks.read().await;
            let _injecting = context.injecting.read().await;
            strike(&context, drawn, rng_of_fault).await?;
        }
    }
    Ok(())
}

/// Injects a fault of one nemesis after the other, beside the other faults.
async fn cycle(
    context: Arc<Context>,
    nemeses: Vec<Nemesis>,
    disks: Arc<RwLock<()>>,
    mut rng: StdRng,
) -> Result<()> {
    for nemesis in nemeses.into_iter().cycle() {
        if context.stopped_within(rng.random_range(PAUSE)).await {
            break;
        }
        let _shared = disks.read().await;
        strike(&context, nemesis, StdRng::seed_from_u64(rng.random())).await?;
    }
    Ok(())
}

async fn strike(context: &Context, nemesis: Nemesis, rng: StdRng) -> Result<()> {
    if context.stopped() {
        return Ok(());
    }

    let resends = context.workload == Workload::Resend;
    match nemesis {
        Nemesis::Kill => process::kill(context, rng).await,
        Nemesis::Pause => process::pause(context, rng).await,
        Nemesis::Coordinator => process::coordinator(context, rng).await,
        Nemesis::Restart => process::restart(context, rng).await,
        Nemesis::Partition => links::partition(context, rng).await,
        Nemesis::Slow => links::slow(context, rng).await,
        Nemesis::Wipe => disk::wipe(context, rng).await,
        Nemesis::Corrupt => disk::corrupt(context, rng).await,
        Nemesis::DeleteFiles => disk::delete_files(context, rng).await,
        Nemesis::RollBack => disk::roll_back(context, rng).await,
        Nemesis::DeadWorkers => process::kill_with_workers(context, rng).await,
        Nemesis::Clock => clock::skew(context, rng).await,
        Nemesis::Members => members::change(context, rng).await,
        Nemesis::Grow => grow::change(context, rng).await,
        Nemesis::FullMemory => limits::fill_memory(context, rng).await,
        Nemesis::FullDisk => limits::fill_disks(context, rng).await,
        Nemesis::SlowReaders => limits::read_slowly(context, rng).await,
        Nemesis::Distance => conditions::distance(context, rng).await,
        Nemesis::Dns => conditions::dns(context, rng).await,
        Nemesis::LargePackets => conditions::large_packets(context, rng).await,
        Nemesis::BusyNeighbors => {
            impatient::busy_neighbors(context, rng).await;
            Ok(())
        }
        Nemesis::HungDisks => impatient::hung_disks(context, rng).await,
        Nemesis::SlowDisks if resends => impatient::slow_disks(context, rng).await,
        Nemesis::ThinLinks if resends => impatient::thin_link(context, rng).await,
        Nemesis::SlowDisks => slowness::slow_disks(context, rng).await,
        Nemesis::ThinLinks => slowness::thin_links(context, rng).await,
        Nemesis::Upgrade => unreachable!("an upgrade has a task of its own"),
        Nemesis::Mix | Nemesis::None => unreachable!("the setup spells {nemesis:?} out"),
    }
}
