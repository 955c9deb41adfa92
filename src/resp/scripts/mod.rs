//! Scripts: `EVAL` and its relatives.
//!
//! A script is a function on a [draft](crate::resp::draft), like other commands that read before
//! they write: Lua calls commands, these change the draft, and in the end one transaction makes the
//! changes. A script may use keys that it didn't declare, in any groups. If the draft lacks some,
//! the script waits until they are read.
//!
//! As in Redis, a script that raises an error keeps its earlier writes. One that exceeds its time
//! or memory is aborted, and changes nothing. The interpreter is Luau; `docs/decisions/scripts.md`
//! says why.
//!
//! ```text
//! script        the text of a script, and its bytecode
//! compiler      bounds the work of Luau's compiler
//! cache         the scripts that this process knows by their hashes
//! interpreter   runs one script, and the commands that it calls
//! vm            Luau VMs, which are reused
//! sandbox.lua   the globals of scripts
//! limits        time and memory
//! convert       replies as values of Lua, and back
//! json, msgpack, bits, structs   Redis's libraries
//! ```

mod bits;
mod cache;
mod compiler;
mod convert;
mod interpreter;
mod json;
mod limits;
mod msgpack;
mod script;
mod structs;
#[cfg(test)]
mod tests;
mod vm;

use std::sync::LazyLock;
use std::thread::available_parallelism;

use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::block_in_place;
use tokio::time::timeout_at;

use crate::resp::fault::Fault;
use crate::types::deadline::Deadline;
use crate::types::error::Error;

pub(super) use self::cache::{CACHE, Cache, Origin};
pub(super) use self::interpreter::{Arguments, run};
pub(super) use self::limits::kill;
pub(super) use self::script::{Script, no_script, parse_sha};

/// The most scripts that have begun. Each has a thread of its own.
const BEGUN_MAX: usize = 256;
static BEGUN: Semaphore = Semaphore::const_new(BEGUN_MAX);
/// The most of them that run at the same time, while the others wait for keys: half of the
/// processors stay free.
static RUNNING: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new((available_parallelism().map_or(1, usize::from) / 2).max(1)));

/// A script that runs.
pub(super) struct Turn {
    running: Option<SemaphorePermit<'static>>,
    deadline: Deadline,
}

impl Turn {
    async fn begin(&mut self) -> Result<(), Fault> {
        self.running = Some(permit(&RUNNING, self.deadline).await?);
        Ok(())
    }

    /// Lets other scripts run until an event.
    pub(super) fn wait<T>(&mut self, event: impl Future<Output = T>) -> Result<T, Fault> {
        self.running = None;
        Handle::current().block_on(async {
            let result = event.await;
            self.begin().await.map(|()| result)
        })
    }
}

async fn permit(
    semaphore: &'static Semaphore,
    deadline: Deadline,
) -> Result<SemaphorePermit<'static>, Fault> {
    let permit = timeout_at(deadline.instant().into(), semaphore.acquire()).await;
    let permit = permit.ok().and_then(Result::ok);
    permit.ok_or_else(|| Error::unavailable("too many scripts are running").into())
}

/// Runs a script when it is its turn, without holding up other tasks.
pub(super) async fn in_turn<T>(
    deadline: Deadline,
    run: impl FnOnce(&mut Turn) -> T,
) -> Result<T, Fault> {
    let _begun = permit(&BEGUN, deadline).await?;
    let mut turn = Turn { running: None, deadline };
    turn.begin().await?;
    Ok(block_in_place(|| run(&mut turn)))
}

/// Whether a script is running.
pub(super) fn is_running() -> bool {
    BEGUN.available_permits() < BEGUN_MAX
}
