//! Blocking commands, such as `BLPOP` and `XREAD`.
//!
//! The first attempt is an ordinary request. If it finds nothing, the command is parked at its
//! leader, where the next push serves it. If that is not possible, it is [repeated](polling).
//!
//! A client whose connection ends may resend its whole pipeline. So if that has written, its
//! blocked command times out early when the node stops, or when the primary changes.

pub(in crate::resp) mod pause;
mod polling;
mod replicas;
pub(in crate::resp) mod wait_queue;

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use keyspace::command::{Keys, Run};
use keyspace::commands::claimed_after_ms;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_base::limits::{REQUEST_TIMEOUT_MAX, WATCH_FILTERS_MAX};
use sagedb_protocol::redis::{Argv, Awaited, Invocation, Unit, UnitResult};
use sagedb_types::deadline::Deadline;
use sagedb_types::key::Key;
use sagedb_types::timeouts::slow_disks::request_timeout;
use sagedb_users::Login;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use self::pause::WritePermit;
use crate::backend::{ParkOutcome, Parking};
use crate::resp::RespServer;
use crate::resp::commands::Client;
use crate::resp::session::{PauseMode, call_may_write};

/// Longer timeouts are clamped to this.
const TIMEOUT_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);
/// How long a connection that ends waits for the outcome of its command, if its node is isolated.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);

/// How a connection interrupts a command that is blocked or paused.
#[derive(Default)]
pub(in crate::resp) struct BlockSignals {
    /// Cancelled when the command must stop waiting, because its connection ends.
    pub(in crate::resp) cancel: CancellationToken,
    /// Cancelled, too, if the client is gone and can't get a reply.
    pub(in crate::resp) client_left: CancellationToken,
}

/// A blocking command that has no reply yet.
struct BlockedCommand<'a> {
    call: Invocation,
    /// The keys on which it waits.
    keys: Vec<Key>,
    awaited: Awaited,
    unblock: mpsc::Sender<Reply>,
    interrupts: Interrupts<'a>,
}

/// What can end a wait, besides an element.
struct Interrupts<'a> {
    until: Instant,
    /// The replies of `CLIENT UNBLOCK`.
    unblocked: mpsc::Receiver<Reply>,
    /// Cancelled if the connection ends.
    cancel: &'a CancellationToken,
    /// Whether `cancel` and a switchover end the command as its timeout does.
    times_out_early: bool,
}

enum Interrupt {
    /// The command ends with this reply. With `None`, the connection ends without a reply.
    End(Option<Reply>),
    /// The rights of the user have changed.
    Rights,
}

impl BlockedCommand<'_> {
    /// Whether the command is an `XREADGROUP` with `CLAIM`.
    fn claims(&self) -> bool {
        self.awaited.is_group() && claimed_after_ms(&self.call.args).is_some()
    }

    /// Whether the command is an `XREAD` whose timeout has passed, or may have come early.
    fn is_timed_out_reader(&self) -> bool {
        let Interrupts { until, times_out_early, .. } = self.interrupts;
        matches!(self.awaited, Awaited::Entries { .. })
            && (times_out_early || Instant::now() >= until)
    }

    /// Whether the command moves an element to another key, as `BLMOVE` does.
    fn moves(&self) -> bool {
        self.call.args.command().is_some_and(|command| command.keys == Keys::TWO)
    }
}

impl Interrupts<'_> {
    /// The reply after `cancel`, if there is one.
    fn last_reply(&self) -> Option<Reply> {
        if self.times_out_early { Some(Reply::NilArray) } else { None }
    }

    /// Waits for the next interrupt. Cancel-safe.
    async fn next(&mut self, server: &RespServer, login: Option<Login>) -> Interrupt {
        tokio::select! {
            biased;
            () = self.cancel.cancelled() => Interrupt::End(self.last_reply()),
            () = server.pause.until_switchover(), if self.times_out_early => {
                Interrupt::End(self.last_reply())
            }
            Some(reply) = self.unblocked.recv() => Interrupt::End(Some(reply)),
            () = sleep_until(self.until) => Interrupt::End(Some(Reply::NilArray)),
            () = server.options.users.until_changed(login) => Interrupt::Rights,
        }
    }
}

impl Client {
    /// Executes a blocking command. Returns `None` if the connection must end without a reply:
    /// after [`BlockSignals::cancel`], or because the outcome is unknown. The permit is for the
    /// first attempt.
    pub(in crate::resp) async fn block(
        &mut self,
        mut call: Invocation,
        timeout: Duration,
        permit: WritePermit,
        signals: &BlockSignals,
    ) -> Option<UnitResult> {
        let BlockSignals { cancel, client_left } = signals;
        let until = Instant::now() + timeout.min(TIMEOUT_MAX);

        // `WAIT` and `WAITAOF` wait for replicas, not for keys. A switchover doesn't cut them
        // short, because a low count would be an error for a client that stays.
        if call.args.command().is_some_and(|command| matches!(command.run, Run::Session)) {
            let waited = if self.has_written() {
                self.wait(&call.args, until, client_left, self.until_counting_ends(cancel)).await
            } else {
                self.wait(&call.args, until, cancel, pending()).await
            };
            self.publish_info();
            return waited.transpose();
        }

        let Some((keys, awaited)) = call.awaited(self.about.id) else {
            return self.attempt(&call, permit).await.or(Some(Ok(Reply::NilArray)));
        };
        if keys.len() > WATCH_FILTERS_MAX {
            let most = format!("a client can wait for at most {WATCH_FILTERS_MAX} keys");
            return Some(Err(CommandError::error(most)));
        }

        // All attempts must start from the same ids, or they would miss the entries in between.
        self.renew_deadline();
        if let Awaited::Entries { .. } = awaited
            && let Err(error) = self.pin_last_ids(&mut call, &keys).await
        {
            return Some(Err(error));
        }

        let (unblock, unblocked) = mpsc::channel(1);
        let interrupts =
            Interrupts { until, unblocked, cancel, times_out_early: self.has_written() };
        let mut command = BlockedCommand { call, keys, awaited, unblock, interrupts };

        // The first attempt is an ordinary request, because busy queues are seldom empty.
        if self.yield_to_pollers(&command).await.is_none() {
            return command.interrupts.last_reply().map(Ok);
        }
        if let Some(result) = self.attempt(&command.call, permit).await {
            return Some(result);
        }

        let mut result = self.wait_at_leader(&mut command).await;
        // A push can reach the leader before the cancellation does.
        if client_left.is_cancelled()
            && let Some(Ok(reply)) = result.take()
        {
            self.undo_pop(&command.call, &reply).await;
        }
        self.publish_info();
        result
    }

    /// Waits after an attempt that has found nothing.
    async fn wait_at_leader(&mut self, command: &mut BlockedCommand<'_>) -> Option<UnitResult> {
        while !command.claims() {
            let permit = match self.next_permit(command).await {
                Ok(permit) => permit,
                Err(reply) => return reply.map(Ok),
            };
            let (outcome, interrupt) = self.park(command, permit).await;
            match (outcome, interrupt) {
                (ParkOutcome::Done(mut result), _) => {
                    if let Ok(reply) = &mut result {
                        self.receive_pop(reply);
                    }
                    if call_may_write(&command.call) {
                        self.open_pipeline();
                    }
                    return Some(result);
                }
                (ParkOutcome::Unknown, _) => return None,
                (_, Some(Interrupt::End(Some(reply)))) if command.is_timed_out_reader() => {
                    // The leader may have skipped this reader. After a nil, the client's next `$`
                    // would miss entries, so read once more.
                    let may_write = false;
                    let permit = self.permit(may_write)?;
                    let entries = self.attempt(&command.call, permit).await.and_then(Result::ok);
                    return Some(Ok(entries.unwrap_or(reply)));
                }
                (_, Some(Interrupt::End(reply))) => return reply.map(Ok),
                (ParkOutcome::NotParked, _) => break,
                (ParkOutcome::Nothing, _) => {}
            }

            // The keys have moved, or the rights have changed.
            let permit = match self.next_permit(command).await {
                Ok(permit) => permit,
                Err(reply) => return reply.map(Ok),
            };
            if let Some(result) = self.attempt(&command.call, permit).await {
                return Some(result);
            }
        }

        // The command can't be parked.
        self.poll(command).await
    }

    /// The permit for another request of a blocked command. Waits while writes are paused.
    ///
    /// # Errors
    /// If the command ends meanwhile, with this reply or with its connection.
    async fn next_permit(
        &mut self,
        command: &mut BlockedCommand<'_>,
    ) -> Result<WritePermit, Option<Reply>> {
        loop {
            if let Some(permit) = self.permit(call_may_write(&command.call)) {
                return Ok(permit);
            }

            self.server.show_blocked(self.about.id, &command.unblock);
            let unpaused = async {
                self.until_switched().await;
                self.server.pause.until_over(PauseMode::Write).await;
            };
            tokio::select! {
                biased;
                interrupt = command.interrupts.next(&self.server, self.context.login.clone()) => {
                    if let Interrupt::End(reply) = interrupt {
                        return Err(reply);
                    }
                }
                () = unpaused => {}
            }
            self.authorize_again(&command.call.args).map_err(|denied| Some(denied.into()))?;
        }
    }

    /// Parks a command until it ends. Also returns what has stopped it.
    async fn park(
        &self,
        command: &mut BlockedCommand<'_>,
        permit: WritePermit,
    ) -> (ParkOutcome, Option<Interrupt>) {
        let BlockedCommand { call, unblock, interrupts, .. } = command;
        let cancel = interrupts.cancel;
        let mut interrupt = None;
        let outcome = {
            let login = self.context.login.clone();
            let stop = pin!(async { interrupt = Some(interrupts.next(&self.server, login).await) });

            // Until the command is parked, it can find an element by itself.
            let permit = Mutex::new(Some(permit));
            let on_parked = &|| {
                *permit.lock() = None;
                self.server.show_blocked(self.about.id, unblock);
            };
            let parking = Parking { stop, on_parked, output: &self.server.options.unsent };

            // A connection that ends doesn't wait for the outcome for ever.
            let overdue = async {
                cancel.cancelled().await;
                // While a leader is reachable, the command's element may be on its way.
                let deadline = Deadline::after(REQUEST_TIMEOUT_MAX);
                sleep(CANCEL_TIMEOUT).await;
                while !self.server.is_isolated() && !deadline.has_passed() {
                    sleep(CANCEL_TIMEOUT).await;
                }
            };

            let router = &self.server.kv.router;
            tokio::select! {
                biased;
                outcome = router.park(Arc::clone(&self.sender), call, parking) => outcome,
                () = overdue => ParkOutcome::Unknown,
            }
        };
        (outcome, interrupt)
    }

    /// Executes the command once; `None` if it has found nothing. The command's timeout must not
    /// interrupt this: an element could be taken without a reply.
    async fn attempt(&mut self, call: &Invocation, permit: WritePermit) -> Option<UnitResult> {
        if let Err(denied) = self.authorize_again(&call.args) {
            return Some(Err(denied));
        }

        self.renew_deadline();
        let replies = self.execute_all(&[Unit::Call(call.clone())]).await;
        let result = match replies {
            Ok(mut replies) => replies.pop().filter(|reply| !reply.is_nil()).map(Ok),
            Err(error) => Some(Err(error)),
        };

        // The pipeline opens before the permit is dropped, so that a switchover sees one of them.
        if result.is_some() && call_may_write(call) {
            self.open_pipeline();
        }
        drop(permit);
        result
    }

    fn renew_deadline(&mut self) {
        self.deadline = Deadline::sliding(request_timeout()).soft();
    }

    /// Replaces each `$` of an `XREAD` by the last id that its stream has now.
    async fn pin_last_ids(&self, call: &mut Invocation, keys: &[Key]) -> Result<(), CommandError> {
        let mut args = call.args.to_vec();
        let first_id = args.len() - keys.len();
        let mut ids: Vec<&mut Bytes> = Vec::new();
        let mut units = Vec::new();
        for (id, key) in args[first_id..].iter_mut().zip(keys) {
            if *id == "$" {
                ids.push(id);
                units.push(Unit::LastId(key.clone()));
            }
        }

        for (id, reply) in ids.into_iter().zip(self.execute_all(&units).await?) {
            if let Reply::Bulk(last) = reply {
                *id = last;
            }
        }
        call.args = args.into();
        Ok(())
    }

    /// Checks a call with the current rights, which may have changed while the client was blocked.
    pub(in crate::resp) fn authorize_again(&mut self, args: &Argv) -> Result<(), CommandError> {
        let Some(login) = &self.context.login else { return Ok(()) };
        let revoked = || CommandError::Refused("NOAUTH Authentication required.".into());
        let login = self.server.options.users.table().renew(login).ok_or_else(revoked)?;
        self.change_context(|context| context.log_in(login));

        let (Some(user), Some(command)) = (self.user(), args.command()) else { return Ok(()) };
        user.check_call(command, args).map_err(|denial| self.deny(denial))
    }
}

impl RespServer {
    /// Publishes that a client is blocked, until its next [`Client::publish_info`].
    fn show_blocked(&self, client: u64, unblock: &mpsc::Sender<Reply>) {
        if let Some(client) = self.clients.lock().get_mut(&client) {
            client.unblock = Some(unblock.clone());
            client.may_be_silent.store(true, Relaxed);
        }
    }
}
