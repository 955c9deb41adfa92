//! A script whose commands an async task executes, in a cross-shard transaction.
//!
//! It runs as a coroutine in that task, because two thread handoffs would cost as much as the
//! command's round trip. Only a script that needs much time or memory, or calls a command where it
//! can't be suspended, needs a thread of its own.

use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::time::Instant;

use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Reply;
use mlua::{Lua, Thread, Value};
use sagedb_base::limits::INLINE_TIME_MAX;
use sagedb_base::{invariants, panics};
use sagedb_protocol::redis::{Invocation, RedisClient};
use sagedb_types::host;
use tokio::sync::{Semaphore, SemaphorePermit, mpsc};

use crate::convert::{protocol, to_lua};
use crate::interpreter::{Commands, PreparedCall, ScriptContext, Started, end, run_with_vm, start};
use crate::limits::{Limits, SMALL_MEMORY_MAX};
use crate::script::Script;
use crate::vm::Resumed;

/// Bounds the number of such scripts, and so their threads and the memory of the small ones.
static RUNNING: Semaphore = Semaphore::const_new(32);

/// What a script does next.
pub enum ScriptEvent {
    /// It waits for the reply to a command. The flag is that of
    /// [`Execute`](super::interpreter::Execute).
    Call(Invocation, bool),
    /// The script has returned, or was aborted.
    Ended(Result<Reply, Abort>),
    /// It was aborted, and must start again with a thread.
    NeedsThread,
}

/// A script that is running. Dropping this aborts it.
pub struct AsyncScript(ScriptRunner);

enum ScriptRunner {
    Coroutine(Box<Coroutine>),
    Thread { events: mpsc::Receiver<ScriptEvent>, replies: mpsc::Sender<(Reply, Option<Instant>)> },
    Failed(CommandError),
}

impl AsyncScript {
    /// Starts a script that must end by `deadline`. The caller must have reserved a `memory_max`
    /// above [`SMALL_MEMORY_MAX`].
    pub async fn start(
        script: Arc<Script>,
        call: &Invocation,
        client: &Arc<RedisClient>,
        deadline: Option<Instant>,
        memory_max: usize,
        needs_thread: bool,
    ) -> Self {
        let client = Arc::clone(client);
        let seed = host::seed();
        // Simulations share this process, and must not depend on each other.
        let permit = if host::is_simulated() { None } else { RUNNING.acquire().await.ok() };

        // Neither the compiler nor a collection of much garbage can be interrupted.
        let needs_thread = needs_thread || !script.is_compiled() || memory_max > SMALL_MEMORY_MAX;
        // Simulations have no threads, and no scripts for them.
        if host::is_simulated() || !needs_thread {
            let context = ScriptContext { user: client.user.as_ref(), seed, deadline, memory_max };
            let (started, commands) = match start(&script, call, &context) {
                Ok(started) => started,
                Err(error) => return Self(ScriptRunner::Failed(error)),
            };
            return Self(ScriptRunner::Coroutine(Box::new(Coroutine {
                started: Some(started),
                thread: None,
                commands,
                script,
                client,
                _permit: permit,
            })));
        }

        let (sender, events) = mpsc::channel(1);
        let (replies, mut receiver) = mpsc::channel(1);
        let call = call.clone();
        tokio::task::spawn_blocking(move || {
            let context = ScriptContext { user: client.user.as_ref(), seed, deadline, memory_max };
            let execute = |lua: &Lua, _, call, allows_oom| {
                sender.blocking_send(ScriptEvent::Call(call, allows_oom)).ok();
                let (reply, deadline) = receiver.blocking_recv().ok_or(Abort::Timeout)?;
                Limits::set_deadline(lua, deadline);
                Ok(reply)
            };
            let result = panics::contain(|| run_with_vm(&script, &call, &context, execute));
            drop(permit);
            sender.blocking_send(ScriptEvent::Ended(result)).ok();
        });
        Self(ScriptRunner::Thread { events, replies })
    }

    /// Runs the script until its next event. After [`ScriptEvent::Call`], it needs the `reply`.
    /// `deadline` replaces the earlier one, so that the caller can exclude the time of that call.
    pub async fn resume(&mut self, reply: Option<Reply>, deadline: Option<Instant>) -> ScriptEvent {
        let event = match &mut self.0 {
            ScriptRunner::Coroutine(coroutine) => {
                let resume = AssertUnwindSafe(|| coroutine.resume(reply, deadline));
                panics::contain(|| panic::catch_unwind(resume)).ok().flatten()
            }
            ScriptRunner::Thread { events, replies } => {
                if let Some(reply) = reply {
                    replies.try_send((reply, deadline)).ok();
                }
                events.recv().await
            }
            ScriptRunner::Failed(error) => Some(ScriptEvent::Ended(error.clone().into_reply())),
        };

        // Without an event, the script has panicked, or had already ended.
        event.unwrap_or_else(|| {
            invariants::count_violation();
            let text = "ERR internal error; see the server's log";
            ScriptEvent::Ended(Err(Abort::Failed(text.into())))
        })
    }
}

struct Coroutine {
    /// `None` once the script has ended.
    started: Option<Started>,
    /// `None` before it has begun.
    thread: Option<Thread>,
    commands: Commands,
    script: Arc<Script>,
    client: Arc<RedisClient>,
    _permit: Option<SemaphorePermit<'static>>,
}

impl Coroutine {
    fn resume(&mut self, reply: Option<Reply>, deadline: Option<Instant>) -> Option<ScriptEvent> {
        let started = self.started.take()?;
        // The coroutine blocks a thread of the async runtime, so it gets only a short time slice.
        let slice_end = deadline.map(|at| at.min(Instant::now() + INLINE_TIME_MAX));
        Limits::set_deadline(&started.vm.lua, slice_end);

        let mut reply = reply.map(|reply| self.commands.finish(reply));
        let watching = started.vm.watchdog.watch();
        let outcome = loop {
            let prepared = match self.advance(&started, reply.as_ref()) {
                Ok(Resumed::Called(args)) => {
                    self.commands.prepare(&started.vm.lua, args, self.client.user.as_deref())
                }
                Ok(Resumed::Ended(outcome)) => break Ok(outcome),
                Err(error) => Err(error),
            };
            match prepared {
                Ok(PreparedCall::Reply(known)) => reply = Some(known),
                Ok(PreparedCall::Call(_, call)) => {
                    drop(watching);
                    self.started = Some(started);
                    return Some(ScriptEvent::Call(call, self.commands.allows_oom));
                }
                Err(error) => break Err(error),
            }
        };

        drop(watching);
        self.thread = None;
        Some(match end(started.vm, outcome, &self.script) {
            Err(Abort::Timeout) if slice_end < deadline => ScriptEvent::NeedsThread,
            result => ScriptEvent::Ended(result),
        })
    }

    fn advance(&mut self, started: &Started, reply: Option<&Reply>) -> mlua::Result<Resumed> {
        let vm = &started.vm;
        let lua = &started.vm.lua;
        let (thread, input) = match (&self.thread, reply) {
            (Some(thread), Some(reply)) => (thread, to_lua(lua, reply, protocol(lua))?),
            _ => (&*self.thread.insert(vm.coroutine()?), Value::Function(started.function.clone())),
        };
        vm.resume(thread, input)
    }
}

impl Drop for Coroutine {
    /// Lock conflicts are routine, and a suspended script leaves no state behind.
    fn drop(&mut self) {
        self.thread = None;
        if let Some(Started { vm, .. }) = self.started.take() {
            vm.release();
        }
    }
}
