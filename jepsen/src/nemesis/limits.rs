//! Resource exhaustion: full memory, full disks, and clients that don't read their replies.
//!
//! Such a fault counts only if a server has reacted to it. Only one is active at a time, so that
//! the reaction has one cause. Unless a disk has no space at all, it excuses no timeout. Other
//! faults wait until the limit is reached, so that they strike a cluster at its limit.

use std::ops::Range;
use std::time::Duration;

use anyhow::Result;
use checker::anomaly::{Anomaly, Kind};
use futures::future::join_all;
use rand::RngExt;
use rand::rngs::StdRng;
use redis::{Cmd, cmd};
use tokio::sync::RwLockWriteGuard;
use tokio::time::{Instant, sleep};

use crate::client::RedisClient;
use crate::model::fault::{Effect, Fault};
use crate::model::setup::Nemesis;
use crate::nemesis::context::Context;

/// How long a fault may take to reach its limit, and how long it stays there.
const REACH_MAX: Duration = Duration::from_secs(15);
const AT_LIMIT: Range<Duration> = Duration::from_secs(1)..Duration::from_secs(4);
/// How long the cluster may take to delete the ballast. Other faults go on meanwhile.
const DELETE_MAX: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The size of a value that fills memory.
const BALLAST_BYTES: usize = 4 << 20;
/// The free space of a nearly full disk. It is less than the default of `--min-free-disk`.
const NEARLY_FULL_BYTES: u64 = 96 << 20;
/// A slow reader asks for this many values, which is more than the kernel buffers.
const UNREAD_VALUES: usize = 3;
/// This many exceed the output buffers of a node, and of a coordinator without a memory limit.
const NODE_READERS: usize = 6;
const COORDINATOR_READERS: usize = 28;

/// Writes large values until the workload's clients are refused, and then deletes them.
pub(super) async fn fill_memory(context: &Context, mut rng: StdRng) -> Result<()> {
    let alone = context.injecting.write().await;
    let mut clients = clients(context)?;
    let mut fault =
        Exhaustion::begin(context, alone, Nemesis::FullMemory, "fill the memory".into(), &mut rng);

    let mut written = 0;
    while fault.goes_on(fault.has_refused("OOM ")) {
        // Each group has its own leader, and must be filled even if another one refuses.
        let writes = clients.iter_mut().map(|client| {
            written += 1;
            client.command(write_ballast(written), true)
        });
        if join_all(writes).await.iter().all(Result::is_err) {
            sleep(POLL_INTERVAL).await;
        }
    }

    delete_ballast(context, &mut clients, 1..written + 1).await;
    fault.end(&[]);
    Ok(())
}

/// Fills one disk or all, either into the reserve or completely. A server without any space may
/// stop, so these are restarted afterwards.
pub(super) async fn fill_disks(context: &Context, mut rng: StdRng) -> Result<()> {
    let cluster = &context.cluster;
    let group = rng.random_range(0..cluster.layout.groups());
    if cluster.disks.is_empty() {
        context.skip(Nemesis::FullDisk, group, "no disks are mounted".into());
        return Ok(());
    }

    let alone = context.injecting.write().await;
    let fills_all = rng.random_bool(0.7);
    let is_complete = rng.random_bool(0.4);
    let (one, _) = context.victim(group, &mut rng).await;
    let victims = if fills_all { cluster.layout.replica_hosts().collect() } else { vec![one] };
    let (free_bytes, down) =
        if is_complete { (0, &victims[..]) } else { (NEARLY_FULL_BYTES, &[][..]) };
    let _locks = context.lock(down).await;

    let what =
        format!("leave {} MiB of disk to {}", free_bytes >> 20, context.names(&victims).join(", "));
    let mut fault = Exhaustion::begin(context, alone, Nemesis::FullDisk, what, &mut rng);
    for at in down {
        cluster.allow_exit(*at);
    }
    victims.iter().try_for_each(|at| cluster.disks[*at].fill(free_bytes))?;

    let mut has_reacted = false;
    while fault.goes_on(has_reacted) {
        sleep(POLL_INTERVAL).await;
        has_reacted = if fills_all {
            fault.has_refused("MISCONF ")
        } else {
            // The group goes on with the other disks.
            cluster.group_status(group).await.iter().flatten().any(|status| status.disk_full)
        };
        for at in down {
            has_reacted |= has_stopped(context, *at).await;
        }
    }

    victims.iter().try_for_each(|at| cluster.disks[*at].free())?;
    for at in down {
        cluster.kill(*at);
        cluster.forbid_exit(*at);
        cluster.start_one(*at)?;
    }
    fault.end(down);
    Ok(())
}

/// Whether a process has just stopped. It is an anomaly unless it blames its full disk.
async fn has_stopped(context: &Context, at: usize) -> bool {
    let Some(exit) = context.cluster.until_exit(at, Duration::ZERO).await else { return false };
    let reason = context.cluster.last_output(at);
    if !reason.contains("No space left") {
        let name = context.cluster.name(at);
        let detail = format!("{exit}: {reason}");
        context.recorder.report(Anomaly::new(Kind::ServerDied, name, detail, []));
    }
    true
}

/// Connects clients that ask for large replies and never read them, until the server disconnects
/// some.
pub(super) async fn read_slowly(context: &Context, mut rng: StdRng) -> Result<()> {
    let alone = context.injecting.write().await;
    let mut clients = clients(context)?;
    let at = rng.random_range(0..clients.len());
    let process = context.cluster.layout.coordinators().start + at;
    // Killing the process would disconnect them, too.
    let lock = context.lock(&[process]).await;
    let what = format!("slow readers at {}", context.cluster.name(process));
    let mut fault = Exhaustion::begin(context, alone, Nemesis::SlowReaders, what, &mut rng);

    let readers_max =
        if context.cluster.layout.has_nodes() { NODE_READERS } else { COORDINATOR_READERS };
    // Equal replies would share their memory.
    let mut unique = 0;
    let mut next_read = || {
        unique += 1;
        let script = "return string.rep(redis.call('GET', KEYS[1]), ARGV[1]) .. ARGV[2]";
        cmd("EVAL_RO").arg((script, 1, ballast(0), UNREAD_VALUES, unique)).take()
    };

    let mut readers = Vec::new();
    let mut has_value = false;
    let mut is_disconnected = false;
    let mut control = None;
    let ping = cmd("PING").get_packed_command();
    let is_open = |reader: &mut redis::Connection| reader.send_packed_command(&ping).is_ok();

    while fault.goes_on(is_disconnected) {
        has_value = has_value || clients[at].command(write_ballast(0), true).await.is_ok();
        if control.is_none() {
            readers.clear();
            control = clients[at].send_without_reading(&cmd("PING")).await;
        } else if has_value && readers.len() < readers_max {
            readers.extend(clients[at].send_without_reading(&next_read()).await);
        }

        let count = readers.len();
        readers.retain_mut(is_open);
        // A node without a quorum closes all connections, also one with small replies. Only the
        // second write to a closed connection fails.
        for _ in 0..2 {
            sleep(2 * POLL_INTERVAL).await;
            control.take_if(|control| !is_open(control));
        }
        is_disconnected = readers.len() < count && control.is_some();
    }

    drop((readers, lock));
    delete_ballast(context, &mut clients, 0..1).await;
    fault.end(&[]);
    Ok(())
}

/// A fault that lasts until it has been at its limit for a while.
struct Exhaustion<'a> {
    context: &'a Context,
    /// Held until the limit is reached.
    alone: Option<RwLockWriteGuard<'a, ()>>,
    fault: Fault,
    at_limit: Duration,
    until: Instant,
}

impl<'a> Exhaustion<'a> {
    fn begin(
        context: &'a Context,
        alone: RwLockWriteGuard<'a, ()>,
        nemesis: Nemesis,
        what: String,
        rng: &mut StdRng,
    ) -> Self {
        let fault = context.begin(nemesis, None, what);
        Self {
            context,
            fault,
            alone: Some(alone),
            at_limit: rng.random_range(AT_LIMIT),
            until: Instant::now() + REACH_MAX,
        }
    }

    /// Whether a client of the workload has got this Redis error, or its equivalent in HTTP.
    fn has_refused(&self, code: &str) -> bool {
        self.context.recorder.has_error_since(self.fault.begin, &[code, "507 "])
    }

    fn goes_on(&mut self, is_at_limit: bool) -> bool {
        if is_at_limit && self.alone.take().is_some() {
            self.fault.effect = Effect::Observed;
            self.until = Instant::now() + self.at_limit;
        }
        Instant::now() < self.until && !self.context.stopped()
    }

    /// Reports the fault, during which these processes may have been down.
    fn end(self, down: &[usize]) {
        let effect = self.fault.effect;
        let down = Some(self.context.servers_in(down));
        self.context.end(Fault { down, ..self.fault }, effect);
    }
}

/// A client of each coordinator.
fn clients(context: &Context) -> Result<Vec<RedisClient>> {
    let servers = context.cluster.servers();
    servers.coordinators.iter().map(|server| RedisClient::new(server, &servers.access)).collect()
}

fn ballast(number: usize) -> String {
    format!("ballast-{number}")
}

fn write_ballast(number: usize) -> Cmd {
    cmd("SETRANGE").arg((ballast(number), BALLAST_BYTES - 1, "x")).take()
}

/// Deletes values, which must be possible although memory is full.
async fn delete_ballast(context: &Context, clients: &mut [RedisClient], numbers: Range<usize>) {
    if numbers.is_empty() {
        return;
    }

    let delete = cmd("DEL").arg(numbers.map(ballast).collect::<Vec<_>>()).take();
    let until = Instant::now() + DELETE_MAX;
    for at in (0..clients.len()).cycle() {
        let Err(outcome) = clients[at].command(delete.clone(), true).await else { return };
        if Instant::now() > until {
            let detail = format!("keys can't be deleted for {DELETE_MAX:?}: {outcome:?}");
            return context.recorder.report(Anomaly::new(
                Kind::NotRecovered,
                "cluster",
                detail,
                [],
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}
