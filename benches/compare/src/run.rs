//! A running target, and what clients see of it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use sagedb_bench::{
    BenchFailure, Connect, Connection, LiveCounters, RunReport, Settings, Workload, load, measure,
};
use serde::Serialize;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::fleet::{Fleet, cpu_us};
use crate::lab::Target;
use crate::show;

/// A connection that can write two keys in one transaction.
pub(crate) trait Transact: Connection {
    /// Gives both keys the same value.
    async fn transact(&mut self, keys: [String; 2], value: &Bytes) -> Result<(), BenchFailure>;
}

/// The timeout of a request that loads keys. etcd and Redis get up to a thousand keys one by one.
const LOAD_TIMEOUT: Duration = Duration::from_secs(60);

/// A running target.
pub(crate) struct Cluster<C> {
    pub(crate) target: Target,
    pub(crate) fleet: Fleet,
    /// `host:port` of each server for clients.
    pub(crate) addresses: Vec<String>,
    pub(crate) connect: Arc<C>,
}

/// What is measured: the same for all targets.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Case {
    pub(crate) name: String,
    /// Counted from 1.
    pub(crate) round: usize,
    pub(crate) settings: Settings,
}

/// The results of one run.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Run {
    pub(crate) target: Target,
    #[serde(flatten)]
    pub(crate) case: Case,
    /// How long the event took that was observed.
    pub(crate) event_s: f64,
    /// CPU time of all processes of the target, for each operation.
    pub(crate) server_us_per_op: f64,
    /// CPU time of this process, which has the clients.
    pub(crate) client_us_per_op: f64,
    pub(crate) report: RunReport,
}

impl<C: Connect> Cluster<C> {
    /// Gives every key a value, as soon as the servers are ready.
    pub(crate) async fn load(
        &mut self,
        settings: &Settings,
        stop: &CancellationToken,
    ) -> Result<()> {
        let settings = Settings { timeout: LOAD_TIMEOUT, rate: None, ..settings.clone() };
        let connect = Arc::clone(&self.connect);
        let loading = async || Ok(load(&connect, &settings, &Arc::default(), stop).await?);
        self.fleet.until("the keys are loaded", loading).await
    }

    /// Runs a workload for the duration in its settings.
    pub(crate) async fn measure(
        &mut self,
        case: Case,
        workload: Workload,
        stop: &CancellationToken,
    ) -> Result<Run> {
        let duration = case.settings.duration;
        let waiting = async {
            sleep(duration).await;
            Ok(duration)
        };
        self.observe(case, workload, stop, waiting).await
    }

    /// Runs a workload until `event` has ended, which begins after the warm-up and returns how long
    /// it took.
    pub(crate) async fn observe(
        &mut self,
        case: Case,
        workload: Workload,
        stop: &CancellationToken,
        event: impl Future<Output = Result<Duration>>,
    ) -> Result<Run> {
        let progress = Arc::new(LiveCounters::default());
        let look = || {
            let own = cpu_us(std::process::id())?;
            anyhow::Ok([progress.ops(), self.fleet.cpu_us()?, own])
        };
        let watching = async {
            sleep(case.settings.warmup).await;
            let before = look()?;
            let took = event.await?;
            let after = look()?;
            anyhow::Ok((took, [0, 1, 2].map(|at| after[at].saturating_sub(before[at]))))
        };
        let measuring =
            async { Ok(measure(&self.connect, &case.settings, workload, &progress, stop).await?) };
        let (report, (took, [ops, server, client])) = tokio::try_join!(measuring, watching)?;
        self.fleet.check()?;
        let total = &report.total;
        let first = report.first_error.as_deref().unwrap_or("there was no response in time");
        ensure!(ops > 0 && total.ops > 0, "{}: nothing succeeded: {first}", case.name);
        ensure!(total.not_found == 0, "{} reads found no value", total.not_found);
        show(&format!(
            "round {}: {}, {}: {:.0} operations/s, {} errors",
            case.round, self.target, case.name, total.ops_per_s, total.errors
        ));
        Ok(Run {
            target: self.target,
            case,
            event_s: took.as_secs_f64(),
            server_us_per_op: ratio(server, ops),
            client_us_per_op: ratio(client, ops),
            report,
        })
    }
}

#[expect(clippy::cast_precision_loss, reason = "figures for people")]
fn ratio(part: u64, whole: u64) -> f64 {
    part as f64 / whole as f64
}
