//! Process faults: kill, pause and restart.

use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use checker::anomaly::{Anomaly, Kind};
use rand::RngExt;
use rand::rngs::StdRng;
use redis::{Value, cmd};
use rustix::process::Signal;
use tokio::time::sleep;

use crate::client::RedisClient;
use crate::model::fault::Effect;
use crate::model::setup::{Nemesis, Target};
use crate::nemesis::context::{Context, WHOLE_MAX, until};

const DOWN: Range<Duration> = Duration::from_millis(50)..Duration::from_millis(2_500);
/// How long a process is stopped: longer than two election timeouts.
const PAUSED: Range<Duration> = Duration::from_millis(2_200)..Duration::from_secs(4);
/// How long a replica that another fault restarted may take to serve.
const SERVE_MAX: Duration = Duration::from_secs(10);
const STOP_MAX: Duration = Duration::from_secs(30);
const READY_MAX: Duration = Duration::from_secs(3);
/// The workers that wait at a node when it dies, and the pause between the jobs for them.
const WORKERS: i64 = 25;
const JOB_INTERVAL: Duration = Duration::from_millis(20);
/// More jobs than this are not in flight within a few round trips, even on a busy machine.
const LOST_JOBS_MAX: i64 = WORKERS / 2;

/// Kills one process of a group, mostly the leader's, or a majority, the group, or all groups.
pub(super) async fn kill(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    let down = rng.random_range(DOWN);
    context.until_recovered(group).await;
    let (victim, leader) = context.victim(group, &mut rng).await;

    let size = cluster.layout.group(group).len();
    let choice = match context.target {
        Target::All => 0,
        Target::Leader => 9,
        Target::Any => rng.random_range(0..10),
    };
    let affected = cluster.layout.affected(group);
    let (struck, victims): (_, Vec<usize>) = match choice {
        0 => (None, cluster.layout.replica_hosts().collect()),
        1 => (affected, cluster.layout.group(group).collect()),
        2 => {
            let majority = cluster.layout.group(group).cycle().skip(victim).take(size / 2 + 1);
            (affected, majority.collect())
        }
        _ => (affected, vec![victim]),
    };
    let strikes_one = choice > 2;

    let _guards = context.lock(&victims).await;
    let now = cluster.leader(group).await;
    let leader = leader.filter(|leader| now == Some(*leader) && strikes_one);
    if context.stopped() || context.lacks_leader(Nemesis::Kill, group, leader) {
        return Ok(());
    }

    let names = context.names(&victims);
    let what = if strikes_one { context.describe(victim, group, leader) } else { names.join(" ") };
    let mut fault = context.begin(Nemesis::Kill, struck, format!("kill {what}"));
    fault.down = Some(context.servers_in(&victims));
    let killed = victims.iter().filter(|at| cluster.kill(**at)).count();
    let effect = if killed == 0 { Effect::Skipped } else { Effect::Observed };
    let leader = leader.filter(|_| size > 1 && killed > 0);

    let restart = async {
        context.stopped_within(down).await;
        victims.iter().try_for_each(|at| cluster.start_one(*at))?;
        anyhow::Ok(context.recorder.now())
    };
    // A leader that restarts no longer leads, so another replica may also be elected later.
    let (failover_ms, end) = tokio::join!(context.failover(group, leader), restart);
    context.end_failover(fault, end?, leader, failover_ms, effect);
    Ok(())
}

/// Stops a process of a group with SIGSTOP for longer than an election takes.
pub(super) async fn pause(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    let time = context.outage(PAUSED, &mut rng);

    context.until_recovered(group).await;
    let (victim, leader) = context.victim(group, &mut rng).await;
    let _guards = context.lock(&[victim]).await;
    let now = cluster.leader(group).await;
    let leader = leader.filter(|leader| now == Some(*leader));
    if context.stopped() || context.lacks_leader(Nemesis::Pause, group, leader) {
        return Ok(());
    }

    let what = format!("pause {}", context.describe(victim, group, leader));
    let mut fault = context.begin(Nemesis::Pause, cluster.layout.affected(group), what);
    fault.down = Some(context.servers_in(&[victim]));
    let paused = cluster.signal(victim, Signal::STOP);
    let leader = leader.filter(|_| cluster.layout.group(group).len() > 1 && paused);

    let resume = async {
        let cut_short = context.stopped_within(time).await;
        cluster.signal(victim, Signal::CONT);
        (cut_short, context.recorder.now())
    };
    let (failover_ms, (cut_short, end)) = context.failover_until(group, leader, resume).await;

    let effect = match (paused, cut_short) {
        (false, _) => Effect::Skipped,
        (true, true) => Effect::Unobserved,
        (true, false) => Effect::Observed,
    };
    context.end_failover(fault, end, leader, failover_ms, effect);
    Ok(())
}

/// Kills or pauses the process of one coordinator, sometimes of all.
pub(super) async fn coordinator(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let one = rng.random_range(cluster.layout.coordinators());
    let all = rng.random_bool(0.15);
    let kills = rng.random_bool(0.6);
    let time = rng.random_range(DOWN);
    let victims: Vec<usize> = if all { cluster.layout.coordinators().collect() } else { vec![one] };

    let _guards = context.lock(&victims).await;
    if context.stopped() {
        return Ok(());
    }

    let names = context.names(&victims);
    let what = format!("{} {}", if kills { "kill" } else { "pause" }, names.join(" "));
    let mut fault = context.begin(Nemesis::Coordinator, None, what);
    fault.down = Some(context.servers_in(&victims));
    let strike =
        |at: &&usize| if kills { cluster.kill(**at) } else { cluster.signal(**at, Signal::STOP) };
    let struck = victims.iter().filter(strike).count();

    context.stopped_within(time).await;
    for at in victims {
        cluster.signal(at, Signal::CONT);
        cluster.start_one(at)?;
    }
    context.end(fault, if struck == 0 { Effect::Skipped } else { Effect::Observed });
    Ok(())
}

/// Silences a coordinator that has workers in `BRPOP`, as if its machine had died, and pushes jobs
/// through another one. Only the jobs that are in flight at that moment may be lost.
pub(super) async fn kill_with_workers(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let servers = cluster.servers();
    let at = rng.random_range(0..servers.coordinators.len());
    let victim = cluster.layout.coordinators().start + at;
    let other = (at + 1) % servers.coordinators.len();
    if other == at || !context.are_whole(victim, WHOLE_MAX).await {
        context.skip(Nemesis::DeadWorkers, 0, "no other coordinator serves".into());
        return Ok(());
    }

    let queue = format!("dead-workers-{}", rng.random::<u32>());
    let at_victim = RedisClient::new(&servers.coordinators[at], &servers.access)?;
    let mut workers = Vec::new();
    for _ in 0..WORKERS {
        workers.extend(at_victim.send_without_reading(cmd("BRPOP").arg(&queue).arg(0)).await);
    }
    sleep(JOB_INTERVAL * 10).await;

    let what = format!("kill {} with {} workers", cluster.name(victim), workers.len());
    let mut fault = context.begin(Nemesis::DeadWorkers, None, what);
    fault.down = Some(context.servers_in(&[victim]));
    cluster.signal(victim, Signal::STOP);

    let mut producer = RedisClient::new(&servers.coordinators[other], &servers.access)?;
    let mut pushed = 0;
    for job in 0..WORKERS {
        let push = producer.command(cmd("LPUSH").arg(&queue).arg(job).take(), true);
        pushed += i64::from(push.await.is_ok());
        sleep(JOB_INTERVAL).await;
    }

    cluster.kill(victim);
    let left = producer.command(cmd("LLEN").arg(&queue).take(), false).await;
    if let Ok(Value::Int(left)) = left
        && pushed - left > LOST_JOBS_MAX
    {
        let detail = format!("{} of {pushed} jobs went to a dead node", pushed - left);
        context.recorder.report(Anomaly::new(Kind::QueueBroken, &queue, detail, []));
    }

    producer.command(cmd("DEL").arg(&queue).take(), true).await.ok();
    cluster.start_one(victim)?;
    context.end(fault, Effect::Observed);
    Ok(())
}

/// Restarts the processes of a group, one after the other.
pub(super) async fn restart(context: &Context, mut rng: StdRng) -> Result<()> {
    let group = rng.random_range(0..context.cluster.layout.groups());
    let processes: Vec<usize> = context.cluster.layout.group(group).collect();
    let what = format!("restart {} one by one", context.names(&processes).join(" "));
    let fault = context.begin(Nemesis::Restart, context.cluster.layout.affected(group), what);
    let mut effect = Effect::Skipped;
    for at in processes {
        if restart_one(context, at, || ()).await? {
            effect = Effect::Observed;
        }
    }
    context.end(fault, effect);
    Ok(())
}

/// Stops a server regularly, calls `change`, and starts the server again. Returns whether it
/// stopped.
pub(super) async fn restart_one(
    context: &Context,
    at: usize,
    change: impl FnOnce(),
) -> Result<bool> {
    let cluster = &context.cluster;
    let _guards = context.lock(&[at]).await;
    // A process handles SIGTERM only once it serves.
    if context.stopped() || !until(SERVE_MAX, || cluster.is_alive(at)).await {
        return Ok(false);
    }

    cluster.allow_exit(at);
    cluster.signal(at, Signal::TERM);
    let problem = match cluster.until_exit(at, STOP_MAX).await {
        Some(status) if status.success() => None,
        Some(status) => Some(format!("asked to stop, it ended with {status}")),
        None => Some(format!("asked to stop, it still runs after {STOP_MAX:?}")),
    };
    if let Some(detail) = problem {
        let name = cluster.name(at);
        context.recorder.report(Anomaly::new(Kind::ServerDied, name, detail, []));
    }

    cluster.kill(at);
    change();
    cluster.start_one(at)?;
    cluster.forbid_exit(at);

    // If another fault keeps it from being ready, the next one is restarted nevertheless.
    cluster.until_ready(at..at + 1, READY_MAX).await.ok();
    Ok(true)
}
