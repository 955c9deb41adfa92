//! Runs a workload: first the warm-up, then the phase that is measured.
//!
//! Each client has one connection and one operation in flight. After a failure it backs off, and
//! reconnects if the connection is no longer usable. The clients are spread over threads, each with
//! a runtime of its own. The tests run them on virtual time.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use futures::future::try_join_all;
use sagedb_base::limits::{BENCH_PAUSE_MAX, BENCH_PAUSE_MIN};
use tokio::runtime::Builder;
use tokio::task::{JoinSet, LocalSet, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::connection::{BenchFailure, Connect, Connection};
use crate::keys::{Operations, Values};
use crate::report::{LiveCounters, RunReport, ThreadCounts};
use crate::schedule::{RunPhase, pace};
use crate::settings::{Settings, SettingsError, Workload};

/// Why the load generator has no result.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The settings are invalid.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// A thread could not be started.
    #[error("can't start a thread: {0}")]
    Thread(#[from] io::Error),
    /// A server could not be reached.
    #[error("can't connect: {0}")]
    Connect(BenchFailure),
    /// The keys could not be loaded.
    #[error("can't load the keys: {0}")]
    Load(BenchFailure),
}

/// Runs a workload and reports its results. If `stop` is cancelled, it ends early and reports the
/// results until then.
///
/// Operations in flight at the end are waited for: they count for latencies, but not for
/// throughput. Must be called in a tokio runtime.
pub async fn measure<C: Connect>(
    connect: &Arc<C>,
    settings: &Settings,
    workload: Workload,
    progress: &Arc<LiveCounters>,
    stop: &CancellationToken,
) -> Result<RunReport, BenchError> {
    let run = Arc::new(BenchRun::new(connect, settings, workload, progress, stop)?);

    // The pacer ends when `running` is dropped, also together with this future.
    let (running, stopped) = sync_channel(1);
    let schedule = Arc::clone(&run);
    let pacer = spawn_blocking(move || pace(&schedule.phases, &stopped));

    let threads = (0..settings.threads).map(|thread| {
        let run = Arc::clone(&run);
        on_thread(move || run.run_thread(thread))
    });
    let counts = try_join_all(threads).await?;

    drop(running);
    pacer.await.map_err(io::Error::other)?;
    Ok(run.report(counts))
}

/// One run of a workload, shared by all clients.
#[derive(Debug)]
pub(super) struct BenchRun<C> {
    connect: Arc<C>,
    settings: Settings,
    workload: Workload,
    /// The warm-up, and what is measured.
    pub(super) phases: [RunPhase; 2],
    progress: Arc<LiveCounters>,
    stop: CancellationToken,
}

impl<C: Connect> BenchRun<C> {
    /// A run that begins now.
    pub(super) fn new(
        connect: &Arc<C>,
        settings: &Settings,
        workload: Workload,
        progress: &Arc<LiveCounters>,
        stop: &CancellationToken,
    ) -> Result<Self, SettingsError> {
        settings.check()?;
        let warmup = RunPhase::new(Instant::now(), settings.warmup, settings.rate);
        let measured = RunPhase::new(warmup.end, settings.duration, settings.rate);
        Ok(Self {
            connect: Arc::clone(connect),
            settings: settings.clone(),
            workload,
            phases: [warmup, measured],
            progress: Arc::clone(progress),
            stop: stop.clone(),
        })
    }

    /// Runs the clients of one thread. Must be called in a [`LocalSet`].
    pub(super) async fn run_thread(self: Arc<Self>, thread: usize) -> ThreadCounts {
        let values = Values::new(&self.settings);
        let counts = Rc::<RefCell<ThreadCounts>>::default();
        let mut clients = JoinSet::new();
        for client in (thread..self.settings.clients).step_by(self.settings.threads) {
            let operations = Operations::new(&self.settings, self.workload, &values, client);
            let run = Arc::clone(&self).run_client(client, operations, Rc::clone(&counts));
            clients.spawn_local(run);
        }

        self.stop.run_until_cancelled(clients.join_all()).await;
        counts.take()
    }

    async fn run_client(
        self: Arc<Self>,
        client: usize,
        mut operations: Operations,
        counts: Rc<RefCell<ThreadCounts>>,
    ) {
        let limit = self.settings.timeout;
        let mut connection = None;
        let mut pause = BENCH_PAUSE_MIN;
        for (phase, is_measured) in self.phases.iter().zip([false, true]) {
            loop {
                let Some(open) = &mut connection else {
                    if Instant::now() >= phase.end {
                        break;
                    }
                    let opening = timeout(limit, self.connect.connect(client)).await;
                    match opening.unwrap_or(Err(BenchFailure::Timeout)) {
                        Ok(opened) => connection = Some(opened),
                        Err(failure) => {
                            self.progress.add_error();
                            if is_measured {
                                counts.borrow_mut().add_connect_error(&failure);
                            }
                            back_off(&mut pause, phase.end).await;
                        }
                    }
                    continue;
                };

                // Latency counts from when the request was due, to avoid coordinated omission.
                let Some(due) = phase.next().await else { break };
                let operation = operations.next();
                let result = timeout(limit, open.run(&operation)).await;
                let result = result.unwrap_or(Err(BenchFailure::Timeout));
                if is_measured {
                    let now = Instant::now();
                    counts.borrow_mut().add(&operation, &result, now - due, now > phase.end);
                }

                match result {
                    Ok(_) => {
                        self.progress.add_ops(1);
                        pause = BENCH_PAUSE_MIN;
                    }
                    Err(failure) => {
                        self.progress.add_error();
                        if !matches!(failure, BenchFailure::Refused { .. }) {
                            connection = None;
                        }
                        back_off(&mut pause, phase.end).await;
                    }
                }
            }
        }
    }

    /// Adds up the counts of all threads, now that the run has ended.
    pub(super) fn report(&self, counts: Vec<ThreadCounts>) -> RunReport {
        let now = Instant::now();
        let [_, measured] = &self.phases;
        let elapsed = now.min(measured.end).saturating_duration_since(measured.start);
        let counts = counts.into_iter().reduce(ThreadCounts::merge).unwrap_or_default();
        counts.report(self.workload, elapsed, self.settings.rate, measured.not_sent(now))
    }
}

/// Sleeps for `pause`, but not beyond `end`, and doubles it for the next failure.
pub(super) async fn back_off(pause: &mut Duration, end: Instant) {
    sleep_until((Instant::now() + *pause).min(end)).await;
    *pause = (*pause * 2).min(BENCH_PAUSE_MAX);
}

/// Runs `job` on a thread with a runtime and a [`LocalSet`] of its own.
pub(super) async fn on_thread<T, F>(job: impl FnOnce() -> F + Send + 'static) -> io::Result<T>
where
    T: Send + 'static,
    F: Future<Output = T>,
{
    let thread = spawn_blocking(move || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        Ok(LocalSet::new().block_on(&runtime, job()))
    });
    thread.await.map_err(io::Error::other)?
}
