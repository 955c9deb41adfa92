//! Executes pipelined commands. Consecutive commands on keys share one request to the leader.

use std::io;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use futures::poll;
use keyspace::command::{Access, Command, Keys, Run};
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Reply;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;
use tokio::time::timeout;

use crate::backend::{Origin, RedisKv, Reservation};
use crate::executor::read::without_state;
use crate::limits::{REQUEST_TIMEOUT_DEFAULT, REQUEST_TIMEOUT_MAX};
use crate::protocol::redis::{Invocation, Unit, UnitResult};
use crate::resp::connection::RespSocket;
use crate::resp::connection::parser::Argv;
use crate::resp::session::pubsub::{Barriers, Boundary};
use crate::resp::session::pushes::Pushes;
use crate::resp::session::record::Elapsed;
use crate::resp::session::transaction::{Committing, IMMEDIATE};
use crate::resp::session::{RespSession, database};
use crate::resp::{errors, reference};
use crate::types::clock::SystemClock;
use crate::types::deadline::Deadline;
use crate::types::host;
use crate::types::kv::consistency::Consistency;

/// After this time, a connection lets other tasks run before it executes more commands.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// Commands whose replies are not sent yet.
#[derive(Default)]
struct PendingCommands<'a> {
    commands: Vec<(&'a Argv, PendingReply)>,
    /// The units of those commands that have one, in order.
    units: Vec<Unit>,
}

/// Where the reply to a command comes from.
enum PendingReply {
    Known(UnitResult),
    Unit,
    Exec(Committing),
}

/// How a command is executed.
enum CommandPlan {
    /// The reply is already known, and only has to be sent in order.
    Reply(Reply),
    /// The same for a command that is not executed.
    Fail(CommandError),
    Unit(Unit),
    Exec(Option<Unit>, Committing),
    /// A blocking command, with its timeout.
    Block(Invocation, Duration),
    /// It runs locally, after all earlier commands.
    Manage(&'static Command),
}

impl CommandPlan {
    fn unit(&self) -> Option<&Unit> {
        match self {
            Self::Unit(unit) | Self::Exec(Some(unit), _) => Some(unit),
            Self::Reply(_)
            | Self::Fail(_)
            | Self::Exec(None, _)
            | Self::Block(..)
            | Self::Manage(_) => None,
        }
    }
}

impl<K: RedisKv> RespSession<K> {
    /// Executes commands in order, and sends a reply to each.
    pub(in crate::resp) async fn answer<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        commands: Vec<Argv>,
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        // Boxed, so that an idle connection stays small.
        let mut executing = Box::pin(self.execute_batch(commands, connection));
        if let Poll::Ready(executed) = poll!(&mut executing) {
            drop(executing);
            executed?;
            // Other ready connections execute first, as in the event loop of Redis. So none of them
            // starves, and replies leave in bursts, which wake their clients less often.
            yield_now().await;
        } else {
            executing.await?;
        }
        connection.flush(self.protocol, self.user()).await
    }

    /// Executes commands in order. The last replies stay in the connection's buffer.
    async fn execute_batch<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        commands: Vec<Argv>,
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        let mut barriers = Barriers::default();
        let mut pipeline = PendingCommands {
            commands: Vec::with_capacity(commands.len()),
            units: Vec::with_capacity(commands.len()),
        };
        connection.replies.reserve(commands.len());
        self.begin_batch(&commands, connection).await?;
        for args in &commands {
            if self.has_quit {
                break;
            }
            if pipeline.units.is_empty() {
                self.renew_login()?;
            }
            let plan = self.plan(args).await.unwrap_or_else(|error| {
                // Redis refuses commands too, as with `-MOVED` and `-NOPERM`.
                if !matches!(error, CommandError::Refused(_))
                    && let Some(command) = args.command()
                {
                    self.watched.record_failure(command);
                }
                CommandPlan::Fail(self.fail(error))
            });
            if !matches!(plan, CommandPlan::Manage(command) if Boundary::of(command.name).is_some())
            {
                // The command may publish or change keys.
                barriers = Barriers::default();
            }
            self.track(args, plan.unit());
            match plan {
                CommandPlan::Reply(reply) => {
                    pipeline.commands.push((args, PendingReply::Known(Ok(reply))));
                }
                CommandPlan::Fail(error) => {
                    pipeline.commands.push((args, PendingReply::Known(Err(error))));
                }
                CommandPlan::Unit(unit) => {
                    pipeline.commands.push((args, PendingReply::Unit));
                    pipeline.units.push(unit);
                }
                CommandPlan::Exec(Some(unit), committing) => {
                    let needs_session = committing.needs_session();
                    pipeline.commands.push((args, PendingReply::Exec(committing)));
                    pipeline.units.push(unit);
                    if needs_session {
                        self.send(&mut pipeline, connection).await?;
                    }
                }
                CommandPlan::Exec(None, committing) => {
                    self.send(&mut pipeline, connection).await?;
                    let reply = Box::pin(self.complete(committing, Reply::Array(Vec::new()))).await;
                    self.now = host::now();
                    self.reply(args, Elapsed::default(), Ok(reply), connection).await?;
                }
                CommandPlan::Block(call, timeout) => {
                    self.send(&mut pipeline, connection).await?;
                    self.flush(connection).await?;
                    let reply = Box::pin(self.wait_for(call, timeout, connection)).await?;
                    // Time spent blocked doesn't count for the slow log.
                    self.reply(args, Elapsed::default(), reply, connection).await?;
                }
                CommandPlan::Manage(command) => {
                    self.send(&mut pipeline, connection).await?;
                    Box::pin(self.answer_here(command, args, &mut barriers, connection)).await?;
                }
            }
        }
        self.send(&mut pipeline, connection).await?;
        if self.caching.is_some() {
            Box::pin(self.append_invalidations(connection)).await?;
        }
        Ok(())
    }

    async fn plan(&mut self, args: &Argv) -> Result<CommandPlan, CommandError> {
        let command = self.find(args)?;
        if !self.has_current_login {
            Box::pin(self.load_login(command, args)).await?;
        }
        self.authorize(args).inspect_err(|_| self.after_denial(command))?;
        if self.about.endpoint.replica.is_some() {
            self.check_slot(command, args).await?;
        }
        self.server.activity.show(args, self.database, self.about.endpoint.remote);
        if self.queue.is_some() && !IMMEDIATE.contains(&command.name) {
            return self.enqueue(command, args).await.map(CommandPlan::Reply);
        }
        if matches!(&args[..], [_, help] if help.eq_ignore_ascii_case(b"help"))
            && let Some(help) = reference::help(command).filter(|_| command.subcommands.is_empty())
        {
            return Ok(CommandPlan::Reply(help));
        }
        let call = match (command.run, command.name) {
            (Run::Session, "discard") => return self.discard().map(CommandPlan::Reply),
            (Run::Session, "exec") => {
                return self.exec().map(|(unit, rest)| CommandPlan::Exec(unit, rest));
            }
            (Run::Session, "multi") => return Ok(CommandPlan::Reply(self.multi())),
            (Run::Session, _) => return Ok(CommandPlan::Manage(command)),
            (Run::Script, _) => Box::pin(self.script_call(command, args)).await?,
            (Run::Function(_), _) => Invocation::new(self.database, args.clone()),
        };
        if command.keys == Keys::NONE && database::COMMANDS.contains(&command.name) {
            return Ok(CommandPlan::Manage(command));
        }
        if command.keys == Keys::NONE && command.access == Access::Read {
            return Ok(CommandPlan::Reply(without_state(&call, SystemClock::now_us())));
        }
        // If the timeout is invalid, the command returns the right one of its errors.
        let timeout = command.timeout.and_then(|parse| parse(&mut call.cursor()).ok()?);
        Ok(match timeout {
            Some(timeout) => CommandPlan::Block(call, timeout),
            None => CommandPlan::Unit(Unit::Call(call)),
        })
    }

    /// Executes a command about the connection, its node, or all keys.
    async fn answer_here<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        command: &Command,
        args: &Argv,
        barriers: &mut Barriers,
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        self.renew_deadline(host::now());
        let boundary = Boundary::of(command.name);
        let mut reply = Ok(Reply::Nil);
        if let Some(boundary) = boundary {
            reply = self.catch_up(boundary, &args[1..], barriers, connection).await?.and(reply);
        }
        if matches!(command.name, "hello" | "reset") {
            // The earlier replies have the earlier version of the protocol.
            self.flush(connection).await?;
        }
        // Some commands never await. A thousand of them must not starve other tasks.
        consume_budget().await;
        let begun = host::now();
        self.renew_deadline(begun);
        if reply.is_ok() {
            // No message of a new subscription may precede its confirmation.
            let pushes = if boundary.is_some() { Pushes::default() } else { self.pushes() };
            reply = pushes.during(pin!(self.manage(command, args)), connection).await?;
            self.show();
        }
        let reply = reply.map_err(|error| self.fail(error));
        self.now = host::now();
        self.reply(args, Elapsed::shared_by(1, self.now - begun), reply, connection).await
    }

    /// Replies with an error to a number of commands that are not executed.
    pub(in crate::resp) async fn refuse<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        error: CommandError,
        commands: usize,
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        if let Some(command) = connection.take_skipped() {
            self.watched.record_failure(command);
        }
        let reply = Err(self.fail(error));
        for _ in 0..commands {
            self.reply(&Argv::default(), Elapsed::default(), reply.clone(), connection).await?;
        }
        self.flush(connection).await
    }

    /// Records that a command has failed. After `MULTI`, that makes `EXEC` fail.
    fn fail(&mut self, error: CommandError) -> CommandError {
        if let Some(queue) = &mut self.queue {
            queue.is_broken = true;
        }
        error
    }

    /// Brings the session up to date before it executes commands that arrived together.
    async fn begin_batch<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        commands: &[Argv],
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        self.renew_login()?;
        if self.is_subscribed() {
            // A client that always has commands to send gets its messages, too.
            self.send_backlog(connection).await?;
        }
        self.now = host::now();
        self.yielded = self.now;
        self.reset_redirects();
        self.deadline = Deadline::at(self.now + REQUEST_TIMEOUT_DEFAULT);
        if let Some(command) = commands.last().and_then(Argv::command) {
            self.show_command(command, self.now);
        }
        Ok(())
    }

    /// Buffers a reply, unless the client has switched replies off.
    async fn reply<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        args: &Argv,
        took: Elapsed,
        result: UnitResult,
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        let code = errors::code(&result);
        let loading = result.as_ref().err().and_then(errors::as_loading);
        let mut reply = result.unwrap_or_else(Reply::from);
        self.record(args, took, &reply, code);
        if let Some(loading) = loading
            && connection.may_resend().await
        {
            reply = loading;
        }
        // A pipeline of CPU-heavy commands, such as `HSCAN`, must not starve other tasks.
        if self.now > self.yielded && self.now - self.yielded > TIME_SLICE {
            yield_now().await;
            self.yielded = host::now();
        }
        // Clients always get the confirmations of subscriptions.
        if self.unanswered > 0 && !matches!(reply, Reply::Several(_)) {
            self.unanswered -= 1;
            return Ok(());
        }
        if connection.push(reply) { self.flush(connection).await } else { Ok(()) }
    }

    /// Waits until the client has read the replies so far.
    async fn flush<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        let is_late = self.deadline.has_passed();
        connection.flush(self.protocol, self.user()).await?;
        if !is_late {
            self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
        }
        Ok(())
    }

    /// Executes the units of a pipeline, and adds the replies. The next request goes out only when
    /// the client has taken the large replies of the last one, which bounds their memory.
    async fn send<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        pipeline: &mut PendingCommands<'_>,
        connection: &mut RespSocket<S>,
    ) -> io::Result<()> {
        let PendingCommands { commands, units } = std::mem::take(pipeline);
        let mut replies = vec![None; units.len()];
        let mut next = 0;
        let mut took = Elapsed::default();
        let consistency = self.consistency_of(&units);
        for (args, pending) in commands {
            if let PendingReply::Known(reply) = pending {
                self.reply(args, Elapsed::default(), reply, connection).await?;
                continue;
            }
            if replies[next].is_none() {
                // A client that reads slowly chooses when the rest of its pipeline executes.
                self.check_login_unchanged()?;
                let begun = host::now();
                self.renew_deadline(begun);
                let executed = self.execute(&units[next..], &mut replies[next..], consistency);
                let (count, reserved) = self.until_executed(pin!(executed), connection).await?;
                connection.reserved = reserved;
                self.now = host::now();
                took = Elapsed::shared_by(count, self.now - begun);
                if !replies[next].as_ref().is_some_and(errors::is_timeout) {
                    self.deadline = Deadline::at(self.now + REQUEST_TIMEOUT_DEFAULT);
                }
            }
            let mut result = replies[next].take().unwrap_or(Ok(Reply::Nil));
            if let Ok(reply) = &mut result {
                self.count_receivers(&units[next], reply);
            }
            let reply = match (result, pending) {
                (Ok(reply), PendingReply::Exec(committing)) => {
                    Ok(Box::pin(self.complete(committing, reply)).await)
                }
                (result, _) => result,
            };
            next += 1;
            self.reply(args, took, reply, connection).await?;
        }
        Ok(())
    }

    /// How fresh the reads among these units must be. A stale one could miss an earlier write of
    /// its pipeline, precede the stamp of a `WATCH`, or fill a cache after the key's invalidation.
    fn consistency_of(&self, units: &[Unit]) -> Consistency {
        let is_plain_read = |unit: &Unit| {
            unit.access() == Access::Read
                && !matches!(unit, Unit::Exec(exec) if !exec.watched.is_empty())
        };
        let may_be_stale = self.consistency == Consistency::Stale
            && self.caching.is_none()
            && self.watched.is_empty()
            && units.iter().all(is_plain_read);
        if may_be_stale { Consistency::Stale } else { Consistency::Linearizable }
    }

    /// Waits for a command. A late one is abandoned if its client disconnects. (Not sooner: a
    /// client may close its side after its last command.)
    pub(super) async fn until_executed<S: AsyncRead + AsyncWrite + Unpin, T>(
        &self,
        mut command: Pin<&mut impl Future<Output = T>>,
        connection: &mut RespSocket<S>,
    ) -> io::Result<T> {
        if let Poll::Ready(output) = poll!(command.as_mut()) {
            return Ok(output);
        }
        loop {
            let waited = pin!(timeout(REQUEST_TIMEOUT_MAX, command.as_mut()));
            match self.pushes().during(waited, connection).await? {
                Ok(output) => return Ok(output),
                Err(_) if connection.has_closed() => {
                    return Err(io::ErrorKind::ConnectionAborted.into());
                }
                Err(_) => {}
            }
        }
    }

    /// Executes the first unit, and perhaps others that have no reply yet. Returns their number,
    /// and the memory that is reserved for their replies.
    async fn execute(
        &self,
        units: &[Unit],
        replies: &mut [Option<UnitResult>],
        consistency: Consistency,
    ) -> (usize, Reservation) {
        let units = &units[..replies.iter().take_while(|reply| reply.is_none()).count()];
        let origin = Origin {
            client: &self.sender(),
            published: &self.published,
            is_routed: !self.redirects.has_foreign_slots,
            group: self.redirects.shard.as_ref().map(|shard| shard.group),
            consistency,
            deadline: self.deadline.soft(),
        };
        let mut executed = self.server.kv.execute(origin, units).await;
        let bytes = executed.iter().flatten().flatten().map(Reply::held_bytes).sum();
        let unsent = &self.server.options.unsent;
        let mut reserved = unsent.try_reserve(bytes);
        let is_repeatable = |(unit, reply): (&Unit, &Option<UnitResult>)| {
            reply.is_none() || unit.access() == Access::Read
        };
        if reserved.is_none() && units.iter().zip(&executed).all(is_repeatable) {
            let reads = &units[..executed.iter().take_while(|reply| reply.is_some()).count()];
            drop(executed);
            reserved = Some(Box::pin(unsent.reserve(bytes)).await);
            let deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT).soft();
            executed = Box::pin(self.server.kv.execute(Origin { deadline, ..origin }, reads)).await;
        }
        let done = executed.iter().flatten().count();
        for (slot, reply) in replies.iter_mut().zip(executed) {
            *slot = reply;
        }
        (done, reserved.unwrap_or_default())
    }

    /// Executes units whose replies are short.
    ///
    /// # Errors
    /// The first error reply.
    pub(super) async fn execute_all(&self, units: &[Unit]) -> Result<Vec<Reply>, CommandError> {
        let mut replies = vec![None; units.len()];
        for next in 0..units.len() {
            if replies[next].is_none() {
                self.execute(&units[next..], &mut replies[next..], Consistency::Linearizable).await;
            }
            match &replies[next] {
                Some(Ok(Reply::Error(text))) => return Err(CommandError::Refused(text.clone())),
                Some(Err(error)) => return Err(error.clone()),
                Some(Ok(_)) | None => {}
            }
        }
        replies.into_iter().flatten().collect()
    }

    /// Makes `PUBLISH` return the number of receivers at this node, which the leader doesn't know.
    fn count_receivers(&self, unit: &Unit, reply: &mut Reply) {
        let replies = match (unit, reply) {
            (Unit::Exec(_), Reply::Array(replies)) => &mut replies[..],
            (_, reply) => std::slice::from_mut(reply),
        };
        for (call, reply) in unit.calls().iter().zip(replies) {
            if let (Reply::Integer(_), Some(message)) = (&*reply, call.message()) {
                *reply = Reply::count(self.server.broker.receivers(&message));
            }
        }
    }
}
