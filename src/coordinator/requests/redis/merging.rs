//! Commits the cross-shard transactions that wait for the same keys together.
//!
//! A transaction holds its locks for up to three syncs. On a hot key, that would allow only a few
//! hundred a second. So this coordinator runs one transaction per key at a time, and the next one
//! takes along all units that have queued up behind it.

use std::collections::{BTreeSet, VecDeque};
use std::mem;
use std::sync::Arc;

use keyspace::error::{Abort, CommandError};
use keyspace::reply::Reply;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::peers::Peers;
use crate::coordinator::requests::redis::program::Program;
use crate::coordinator::requests::transaction::{Attempts, Stop};
use crate::types::deadline::Deadline;
use crate::types::error::Error;
use crate::types::key::Key;
use crate::types::limits::WRITE_BYTES_MAX;
use crate::types::output::Output;
use crate::types::redis::{Client, Unit};

/// A transaction takes no further units once it has this many.
pub(super) const UNITS_MAX: usize = 64;

/// The units of one connection, which wait for a transaction.
#[derive(Debug)]
struct Waiter {
    client: Arc<Client>,
    units: Vec<Unit>,
    /// Their declared keys.
    keys: BTreeSet<Key>,
    deadline: Deadline,
    /// Gets the replies to the first units.
    sender: oneshot::Sender<Vec<Reply>>,
}

#[derive(Debug, Default)]
struct Queue {
    waiters: VecDeque<Waiter>,
    /// The declared keys of the transactions that are running.
    busy: BTreeSet<Key>,
}

/// The waiters of one transaction, and all their keys.
type Merged = (Vec<Waiter>, BTreeSet<Key>);

impl Queue {
    /// Takes the transactions that can start now. None overtakes a waiter with the same key.
    fn take_ready(&mut self) -> Vec<Merged> {
        let (mut ready, mut blocked): (Vec<Merged>, _) = (Vec::new(), BTreeSet::new());
        for waiter in mem::take(&mut self.waiters) {
            let taken = || waiter.keys.iter().filter(|key| self.busy.contains(*key));
            let accepts = |(others, keys): &Merged| {
                let units = || others.iter().chain([&waiter]).flat_map(|it| &it.units);
                taken().all(|key| keys.contains(key))
                    && others[0].client == waiter.client
                    && units().count() <= UNITS_MAX
                    && units().map(Unit::bytes).sum::<usize>() <= WRITE_BYTES_MAX
            };
            let index = if !waiter.keys.is_disjoint(&blocked) {
                None
            } else if taken().next().is_none() {
                ready.push(Merged::default());
                Some(ready.len() - 1)
            } else {
                ready.iter().position(accepts)
            };
            if let Some(index) = index {
                self.busy.extend(waiter.keys.iter().cloned());
                ready[index].1.extend(waiter.keys.iter().cloned());
                ready[index].0.push(waiter);
            } else {
                blocked.extend(waiter.keys.iter().cloned());
                self.waiters.push_back(waiter);
            }
        }
        ready
    }
}

#[derive(Debug)]
pub(super) struct Merger<P> {
    dispatcher: Arc<Dispatcher<P>>,
    queue: Mutex<Queue>,
}

impl<P: Peers> Merger<P> {
    pub(super) fn new(dispatcher: &Arc<Dispatcher<P>>) -> Arc<Self> {
        Arc::new(Self { dispatcher: Arc::clone(dispatcher), queue: Mutex::default() })
    }

    /// Executes the first units, at least one, in a cross-shard transaction.
    pub(super) async fn execute(
        self: &Arc<Self>,
        client: &Arc<Client>,
        units: Vec<Unit>,
        deadline: Deadline,
    ) -> Vec<Option<Reply>> {
        let (sender, replies) = oneshot::channel();
        let (keys, count) = (
            units
                .iter()
                .flat_map(Unit::keys)
                .filter(|key| client.may_lock(key))
                .collect::<BTreeSet<_>>(),
            units.len(),
        );
        {
            let mut queue = self.queue.lock();
            let is_blocked = !keys.is_disjoint(&queue.busy);
            queue.waiters.push_back(Waiter {
                client: Arc::clone(client),
                units,
                keys,
                deadline,
                sender,
            });
            if !is_blocked {
                self.start(&mut queue);
            }
        }
        let stopped = |_| vec![error(Error::outcome_unknown("the coordinator is stopping")); count];
        replies.await.unwrap_or_else(stopped).into_iter().map(Some).collect()
    }

    fn start(self: &Arc<Self>, queue: &mut Queue) {
        for (waiters, keys) in queue.take_ready() {
            let merger = Arc::clone(self);
            tokio::spawn(async move {
                merger.run(waiters).await;
                let mut queue = merger.queue.lock();
                for key in &keys {
                    queue.busy.remove(key);
                }
                merger.start(&mut queue);
            });
        }
    }

    /// Executes all units in one transaction. If that aborts, the culprit is unknown, so each
    /// waiter gets a transaction of its own, for its first unit.
    async fn run(&self, waiters: Vec<Waiter>) {
        let (late, waiters): (Vec<_>, Vec<_>) =
            waiters.into_iter().partition(|it| it.deadline.has_passed());
        for Waiter { units, sender, .. } in late {
            let late =
                error(Error::unavailable("other transactions have kept the keys for too long"));
            sender.send(vec![late; units.len()]).ok();
        }
        let Some(deadline) = waiters.iter().map(|waiter| waiter.deadline).min() else { return };
        let units: Vec<&Unit> = waiters.iter().flat_map(|waiter| &waiter.units).collect();
        let (result, count) =
            (self.transact(&waiters[0].client, &units, deadline).await, units.len());
        let replies = match result {
            Ok(replies) => replies,
            Err(Stop::Failed(unknown @ Error::OutcomeUnknown { .. })) => {
                vec![error(unknown); count]
            }
            Err(stop) if count == 1 => vec![failed(stop)],
            Err(_) => {
                for Waiter { client, units, deadline, sender, .. } in waiters {
                    let result = self.transact(&client, &[&units[0]], deadline).await;
                    sender.send(result.unwrap_or_else(|stop| vec![failed(stop)])).ok();
                }
                return;
            }
        };
        let mut replies = replies.into_iter();
        for Waiter { units, sender, .. } in waiters {
            sender.send(replies.by_ref().take(units.len()).collect()).ok();
        }
    }

    async fn transact(
        &self,
        client: &Arc<Client>,
        units: &[&Unit],
        deadline: Deadline,
    ) -> Result<Vec<Reply>, Stop> {
        let keys =
            units.iter().flat_map(|unit| unit.keys()).filter(|key| client.may_lock(key)).collect();
        let mut attempts = Attempts::new(&self.dispatcher, keys, None, deadline);
        loop {
            let mut transaction = attempts.begin().await?;
            let stop = match Program::new(&mut transaction, client).units(units).await {
                Ok(replies) => match transaction.commit(None, |_| Output::Done).await {
                    Ok(_) => {
                        self.dispatcher.requests.cross_shard.inc_by(units.len() as u64);
                        return Ok(replies);
                    }
                    Err(stop) => stop,
                },
                Err(stop) => transaction.abort(stop),
            };
            attempts.retry(stop).await?;
        }
    }
}

fn error(error: Error) -> Reply {
    CommandError::from(error).into()
}

fn failed(stop: Stop) -> Reply {
    match stop {
        Stop::Failed(why) => error(why),
        Stop::Aborted(abort) => Reply::Error(Abort::to_string(&abort)),
        Stop::Lost | Stop::Recalled(_) => error(Error::unavailable("the transaction was aborted")),
    }
}
