//! Runs blocking work on threads. A simulation has one thread, and runs the work there.

use std::sync::mpsc::{self, Receiver, SendError};
use std::{io, thread};

use sagedb_types::host;
use tokio::sync::oneshot;

/// Boxed, so that the code for threads and tasks is compiled only once.
type Work = Box<dyn FnOnce() + Send>;

/// Runs `work` on a thread that may block. Fails only if `work` panics or the runtime ends.
pub(crate) async fn on_thread<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if host::is_simulated() {
        return Ok(work());
    }

    let (done, result) = oneshot::channel();
    run_in_pool(Box::new(move || drop(done.send(work())))).await?;
    result.await.map_err(io::Error::other)
}

async fn run_in_pool(work: Work) -> io::Result<()> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)
}

/// Starts `work` on a dedicated thread, or runs it inline if no thread can be started. The receiver
/// gets the result.
pub(crate) fn start<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
    let (done, result) = mpsc::sync_channel(1);
    let run = move || drop(done.send(work()));
    if host::is_simulated() {
        run();
    } else if let Err(run) = on_new_thread(|| {}, Box::new(run)) {
        run();
    }
    result
}

/// Runs `work` on a thread of its own with a low priority, or as [`on_thread`] does if no thread
/// can be started. Fails only if `work` panics or the runtime ends.
pub(crate) async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if host::is_simulated() {
        return Ok(work());
    }

    let (done, result) = oneshot::channel();
    let run = move || drop(done.send(work()));
    if let Err(run) = on_new_thread(lower_priority, Box::new(run)) {
        run_in_pool(run).await?;
    }
    result.await.map_err(io::Error::other)
}

/// Runs `prepare` and `work` on a new thread. Returns `work` if no thread can be started.
fn on_new_thread(prepare: fn(), work: Work) -> Result<(), Work> {
    // A failed spawn drops its closure. So the work goes through a channel, which returns the work
    // if there is no thread to receive it.
    let (hand_over, handed_over) = mpsc::sync_channel::<Work>(1);
    let run = move || {
        prepare();
        if let Ok(work) = handed_over.recv() {
            work();
        }
    };

    if let Err(error) = thread::Builder::new().name("background".into()).spawn(run) {
        tracing::warn!(%error, "no thread for background work");
    }
    hand_over.send(work).map_err(|SendError(work)| work)
}

fn lower_priority() {
    if let Err(error) = sagedb_platform::lower_thread_priority() {
        tracing::debug!(%error, "a background thread keeps its normal priority");
    }
}
