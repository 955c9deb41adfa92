//! `MULTI`, `EXEC`, `DISCARD` and `WATCH`.
//!
//! The session only queues the commands. At `EXEC`, those on keys go to the leader as one unit.
//! The others concern the connection or its node, and run once that unit has committed.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::{mem, vec};

use bytes::Bytes;
use keyspace::command::{Command, Flag, Run};
use keyspace::redis::args::Args;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_base::limits::REPLY_BYTES_MAX;
use sagedb_protocol::redis::{Argv, Exec, Invocation, Unit, UnitResult};
use sagedb_types::key::Key;
use sagedb_users::User;

use crate::backend::COUNTED_BYTES_MIN;
use crate::resp::connection::parser::held_bytes;
use crate::resp::session::refuse::{Cause, Refusal};
use crate::resp::session::writes::{call_may_write, command_may_write};
use crate::resp::session::{
    Action, COMMAND_BYTES_MAX, Check, Position, Request, Session, Source, Verdict,
};

/// The memory charged for a watched key besides its name, in bytes.
const WATCHED_OVERHEAD_BYTES: usize = 128;

/// The commands since `MULTI`.
#[derive(Default)]
pub(super) struct Queue {
    calls: Vec<Invocation>,
    /// All commands as they were sent, and where their replies come from.
    commands: VecDeque<(Argv, ReplyFrom)>,
    /// The user whose rights have admitted the first command.
    user: Option<Arc<User>>,
    /// The database of the next command.
    database: u8,
    pub(super) bytes: usize,
    /// Whether a cluster port has seen a command with a slot.
    pub(super) has_slots: bool,
    /// Whether later commands of the connection depend on this transaction.
    pub(super) sets_context: bool,
    /// Why a command was refused, so that `EXEC` must fail.
    pub(super) failure: Option<Cause>,
}

impl Queue {
    pub(super) fn may_write(&self) -> bool {
        let mut local =
            self.commands.iter().filter(|(_, from)| matches!(from, ReplyFrom::Local(_)));
        self.calls.iter().any(call_may_write) || local.any(|(args, _)| command_may_write(args))
    }
}

/// Where the reply to a queued command comes from.
enum ReplyFrom {
    Leader,
    Local(&'static Command),
    /// The command has failed with this error.
    Error(String),
}

/// The watched keys.
///
/// A valid `WATCH` can't fail in Redis, so clients pipeline it, or ignore its reply. If it fails
/// here, `EXEC` must fail too, or the transaction would commit without its condition.
#[derive(Default)]
pub(super) struct Watch {
    /// `None` if the stamp could not be read. Another `WATCH` of the key tries again.
    stamps: BTreeMap<Key, Option<Bytes>>,
    pub(super) bytes: usize,
    /// Whether a `WATCH` has failed before its keys were added.
    has_failed: bool,
}

/// The size of a connection's transaction, for `CLIENT LIST`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(in crate::resp) struct TransactionSize {
    /// The number of commands since `MULTI`; `None` outside a transaction.
    pub(in crate::resp) commands: Option<usize>,
    /// The memory of those commands.
    pub(in crate::resp) bytes: usize,
    pub(in crate::resp) watched_keys: usize,
}

/// A transaction after `EXEC`.
pub(super) struct Committing {
    /// The commands without a reply.
    commands: VecDeque<(Argv, ReplyFrom)>,
    /// The replies of the unit; `None` until it has executed.
    executed: Option<vec::IntoIter<Reply>>,
    replies: Vec<Reply>,
    /// Its calls of `CLIENT REPLY` so far.
    switches: Vec<ReplySwitch>,
    /// The memory of the replies of local commands, in bytes.
    local_bytes: usize,
    /// The watched keys, which are watched again if the unit is not executed.
    watch: Watch,
    has_calls: bool,
    sets_context: bool,
    /// Whether the outcome can change the session, so that later commands must wait for it.
    pub(super) is_barrier: bool,
}

/// A valid `CLIENT REPLY` in a transaction.
struct ReplySwitch {
    /// The index of its reply.
    index: usize,
    /// Whether replies were off before it.
    was_off: bool,
    /// Only `ON` has a reply of its own.
    is_on: bool,
}

impl Queue {
    /// Makes `EXEC` fail, and frees the queued commands. Keeps the most severe cause.
    pub(super) fn fail(&mut self, cause: Cause) {
        let Self { sets_context, has_slots, failure, .. } = *self;
        *self =
            Self { sets_context, has_slots, failure: failure.max(Some(cause)), ..Self::default() };
    }
}

impl Watch {
    pub(super) fn is_empty(&self) -> bool {
        self.stamps.is_empty()
    }

    pub(super) fn fail(&mut self) {
        self.has_failed = true;
    }

    /// Stores the stamps of keys, and returns the reply to `WATCH`.
    pub(super) fn set(&mut self, keys: Vec<Key>, stamps: Reply) -> Reply {
        let stamps = if let Reply::Array(stamps) = stamps { stamps } else { Vec::new() };
        for (key, stamp) in keys.into_iter().zip(stamps) {
            let stamp = if let Reply::Bulk(stamp) = stamp { Some(stamp) } else { None };
            self.stamps.insert(key, stamp);
        }
        Reply::OK
    }

    /// The stamps of all watched keys, or `None` if a `WATCH` has failed.
    fn all_stamps(&self) -> Option<Vec<(Key, Bytes)>> {
        if self.has_failed {
            return None;
        }
        self.stamps.iter().map(|(key, stamp)| Some((key.clone(), stamp.clone()?))).collect()
    }
}

impl Committing {
    pub(super) fn local_commands(&self) -> impl Iterator<Item = &Argv> {
        let local = self.commands.iter().filter(|(_, from)| matches!(from, ReplyFrom::Local(_)));
        local.map(|(args, _)| args)
    }

    /// Adds the result of a local command.
    pub(super) fn add(&mut self, result: UnitResult) {
        let reply = result.unwrap_or_else(Reply::from);
        self.local_bytes += reply.held_bytes();
        self.replies.push(reply);
    }

    /// The reply to `EXEC`. `is_off` says whether replies are off after the last command.
    ///
    /// Redis sends the array's length before it executes the commands, so the length includes the
    /// replies that `CLIENT REPLY` suppresses. Redisson completes such an array with the `+OK` of
    /// its next `CLIENT REPLY ON`.
    fn reply(mut self, mut is_off: bool) -> Reply {
        if self.switches.is_empty() {
            return Reply::Array(self.replies);
        }

        // Go backwards, so that `is_off` ends as the mode in which the length is sent.
        for (index, reply) in self.replies.iter_mut().enumerate().rev() {
            let mut is_muted = is_off;
            if let Some(switch) = self.switches.pop_if(|switch| switch.index == index) {
                is_muted = !switch.is_on;
                is_off = switch.was_off;
            }
            if is_muted {
                *reply = Reply::Several(Vec::new());
            }
        }
        Reply::Several(if is_off { self.replies } else { vec![Reply::Array(self.replies)] })
    }
}

impl Session {
    pub(in crate::resp) fn transaction_size(&self) -> TransactionSize {
        TransactionSize {
            commands: self.queue.as_ref().map(|queue| queue.commands.len()),
            bytes: self.queue.as_ref().map_or(0, |queue| queue.bytes),
            watched_keys: self.watch.stamps.len(),
        }
    }

    /// The first error that `EXEC` would return for a script that it leaves out.
    pub(in crate::resp) fn queued_error(&self) -> Option<&str> {
        self.queue.as_ref()?.commands.iter().find_map(|(_, from)| match from {
            ReplyFrom::Error(text) => Some(text.as_str()),
            ReplyFrom::Leader | ReplyFrom::Local(_) => None,
        })
    }

    /// Checks that a command which the session keeps fits into memory.
    pub(super) fn check_memory(&self, command: &Command, args: &[Bytes]) -> Verdict {
        let (held, more) = match &self.queue {
            Some(queue) if queue.failure.is_none() && !command.has(Flag::Immediate) => {
                (queue.bytes, queued_bytes(args))
            }
            None if command.name == "watch" => {
                let is_new = |name: &&Bytes| {
                    let key = names::key(self.context.database, name);
                    !key.is_ok_and(|key| self.watch.stamps.contains_key(&key))
                };
                let new = args[1..].iter().filter(is_new);
                (self.watch.bytes, new.map(|name| name.len() + WATCHED_OVERHEAD_BYTES).sum())
            }
            Some(_) | None => return Ok(None),
        };

        if held + more > COMMAND_BYTES_MAX {
            let text = "the transaction is too large; send its commands without MULTI";
            return Err(Refusal { cause: Cause::Server, error: CommandError::error(text) });
        }

        // Only large amounts count against the memory budget of all clients.
        let total = self.held_bytes() + more;
        if total >= COUNTED_BYTES_MIN { Ok(Some(Check::Reserve(total))) } else { Ok(None) }
    }

    /// `MULTI`
    pub(super) fn multi(&mut self) -> Reply {
        if self.queue.is_some() {
            return CommandError::error("MULTI calls can not be nested").into();
        }
        let user = self.context.user().cloned();
        self.queue = Some(Queue { database: self.context.database, user, ..Queue::default() });
        Reply::OK
    }

    /// `DISCARD`
    pub(super) fn discard(&mut self) -> Result<Reply, CommandError> {
        if self.queue.is_none() {
            return Err(CommandError::error("DISCARD without MULTI"));
        }
        self.end_transaction();
        Ok(Reply::OK)
    }

    pub(super) fn end_transaction(&mut self) {
        self.queue = None;
        self.unwatch();
    }

    /// `UNWATCH`
    pub(super) fn unwatch(&mut self) {
        self.watch = Watch::default();
        self.redirects.forget_watches();
    }

    /// `WATCH key…`
    pub(super) fn watch(&mut self, args: &[Bytes]) -> Result<Source, Refusal> {
        if self.queue.is_some() {
            // This error doesn't fail the transaction.
            let error = CommandError::error("WATCH inside MULTI is not allowed");
            return Ok(Source::Known(Ok(error.into())));
        }

        let keys = Args::new(args, self.context.database).keys(args.len() - 1);
        // Redis would accept a key that is too long here, so the client doesn't expect this error.
        let mut keys = keys.map_err(|error| Refusal { cause: Cause::Server, error })?;
        self.redirects.forget_watches_of(&args[1..]);

        // The first stamp counts if a key is watched twice.
        let has_stamp = |key: &Key| matches!(self.watch.stamps.get(key), Some(Some(_)));
        keys.retain(|key| !has_stamp(key));

        // The keys have no stamps until the read succeeds. So `EXEC` fails if the read does.
        for key in &keys {
            if self.watch.stamps.insert(key.clone(), None).is_none() {
                self.watch.bytes += key.as_bytes().len() + WATCHED_OVERHEAD_BYTES;
            }
        }
        Ok(Source::Watch(keys))
    }

    /// Adds a command to the transaction that `MULTI` has begun. If the command calls a script,
    /// `script` is the result of looking that script up.
    pub(super) fn enqueue(
        &mut self,
        command: &'static Command,
        args: &Argv,
        script: Option<Result<Invocation, CommandError>>,
    ) -> Result<Reply, CommandError> {
        const QUEUED: Reply = Reply::Status(std::borrow::Cow::Borrowed("QUEUED"));
        let queue = self.queue.as_mut().expect("a transaction is open");
        if command.has(Flag::NoMulti) {
            return Err(CommandError::error("Command not allowed inside a transaction"));
        }

        queue.sets_context |= command.has(Flag::SetsContext);
        if queue.failure.is_some() {
            return Ok(QUEUED);
        }

        let from = match (command.run, script) {
            (Run::Session, _) => {
                if command.name == "select" {
                    // The later commands use this database. An invalid one gets its error at
                    // `EXEC`.
                    queue.database = names::database(&args[1]).unwrap_or(queue.database);
                }
                ReplyFrom::Local(command)
            }
            (_, Some(Err(CommandError::Refused(text)))) if !self.context.is_importing => {
                ReplyFrom::Error(text)
            }
            // A script that could not be looked up must not be left out of the transaction.
            (_, Some(Err(error))) => return Err(error),
            (_, Some(Ok(call))) => {
                queue.calls.push(Invocation { database: queue.database, ..call });
                ReplyFrom::Leader
            }
            (_, None) => {
                queue.calls.push(Invocation::new(queue.database, args.clone()));
                ReplyFrom::Leader
            }
        };

        queue.commands.push_back((args.clone(), from));
        queue.bytes += queued_bytes(args);
        Ok(QUEUED)
    }

    /// `EXEC`: ends the transaction. Returns its unit, unless it fails or uses no keys.
    pub(super) fn exec(&mut self) -> (Source, Option<Unit>) {
        let fail = |error| (Source::Known(Err(error)), None);
        let authorized = self.authorize_queue();
        let Some(queue) = self.queue.take() else {
            return fail(CommandError::error("EXEC without MULTI"));
        };

        // `watched` is `None` if a `WATCH` has failed, or was redirected in this pipeline.
        let watch = mem::take(&mut self.watch);
        let mut watched = watch.all_stamps();
        if self.redirects.has_unseen_watch() {
            watched = None;
        }
        self.end_transaction();

        // If the server fails a transaction with `SELECT`, later commands lack their context (rule
        // 2).
        if queue.sets_context && (queue.failure >= Some(Cause::Server) || watched.is_none()) {
            self.refuse_all();
        }

        let abort =
            |why| CommandError::Refused(format!("EXECABORT Transaction discarded because {why}."));
        let watched = match (queue.failure, authorized, watched) {
            (Some(_), ..) => return fail(abort("of previous errors")),
            (None, Err(denied), _) => return fail(denied),
            (None, Ok(()), None) => return fail(abort("WATCH has failed")),
            (None, Ok(()), Some(watched)) => watched,
        };

        // Even without commands on keys, a leader must check the watched keys.
        let Queue { calls, commands, bytes, sets_context, .. } = queue;
        self.replies.transaction_bytes += bytes + watch.bytes;
        let has_calls = !calls.is_empty();
        let needs_leader = has_calls || !watched.is_empty();
        let unit =
            if needs_leader { Some(Unit::Exec(Arc::new(Exec { watched, calls }))) } else { None };

        let mut committing = Committing {
            commands,
            executed: if needs_leader { None } else { Some(vec::IntoIter::default()) },
            replies: Vec::new(),
            switches: Vec::new(),
            local_bytes: 0,
            is_barrier: !watch.is_empty(),
            watch,
            has_calls,
            sets_context,
        };
        let has_local_commands = committing.local_commands().next().is_some();
        committing.is_barrier |= has_local_commands;
        (Source::Exec(Box::new(committing)), unit)
    }

    /// Checks the queued commands again if the user has changed since `MULTI`.
    fn authorize_queue(&mut self) -> Result<(), CommandError> {
        let Some(queue) = &self.queue else { return Ok(()) };
        if queue.user.as_ref() == self.context.user() {
            return Ok(());
        }

        let queued: Vec<Argv> = queue.commands.iter().map(|(args, _)| args.clone()).collect();
        for args in &queued {
            self.authorize(args)?;
        }
        Ok(())
    }

    /// Takes the next step towards the reply to `EXEC`.
    pub(super) fn commit(&mut self, mut committing: Box<Committing>) -> (Source, Option<Action>) {
        // The unit executes first. If it fails or answers all commands, its result is the reply.
        if committing.executed.is_none() {
            match self.replies.take_result() {
                None => return (Source::Exec(committing), Some(Action::Execute)),
                Some(Ok(Reply::Array(all))) if all.len() < committing.commands.len() => {
                    committing.executed = Some(all.into_iter());
                }
                Some(result) => return (Source::Done(self.conclude(*committing, result)), None),
            }
        }

        // Otherwise, merge the leader's replies with those of the other commands, in order.
        while let Some((args, from)) = committing.commands.pop_front() {
            match from {
                ReplyFrom::Leader => {
                    if let Some(executed) = &mut committing.executed {
                        committing.replies.extend(executed.next());
                    }
                }
                ReplyFrom::Error(text) => committing.replies.push(Reply::Error(text)),
                ReplyFrom::Local(_) if committing.local_bytes > REPLY_BYTES_MAX => {
                    committing.add(Err(Abort::ReplyLimit.into()));
                }
                ReplyFrom::Local(command) => {
                    let was_off = self.replies.are_off();
                    if let Some(result) = self.run_in_session(command, &args) {
                        if let ("client", [_, subcommand, mode], Ok(_)) =
                            (command.name, &args[..], &result)
                            && subcommand.eq_ignore_ascii_case(b"reply")
                        {
                            let index = committing.replies.len();
                            let is_on = mode.eq_ignore_ascii_case(b"on");
                            committing.switches.push(ReplySwitch { index, was_off, is_on });
                        }
                        committing.add(result);
                        // The node must learn the new context before its next command.
                        return (Source::Exec(committing), None);
                    }
                    let position = Position::InTransaction { has_calls: committing.has_calls };
                    let request = Request::Command(command, args, position);
                    return (Source::Exec(committing), Some(Action::Run(request)));
                }
            }
        }

        (Source::Done(Ok(committing.reply(self.replies.are_off()))), None)
    }

    /// Ends a transaction whose reply is that of its unit.
    fn conclude(&mut self, committing: Committing, result: UnitResult) -> UnitResult {
        if result.is_err() && committing.sets_context {
            self.refuse_all();
        }

        // The client may send the transaction again, without its `WATCH` (rule 3).
        if matches!(result, Err(CommandError::Unavailable(_))) && !committing.watch.is_empty() {
            self.watch = committing.watch;
        }
        result
    }
}

/// The memory charged for a queued command, in bytes.
fn queued_bytes(args: &[Bytes]) -> usize {
    held_bytes(args) + size_of::<(Argv, ReplyFrom, Invocation)>()
}
