//! Admits a command: one ordered list of checks, as in Valkey's `processCommand`.
//!
//! A command is *admitted* once it has passed each [`Stage`]: the node knows the users, the client
//! has the rights, the slot needs no redirection, there is memory, the script is looked up, and no
//! pause holds the command.
//!
//! A check passes, fails, or has to wait. The session does no I/O, so to wait, it sets the
//! [`Admission`] aside and asks the driver. `resume` continues with the driver's answer.
//!
//! An admitted command joins the queue in `replies.rs`. So does the error of a refused command,
//! which keeps the replies in the order of the commands.

use bytes::Bytes;
use keyspace::command::{Access, Command, Flag, Keys, Run};
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::Protocol;
use sagedb_protocol::redis::{Argv, Invocation, Unit};
use sagedb_types::error::Error;
use sagedb_users::commands::AclCommand;

use crate::resp::session::refuse::{Cause, Refusal};
use crate::resp::session::transaction::Queue;
use crate::resp::session::writes::{call_may_write, command_may_write, is_independent};
use crate::resp::session::{
    Action, Check, Disconnect, NodeView, Notice, PauseMode, Phase, Position, Request, Session,
    Source, Verdict,
};
use crate::resp::{errors, reference};

/// A valid command during its checks.
pub(super) struct Admission {
    args: Argv,
    command: &'static Command,
    /// The last check that has begun.
    stage: Stage,
    /// The outcome of [`Stage::Script`]: the call with its script, or why the lookup has failed.
    /// `None` if no script was looked up for the call.
    script: Option<Result<Invocation, CommandError>>,
}

/// The checks, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Received,
    Users,
    Rights,
    Slot,
    Memory,
    Script,
    Pause,
}

impl Admission {
    /// The command, once its rights are checked.
    pub(super) fn authorized(&self) -> Option<&Argv> {
        if self.stage > Stage::Rights { Some(&self.args) } else { None }
    }

    /// Moves on to a check. Returns `false` if the command has passed that check before.
    fn enters(&mut self, stage: Stage) -> bool {
        let is_new = self.stage < stage;
        if is_new {
            self.stage = stage;
        }
        is_new
    }
}

impl Session {
    /// Begins the admission of a command: refuses the command at once, or starts its checks.
    pub(super) fn admit(&mut self, args: Argv, node: &NodeView) {
        let command = args.command();
        // A whole transaction counts as one command of a pipeline.
        if self.queue.is_none() {
            let begins_transaction = command.is_some_and(|command| command.name == "multi");
            self.pipelining.record(if begins_transaction { None } else { Some(&args) });
        }

        if let Phase::Refusing(error) = &self.phase {
            let refusal = Refusal { cause: Cause::Connection, error: error.clone() };
            return self.reject(args, refusal, node);
        }
        if node.is_isolated && !command.is_some_and(|command| command.has(Flag::Inspects)) {
            return self.turn_away(args, node);
        }

        match self.find(&args, node) {
            Ok(command) => {
                self.check(Admission { args, command, stage: Stage::Received, script: None }, node);
            }
            Err(error) => self.reject(args, error.into(), node),
        }
    }

    /// Continues with the outcome of the check that a command has waited for.
    pub(super) fn resume(
        &mut self,
        mut call: Admission,
        outcome: Result<Option<Invocation>, CommandError>,
        node: &NodeView,
    ) {
        let refusal = match (call.stage, outcome) {
            (Stage::Script, outcome) => {
                // A missing script is not refused here: in a transaction, its error shows at
                // `EXEC`.
                call.script = outcome.transpose();
                None
            }
            (Stage::Slot, Err(error)) => {
                Some(self.record_redirection(call.command, &call.args, error))
            }
            (_, Err(error)) => Some(Refusal { cause: Cause::Server, error }),
            (_, Ok(_)) => None,
        };
        if let Some(refusal) = refusal {
            return self.reject(call.args, refusal, node);
        }

        self.check(call, node);
    }

    /// Runs the remaining checks, until one has to wait or fails, or all have passed.
    fn check(&mut self, mut call: Admission, node: &NodeView) {
        match self.pass_checks(&mut call, node) {
            Ok(None) => {}
            Ok(Some(check)) => {
                self.admitting = Some(call);
                return self.decided.push_back(Action::Check(check));
            }
            Err(refusal) => return self.reject(call.args, refusal, node),
        }

        // Other commands wait for their leaders.
        if node.is_loading && call.command.name == "ping" && self.is_ping_a_health_check() {
            return self.fail_health_check(call.args, node);
        }

        // The command is admitted.
        let Admission { args, command, script, .. } = call;
        if node.has_monitors {
            self.notify(Notice::Admitted(args.clone()));
        }
        self.may_have_written |= !command.has(Flag::Inspects);
        match self.plan(command, &args, script, node) {
            Ok((source, unit)) => self.push(args, source, unit, node),
            Err(refusal) => self.reject(args, refusal, node),
        }
    }

    /// Advances the stage of a command up to the first check that doesn't pass.
    fn pass_checks(&mut self, call: &mut Admission, node: &NodeView) -> Verdict {
        let command = call.command;

        if call.enters(Stage::Users) && needs_users(command, &call.args, node) {
            return Ok(Some(Check::LoadUsers));
        }
        if call.enters(Stage::Rights) {
            self.check_rights(command, &call.args, node)?;
        }
        if call.enters(Stage::Slot)
            && let Some(check) = self.check_slot(command, &call.args, node)?
        {
            return Ok(Some(check));
        }
        if call.enters(Stage::Memory)
            && let Some(check) = self.check_memory(command, &call.args)?
        {
            return Ok(Some(check));
        }
        if call.enters(Stage::Script)
            && let Some(check) = self.check_script(command, &call.args)
        {
            return Ok(Some(check));
        }
        if call.enters(Stage::Pause)
            && let Some(check) = self.check_pause(call, node)
        {
            return Ok(Some(check));
        }
        Ok(None)
    }

    /// Refuses a command at a node without a quorum.
    fn turn_away(&mut self, args: Argv, node: &NodeView) {
        let error =
            Error::unavailable("this node reaches no quorum; connect to another node").into();
        if self.may_have_written || node.is_draining {
            return self.reject(args, Refusal { cause: Cause::Connection, error }, node);
        }

        // Clients resend commands without a reply. A health check should learn why it fails.
        let is_health_check = self.received.is_empty()
            && args.command().is_some_and(|command| command.name == "ping");
        let reply = if is_health_check { errors::as_loading(&error) } else { None };

        // An unauthenticated client must not close the port for others.
        if self.is_authenticated(node) {
            self.close(Disconnect::SendAway(reply));
        } else {
            self.close(Disconnect::Close(reply));
        }
    }

    /// In a transaction, or behind the data commands of a pipeline, `PING` only marks a position.
    fn is_ping_a_health_check(&self) -> bool {
        let follows_data = self.may_have_written && !self.replies.is_empty();
        self.queue.is_none() && !follows_data
    }

    /// Refuses `PING` at a node that is loading.
    fn fail_health_check(&mut self, args: Argv, node: &NodeView) {
        let error = errors::still_loading();
        if self.may_have_written || !self.received.is_empty() {
            return self.reject(args, error.into(), node);
        }

        // A probe may time out in the pause that rules out a pipeline (see `pipelining`). If the
        // connection ends here, no command of it takes effect, so the reply need not wait.
        self.close(Disconnect::Close(errors::as_loading(&error)));
    }

    /// Looks up a command, and checks that this port and this connection accept the call.
    fn find(&self, args: &Argv, node: &NodeView) -> Result<&'static Command, CommandError> {
        let command = match args.command() {
            Some(command) if node.commands.has(command) => command,
            _ => return Err(node.commands.refuse(args)),
        };
        command.check_arity(args)?;

        // In RESP2, a subscriber could not tell a reply from a message.
        let only_listens = node.is_subscribed && self.context.protocol == Protocol::Resp2;
        if only_listens && !command.has(Flag::WhileSubscribed) {
            return Err(CommandError::error(format!(
                "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are allowed in this context",
                command.name
            )));
        }
        Ok(command)
    }

    fn check_rights(
        &mut self,
        command: &Command,
        args: &Argv,
        node: &NodeView,
    ) -> Result<(), Refusal> {
        // If no password is needed, the first command logs the client in.
        if self.context.login.is_none()
            && let Some(login) = node.users.anonymous()
        {
            self.change_context(|context| context.log_in(login));
        }

        let has_login = self.context.login.is_some() || command.has(Flag::NoAuth);
        let checked = if has_login && !self.is_closed() {
            if node.commands.is_public(command) { Ok(()) } else { self.authorize(args) }
        } else {
            Err(CommandError::Refused("NOAUTH Authentication required.".into()))
        };

        // The users of the cluster may allow what the provisional ones deny.
        let cause = if node.has_loaded_users { Cause::Client } else { Cause::Server };
        checked.map_err(|error| Refusal { cause, error })
    }

    /// Checks a call against the rules of the client's user.
    pub(super) fn authorize(&mut self, args: &Argv) -> Result<(), CommandError> {
        let (Some(user), Some(command)) = (self.context.user(), args.command()) else {
            return Ok(());
        };
        let Err(denial) = user.check_call(command, args) else { return Ok(()) };

        // Clients try newer subcommands when they connect. That is not worth an entry of the log.
        if !AclCommand::is_unknown_subcommand(command, args) {
            let is_in_transaction = self.queue.is_some();
            self.notify(Notice::Denied { denial: denial.clone(), is_in_transaction });
        }
        Err(denial.into())
    }

    /// Whether a pause may hold the next command, while earlier ones have no replies yet.
    pub(super) fn must_answer_before_pause(&self, node: &NodeView) -> bool {
        let Some(pause) = node.pause else { return false };
        let may_be_held = |args| pause == PauseMode::All || self.may_write(args);
        !self.replies.is_empty() && self.received.front().is_some_and(may_be_held)
    }

    fn may_write(&self, args: &Argv) -> bool {
        let is_exec = args.command().is_some_and(|command| command.name == "exec");
        if command_may_write(args) {
            return true;
        }
        is_exec && self.queue.as_ref().is_some_and(Queue::may_write)
    }

    fn check_pause(&self, call: &Admission, node: &NodeView) -> Option<Check> {
        let pause = node.pause?;
        let writes = match &call.script {
            Some(Ok(script)) => call_may_write(script),
            Some(Err(_)) | None => self.may_write(&call.args),
        };

        // Any pause holds a write, but only `CLIENT PAUSE ALL` holds a read.
        let mode = if writes { PauseMode::Write } else { PauseMode::All };
        if pause >= mode { Some(Check::Pause(mode)) } else { None }
    }

    fn check_script(&self, command: &'static Command, args: &Argv) -> Option<Check> {
        match (command.run, &args[..]) {
            (Run::Function(_), _) => None,
            _ if self.queue.as_ref().is_some_and(|queue| queue.failure.is_some()) => None,
            (Run::Script, _) => Some(Check::Script(command, args.clone())),
            // Later commands of the transaction may call the script. An error shows at `EXEC`.
            (Run::Session, [_, load, text])
                if self.queue.is_some()
                    && command.name == "script"
                    && load.eq_ignore_ascii_case(b"load") =>
            {
                Some(Check::Compile(text.clone()))
            }
            (Run::Session, _) => None,
        }
    }

    /// Decides how an admitted command gets its reply.
    fn plan(
        &mut self,
        command: &'static Command,
        args: &Argv,
        script: Option<Result<Invocation, CommandError>>,
        node: &NodeView,
    ) -> Result<(Source, Option<Unit>), Refusal> {
        let known = |reply| Ok((Source::Known(Ok(reply)), None));
        if self.queue.is_some() && !command.has(Flag::Immediate) {
            return known(self.enqueue(command, args, script)?);
        }

        if matches!(&args[..], [_, help] if help.eq_ignore_ascii_case(b"help"))
            && let Some(help) = reference::help(command)
            && command.subcommands.is_empty()
        {
            return known(help);
        }

        let call = match (command.run, command.name) {
            (Run::Session, "multi") => return known(self.multi()),
            (Run::Session, "discard") => return known(self.discard()?),
            (Run::Session, "exec") => return Ok(self.exec()),
            (Run::Session, "watch") => return Ok((self.watch(args)?, None)),
            // Earlier commands carry their database, so they need not execute first.
            (Run::Session, "select") => {
                return Ok((Source::Known(self.select(args)), None));
            }
            (Run::Script, _) => script.expect("the script was looked up")?,
            (Run::Session | Run::Function(_), _) => {
                Invocation::new(self.context.database, args.clone())
            }
        };

        // A command with an invalid timeout doesn't block. It executes as an ordinary command,
        // which reports its errors in the right order.
        if let Some(parse_timeout) = command.timeout
            && let Ok(Some(timeout)) = parse_timeout(&mut call.cursor())
        {
            return Ok((Source::request(Request::Blocking(call, timeout)), None));
        }

        // A subscriber's `PING` marks a position among its messages, so it stays a barrier.
        if is_independent(command, args) && !node.is_subscribed {
            let request = Request::Command(command, args.clone(), Position::Alone);
            return Ok((Source::request(request), None));
        }

        // The node answers some commands itself. All others go to a leader, as a unit.
        let describes_node = command.has(Flag::Describes) && args.len() == 2;
        if matches!(command.run, Run::Session) || command.has(Flag::AllKeys) || describes_node {
            // The denial of a unit would be missing from `ACL LOG`.
            if command.has(Flag::Summary) && self.context.user().is_none() {
                return Ok((Source::Unit, Some(Unit::Call(call))));
            }
            return Ok((Source::Local(command), None));
        }
        if command.keys == Keys::None && command.access == Access::Read {
            return Ok((Source::request(Request::Function(call)), None));
        }
        Ok((Source::Unit, Some(Unit::Call(call))))
    }

    /// Refuses a command, and queues its error as the reply.
    fn reject(&mut self, args: Argv, refusal: Refusal, node: &NodeView) {
        let error = self.refuse(args.command(), &args, refusal);
        self.push(args, Source::Known(Err(error)), None, node);
    }

    /// Refuses a command whose arguments were discarded.
    pub(super) fn reject_discarded(&mut self, command: Option<&Command>, refusal: Refusal) {
        if self.queue.is_none() {
            self.pipelining.record(Some(&[]));
        }
        let error = self.refuse(command, &[], refusal);
        self.replies.push(Argv::default(), Source::Known(Err(error)), None);
    }

    /// Adds a command to those that wait for their replies.
    #[inline]
    fn push(&mut self, args: Argv, source: Source, unit: Option<Unit>, node: &NodeView) {
        if node.is_tracking {
            let is_in_transaction = self.queue.is_some();
            self.notify(Notice::Tracked {
                args: args.clone(),
                unit: unit.clone(),
                is_in_transaction,
            });
        }
        self.replies.push(args, source, unit);
    }
}

/// Whether a command must wait until the node has read the users of the cluster.
fn needs_users(command: &Command, args: &[Bytes], node: &NodeView) -> bool {
    let is_exempt = |flag: &Flag| match flag {
        Flag::NoAuth | Flag::Provisional => true,
        Flag::ProvisionalFor(subcommands) => {
            let is_called = |name: &&str| args[1].eq_ignore_ascii_case(name.as_bytes());
            subcommands.iter().any(is_called)
        }
        _ => false,
    };

    !node.has_loaded_users && !command.flags.iter().any(is_exempt)
}
