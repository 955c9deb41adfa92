//! The admitted commands, in order, and how each gets its reply.
//!
//! A client may send many commands at once, and expects their replies in the same order. So
//! [`Replies`] queues each command with the *source* of its reply, and only the first command in
//! the queue is ever answered.
//!
//! Take `SET a 1`, `PING`, `GET a`, `AUTH ann secret`. `SET` and `GET` are *units*, which a leader
//! executes. They are sent together, and each takes its result when it is first. The node answers
//! `PING` in between. `AUTH` changes the meaning of later commands, and may fail. So it is a
//! *barrier*: no other command is admitted until it has its reply.

use std::collections::VecDeque;

use bytes::Bytes;
use keyspace::command::{Access, Command};
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_protocol::redis::{Argv, Unit, UnitResult};
use sagedb_types::kv::consistency::Consistency;

use crate::resp::IDLE_COMMANDS_MAX;
use crate::resp::session::{
    Action, Answer, Execution, NodeView, Position, Request, Session, Source,
};

/// The commands that are admitted, and have no reply yet.
#[derive(Default)]
pub(super) struct Replies {
    pending: VecDeque<(Argv, Source)>,
    /// The units of those commands that have one, and their results.
    units: Vec<Unit>,
    results: Vec<Option<UnitResult>>,
    /// The first unit whose result is not taken yet.
    next: usize,
    /// The memory of the pending transactions, in bytes.
    pub(super) transaction_bytes: usize,
    mode: ReplyMode,
}

/// See `CLIENT REPLY`.
#[derive(Clone, Copy, Default)]
struct ReplyMode {
    is_off: bool,
    /// Whether the previous command was `CLIENT REPLY SKIP`, or a transaction with it.
    skips_current: bool,
    /// Whether the current command is.
    skips_next: bool,
}

impl Replies {
    pub(super) fn reserve(&mut self, commands: usize) {
        self.pending.reserve_exact(commands);
        self.units.reserve_exact(commands);
    }

    /// Frees the buffers after a batch, unless they are small.
    pub(super) fn release(&mut self) {
        if self.pending.capacity() > IDLE_COMMANDS_MAX {
            self.pending = VecDeque::new();
            self.units = Vec::new();
        }

        self.units.clear();
        self.results = Vec::new();
        self.next = 0;
        self.transaction_bytes = 0;
    }

    /// Undoes `CLIENT REPLY OFF`, for `RESET`. As in Redis, `CLIENT REPLY SKIP` stays in force.
    pub(super) fn unmute(&mut self) {
        self.mode.is_off = false;
    }

    /// Whether `CLIENT REPLY OFF` is in force.
    pub(super) fn are_off(&self) -> bool {
        self.mode.is_off
    }

    #[inline]
    pub(super) fn push(&mut self, args: Argv, source: Source, unit: Option<Unit>) {
        self.pending.push_back((args, source));
        if let Some(unit) = unit {
            self.units.push(unit);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether the last command must have its reply before another one is admitted.
    pub(super) fn has_barrier(&self) -> bool {
        let Some((_, source)) = self.pending.back() else { return false };
        match source {
            Source::Known(_) | Source::Unit => false,
            Source::Exec(committing) => committing.is_barrier,
            Source::Request(Some(request)) => matches!(**request, Request::Blocking(..)),
            Source::Done(_) | Source::Watch(_) | Source::Local(_) | Source::Request(None) => true,
        }
    }

    /// Refuses the admitted barrier about the connection or its node, such as `AUTH`. Only the last
    /// command can be one.
    pub(super) fn refuse_local(&mut self, error: &CommandError) {
        if let Some((_, source @ Source::Local(_))) = self.pending.back_mut() {
            *source = Source::Known(Err(error.clone()));
        }
    }

    /// The admitted commands that have yet to execute, including those in transactions.
    pub(super) fn unexecuted_commands(&self) -> impl Iterator<Item = &Argv> {
        let units = (self.next..self.units.len()).filter(|unit| !self.has_result(*unit));
        let calls = units.flat_map(|unit| self.units[unit].calls()).map(|call| &call.args);

        let local = self.pending.iter().flat_map(|(args, source)| match source {
            Source::Known(_) | Source::Done(_) | Source::Unit => Vec::new(),
            Source::Exec(committing) => committing.local_commands().collect(),
            Source::Watch(_) | Source::Local(_) | Source::Request(_) => vec![args],
        });
        calls.chain(local)
    }

    fn has_result(&self, unit: usize) -> bool {
        self.results.get(unit).is_some_and(Option::is_some)
    }

    /// The units that execute next: all up to the first one that has a result already. For example,
    /// if only `c` of `a b c d` has a result, these are `a b`.
    #[inline]
    fn unexecuted(&self) -> &[Unit] {
        let executed = self.results.iter().skip(self.next).position(Option::is_some);
        let end = match executed {
            Some(count) => self.next + count,
            None => self.units.len(),
        };
        &self.units[self.next..end]
    }

    /// Stores the results of the first units of [`Replies::unexecuted`].
    pub(super) fn store_results(&mut self, results: Vec<Option<UnitResult>>) {
        let asked = self.unexecuted().len();
        assert!(results.len() <= asked, "{} results for {asked} units", results.len());

        if self.results.is_empty() {
            self.results = results;
        } else {
            let end = self.next + results.len();
            self.results.resize(self.results.len().max(end), None);
            self.results.splice(self.next..end, results);
        }
    }

    /// The result of the next unit, if it has executed.
    #[inline]
    pub(super) fn take_result(&mut self) -> Option<UnitResult> {
        let result = self.results.get_mut(self.next)?.take()?;
        self.next += 1;
        if self.next == self.units.len() {
            self.units.clear();
            self.results.clear();
            self.next = 0;
        }
        Some(result)
    }

    /// Whether the client has switched off the next reply. Counts that reply for `CLIENT REPLY
    /// SKIP`.
    fn take_muted(&mut self) -> bool {
        let ReplyMode { is_off, skips_current, skips_next } = self.mode;
        self.mode = ReplyMode { is_off, skips_current: skips_next, skips_next: false };
        is_off || skips_current || skips_next
    }
}

impl Session {
    /// The units for [`Action::Execute`].
    pub(in crate::resp) fn execution(&self, node: &NodeView) -> Execution<'_> {
        // Only plain reads may be stale. A stale read could miss an earlier write of its pipeline,
        // precede the stamp of a `WATCH`, or fill the client's cache after the key's invalidation.
        let is_plain_read = |unit: &Unit| {
            unit.access() == Access::Read
                && !matches!(unit, Unit::Exec(exec) if !exec.watched.is_empty())
        };
        let may_be_stale = self.context.consistency == Consistency::Stale
            && !self.has_used_master
            && !node.is_tracking
            && self.watch.is_empty()
            && self.replies.units.iter().all(is_plain_read);

        Execution {
            units: self.replies.unexecuted(),
            consistency: if may_be_stale { Consistency::Stale } else { Consistency::Linearizable },
            is_routed: !self.redirects.has_foreign_slots,
            is_ordered: true,
        }
    }

    /// Takes the next step towards the reply of the first command.
    pub(super) fn advance(&mut self) -> Option<Action> {
        if let (_, Source::Unit) = self.replies.pending.front()?
            && !self.replies.has_result(self.replies.next)
        {
            return Some(Action::Execute);
        }

        let (args, source) = self.replies.pending.pop_front()?;
        if self.replies.is_empty() && !matches!(source, Source::Exec(_)) {
            self.replies.transaction_bytes = 0;
        }

        let (source, action) = match source {
            Source::Known(result) => return Some(self.answer(args, result, false)),
            Source::Done(result) => return Some(self.answer(args, result, true)),
            Source::Unit => {
                let result = self.replies.take_result().expect("the unit has executed");
                return Some(self.answer(args, result, true));
            }
            Source::Exec(committing) => self.commit(committing),
            Source::Watch(keys) => {
                (Source::Watch(keys.clone()), Some(Action::Run(Request::Stamps(keys))))
            }
            Source::Local(command) => {
                if let Some(result) = self.run_in_session(command, &args) {
                    (Source::Known(result), None)
                } else {
                    let request = Request::Command(command, args.clone(), Position::Alone);
                    (Source::Local(command), Some(Action::Run(request)))
                }
            }
            Source::Request(request) => {
                let request = *request.expect("a request has no outcome");
                (Source::Request(None), Some(Action::Run(request)))
            }
        };

        // The command has no reply yet, and stays first.
        self.replies.pending.push_front((args, source));
        action
    }

    /// Takes the outcome of [`Action::Run`].
    pub(super) fn finish_request(&mut self, result: UnitResult) {
        let (args, source) = self.replies.pending.pop_front().expect("a request is in flight");
        let source = match source {
            Source::Exec(mut committing) => {
                committing.add(result);
                Source::Exec(committing)
            }
            Source::Watch(keys) => Source::Done(result.map(|stamps| self.watch.set(keys, stamps))),
            Source::Local(command) => Source::Done(
                result.map_err(|error| self.refuse(Some(command), &args, error.into())),
            ),
            Source::Request(None) => Source::Done(result),
            Source::Known(_) | Source::Done(_) | Source::Unit | Source::Request(Some(_)) => {
                panic!("an outcome belongs to no request")
            }
        };

        self.replies.pending.push_front((args, source));
    }

    /// Executes a command that changes only the session. Returns `None` if the node must execute
    /// it.
    pub(super) fn run_in_session(
        &mut self,
        command: &Command,
        args: &[Bytes],
    ) -> Option<UnitResult> {
        let is = |at: usize, name: &str| {
            args.get(at).is_some_and(|arg| arg.eq_ignore_ascii_case(name.as_bytes()))
        };

        match command.name {
            "client" if is(1, "reply") => {
                let mode = &mut self.replies.mode;
                if args.len() != 3 {
                    return Some(Err(CommandError::arity("client|reply")));
                } else if is(2, "on") {
                    mode.is_off = false;
                    mode.skips_current = false;
                } else if is(2, "off") {
                    mode.is_off = true;
                } else if is(2, "skip") {
                    mode.skips_next |= !mode.is_off;
                } else {
                    return Some(Err(CommandError::syntax()));
                }
            }
            "client" if is(1, "import-source") && (is(2, "on") || is(2, "off")) => {
                self.change_context(|context| context.is_importing = is(2, "on"));
            }
            "readonly" => self.context.consistency = Consistency::Stale,
            "readwrite" => self.context.consistency = Consistency::Linearizable,
            "select" => return Some(self.select(args)),
            "unwatch" => self.unwatch(),
            _ => return None,
        }
        Some(Ok(Reply::OK))
    }

    /// `SELECT index`
    pub(super) fn select(&mut self, args: &[Bytes]) -> UnitResult {
        let database = names::database(&args[1])?;
        self.change_context(|context| context.database = database);
        Ok(Reply::OK)
    }

    #[inline]
    fn answer(&mut self, args: Argv, result: UnitResult, was_executed: bool) -> Action {
        // Clients always get the confirmations of subscriptions. A transaction with `CLIENT REPLY`
        // has already left out what is muted.
        let is_muted = self.replies.take_muted() && !matches!(result, Ok(Reply::Several(_)));

        // An `EXEC` after `WATCH` never counts as a command on its own: the client might resend it
        // on another connection, which lacks the watch.
        let is_watched =
            !self.watch.is_empty() && args.command().is_some_and(|command| command.name == "exec");

        let is_alone = self.is_idle() && self.pipelining.is_alone() && !is_watched;
        Action::Reply(Answer { args, result, was_executed, is_muted, is_alone })
    }
}
