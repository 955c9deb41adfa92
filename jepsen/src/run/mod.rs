//! One run: starts a cluster, attacks it, ends all faults, checks the cluster, and saves the
//! results.

mod healing;
mod monitor;
pub(crate) mod options;
pub(crate) mod program;
pub(crate) mod summary;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use checker::anomaly::{Anomaly, Kind};
use checker::names::name_of;
use sagedb_client::types::clock::{Clock, SystemClock};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, RwLock, watch};
use tokio::task::JoinSet;

use crate::cluster::{Cluster, Layout, Programs};
use crate::judge::judge;
use crate::model::recording::{Disruptions, Evidence, HISTORY_FILE, Recording};
use crate::model::results::Results;
use crate::model::setup::{Nemesis, Setup};
use crate::nemesis::{self, Clocks, Context, SyncDelays};
use crate::net::Net;
use crate::net::dns::Dns;
use crate::net::namespace::is_isolated;
use crate::net::router::Router;
use crate::page;
use crate::recorder::Recorder;
use crate::run::options::Options;
use crate::run::program::{SAGE, SAGE_PLANTED};
use crate::run::summary::{progress, say, summary};
use crate::workload;
use crate::workload::watcher::Watchers;

pub(crate) const START_MAX: Duration = Duration::from_secs(60);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn run(options: Options) -> Result<Results> {
    let Options { setup, fail_fast, .. } = options;
    ensure!(
        setup.redis.is_empty() || setup.has_redis_variant(),
        "--redis needs --workload bank or list-append"
    );
    if let Some(option) = setup.unsupported_option() {
        bail!("--workload {} does not support {option}", name_of(&setup.workload));
    }
    ensure!(!setup.is_routed() || is_isolated(), "this workload needs `unshare -rmn` and `ip`");

    let name = if setup.bug.is_some() { SAGE_PLANTED } else { SAGE };
    let program = program::find(options.sage.as_deref(), name)?;
    let programs = match &options.old_sage {
        _ if !setup.nemeses().contains(&Nemesis::Upgrade) => Programs { usual: program, new: None },
        Some(old) => Programs { usual: program::find(Some(old), SAGE)?, new: Some(program) },
        None => Programs { usual: program, new: Some(program::find(None, SAGE_PLANTED)?) },
    };
    let kind = format!("{}-{}", name_of(&setup.workload), setup.nemesis_names("+"));
    let folder = create_folder(&options.out, &kind, setup.seed)?;
    say(&format!("{}\n{}", setup.command_line(), folder.display()));

    let run = interruptible(Run::start(&setup, programs, &folder)).await?;
    let attack = interruptible(run.attack(fail_fast)).await;
    let recorder = Arc::clone(&run.recorder);
    drop(run);

    let (evidence, failure) = match attack {
        Ok(evidence) => (Some(evidence), None),
        Err(error) => (None, Some(error)),
    };
    let events = recorder.events();
    let faults = recorder.faults();
    let recording = Recording { setup, faults, events, evidence };
    recording.save(&folder.join(HISTORY_FILE)).context("the history can't be written")?;
    if let Some(failure) = failure {
        return Err(failure).with_context(|| format!("see {}", folder.display()));
    }

    let judged = tokio::task::spawn_blocking(move || {
        let results = judge(&recording);
        (page::render(&recording, &results), results)
    });
    let (report, results) = judged.await.context("a checker panicked")?;

    std::fs::write(folder.join("results.json"), serde_json::to_string_pretty(&results)?)?;
    std::fs::write(folder.join("report.html"), report)?;
    if results.anomalies.is_empty() && !options.keep {
        delete_data(&folder)?;
    }
    say(&format!("{}\nreport      {}", summary(&results), folder.join("report.html").display()));
    Ok(results)
}

struct Run {
    setup: Setup,
    cluster: Arc<Cluster>,
    net: Net,
    router: Option<Arc<Router>>,
    clocks: Option<Clocks>,
    sync_delays: Option<SyncDelays>,
    recorder: Arc<Recorder>,
}

impl Run {
    async fn start(setup: &Setup, programs: Programs, folder: &Path) -> Result<Self> {
        let layout = Layout::new(setup);
        let servers = folder.join("servers");
        std::fs::create_dir_all(&servers)?;

        let breaks_dns = setup.nemeses().contains(&Nemesis::Dns);
        let dns = if breaks_dns { Dns::start(&servers).await? } else { None };
        if breaks_dns && dns.is_none() {
            say("`unshare -rmn ip link set lo up` fails: DNS is left alone");
        }
        let net = Net::start(layout.ports.clone(), dns, setup.seed).await?;
        let router = setup.is_routed().then(|| Router::start(layout.ports.len()));
        let router = router.transpose()?.map(Arc::new);

        let sets_clocks = setup.nemeses().contains(&Nemesis::Clock);
        let clocks = Clocks::find(&servers).filter(|_| sets_clocks);
        if sets_clocks && clocks.is_none() {
            say("libfaketime is not installed: clocks are left alone");
        }

        let sync_delays = setup.delays_syncs().then(|| SyncDelays::build(&servers)).transpose()?;

        let replica_hosts = layout.replica_hosts();
        let environment = |at: usize, name: &str| -> Result<Vec<(String, String)>> {
            let mut environment = vec![("SAGE_VERIFY".to_string(), "1".to_string())];
            if let Some(threads) = setup.threads {
                environment.push(("SAGE_THREADS".to_string(), threads.to_string()));
            }
            if setup.leases.are_used_by(at) {
                environment.push(("SAGE_LEASE_READS".to_string(), "true".to_string()));
            }
            if router.is_none() {
                environment.push(("SAGE_PROXY".to_string(), net.proxy_url(at)));
            }
            if let Some(bug) = setup.bug.clone().filter(|_| name.ends_with(&setup.bug_on)) {
                environment.push(("SAGE_BUG".to_string(), bug));
            }
            if let Some(clocks) = clocks.as_ref().filter(|_| replica_hosts.contains(&at)) {
                environment.extend(clocks.environment(at, name)?);
            }
            if let Some(delays) = &sync_delays {
                delays.preload(name, &mut environment);
            }
            Ok(environment)
        };

        let cluster = Cluster::start(setup, layout, programs, &servers, environment)?;
        if setup.nemeses().contains(&Nemesis::FullDisk) && cluster.disks.is_empty() {
            say("a tmpfs can't be mounted, so no disk is filled; run this under `unshare -rm`");
        }
        let ready = cluster.until_ready(cluster.layout.all(), START_MAX).await;
        ready.with_context(|| format!("no cluster, see {}", servers.display()))?;
        if let Some(threads) = setup.threads {
            cluster.check_threads(threads).await?;
        }

        let recorder = Recorder::new(setup.nemeses().contains(&Nemesis::Grow));
        let setup = setup.clone();
        let cluster = cluster.into();
        let recorder = recorder.into();
        Ok(Self { setup, cluster, net, router, clocks, sync_delays, recorder })
    }

    /// Attacks the cluster for as long as the setup says, heals it, and checks it.
    async fn attack(&self, fail_fast: bool) -> Result<Evidence> {
        let Self { setup, cluster, recorder, .. } = self;
        let servers = cluster.servers();
        let (stop, stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        workload::start(&mut tasks, setup, &servers, recorder, &stopped)?;

        let context = Context {
            cluster: Arc::clone(cluster),
            net: self.net.clone(),
            router: self.router.clone(),
            workload: setup.workload,
            recorder: Arc::clone(recorder),
            target: setup.target,
            clocks: self.clocks.clone(),
            sync_delays: self.sync_delays.clone(),
            stop: stopped,
            ring: Mutex::default(),
            injecting: RwLock::default(),
            locks: cluster.layout.all().map(|_| Arc::default()).collect(),
        };
        tasks.spawn(nemesis::run(context, setup.clone()));

        let watchers = Watchers::start(setup, &servers, recorder)?;
        let (stop_monitor, monitor_stopped) = watch::channel(false);
        let monitor =
            monitor::run(setup.clone(), Arc::clone(cluster), Arc::clone(recorder), monitor_stopped);
        let mut monitor = JoinSet::from_iter([monitor]);

        self.show_progress(&mut tasks, fail_fast).await?;
        stop.send_replace(true);
        let healed = recorder.now();
        while let Some(ended) = tasks.join_next().await {
            ended.context("a client or a nemesis panicked")??;
        }

        self.net.heal();
        cluster.resume_all()?;

        let mut recovered_ms = None;
        let mut anomalies = Vec::new();
        if cluster.crashed().is_empty() {
            say("healed, checking the cluster");
            (recovered_ms, anomalies) = healing::check(cluster, setup, recorder, &watchers).await?;
        }

        anomalies.extend(watchers.finish(recorder).await?);
        stop_monitor.send_replace(true);
        let mut disruptions = Disruptions::default();
        while let Some(ended) = monitor.join_next().await {
            disruptions = ended.context("the monitor panicked")?;
        }

        let crashed = cluster.crashed().into_iter();
        anomalies.extend(crashed.map(|crash| Anomaly::new(Kind::ServerDied, "cluster", crash, [])));
        anomalies.extend(recorder.reported());
        Ok(Evidence { healed, recovered_ms, anomalies, disruptions })
    }

    /// Prints the progress until the attack ends, or until the first anomaly if `fail_fast`.
    async fn show_progress(&self, tasks: &mut JoinSet<Result<()>>, fail_fast: bool) -> Result<()> {
        let mut end = std::pin::pin!(tokio::time::sleep(self.setup.duration));
        let mut interval = tokio::time::interval(PROGRESS_INTERVAL);
        interval.tick().await;
        let mut before = self.recorder.counts();

        loop {
            tokio::select! {
                () = &mut end => return Ok(()),
                Some(ended) = tasks.join_next() => {
                    ended.context("a client or a nemesis panicked")??;
                }
                _ = interval.tick() => {
                    let counts = self.recorder.counts();
                    let anomalies = self.recorder.anomalies() + self.cluster.crashed().len();
                    let elapsed = Duration::from_nanos(self.recorder.now());
                    let faults = self.recorder.active_faults();
                    say(&progress(elapsed, counts, before, &faults, anomalies));
                    before = counts;
                    if anomalies > 0 && fail_fast {
                        return Ok(());
                    }
                }
            }
        }
    }
}

async fn interruptible<T>(task: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        done = task => done,
        error = interrupted() => Err(error),
    }
}

/// Waits for Ctrl-C or SIGTERM.
pub(crate) async fn interrupted() -> anyhow::Error {
    let signals = (signal(SignalKind::interrupt()), signal(SignalKind::terminate()));
    let (Ok(mut interrupt), Ok(mut terminate)) = signals else {
        return anyhow::anyhow!("signals can't be handled");
    };
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    anyhow::anyhow!("interrupted")
}

pub(crate) fn create_folder(out: &Path, kind: &str, seed: u64) -> Result<PathBuf> {
    let name = format!("{kind}-{seed}-{}", SystemClock.now_ms());
    let folder = out.join(name);
    std::fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
    Ok(folder.canonicalize()?)
}

/// Deletes the servers' data directories and keeps their logs.
pub(crate) fn delete_data(folder: &Path) -> Result<()> {
    for entry in std::fs::read_dir(folder.join("servers"))? {
        let path = entry?.path();
        if path.is_dir() {
            std::fs::remove_dir_all(&path).with_context(|| path.display().to_string())?;
        }
    }
    Ok(())
}
