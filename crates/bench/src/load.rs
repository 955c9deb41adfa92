//! Before a run: checks that all servers are reachable, and gives every key a value.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use sagedb_base::limits::{BENCH_PAUSE_MAX, BENCH_PAUSE_MIN, TXN_OPS_MAX};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::connection::{BenchFailure, BenchOperation, Connect, Connection};
use crate::keys::Values;
use crate::report::LiveCounters;
use crate::run::{BenchError, back_off, on_thread};
use crate::settings::Settings;

/// The most bytes of values in one request that loads keys.
const BENCH_LOAD_BYTES: usize = 1024 * 1024;
/// The most connections that load keys at a time.
const BENCH_LOADERS_MAX: usize = 16;
/// The most attempts to load a batch of keys before the run fails.
const BENCH_LOAD_TRIES: u32 = 10;

/// Connects once as each of the first `clients` clients, to find servers that can't be reached.
pub async fn probe<C: Connect>(
    connect: &Arc<C>,
    clients: usize,
    limit: Duration,
) -> Result<(), BenchError> {
    let connect = Arc::clone(connect);
    let probed = on_thread(move || async move {
        for client in 0..clients {
            timeout(limit, connect.connect(client)).await.unwrap_or(Err(BenchFailure::Timeout))?;
        }
        Ok::<(), BenchFailure>(())
    });
    probed.await?.map_err(BenchError::Connect)
}

/// Gives every key a value. Ends early if `stop` is cancelled.
pub async fn load<C: Connect>(
    connect: &Arc<C>,
    settings: &Settings,
    progress: &Arc<LiveCounters>,
    stop: &CancellationToken,
) -> Result<(), BenchError> {
    settings.check()?;
    let loading = Loading {
        connect: Arc::clone(connect),
        settings: settings.clone(),
        values: Values::new(settings),
        next: Cell::new(0),
        progress: Arc::clone(progress),
    };

    let stop = stop.clone();
    // One thread sends faster than the servers respond.
    let loaded = on_thread(move || async move {
        let loaders = 0..loading.settings.clients.min(BENCH_LOADERS_MAX);
        let loaders = try_join_all(loaders.map(|loader| loading.run(loader)));
        stop.run_until_cancelled(loaders).await.unwrap_or(Ok(Vec::new()))
    });
    loaded.await?.map(drop).map_err(BenchError::Load)
}

/// State shared by all loaders. Each has one connection.
struct Loading<C> {
    connect: Arc<C>,
    settings: Settings,
    values: Values,
    /// The first key that no loader has taken.
    next: Cell<u64>,
    progress: Arc<LiveCounters>,
}

impl<C: Connect> Loading<C> {
    /// Loads batches until no keys are left. Repeats a failed batch, but not for ever.
    async fn run(&self, loader: usize) -> Result<(), BenchFailure> {
        let batch = (BENCH_LOAD_BYTES / self.settings.value_size.max(1)).clamp(1, TXN_OPS_MAX);
        let mut connection = None;
        loop {
            let first = self.next.get();
            let end = self.settings.keys.min(first + batch as u64);
            if first == end {
                return Ok(());
            }
            self.next.set(end);

            let mut rng = SmallRng::seed_from_u64(first);
            let update =
                |key| BenchOperation::Update(self.settings.key(key), self.values.draw(&mut rng));
            let updates: Vec<_> = (first..end).map(update).collect();

            let mut attempts = 1;
            let mut pause = BENCH_PAUSE_MIN;
            while let Err(failure) = self.send(&mut connection, loader, &updates).await {
                if attempts == BENCH_LOAD_TRIES {
                    return Err(failure);
                }
                attempts += 1;
                back_off(&mut pause, Instant::now() + BENCH_PAUSE_MAX).await;
            }
            self.progress.add_ops(end - first);
        }
    }

    /// Sends a batch, and keeps the connection if that succeeds.
    async fn send(
        &self,
        connection: &mut Option<C::Connection>,
        loader: usize,
        updates: &[BenchOperation],
    ) -> Result<(), BenchFailure> {
        let kept = connection.take();
        let sending = async {
            let mut open = match kept {
                Some(open) => open,
                None => self.connect.connect(loader).await?,
            };
            open.run_all(updates).await?;
            Ok(open)
        };

        let sent = timeout(self.settings.timeout, sending).await;
        *connection = Some(sent.unwrap_or(Err(BenchFailure::Timeout))?);
        Ok(())
    }
}
