//! Schedules the reads that take too long for a thread of the runtime.
//!
//! A read can't be preempted, but it has no effects, so it can start over. All groups of a process
//! share a multilevel queue, in which each level has its own threads and its own time limit:
//!
//! | level | an ordinary read may run for | a search with a longer `TIMEOUT` may run for |
//! |---|---|---|
//! | extended | | its whole time |
//! | ordinary | its whole time | [`TRIAL_TIME_MAX`] |
//! | short | [`SHORT_TIME_MAX`] | [`SHORT_TIME_MAX`] |
//!
//! A read takes the first thread that is free, at the highest level if it has the choice. So it
//! runs only once unless reads compete. If its time there ends, it waits for the higher levels.

use std::sync::Arc;
use std::thread::available_parallelism;
use std::time::Duration;

use futures::future::select_all;
use sagedb_base::limits::EXECUTION_TIME_MAX;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host::ProcessLocal;
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use crate::store::threads::on_thread;

/// Enough for most searches.
const SHORT_TIME_MAX: Duration = Duration::from_millis(25);
/// The default `TIMEOUT` of Redis.
const TRIAL_TIME_MAX: Duration = Duration::from_millis(500);

static THREADS: ProcessLocal<Threads> = ProcessLocal::new(|| {
    let processors = available_parallelism().map_or(1, usize::from);
    let share = |divisor: usize| Arc::new(Semaphore::new((processors / divisor).max(1)));
    Threads { extended: share(8), ordinary: share(2), short: share(4) }
});

/// A permit for each thread of each level.
struct Threads {
    extended: Arc<Semaphore>,
    ordinary: Arc<Semaphore>,
    short: Arc<Semaphore>,
}

/// Runs a read on another thread, until it completes or has had `time_max` in one attempt.
/// Whenever a thread is free, `prepare` returns an attempt that ends within the given time.
///
/// # Errors
/// [`Error::Overloaded`] if the read still waits at the deadline.
pub(crate) async fn run<T: Send + 'static, Attempt: FnOnce() -> T + Send + 'static>(
    time_max: Duration,
    deadline: Deadline,
    prepare: impl Fn(Duration) -> Result<Attempt, Error>,
    has_timed_out: fn(&T) -> bool,
) -> Result<T, Error> {
    let threads = THREADS.get();
    let mut levels = if time_max > EXECUTION_TIME_MAX {
        vec![(&threads.extended, time_max), (&threads.ordinary, TRIAL_TIME_MAX)]
    } else {
        vec![(&threads.ordinary, time_max)]
    };
    levels.push((&threads.short, time_max.min(SHORT_TIME_MAX)));

    loop {
        let mut queued = Vec::new();
        for (permits, _) in &levels {
            queued.push(Box::pin(Arc::clone(permits).acquire_owned()));
        }
        let busy = |_| Error::Overloaded { queue: "the queue of long reads".into() };
        let (permit, level, others) =
            timeout_at(deadline.instant().into(), select_all(queued)).await.map_err(busy)?;
        drop(others);

        // The thread holds the permit, because the read goes on even if the caller times out.
        let (_, time) = levels[level];
        let attempt = prepare(time)?;
        let ended = on_thread(move || (attempt(), permit)).await;
        let (result, _permit) = ended.map_err(|error| Error::unavailable(error.to_string()))?;

        if time == time_max || !has_timed_out(&result) {
            return Ok(result);
        }
        levels.truncate(level);
    }
}
