//! The history of a run: the requests of clients and their results, in real-time order.
//!
//! An operation is two events: its invocation, recorded before the request is sent, and its
//! completion, recorded after the response was read. As in Jepsen, a process whose operation
//! completes as `info` (outcome unknown) never runs again: its client continues as a new process.

use std::collections::HashMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::value::Value;

/// Events carry nanoseconds, people read milliseconds.
pub const NS_PER_MS: u64 = 1_000_000;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Stage {
    #[default]
    Invoke,
    Ok,
    /// The operation certainly had and will have no effect.
    Fail,
    /// The operation may take effect, now or later, or never.
    Info,
}

#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// A linearizable read of a key; of a bank, one transaction that reads every account.
    #[default]
    Read,
    StaleRead,
    /// A linearizable read after the last write of the run.
    FinalRead,
    Write,
    Delete,
    /// Writes a value if the key still has the version that was read before.
    Cas,
    /// Writes a value, and returns the previous one. It completes with a [`Value::Cas`].
    Swap,
    /// Adds 1 to a counter, and returns the count.
    Increment,
    /// Sends writes that raise a new counter to the value, and closes the connection. `ok` only
    /// says that all of them have left the client.
    SendAndClose,
    Append,
    /// A transaction that moves money between two accounts, or opens a bank.
    Transfer,
    /// A transaction that writes two keys of one group.
    WritePair,
    /// Adds a job to a queue.
    Push,
    /// Takes a job from a queue.
    Take,
    /// Removes a job that is done.
    Finish,
    /// A watch starts with the next change.
    WatchStart,
    /// A watch continues where it stopped, on another server.
    WatchResume,
    /// A watcher receives the next changes.
    WatchPoll,
    /// A watcher has received everything; `fail` if it did not in time.
    WatchEnd,
}

impl Action {
    pub fn is_write(self) -> bool {
        matches!(
            self,
            Self::Write
                | Self::Delete
                | Self::Cas
                | Self::Swap
                | Self::Increment
                | Self::SendAndClose
                | Self::Append
                | Self::Transfer
                | Self::WritePair
                | Self::Push
                | Self::Take
                | Self::Finish
        )
    }

    /// Whether its event names the key that it writes: a pair's event names what both keys share.
    pub fn writes_its_key(self) -> bool {
        self.is_write() && self != Self::WritePair
    }

    pub fn is_read(self) -> bool {
        matches!(self, Self::Read | Self::StaleRead | Self::FinalRead)
    }
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Event {
    /// Nanoseconds since the run started.
    pub time: u64,
    /// A sequential client: one operation or transaction at a time. A transaction is an operation
    /// on each of its keys, all at once.
    pub process: u32,
    pub stage: Stage,
    pub action: Action,
    pub key: Arc<str>,
    pub value: Value,
    /// The server that the request was sent to.
    pub node: Arc<str>,
    /// The key's version; of a transaction, its index in the group's log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
    /// Whether a deleted key had a value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub existed: Option<bool>,
    /// The group that answered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<Arc<str>>,
    /// How far the state behind a stale read lags at most, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// Why the operation failed or its outcome is unknown.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// An invocation and its completion, each with its position in the history.
#[derive(Clone, Copy, Debug)]
pub struct Operation<'a> {
    pub invoked_at: usize,
    pub invocation: &'a Event,
    /// Missing if the history ended first.
    pub completion: Option<(usize, &'a Event)>,
}

impl<'a> Operation<'a> {
    /// How it completed; `info` if it never did.
    pub fn stage(&self) -> Stage {
        self.completion.map_or(Stage::Info, |(_, event)| event.stage)
    }

    /// The completion of an operation that succeeded.
    pub fn ok(&self) -> Option<(usize, &'a Event)> {
        self.completion.filter(|(_, event)| event.stage == Stage::Ok)
    }

    /// The completion, or the invocation if there is no completion.
    pub fn last_event(&self) -> &'a Event {
        self.completion.map_or(self.invocation, |(_, event)| event)
    }

    /// The positions of its events in the history.
    pub fn positions(&self) -> impl Iterator<Item = usize> + use<> {
        [Some(self.invoked_at), self.completion.map(|(at, _)| at)].into_iter().flatten()
    }
}

/// All operations of a history, by invocation. A completion without an invocation is ignored.
pub fn operations(history: &[Event]) -> Vec<Operation<'_>> {
    let mut operations: Vec<Operation<'_>> = Vec::with_capacity(history.len() / 2);
    let mut open: HashMap<(u32, &str), usize> = HashMap::new();
    for (at, event) in history.iter().enumerate() {
        if event.stage == Stage::Invoke {
            open.insert((event.process, &event.key), operations.len());
            operations.push(Operation { invoked_at: at, invocation: event, completion: None });
        } else if let Some(operation) = open.remove(&(event.process, &*event.key)) {
            operations[operation].completion = Some((at, event));
        }
    }
    operations
}

/// The numbers of completed operations.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Counts {
    pub ok: u64,
    pub failed: u64,
    pub unknown: u64,
}

impl Counts {
    pub fn total(self) -> u64 {
        self.ok + self.failed + self.unknown
    }

    /// Counts a completion; an invocation does not count.
    pub fn add(&mut self, stage: Stage) {
        match stage {
            Stage::Invoke => {}
            Stage::Ok => self.ok += 1,
            Stage::Fail => self.failed += 1,
            Stage::Info => self.unknown += 1,
        }
    }
}
