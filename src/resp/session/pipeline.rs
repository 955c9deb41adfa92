//! Commands that arrive together.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::task::coop::consume_budget;
use tokio::task::yield_now;

use crate::api::{COUNTED_BYTES_MIN, Kv};
use crate::resp::command::Command;
use crate::resp::commands::find;
use crate::resp::connection::Connection;
use crate::resp::fault::{self, Fault};
use crate::resp::parser::Words;
use crate::resp::reply::Reply;
use crate::resp::run::{Ready, is_too_long, join};
use crate::resp::session::Session;
use crate::resp::session::pubsub::{Barriers, Boundary};
use crate::resp::session::pushes::Pushes;
use crate::resp::step::{Finish, Step};
use crate::types::deadline::Deadline;
use crate::types::host;
use crate::types::key::Key;
use crate::types::limits::{REQUEST_TIMEOUT_DEFAULT, TXN_OPS_MAX};
use crate::types::txn::Op;
use crate::types::write::Write;

/// The most commands of a pipeline that share a transaction.
const OTHERS_MAX: usize = 64;
/// After this time, a connection lets other tasks run before it executes more commands.
const TIME_SLICE: Duration = Duration::from_millis(10);

/// Commands that have arrived together and are carried out together.
#[derive(Default)]
struct Pipeline<'a> {
    /// Commands with operations, which are sent at once.
    steps: Vec<(&'a [Bytes], Vec<Op>, Finish)>,
    ops: Vec<Op>,
    /// The keys that were read after a write or touched, and whether they were only read. A group
    /// may refuse to do that with many large values at once. Then these operations are sent again,
    /// after the others. So no later one may change their results.
    unsettled: BTreeMap<Key, bool>,
    /// Other commands, which share one transaction. Some clients send the commands of a whole
    /// program over one connection.
    others: Vec<(&'a [Bytes], Ready)>,
}

impl<'a> Pipeline<'a> {
    /// Whether a command can be carried out with those before it. Reads that come first need no
    /// entry in the log, so they are sent without writes. Messages may tell of earlier changes, so
    /// they are sent after them.
    fn takes(&self, step: &Step) -> bool {
        let Step::Ops(ops, _) = step else {
            return self.steps.is_empty() && self.others.len() < OTHERS_MAX;
        };
        let kind = |op: &Op| match op {
            Op::Get { .. } | Op::GetPart { .. } | Op::Try { .. } => 0,
            Op::Write { write: Write::Publish(_), .. } => 1,
            Op::Write { .. } => 2,
        };
        let has_room = match (self.ops.first().map(kind), ops.first().map(kind)) {
            (Some(before), Some(next)) => before == next || (before, next) == (2, 0),
            _ => true,
        };
        let may_change = |op: &Op| {
            let only_read = self.unsettled.get(op.key());
            only_read.is_some_and(|only_read| !only_read || !op.only_reads())
        };
        self.others.is_empty() && has_room && !ops.iter().any(may_change)
    }

    fn push(&mut self, words: &'a [Bytes], ready: Ready) {
        let Step::Ops(ops, finish) = ready.step else { return self.others.push((words, ready)) };
        let follows_write = matches!(self.ops.first(), Some(Op::Write { .. }));
        for op in &ops {
            match op {
                Op::Get { key } | Op::GetPart { key, .. } if follows_write => {
                    self.unsettled.entry(key.clone()).or_insert(true);
                }
                Op::Write { key, write: Write::Touch { .. }, .. } => {
                    self.unsettled.insert(key.clone(), false);
                }
                Op::Write { key, write: Write::Edit(edit), .. } if edit.may_pass_many() => {
                    self.unsettled.insert(key.clone(), false);
                }
                _ => {}
            }
        }
        self.ops.extend(ops.iter().cloned());
        self.steps.push((words, ops, finish));
    }
}

impl<K: Kv> Session<K> {
    /// Carries out commands in order, and sends a reply to each. Commands on keys that follow each
    /// other are carried out together.
    pub(in crate::resp) async fn answer<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        commands: Vec<Words>,
        connection: &mut Connection<S>,
    ) -> io::Result<()> {
        let (mut pipeline, mut barriers) = (Pipeline::default(), Barriers::default());
        self.begin_batch(&commands, connection).await?;
        for words in &commands {
            if self.has_quit {
                break;
            }
            let prepared = self.fetch_script(words).await.and_then(|()| self.prepare(words));
            let boundary =
                prepared.as_ref().ok().and_then(|(command, _)| Boundary::of(command.name));
            if boundary.is_none() {
                // The command may publish or change keys.
                barriers = Barriers::default();
            }
            if self.queue.is_none() && matches!(&prepared, Ok((_, Some(ready))) if ready.writes) {
                // Otherwise, the client would wait for itself.
                self.release().await;
            }
            let mut prepared = match prepared {
                Ok((_, Some(ready))) if self.queue.is_none() && ready.step.can_wait() => {
                    self.send(&mut pipeline, connection).await?;
                    self.flush(connection).await?;
                    let begun = host::now();
                    let reply = self.wait_for(&ready, connection).await?;
                    // A client that waits for others is not slow.
                    let begun = if ready.step.patience().is_zero() { begun } else { host::now() };
                    let reply = reply.unwrap_or_else(Reply::from);
                    self.reply(words, begun, reply, connection).await?;
                    continue;
                }
                Ok((_, Some(mut ready))) if self.queue.is_none() => {
                    ready.step = self.publish(ready.step);
                    if !pipeline.takes(&ready.step) {
                        self.send(&mut pipeline, connection).await?;
                    }
                    pipeline.push(words, ready);
                    continue;
                }
                prepared => prepared,
            };
            self.send(&mut pipeline, connection).await?;
            self.renew_deadline();
            if let Some(boundary) = boundary {
                let caught_up = self.catch_up((boundary, &words[1..]), &mut barriers, connection);
                prepared = caught_up.await?.and(prepared);
            }
            if let Ok((Command { name: "hello" | "reset", .. }, _)) = &prepared {
                // The earlier replies have the earlier version of the protocol.
                self.flush(connection).await?;
            }
            // Some commands wait for nothing. A thousand of them must not stop other tasks.
            consume_budget().await;
            self.renew_deadline();
            let begun = host::now();
            let reply = match prepared {
                Ok((_, Some(ready))) => self.enqueue(ready, words),
                Ok((command, None)) => {
                    // No message of a new subscription may precede its confirmation.
                    let pushes = if boundary.is_some() { Pushes::default() } else { self.pushes() };
                    let reply = pushes
                        .during(Box::pin(self.manage(command, words)).as_mut(), connection)
                        .await?;
                    self.show();
                    reply
                }
                Err(fault) => Err(fault),
            };
            let reply = reply.unwrap_or_else(|fault| self.reject(fault));
            self.reply(words, begun, reply, connection).await?;
        }
        self.send(&mut pipeline, connection).await?;
        self.flush(connection).await
    }

    /// Replies with an error to a number of commands that are not executed.
    pub(in crate::resp) async fn refuse<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        (fault, commands): (Fault, usize),
        connection: &mut Connection<S>,
    ) -> io::Result<()> {
        let reply = self.reject(fault);
        for _ in 0..commands {
            self.reply(&[], host::now(), reply.clone(), connection).await?;
        }
        self.flush(connection).await
    }

    /// The reply to a command that has failed. After `MULTI`, it also makes `EXEC` fail.
    fn reject(&mut self, fault: Fault) -> Reply {
        if let Some(queue) = &mut self.queue {
            queue.is_broken = true;
        }
        fault.into()
    }

    /// Brings the session up to date before it executes commands that arrived together.
    async fn begin_batch<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        commands: &[Words],
        connection: &mut Connection<S>,
    ) -> io::Result<()> {
        if self.is_subscribed() {
            self.check_rights()?;
        }
        if let (Some(users), Some(user)) = (&self.server.options.users, &self.user) {
            // The user may have other rights by now, or none.
            self.user = users.current_state(user);
        }
        if self.is_subscribed() {
            // A client that always has commands to send gets its messages, too.
            self.send_backlog(connection).await?;
        }
        if let Some(command) = commands.last().and_then(|words| find(words.first()?)) {
            (self.about.command, self.about.active) = (command.name, host::now());
            self.show();
        }
        (self.deadline, self.yielded) = (Deadline::after(REQUEST_TIMEOUT_DEFAULT), host::now());
        Ok(())
    }

    /// Adds a reply to those that wait, unless the client wants none.
    async fn reply<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        words: &[Bytes],
        begun: Instant,
        mut reply: Reply,
        connection: &mut Connection<S>,
    ) -> io::Result<()> {
        self.record(words, begun, &reply);
        if let Some(loading) = fault::as_loading(&reply)
            && connection.may_resend().await
        {
            reply = loading;
        }
        // A pipeline of commands that compute for long, such as `HSCAN`, must not stop other tasks.
        if self.yielded.elapsed() > TIME_SLICE {
            yield_now().await;
            self.yielded = host::now();
        }
        // Clients always get the confirmations of subscriptions.
        if self.unanswered > 0 && !matches!(reply, Reply::Several(_)) {
            self.unanswered -= 1;
            return Ok(());
        }
        let is_large = reply.held_bytes() >= COUNTED_BYTES_MIN;
        connection.replies.push(reply);
        if is_large { self.flush(connection).await } else { Ok(()) }
    }

    /// Waits until the client has read the replies so far.
    async fn flush<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        connection: &mut Connection<S>,
    ) -> io::Result<()> {
        let is_late = self.deadline.has_passed();
        connection.flush(self.protocol, self.user()).await?;
        if !is_late {
            self.deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
        }
        Ok(())
    }

    /// Carries out the commands of a pipeline.
    async fn send<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        pipeline: &mut Pipeline<'_>,
        connection: &mut Connection<S>,
    ) -> io::Result<()> {
        let Pipeline { steps, ops, others, .. } = std::mem::take(pipeline);
        if !others.is_empty() {
            return self.send_others(others, connection).await;
        }
        if steps.is_empty() {
            return Ok(());
        }
        let (begun, writes) = (host::now(), matches!(ops.first(), Some(Op::Write { .. })));
        let (mut results, mut ops) = (Vec::with_capacity(ops.len()), ops.into_iter());
        // A command with very many keys may take as long as it makes progress.
        while ops.len() > 0 {
            self.renew_deadline();
            let (runner, chunk) = (self.runner(), ops.by_ref().take(TXN_OPS_MAX).collect());
            results.extend(self.pushes().during(pin!(runner.operate(chunk)), connection).await?);
        }
        drop(ops);
        let mut results = results.into_iter();
        for (words, ops, finish) in steps {
            let mut own: Vec<_> = results.by_ref().take(ops.len()).collect();
            if own.iter().any(is_too_long) {
                // This limits the memory of replies that wait.
                self.flush(connection).await?;
                own = Box::pin(self.runner().repeat(&ops, own)).await;
            }
            let only_reads = ops.iter().all(Op::only_reads);
            if writes && only_reads && own.iter().any(Result::is_err) {
                // Reads succeed without the writes before them, if the memory is full, for example.
                own = Box::pin(self.runner().operate(ops)).await;
            }
            let reply = join(own).and_then(&*finish).unwrap_or_else(Reply::from);
            self.reply(words, begun, reply, connection).await?;
        }
        Ok(())
    }

    /// Carries out commands, as many as possible in one transaction.
    async fn send_others<S: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        others: Vec<(&[Bytes], Ready)>,
        connection: &mut Connection<S>,
    ) -> io::Result<()> {
        let (mut words, commands): (VecDeque<&[Bytes]>, Vec<Ready>) = others.into_iter().unzip();
        let mut rest = &commands[..];
        while !rest.is_empty() {
            self.renew_deadline();
            let begun = host::now();
            let replies = self
                .pushes()
                .during(Box::pin(self.runner().exec(rest, None)).as_mut(), connection)
                .await?;
            let replies = match replies {
                Ok(replies) => replies.unwrap_or_default(),
                Err(fault) => vec![fault.into(); rest.len()],
            };
            rest = &rest[replies.len()..];
            for reply in replies {
                let words = words.pop_front().unwrap_or_default();
                self.reply(words, begun, reply, connection).await?;
            }
        }
        Ok(())
    }
}
