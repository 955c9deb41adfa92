//! A script on a thread of its own, whose commands an async task executes.

use std::sync::Arc;
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use keyspace::error::Abort;
use keyspace::reply::Reply;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::{Semaphore, mpsc};

use crate::scripts::interpreter::{Environment, run};
use crate::scripts::script::Script;
use crate::types::redis::{Client, Invocation};
use crate::types::{host, panics};

/// Bounds the threads of such scripts, and their memory.
static RUNNING: Semaphore = Semaphore::const_new(32);

/// After this time, a simulation checks whether the thread of a script has panicked.
const PARKED_MAX: Duration = Duration::from_millis(100);

/// What a script does next.
pub(crate) enum Event {
    /// It waits for [`Remote::reply`]. The flag is that of
    /// [`Execute`](super::interpreter::Execute).
    Call(Invocation, bool),
    Ended(Result<Reply, Abort>),
}

/// A script that is running. Dropping this aborts it at its next command.
pub(crate) struct Remote {
    events: mpsc::Receiver<Event>,
    replies: mpsc::Sender<Reply>,
}

impl Remote {
    pub(crate) async fn start(
        script: Arc<Script>,
        call: &Invocation,
        client: &Arc<Client>,
        deadline: Option<Instant>,
    ) -> Self {
        let ((sender, events), (replies, mut receiver)) = (mpsc::channel(1), mpsc::channel(1));
        let (call, client, seed) = (call.clone(), Arc::clone(client), host::seed());
        // Simulations share this process, and must not depend on each other.
        let permit = if host::is_simulated() { None } else { RUNNING.acquire().await.ok() };
        let simulation = host::is_simulated().then(thread::current);
        let work = move || {
            let emit = |event| {
                sender.blocking_send(event).ok();
                simulation.iter().for_each(Thread::unpark);
            };
            let environment = Environment { user: client.user.as_ref(), seed, deadline };
            let mut execute = |_, call, allows_oom| {
                emit(Event::Call(call, allows_oom));
                receiver.blocking_recv().ok_or(Abort::Timeout)
            };
            let result = panics::contain(|| run(&script, &call, &environment, &mut execute));
            drop(permit);
            emit(Event::Ended(result));
        };
        if host::is_simulated() {
            thread::spawn(work);
        } else {
            tokio::task::spawn_blocking(work);
        }
        Self { events, replies }
    }

    pub(crate) async fn next(&mut self) -> Event {
        let event = loop {
            match self.events.try_recv() {
                // A simulation stands still while the script runs, so that it stays deterministic.
                Err(TryRecvError::Empty) if host::is_simulated() => {
                    thread::park_timeout(PARKED_MAX);
                }
                Err(_) => break self.events.recv().await,
                Ok(event) => break Some(event),
            }
        };
        let failed = || Abort::Failed("ERR internal error; see the server's log".into());
        event.unwrap_or_else(|| Event::Ended(Err(failed())))
    }

    pub(crate) fn reply(&self, reply: Reply) {
        self.replies.try_send(reply).ok();
    }
}
