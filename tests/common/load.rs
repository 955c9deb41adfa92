//! Clients that work in the background while a test breaks servers.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use tokio::task::JoinSet;

use super::http::{Http, fetch};
use super::until::until;

/// The pause of a worker between two steps, so that a test does not only measure the machine.
const PACE: Duration = Duration::from_millis(4);
/// The number of parallel reads that verify acknowledged writes.
const READERS: usize = 32;

/// Tasks that repeat a step until they are stopped or dropped.
#[derive(Debug)]
pub(crate) struct Workers {
    successes: Arc<AtomicU64>,
    stopping: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Workers {
    /// Starts `count` workers. `step(worker, number)` returns whether the step succeeded.
    pub(crate) fn start<F>(
        count: usize,
        step: impl Fn(usize, u64) -> F + Clone + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let successes = Arc::<AtomicU64>::default();
        let stopping = Arc::<AtomicBool>::default();
        let mut tasks = JoinSet::new();
        for worker in 0..count {
            let step = step.clone();
            let successes = Arc::clone(&successes);
            let stopping = Arc::clone(&stopping);
            tasks.spawn(async move {
                for number in 0.. {
                    if stopping.load(Relaxed) {
                        return;
                    }
                    successes.fetch_add(u64::from(step(worker, number).await), Relaxed);
                    tokio::time::sleep(PACE).await;
                }
            });
        }
        Self { successes, stopping, tasks }
    }

    /// Waits until `count` more steps have succeeded.
    pub(crate) async fn until_more(&self, count: u64) {
        let goal = self.successes.load(Relaxed) + count;
        until("the clients make progress", async || {
            let now = self.successes.load(Relaxed);
            if now >= goal { Ok(()) } else { Err(format!("{now} of {goal} steps")) }
        })
        .await;
    }

    /// Stops the workers and returns how many steps have succeeded. Fails if one has panicked.
    pub(crate) async fn stop(self) -> u64 {
        self.stopping.store(true, Relaxed);
        self.tasks.join_all().await;
        self.successes.load(Relaxed)
    }
}

/// The results of all writes of a [`Load`].
#[derive(Debug)]
pub(crate) struct Written {
    /// Keys and values of acknowledged writes.
    pub(crate) acked: BTreeMap<String, String>,
    /// The number of writes with an unknown outcome.
    pub(crate) unknown: u64,
    /// The longest time without an acknowledged write.
    pub(crate) longest_gap: Duration,
    last_ack: Instant,
}

impl Written {
    /// Fails if an acknowledged write is missing or wrong.
    pub(crate) async fn verify(&self, http: &Http, url: &str) {
        let reads = stream::iter(&self.acked).map(|(key, value)| async move {
            let response = http.get(url, key).await;
            let found = response.status == 200 && response.json()["value"] == value.as_str();
            (!found).then(|| format!("{key}: {response:?}"))
        });
        let lost: Vec<Option<String>> = reads.buffer_unordered(READERS).collect().await;
        let lost: Vec<String> = lost.into_iter().flatten().collect();
        assert!(lost.is_empty(), "lost {} of {}: {}", lost.len(), self.acked.len(), lost[0]);
    }
}

/// Clients that put new keys and remember which writes were acknowledged.
#[derive(Debug)]
pub(crate) struct Load {
    written: Arc<Mutex<Written>>,
    workers: Workers,
}

impl Load {
    /// Starts clients that share the servers at `urls`. Their keys begin with `name`.
    pub(crate) fn start<U: Into<String>>(
        name: &str,
        urls: impl IntoIterator<Item = U>,
        clients: usize,
    ) -> Self {
        let name: Arc<str> = name.into();
        let urls: Arc<[String]> = urls.into_iter().map(Into::into).collect();
        let written = Arc::new(Mutex::new(Written {
            acked: BTreeMap::new(),
            unknown: 0,
            longest_gap: Duration::ZERO,
            last_ack: Instant::now(),
        }));
        let http = Http::new();
        let shared = Arc::clone(&written);
        let workers = Workers::start(clients, move |client, number| {
            let url = urls[client % urls.len()].clone();
            let key = format!("{name}-{client}-{number}");
            write(http.clone(), url, key, Arc::clone(&shared))
        });
        Self { written, workers }
    }

    /// Waits until `count` more writes have been acknowledged.
    pub(crate) async fn until_more(&self, count: u64) {
        self.workers.until_more(count).await;
    }

    pub(crate) async fn stop(self) -> Written {
        self.workers.stop().await;
        let written = Arc::into_inner(self.written).expect("the clients have ended");
        let mut written = written.into_inner().expect("no client has panicked");
        written.longest_gap = written.longest_gap.max(written.last_ack.elapsed());
        written
    }
}

/// Puts one key, and returns whether the write was acknowledged.
async fn write(http: Http, url: String, key: String, written: Arc<Mutex<Written>>) -> bool {
    let value = format!("value of {key}");
    let request = http.client.put(format!("{url}/kv?key={key}")).body(value.clone());
    let response = fetch(request).await;
    let mut written = written.lock().expect("no client has panicked");
    match response {
        Ok(response) if response.status == 200 => {
            written.longest_gap = written.longest_gap.max(written.last_ack.elapsed());
            written.last_ack = Instant::now();
            written.acked.insert(key, value);
            return true;
        }
        // Not applied.
        Ok(response) if response.status == 503 => {}
        Err(error) if error.is_connect() => {}
        Err(error) if error.is_timeout() => panic!("a request hangs: {error:?}"),
        Ok(response) if response.status != 504 => panic!("unexpected response: {response:?}"),
        Ok(_) | Err(_) => written.unknown += 1,
    }
    false
}
