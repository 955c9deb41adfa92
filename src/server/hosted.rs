//! One replica of a server: opens its data, serves it at the path of its URL, and rejoins its group
//! as a new member if its data is corrupt or quarantined. The only member of a group repairs
//! corruption that has cost no data.

use std::future::pending;
use std::sync::Arc;

use anyhow::{anyhow, bail};
use sagedb_base::limits::CLOCK_OFFSET_MS_MAX;
use sagedb_base::limits::{REJOIN_WINDOW, REJOINS_MAX};
use sagedb_base::runtime;
use sagedb_types::clock::{Clock, SystemClock};
use sagedb_types::http::{DATA_CORRUPT, DATA_OPENING};
use sagedb_types::ids::Index;
use sagedb_types::url::path_of;
use tokio::runtime::Handle;
use tokio::sync::RwLock;
use tokio::task::JoinHandle;

use crate::api::replica_router;
use crate::backend;
use crate::coordinator::LocalReplica;
use crate::forwarding::ForwardingReplica;
use crate::raft::{self, CorruptFile, OpenError, Replica, ReplicaEnv, ReplicaOptions};
use crate::search;
use crate::server::Port;
use crate::store::datadir::check::{CheckReport, check};
use crate::store::datadir::meta::Meta;
use crate::store::datadir::repair::repair;
use crate::store::datadir::{marker, rejoins, set_aside};
use crate::store::threads::on_thread;

/// A replica of a server.
pub(super) struct Hosted {
    replica: LocalReplica,
    /// Ends when the replica can't continue.
    running: JoinHandle<anyhow::Error>,
}

impl Hosted {
    /// Starts to open the replica. Its group forms in the background.
    pub(super) fn start(options: ReplicaOptions, replica: LocalReplica, port: Arc<Port>) -> Self {
        port.refuse(&options.url, DATA_OPENING.into());
        let running = run(options, port, Arc::clone(&replica));
        let running = runtime::spawn(async { running.await.unwrap_or_else(|error| error) });
        Self { replica, running }
    }

    /// Waits until the replica can't continue, and returns the reason. Can be cancelled and called
    /// again.
    pub(super) async fn wait_for_failure(&mut self) -> anyhow::Error {
        (&mut self.running).await.unwrap_or_else(|error| anyhow!("the replica panicked: {error}"))
    }

    /// Waits until the replica, if it is open by then, has its URL in the log. Before that, a copy
    /// of its data would look for it at its old URL, and start beside it.
    pub(super) fn until_move_is_committed(&self) -> impl Future<Output = ()> + use<> {
        let slot = Arc::clone(&self.replica);
        async move {
            let replica = slot.lock().clone();
            if let Ok(replica) = replica {
                replica.until_move_is_committed().await;
            }
        }
    }

    /// Waits until the state of the replica, if it is open, is on its disk.
    pub(super) async fn until_durable(&self) {
        let replica = self.replica.lock().clone();
        if let Ok(replica) = replica {
            replica.until_durable().await;
        }
    }

    /// Stops the tasks around the replica, and returns it if it is open. The coordinator keeps
    /// it for the last requests, because the port soon accepts no more connections.
    pub(super) fn release(self) -> Option<Replica> {
        self.running.abort();
        self.replica.lock().clone().ok()
    }
}

/// Runs the replica until it fails, and returns the reason; or the error if it can't be opened.
async fn run(
    options: ReplicaOptions,
    port: Arc<Port>,
    current: LocalReplica,
) -> anyhow::Result<anyhow::Error> {
    let mut opened = open(&options, &port).await;

    // The marker lets a later start notice that the data directory has been lost.
    if opened.is_ok()
        && let Some(path) = options.marker.clone()
        && let Err(error) = on_thread(move || marker::create(&path)).await?
    {
        tracing::warn!(%error, "a loss of the replica's directory would not be noticed");
    }

    // Each iteration serves one replica, until that replica fails or is quarantined.
    loop {
        let replica = match opened {
            Ok(replica) => replica,
            Err(error) if error.is_corruption() => {
                recover(&options, &port, &current, error).await?
            }
            // The text of the error includes its cause, which would be printed again.
            Err(error) => bail!("{error}"),
        };
        *current.lock() = Ok(replica.clone());

        // The replica has a token of its own, so that a quarantine doesn't stop the whole port.
        let stopping = port.stopping().child_token();
        let base = path_of(&options.url);
        let api = backend::Options {
            stopping: stopping.clone(),
            base: base.to_owned(),
            counters: backend::RouterCounters::default(),
            ..port.api.clone()
        };
        let rpc = port.rpc(Arc::new(replica.clone()), stopping.clone());
        let shard = Arc::new(ForwardingReplica::new(replica.clone(), stopping.clone()));

        port.api.users.adopt(&replica.users())?;
        // A port with a coordinator gets its users from the whole ring.
        if port.site.redis().is_none() {
            port.api.users.set_store(Arc::<ForwardingReplica>::downgrade(&shard));
        }

        port.site.mount(base, replica_router(shard, api, rpc));
        let member = &replica.group.me;
        let data = options.data.display();
        tracing::info!(node = %member.node, url = %member.url, %data, "replica serves");

        let reason = tokio::select! {
            error = failure(&replica) => return Ok(error),
            reason = replica.wait_for_quarantine() => reason,
        };

        // Stop serving the quarantined replica. The next iteration treats its data as corrupt.
        let refusal = format!("this replica is quarantined: {reason}");
        port.refuse(&options.url, refusal.clone());
        stopping.cancel();
        replica.shutdown().await;
        *current.lock() = Err(refusal);
        opened = Err(OpenError::Quarantined { path: options.data.clone(), reason });
    }
}

/// Forms the group, and waits until the replica can't continue.
async fn failure(replica: &Replica) -> anyhow::Error {
    let refused = async {
        match replica.form().await {
            Ok(()) => pending().await,
            Err(reason) => anyhow!(reason),
        }
    };
    tokio::select! {
        reason = replica.wait_for_failure() => anyhow!("the replica has failed: {reason}"),
        error = refused => error,
    }
}

async fn open(options: &ReplicaOptions, port: &Port) -> Result<Replica, OpenError> {
    /// Each replica of the process holds this lock shared while it reads its data.
    static READING: RwLock<()> = RwLock::const_new(());

    let mut environment = ReplicaEnv::real(Arc::new(SystemClock), port.dialer.clone());
    environment.siblings = port.siblings.clone();
    environment.files.meter = port.api.load_meters[&options.url].clone();
    let reading = READING.read().await;
    let replica = Replica::open(options.clone(), environment).await.inspect(search::start)?;
    drop(reading);

    // A time that is off may step once the other replicas show that the cluster has no other
    // process. A lock that this replica granted before would then expire early.
    let now = replica.time.now();
    let group_ms = now.group_ms().max(replica.state.read(|state| state.clock));
    if now.dates.date(group_ms).abs_diff(now.wall_ms) >= CLOCK_OFFSET_MS_MAX {
        drop(READING.write().await);
    }
    Ok(replica)
}

/// Replaces corrupt data: by a repair if that loses nothing, or else from the listed peers. Without
/// peers, it fails with the operator's options.
///
/// Only the data says whether the group has other members, because `--join` may list future or
/// former ones. But lost entries may have added members, so after a loss it waits for the peers.
async fn recover(
    options: &ReplicaOptions,
    port: &Port,
    current: &LocalReplica,
    corruption: OpenError,
) -> anyhow::Result<Replica> {
    let has_peers = !options.peers.is_empty();
    if has_peers && matches!(corruption, OpenError::Quarantined { .. }) {
        return rejoin(options, port, current, corruption).await;
    }

    let data = options.data.clone();
    let report = match on_thread(move || check(&data)).await? {
        Ok(report) => report,
        Err(_) if has_peers => return rejoin(options, port, current, corruption).await,
        Err(error) => bail!("{corruption}; {error}"),
    };

    let keep = report.loss.as_ref().and_then(|loss| loss.keep);
    if let Some(keep) = keep.filter(|_| report.is_alone() && report.is_lossless()) {
        return repair_alone(options, port, corruption, report, keep).await;
    }
    if !has_peers {
        bail!("{corruption}; {}", report.cure());
    }

    if report.is_alone() {
        let cure = report.cure();
        tracing::error!(
            "if the listed peers are not members of this shard, stop the server; {cure}"
        );
    }
    rejoin(options, port, current, corruption).await
}

/// Repairs and opens the only copy of a group's data, whose last entry is `keep`.
async fn repair_alone(
    options: &ReplicaOptions,
    port: &Port,
    corruption: OpenError,
    report: CheckReport,
    keep: Index,
) -> anyhow::Result<Replica> {
    tracing::error!(%corruption, "the data is corrupt on disk, but nothing is lost; repairing it");
    let runtime = Handle::current();
    let repaired = on_thread(move || runtime.block_on(repair(&report, keep))).await?;
    let aside =
        repaired.map_err(|error| anyhow!("{corruption}; the repair has failed: {error}"))?;
    tracing::warn!(aside = %aside.display(), "the corrupt data is replaced; check the disk");

    let replica = open(options, port).await.map_err(|error| anyhow!("{error}"))?;
    let in_snapshot = matches!(corruption, OpenError::Snapshot(_));
    let file = if in_snapshot { CorruptFile::Snapshot } else { CorruptFile::Log };
    replica.counters.corruption_found(file);
    replica.counters.corruption_repaired(file);
    Ok(replica)
}

/// Waits until the group can do without the corrupt data, sets it aside, and opens an empty replica
/// that joins the group.
async fn rejoin(
    options: &ReplicaOptions,
    port: &Port,
    current: &LocalReplica,
    corruption: OpenError,
) -> anyhow::Result<Replica> {
    let data = options.data.clone();
    let now = SystemClock.now_ms();

    // Repeated corruption has a cause that another rejoin would not fix.
    if on_thread(move || rejoins::too_often(&data, now)).await?? {
        let advice = if matches!(corruption, OpenError::Quarantined { .. }) {
            "its files passed their checksums, so test the machine's memory, and if that is good, \
             report a bug with the `*.corrupt-*` directories"
        } else {
            "replace the disk, or move the replica to another machine, and start with an empty \
             data directory"
        };
        bail!(
            "{corruption}; this replica has rejoined its shard {REJOINS_MAX} times within {} hours \
             because its data was wrong: {advice}; once the cause is gone, delete {} to let it \
             rejoin here",
            REJOIN_WINDOW.as_secs() / 3600,
            rejoins::file(&options.data).display()
        );
    }

    tracing::error!(%corruption, "the data is corrupt; waiting until the shard can do without this replica");
    let refusal = format!("{DATA_CORRUPT}: {corruption}");
    *current.lock() = Err(refusal.clone());
    port.refuse(&options.url, refusal);

    // The corrupt data stays in place for as long as the group may still need it.
    let ReplicaOptions { url, peers, timing, .. } = options;
    let meta = options.data.join("meta");
    let group = on_thread(move || Meta::peek(&meta)).await?.ok().and_then(|meta| meta.group);
    raft::wait_until_replaceable(url, group, peers, *timing, &port.dialer).await;

    let data = options.data.clone();
    let now = SystemClock.now_ms();
    let aside = on_thread(move || set_aside(&data, now)).await??;
    tracing::warn!(?aside, "the corrupt data was set aside; rejoining as a new member");
    Ok(open(options, port).await?)
}
