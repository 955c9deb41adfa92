//! Parks blocking commands at their leaders, and collects their results; see
//! [`protocol::blocking`](sagedb_protocol::blocking).
//!
//! While a group has parked commands of this coordinator, a [`Poller`] collects their results with
//! one call at a time, and sends signs of life, however many commands there are.

use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sagedb_base::limits::{
    ANSWER_TIMEOUT, IN_DOUBT_OUTAGE_MAX, REQUEST_TIMEOUT_DEFAULT, ROUTE_PAUSE_MAX,
    SESSION_IDLE_MAX, SESSION_SLOTS_MAX,
};
use sagedb_base::planted::{self, Bug};
use sagedb_base::presence;
use sagedb_base::runtime;
use sagedb_base::small::SmallMap;
use sagedb_protocol::blocking::{Cancel, MailboxId, Park, Parked, Poll, Polled, PollerId};
use sagedb_protocol::kv::Written;
use sagedb_protocol::output::PipelineReply;
use sagedb_protocol::redis::Pipeline;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::ids::GroupId;
use sagedb_types::kv::write_id::SessionWriteId;
use sagedb_types::timeouts::slow_disks::request_timeout;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::reply_lost;
use crate::backend::{OutputBuffers, ParkOutcome, Parking, Reservation};
use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::long_results;
use crate::retry::call::Counted;

/// The most parked commands in one group. Each holds a slot, and writes need the others.
const PARKED_MAX: usize = SESSION_SLOTS_MAX as usize / 2;
/// How often a session with parked commands logs something, so that the group keeps it.
const SESSION_RENEWAL: Duration = Duration::from_secs(SESSION_IDLE_MAX.as_secs() / 4);
/// The interval of the signs of life. A leader serves the commands for a second after the last one.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// The parked commands of a coordinator.
pub(super) struct Parker {
    dispatcher: Arc<Dispatcher>,
    pollers: Mutex<SmallMap<GroupId, Poller>>,
    /// When the session with each group was last renewed.
    renewed: Mutex<SmallMap<GroupId, Instant>>,
    created: Instant,
}

/// The commands that wait in one group. Its task ends when this is removed.
#[derive(Debug)]
struct Poller {
    id: PollerId,
    waiters: BTreeMap<SessionWriteId, Waiter>,
}

#[derive(Debug)]
struct Waiter {
    /// Gets the result. Closed to make the command park again.
    result: mpsc::Sender<Collected>,
    /// Where the leader has promised the result.
    mailbox: Option<MailboxId>,
}

/// A result on its way from the poller to its connection.
#[derive(Debug)]
struct Collected {
    result: Result<Written, Error>,
    /// The output memory that all results of one poll share.
    _memory: Arc<Reservation>,
}

/// A command from its first attempt to its outcome.
struct Ticket<'a> {
    parker: &'a Arc<Parker>,
    group: &'a Arc<GroupView>,
    id: SessionWriteId,
    attempts: AtomicU32,
    only_reads: bool,
    /// Where the poller puts its result.
    results: Option<mpsc::Receiver<Collected>>,
    /// Whether an attempt may be parked, or have taken effect.
    is_in_doubt: bool,
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut pollers = self.parker.pollers.lock();
        if self.is_in_doubt {
            // The poller's signs of life for other commands would let this command take an element.
            // So the poller ends, and the other commands park again with a new one.
            pollers.remove(&self.group.id);
        } else if let Some(poller) = pollers.get_mut(&self.group.id) {
            poller.waiters.remove(&self.id);
        }
    }
}

impl Parker {
    pub(super) fn new(dispatcher: &Arc<Dispatcher>) -> Arc<Self> {
        Arc::new(Self {
            dispatcher: Arc::clone(dispatcher),
            pollers: Mutex::default(),
            renewed: Mutex::default(),
            created: host::now(),
        })
    }

    /// See [`Router::park`](super::Router::park).
    pub(super) async fn park(
        self: &Arc<Self>,
        group: &Arc<GroupView>,
        pipeline: Pipeline,
        Parking { stop, on_parked, output }: Parking<'_>,
    ) -> Result<ParkOutcome, Error> {
        if let Some(poller) = self.pollers.lock().get(&group.id)
            && poller.waiters.len() >= PARKED_MAX
        {
            return Ok(ParkOutcome::NotParked);
        }

        // All attempts use the same write id, so the command takes effect at most once.
        let mut slot = self.dispatcher.slot(group, deadline()).await?;
        let only_reads = pipeline.only_reads;
        let attempts = AtomicU32::new(0);
        let mut ticket = Ticket {
            parker: self,
            group,
            id: slot.write,
            attempts,
            only_reads,
            results: None,
            is_in_doubt: false,
        };

        // If the caller drops this future, the size of the result stays unknown.
        slot.must_acknowledge = true;
        let ended = tokio::select! {
            biased;
            () = stop => None,
            result = ticket.wait(Arc::new(pipeline), on_parked, output) => Some(result),
        };

        // If no attempt can have reached a leader, there is nothing to cancel.
        let was_stopped = ended.is_none();
        if was_stopped && !ticket.is_in_doubt {
            slot.must_acknowledge = false;
            return Ok(ParkOutcome::Nothing);
        }

        let result = ticket.finish(ended).await;
        if result.is_ok() || !ticket.is_in_doubt {
            slot.finish(&result);
        }

        if let Err(Error::NoSession) = result {
            group.session.forget(&slot);
        }

        let written = match result {
            Ok(written) => written,
            // The group has logged the refusal, which consumes the write id.
            Err(error @ Error::WrongShard(_)) => {
                ticket.is_in_doubt = false;
                return Err(error);
            }
            Err(_) if ticket.is_in_doubt && only_reads => return Ok(ParkOutcome::Nothing),
            Err(_) if ticket.is_in_doubt => return Ok(ParkOutcome::Unknown),
            Err(Error::NoSession) => return Ok(ParkOutcome::Nothing),
            Err(error) => return Err(error),
        };
        ticket.is_in_doubt = false;

        Ok(match written.typed().map(|written| written.output) {
            Ok(PipelineReply::Replies(mut replies)) => match replies.pop() {
                Some(reply) if !reply.is_nil() => ParkOutcome::Done(Ok(reply)),
                _ if was_stopped => ParkOutcome::Nothing,
                _ => ParkOutcome::NotParked,
            },
            Ok(PipelineReply::RepliesLost(_)) if only_reads => ParkOutcome::Nothing,
            Ok(PipelineReply::RepliesLost(_)) => ParkOutcome::Done(Err(reply_lost())),
            // Such as a key of another group. An ordinary attempt deals with that.
            Ok(PipelineReply::Aborted(_)) => ParkOutcome::NotParked,
            Err(_) => ParkOutcome::Unknown,
        })
    }

    /// Adds a waiter, and starts the group's poller if there is none.
    fn register(
        self: &Arc<Self>,
        group: &Arc<GroupView>,
        id: SessionWriteId,
        output: &OutputBuffers,
    ) -> (PollerId, mpsc::Receiver<Collected>) {
        let (result, receiver) = mpsc::channel(1);
        let mut pollers = self.pollers.lock();
        let poller = pollers.entry(group.id).or_insert_with(|| {
            let id = PollerId(host::random());
            runtime::spawn(Arc::clone(self).run_poller(Arc::clone(group), id, output.clone()));
            Poller { id, waiters: BTreeMap::new() }
        });
        poller.waiters.insert(id, Waiter { result, mailbox: None });
        (poller.id, receiver)
    }

    /// Calls `change` if a poller is still the current one of its group.
    fn with_poller<T>(
        &self,
        group: GroupId,
        id: PollerId,
        change: impl FnOnce(&mut Poller) -> T,
    ) -> Option<T> {
        self.pollers.lock().get_mut(&group).filter(|poller| poller.id == id).map(change)
    }

    async fn run_poller(
        self: Arc<Self>,
        group: Arc<GroupView>,
        poller: PollerId,
        output: OutputBuffers,
    ) {
        tokio::select! {
            biased;
            () = self.collect(&group, poller, &output) => {}
            () = self.send_heartbeats(&group, poller) => {}
        }
    }

    /// Collects results until no command waits any more.
    async fn collect(&self, group: &GroupView, poller: PollerId, output: &OutputBuffers) {
        let mut received = None;
        loop {
            let poll = Poll { poller, collects: true, received };
            let mut is_drained = true;
            if let Ok(polled) = self.dispatcher.send(group, &poll, deadline()).await {
                received = Some((polled.mailbox, polled.first + polled.results.len() as u64));
                is_drained = polled.results.is_empty();
                // While this waits, the mailbox fills, and then the leader stops popping.
                let memory = Arc::new(reserve(output, &polled).await);
                self.with_poller(group.id, poller, |poller| poller.distribute(polled, &memory));
            } else {
                sleep(ROUTE_PAUSE_MAX).await;
            }

            // The commands of a group that has left the ring must find their keys again.
            let has_left =
                self.dispatcher.ring.active().is_ok_and(|ring| ring.group(group.id).is_none());
            let mut pollers = self.pollers.lock();
            let Some(current) = pollers.get(&group.id).filter(|current| current.id == poller)
            else {
                return;
            };
            if is_drained && (current.waiters.is_empty() || has_left) {
                pollers.remove(&group.id);
                return;
            }
        }
    }

    /// Sends signs of life while a poller is the current one. No heartbeat waits for the reply to
    /// the previous one, so that they arrive at the same interval over any distance.
    async fn send_heartbeats(self: &Arc<Self>, group: &Arc<GroupView>, poller: PollerId) {
        let mut in_flight = JoinSet::new();
        while self.with_poller(group.id, poller, |_| ()).is_some() {
            // Without a leader, the call that collects is looking for one.
            if let Some(leader) = group.leader() {
                let dispatcher = Arc::clone(&self.dispatcher);
                let group = Arc::clone(group);
                in_flight.spawn(async move {
                    let poll = Poll { poller, collects: false, received: None };
                    let deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
                    let is_first = false;
                    dispatcher.attempt(&group, &poll, &leader, deadline, is_first).await.ok();
                });
            }
            self.renew_session(group);

            sleep(HEARTBEAT_INTERVAL).await;
            while in_flight.try_join_next().is_some() {}
        }
    }

    /// Keeps the group from ending the session as idle: parking logs nothing, but needs its ids.
    fn renew_session(self: &Arc<Self>, group: &Arc<GroupView>) {
        let now = host::now();
        let mut renewed = self.renewed.lock();
        if now < *renewed.get(&group.id).unwrap_or(&self.created) + SESSION_RENEWAL {
            return;
        }
        let Ok(slot) = group.session.slot() else { return };
        renewed.insert(group.id, now);

        // Cancelling an unused write id is logged, and changes no key.
        let dispatcher = Arc::clone(&self.dispatcher);
        let group = Arc::clone(group);
        runtime::spawn(async move {
            let nothing = Cancel { id: slot.write, was_sent_once: false };
            dispatcher.send(&group, &nothing, deadline()).await.ok();
            drop(slot);
        });
    }
}

impl Poller {
    /// Hands the results of a poll to their waiters.
    fn distribute(&mut self, Polled { mailbox, results, .. }: Polled, memory: &Arc<Reservation>) {
        for (id, result) in results {
            if let Some(waiter) = self.waiters.get(&id) {
                waiter.result.try_send(Collected { result, _memory: Arc::clone(memory) }).ok();
            }
        }

        // A command whose result was promised in another mailbox must park again.
        self.waiters.retain(|_, waiter| waiter.mailbox.is_none_or(|promised| promised == mailbox));
    }
}

impl Ticket<'_> {
    /// Parks the command until it has an outcome, at one leader after the other. Cancel-safe.
    async fn wait(
        &mut self,
        pipeline: Arc<Pipeline>,
        on_parked: &(dyn Fn() + Sync),
        output: &OutputBuffers,
    ) -> Result<Written, Error> {
        let Self { parker, group, id, .. } = *self;
        loop {
            let (poller, results) = parker.register(group, id, output);
            let results = self.results.insert(results);
            let park =
                Counted(Park { pipeline: Arc::clone(&pipeline), id, poller }, &self.attempts);

            // The command is in doubt before it is sent, because the caller may drop this future.
            let was_in_doubt = self.is_in_doubt;
            self.is_in_doubt = true;
            let mailbox = match parker.dispatcher.send(group, &park, deadline()).await {
                Ok(Parked::Done(written)) => return Ok(written),
                Ok(Parked::Waiting(mailbox)) => mailbox,
                Err(error @ (Error::WrongShard(_) | Error::NoSession)) => {
                    self.is_in_doubt = was_in_doubt;
                    return Err(error);
                }
                Err(error) if !was_in_doubt && !matches!(error, Error::OutcomeUnknown { .. }) => {
                    self.is_in_doubt = false;
                    return Err(error);
                }
                Err(_) if presence::any_has_left() => return self.cancel().await,
                Err(error) => {
                    // The command may be parked. Try again, unless its group has left the ring.
                    let ring = parker.dispatcher.ring.active()?;
                    if ring.group(group.id).is_none() {
                        return Err(error);
                    }
                    sleep(ROUTE_PAUSE_MAX).await;
                    continue;
                }
            };

            // Wait for the poller. If it brings no final result, the command parks again.
            parker.with_poller(group.id, poller, |poller| {
                poller.waiters.entry(id).and_modify(|waiter| waiter.mailbox = Some(mailbox));
            });
            on_parked();
            match results.recv().await.map(|collected| collected.result) {
                Some(result @ (Ok(_) | Err(Error::WrongShard(_)))) => return result,
                // A step of the group's time ends idle sessions. The only attempt was still parked
                // then, so the command can start again in a new session.
                Some(Err(Error::NoSession)) if self.attempts.load(Relaxed) == 1 => {
                    self.is_in_doubt = false;
                    return Err(Error::NoSession);
                }
                Some(Err(_)) | None => {}
            }
        }
    }

    /// Returns the whole result of a parked command. `ended` is the result or error with which the
    /// command has ended. If it is `None`, the command is cancelled now. Meanwhile, a poll may
    /// still bring the result.
    async fn finish(&mut self, ended: Option<Result<Written, Error>>) -> Result<Written, Error> {
        let results = self.results.take();
        let collected = async {
            if let Some(mut results) = results
                && let Some(Collected { result: Ok(written), .. }) = results.recv().await
            {
                return written;
            }
            pending().await
        };

        let requested = async {
            match ended {
                Some(result) => self.complete(result).await,
                None if planted::bug(Bug::DropPark) => self.cancel().await,
                None => self.complete(self.cancel().await).await,
            }
        };

        tokio::select! {
            biased;
            written = collected => self.complete(Ok(written)).await,
            result = requested => result,
        }
    }

    /// Ends the command with nil, unless it has taken effect. A refusal of the cancellation, as
    /// under overload, says nothing about that, so the cancellation is repeated.
    async fn cancel(&self) -> Result<Written, Error> {
        let cancel = Cancel { id: self.id, was_sent_once: self.attempts.load(Relaxed) == 1 };
        let retry_until = Deadline::after(IN_DOUBT_OUTAGE_MAX);
        loop {
            let result = self.parker.dispatcher.send(self.group, &cancel, deadline()).await;
            if long_results::missing(&result).is_some() {
                // The result is most likely on its way in a poll, and should not be sent twice.
                sleep(ANSWER_TIMEOUT).await;
            }

            let is_final = matches!(result, Ok(_) | Err(Error::WrongShard(_) | Error::NoSession));
            if is_final || self.only_reads || retry_until.has_passed() {
                return result;
            }
            sleep(ROUTE_PAUSE_MAX).await;
        }
    }

    /// The whole result, also if it is too long for the group to remember.
    async fn complete(&self, result: Result<Written, Error>) -> Result<Written, Error> {
        let connections = &self.parker.dispatcher.connections;
        // Boxed, so that a blocked client stays small.
        Box::pin(long_results::recover(connections, self.group, self.id, result, deadline())).await
    }
}

/// Waits until the output buffers have memory for the results of a poll.
async fn reserve(output: &OutputBuffers, polled: &Polled) -> Reservation {
    let results = polled.results.iter().flat_map(|(_, result)| result);
    let bytes: u64 = results.map(|written| written.output.bytes()).sum();
    let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    match output.try_reserve(bytes) {
        Some(reserved) => reserved,
        None => output.reserve(bytes).await,
    }
}

/// The deadline of one request about a parked command. The command itself may wait for longer.
fn deadline() -> Deadline {
    Deadline::sliding(request_timeout()).soft()
}
