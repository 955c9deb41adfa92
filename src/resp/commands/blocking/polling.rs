//! Blocking commands that can't wait at a leader: wait for a change of a key, then try again.
//!
//! That is for keys of several groups, and for `XREADGROUP` with `CLAIM`. Each attempt is an
//! ordinary request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use keyspace::event::KeyEvent::{Lpop, Lrem, Rpop, Zpopmax, Zpopmin, Zrem};
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_protocol::redis::{Awaited, Invocation, Unit, UnitResult};
use sagedb_protocol::watch::{Change, Filter};
use sagedb_types::deadline::Deadline;
use sagedb_types::key::Key;
use sagedb_users::User;
use tokio::time::{Instant, sleep};

use crate::backend::{Kv, Permit};
use crate::resp::RespServer;
use crate::resp::commands::Client;
use crate::resp::commands::blocking::{BlockedCommand, Interrupt};
use crate::watch::{Interest, Notification, Watch, Watcher};

/// The most changes that one attempt covers.
const SKIPPED_MAX: usize = 1024;
/// How long a new client leaves elements to blocked ones, which may be unable to take them.
const FAIRNESS_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the new client checks whether the blocked ones have taken their elements.
const FAIRNESS_PAUSE: Duration = Duration::from_millis(2);
/// How often `XREADGROUP` with `CLAIM` retries. No event tells that an entry is idle or released.
const CLAIM_PAUSE: Duration = Duration::from_millis(100);

impl Client {
    /// Waits while a pop would take an element that is due to a client which polls already. Returns
    /// `None` if the command is cancelled.
    pub(super) async fn yield_to_pollers(&self, command: &BlockedCommand<'_>) -> Option<()> {
        let fair_until = Instant::now() + FAIRNESS_TIMEOUT;
        while self.would_overtake(command).await && Instant::now() < fair_until {
            command.interrupts.cancel.run_until_cancelled(sleep(FAIRNESS_PAUSE)).await?;
        }
        Some(())
    }

    /// Whether the command would take an element from a client that has waited longer. With two
    /// such clients and three elements, it would not. Surplus elements are taken at once: otherwise
    /// a wait queue, once formed, would serialize all workers.
    async fn would_overtake(
        &self,
        BlockedCommand { keys, awaited, .. }: &BlockedCommand<'_>,
    ) -> bool {
        let length_command = match awaited {
            Awaited::Elements => "llen",
            Awaited::Members => "zcard",
            Awaited::Entries { .. } | Awaited::Group(_) => return false,
        };

        let ahead =
            keys.iter().map(|key| self.server.node.waiting.len(&(key.clone(), awaited.clone())));
        let ahead: Vec<usize> = ahead.collect();
        if ahead.iter().all(|ahead| *ahead == 0) {
            return false;
        }

        let unit = |key| {
            let (database, name) = names::name(key);
            Unit::Call(Invocation::new(database, vec![length_command.into(), name].into()))
        };
        let lengths = self.execute_all(&keys.iter().map(unit).collect::<Vec<_>>()).await;

        // The command pops from the first key that has elements.
        let mut lengths = lengths.into_iter().flatten().zip(ahead);
        match lengths.find(|(length, _)| *length != Reply::Integer(0)) {
            Some((Reply::Integer(length), ahead)) => {
                usize::try_from(length).is_ok_and(|length| length <= ahead)
            }
            _ => false,
        }
    }

    /// Repeats a command whenever it may succeed. Of the clients of this node that compete for a
    /// key, only the one that has waited longest watches it. When that one leaves, the next tries.
    pub(super) async fn poll(&mut self, command: &mut BlockedCommand<'_>) -> Option<UnitResult> {
        let claims = command.claims();
        // A client that claims entries must not wait behind one that doesn't.
        let awaited = if claims {
            Awaited::Entries { reader: self.about.id }
        } else {
            command.awaited.clone()
        };

        let keys: BTreeSet<Key> = command.keys.iter().cloned().collect();
        let server = Arc::clone(&self.server);
        let queues = keys.iter().map(|key| (key.clone(), awaited.clone())).collect();
        let waiter = server.node.waiting.join(queues);
        server.show_blocked(self.about.id, &command.unblock);

        // As in Redis, a client goes on waiting if its key gets another type. There are two
        // exceptions: a move may have failed on its target, and a consumer group is gone.
        let waits_for_type = !command.awaited.is_group() && !command.moves();

        let mut watch = None;
        loop {
            // Wait for a reason to try again, unless this client must start the watch first.
            if watch.is_some() || !waiter.is_first_of_any() {
                let polls = claims && watch.is_some();
                tokio::select! {
                    biased;
                    interrupt = command.interrupts.next(&server, self.context.login.clone()) => {
                        if let Interrupt::End(result) = interrupt {
                            return result.map(Ok);
                        }
                    }
                    is_alive = wait_for_change(&mut watch) => {
                        if !is_alive {
                            watch = None;
                        }
                    }
                    () = waiter.moved.notified() => {}
                    () = sleep(CLAIM_PAUSE), if polls => {}
                }
            }

            // The watch starts before the attempt, so that no change in between is missed.
            if watch.is_none() && waiter.is_first_of_any() {
                self.renew_deadline();
                let started = start_watch(&server, self.shared_user(), &keys, self.deadline);
                match command.interrupts.cancel.run_until_cancelled(started).await {
                    Some(Ok(started)) => watch = Some(started),
                    Some(Err(error)) => return Some(Err(error)),
                    None => return command.interrupts.last_reply().map(Ok),
                }
            }

            let permit = match self.next_permit(command).await {
                Ok(permit) => permit,
                Err(reply) => return reply.map(Ok),
            };
            match self.attempt(&command.call, permit).await {
                Some(Err(error)) if waits_for_type && error == CommandError::wrong_type() => {}
                Some(result) => return Some(result),
                None => {}
            }
            if Instant::now() >= command.interrupts.until {
                return Some(Ok(Reply::NilArray));
            }
        }
    }
}

async fn start_watch(
    server: &RespServer,
    user: Option<Arc<User>>,
    keys: &BTreeSet<Key>,
    deadline: Deadline,
) -> Result<(Watcher, Permit), CommandError> {
    let permit = server.options.watches.take_for(user.as_deref(), keys.len())?;
    let filters = keys.iter().cloned().map(Filter::Key).collect();
    let watch = Watch { filters, interest: Interest::Keys, since: None };
    Ok((server.kv.watch(watch, deadline).await?, permit))
}

/// Waits for a change that a blocked client may be waiting for, and skips all that follow at once.
/// Returns `false` if the watch has ended.
async fn wait_for_change(watch: &mut Option<(Watcher, Permit)>) -> bool {
    let Some((watcher, _)) = watch else { return std::future::pending().await };
    loop {
        match watcher.next().await {
            Ok(Notification::Change { event, .. }) => {
                let only_takes = matches!(event.change, Change::Collection { .. })
                    && matches!(
                        event.notice,
                        None | Some(Lpop | Lrem | Rpop | Zpopmax | Zpopmin | Zrem)
                    );
                if !only_takes {
                    break;
                }
            }
            Ok(Notification::Progress(_)) => {}
            Err(_) => return false,
        }
    }

    // The next attempt also covers the changes that have arrived already.
    for _ in 0..SKIPPED_MAX {
        match watcher.next().now_or_never() {
            Some(Ok(_)) => {}
            Some(Err(_)) => return false,
            None => break,
        }
    }
    true
}
