//! The state of one Redis connection, as a state machine without I/O.
//!
//! ```text
//!            handle(Input)                                  poll() → Action
//! commands ──▶ admit: the checks, in order ──▶ replies: one per command ──▶ Execute, Run
//!                   └──▶ refuse ─────────────────▶ (an error)            ──▶ Reply, Close
//! ```
//!
//! The [driver](super::driver) executes each action, and hands the outcome back. At most one
//! request is in flight. Commands on keys share it, unless a *barrier* is between them: a command
//! that depends on earlier writes, or whose outcome matters to later commands. A barrier runs after
//! all earlier commands, and no later one is admitted until it has its reply.
//!
//! # Rules
//!
//! 1. Each command gets one reply, in order, until the connection closes.
//! 2. **After the server refuses a command that sets the context (`MULTI`, `WATCH`, `SELECT`,
//!    `AUTH`), no later command executes without that context.** Redis never refuses these for a
//!    reason of its own, so clients don't check their replies. [`Session::refuse`] enforces this.
//! 3. An error that invites a retry leaves all guards in force.
//! 4. A command executes only if the current rights of its user allow it.
//!
//! See `docs/decisions/redis.md`.

mod admit;
pub(super) mod pipelining;
mod redirects;
mod refuse;
mod replies;
#[cfg(test)]
mod tests;
mod transaction;
mod writes;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::command::Command;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::{Protocol, Reply};
use sagedb_protocol::redis::{Argv, Invocation, Unit, UnitResult};
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_users::{Denial, Login, User, UserTable};

use self::admit::Admission;
use self::pipelining::Pipelining;
use self::redirects::Redirects;
use self::refuse::{Cause, Refusal};
use self::replies::Replies;
pub(super) use self::transaction::TransactionSize;
use self::transaction::{Committing, Queue, Watch};
pub(super) use self::writes::{call_may_write, command_has_effect, command_may_write};
use crate::backend::LocalShard;
use crate::resp::unsupported::CommandSet;

/// The most memory of a command or transaction, in bytes, even if the budget has more.
pub(super) const COMMAND_BYTES_MAX: usize = 256 * 1024 * 1024;

/// The state of one connection.
#[derive(Default)]
pub(super) struct Session {
    phase: Phase,
    context: Context,
    /// The version of the users with which the login was last compared.
    users_version: Option<u64>,
    /// The commands since `MULTI`.
    queue: Option<Queue>,
    watch: Watch,
    redirects: Redirects,
    pipelining: Pipelining,
    /// Whether a client that resends its commands could apply one twice.
    may_have_written: bool,
    /// Whether the port has called itself a master since the client connected. Then no read is
    /// stale: clients send `READONLY` to masters too, and learn of a new one only later.
    has_used_master: bool,
    /// Commands that are not admitted yet.
    received: VecDeque<Argv>,
    /// The command whose check waits for an outcome.
    admitting: Option<Admission>,
    replies: Replies,
    /// Actions that are decided, and precede all others.
    decided: VecDeque<Action>,
}

#[derive(Default)]
enum Phase {
    #[default]
    Open,
    /// All further commands get this error. The connection closes when the client pauses.
    Refusing(CommandError),
    /// The connection ends after the replies so far.
    Closed(Disconnect),
}

/// Where the reply to a command comes from.
enum Source {
    /// The command needs no execution.
    Known(UnitResult),
    /// The result of the last request.
    Done(UnitResult),
    /// The result of the next unit, which a leader executes.
    Unit,
    /// A transaction, which collects the replies to its commands.
    Exec(Box<Committing>),
    /// A read of the stamps of these keys, by which `EXEC` notices changes.
    Watch(Vec<Key>),
    /// A barrier about the connection, its node, or all keys.
    Local(&'static Command),
    /// This request; `None` once it is in flight. It is a barrier only if it blocks.
    Request(Option<Box<Request>>),
}

/// The result of a check: `Ok(None)` if it has passed, `Ok(Some(_))` if it has to wait for the
/// node, and `Err` if it has failed.
type Verdict = Result<Option<Check>, Refusal>;

/// What the commands of a connection execute with.
#[derive(Clone, Debug, Default)]
pub(super) struct Context {
    /// `None` until the client is authenticated.
    pub(super) login: Option<Login>,
    pub(super) database: u8,
    pub(super) protocol: Protocol,
    /// `Stale` after `READONLY`. Only a port that calls itself a replica then serves stale reads.
    pub(super) consistency: Consistency,
    /// See [`RedisClient::is_importing`](sagedb_protocol::redis::RedisClient::is_importing).
    pub(super) is_importing: bool,
}

/// What a session needs to know of its node.
#[derive(Clone, Default)]
pub(super) struct NodeView {
    pub(super) users: Arc<UserTable>,
    pub(super) users_version: u64,
    /// Whether `users` are those of the cluster, and not provisional ones.
    pub(super) has_loaded_users: bool,
    /// Whether the client has lost its login, or the right to something that it listens to.
    pub(super) is_revoked: bool,
    pub(super) is_isolated: bool,
    /// Whether the node has yet to finish its start, so that health checks must fail.
    pub(super) is_loading: bool,
    /// Whether the connection will be closed after its current pipeline.
    pub(super) is_draining: bool,
    pub(super) commands: CommandSet,
    pub(super) is_cluster_port: bool,
    /// The replica of a cluster port.
    pub(super) shard: Option<LocalShard>,
    /// Whether the port, of either kind, calls itself a replica.
    pub(super) is_replica: bool,
    pub(super) pause: Option<PauseMode>,
    /// Whether any client has sent `MONITOR`.
    pub(super) has_monitors: bool,
    /// Whether this client has subscriptions.
    pub(super) is_subscribed: bool,
    /// Whether this client has enabled tracking.
    pub(super) is_tracking: bool,
}

/// The commands that `CLIENT PAUSE` delays.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PauseMode {
    Write,
    All,
}

/// An event for a session. Commands may follow only after [`Session::poll`] has returned `None`.
pub(super) enum Input {
    /// The client had all its replies, and then sent nothing for this long.
    Silence(Duration),
    /// Commands that have arrived together.
    Commands(Vec<Argv>),
    /// A command that exceeds a limit, if its name is known.
    Skipped(Option<&'static Command>, CommandError),
    /// This many unknown commands were discarded, and so are all later ones.
    Shed(usize, CommandError),
    /// The client has closed its connection during an outage. No further command is admitted.
    ClientLeft(CommandError),
    /// The outcome of [`Action::Execute`]: `None` for a unit that was not executed.
    Executed(Vec<Option<UnitResult>>),
    /// The outcome of [`Action::Check`]; for a script, with its call.
    Checked(Result<Option<Invocation>, CommandError>),
    /// The outcome of [`Action::Run`].
    Done(UnitResult, Vec<Change>),
}

/// What a command of the node has changed about the connection.
pub(super) enum Change {
    Login(Login),
    Protocol(Protocol),
    Reset,
    /// The connection ends after this reply.
    Quit,
}

/// Work for the driver.
pub(super) enum Action {
    Reply(Answer),
    /// Execute the first units of [`Session::execution`].
    Execute,
    /// Do what the admission of a command waits for.
    Check(Check),
    Run(Request),
    /// Record an event. The session expects no outcome.
    Notify(Notice),
    Close(Disconnect),
}

/// The reply to a command.
pub(super) struct Answer {
    /// Empty if the command was discarded.
    pub(super) args: Argv,
    pub(super) result: UnitResult,
    /// Whether the result is that of the last request.
    pub(super) was_executed: bool,
    /// Whether the client has switched this reply off.
    pub(super) is_muted: bool,
    /// Whether a client may resend the command on its own, unless more commands are on their way.
    pub(super) is_alone: bool,
}

/// The units that wait for a leader.
pub(super) struct Execution<'a> {
    pub(super) units: &'a [Unit],
    pub(super) consistency: Consistency,
    /// See [`Origin::is_routed`](crate::backend::Origin::is_routed).
    pub(super) is_routed: bool,
    /// Whether the units are the commands of a client, which expects them to keep their order.
    pub(super) is_ordered: bool,
}

/// What the admission of a command waits for. Earlier commands may not have executed yet.
pub(super) enum Check {
    /// Read the users of the cluster.
    LoadUsers,
    /// Wait while there is a pause of this mode, or of a stricter one.
    Pause(PauseMode),
    /// Fail with `-MOVED` if another replica leads the slot.
    Redirect { slot: u16, was_redirected: bool },
    /// Hold this many bytes for the transaction and the watched keys.
    Reserve(usize),
    /// Find the script of a call.
    Script(&'static Command, Argv),
    /// Cache a script, if it is valid.
    Compile(Bytes),
}

/// A command for the node. All earlier commands have their replies. Unless it is a barrier, later
/// ones may have executed.
pub(super) enum Request {
    /// A command about the connection, its node, or all keys.
    Command(&'static Command, Argv, Position),
    /// A function that uses no key, such as `TIME`.
    Function(Invocation),
    /// The stamps of keys, as an array.
    Stamps(Vec<Key>),
    /// A blocking command, with its timeout.
    Blocking(Invocation, Duration),
}

/// Whether a command of the node is part of a transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    Alone,
    /// In a transaction, whose commands on keys have executed if it has any.
    InTransaction {
        has_calls: bool,
    },
}

/// An event that the node records.
pub(super) enum Notice {
    /// The context has changed.
    Context(Context),
    /// For `MONITOR`.
    Admitted(Argv),
    /// For `CLIENT TRACKING`: a command, and the unit that it is about to execute.
    Tracked { args: Argv, unit: Option<Unit>, is_in_transaction: bool },
    /// For `ACL LOG`.
    Denied { denial: Denial, is_in_transaction: bool },
    /// A cluster port serves a slot of another replica.
    Forwarded,
}

/// How a connection ends, and with which last reply.
#[derive(Clone)]
pub(super) enum Disconnect {
    /// At once.
    Drop,
    /// Gracefully, so that the client can read all replies.
    Close(Option<Reply>),
    /// Like `Close`, but only once the port refuses the client's next connection.
    SendAway(Option<Reply>),
}

impl Request {
    /// Whether this belongs to a transaction whose commands on keys have executed.
    pub(super) fn follows_commit(&self) -> bool {
        matches!(self, Self::Command(_, _, Position::InTransaction { has_calls: true }))
    }
}

impl Source {
    fn request(request: Request) -> Self {
        Self::Request(Some(Box::new(request)))
    }
}

impl Context {
    /// `None` if the client is unrestricted.
    pub(super) fn user(&self) -> Option<&Arc<User>> {
        self.login.as_ref()?.user()
    }

    /// Changes the login. A change of the user or of its rights ends `CLIENT IMPORT-SOURCE`.
    pub(super) fn log_in(&mut self, login: Login) {
        if login.user() != self.user() {
            self.is_importing = false;
        }
        self.login = Some(login);
    }
}

impl Session {
    /// The session of a client that has authenticated elsewhere, or has no credentials.
    pub(super) fn logged_in(login: Option<Login>) -> Self {
        let mut session = Self::default();
        if let Some(login) = login {
            session.apply(Change::Login(login));
        }
        session
    }

    /// Takes an event.
    ///
    /// # Panics
    /// If an outcome belongs to no request, or commands arrive before earlier ones have replies.
    pub(super) fn handle(&mut self, input: Input, node: &NodeView) {
        if matches!(input, Input::Commands(_) | Input::Skipped(..) | Input::Shed(..)) {
            assert!(self.is_idle(), "commands have arrived while others have no reply");
        }
        self.has_used_master |= !node.is_replica;

        match input {
            Input::Silence(silence) if self.queue.is_none() => {
                self.pipelining.end_burst(silence);
                self.redirects.end_pipeline();
            }
            Input::Silence(_) => {}
            Input::Commands(commands) => {
                let is_in_transaction = self.queue.is_some() || !self.watch.is_empty();
                self.redirects.begin_batch(is_in_transaction);
                self.replies.reserve(commands.len());
                self.received = commands.into();
            }
            Input::Skipped(command, error) => {
                self.reject_discarded(command, Refusal { cause: Cause::Server, error });
            }
            Input::Shed(commands, error) => {
                for _ in 0..commands {
                    let refusal = Refusal { cause: Cause::Connection, error: error.clone() };
                    self.reject_discarded(None, refusal);
                }
            }
            Input::ClientLeft(error) => {
                self.replies.refuse_local(&error);
                self.refuse_with(error);
            }
            Input::Executed(results) => self.replies.store_results(results),
            Input::Checked(outcome) => {
                self.follow_users(node);
                let call = self.admitting.take().expect("a command waits for a check");
                self.resume(call, outcome, node);
            }
            Input::Done(result, changes) => {
                for change in changes {
                    self.apply(change);
                }
                self.finish_request(result);
            }
        }
    }

    /// The next action, or `None` if the session needs commands. The outcome of a request must be
    /// handled before the next call.
    pub(super) fn poll(&mut self, node: &NodeView) -> Option<Action> {
        loop {
            self.follow_users(node);
            if let Some(action) = self.decided.pop_front() {
                return Some(action);
            }
            assert!(self.admitting.is_none(), "a check has no outcome");

            match self.phase {
                Phase::Closed(Disconnect::Drop) => return Some(Action::Close(Disconnect::Drop)),
                Phase::Closed(_) => {
                    // These commands get no reply, but show that earlier ones were in a pipeline.
                    for args in self.received.drain(..) {
                        self.pipelining.record(Some(&args));
                    }
                }
                Phase::Open | Phase::Refusing(_) => {}
            }

            // Admit as many commands as possible before executing any, so that they share a
            // request.
            if !self.replies.has_barrier()
                && !self.must_answer_before_pause(node)
                && let Some(args) = self.received.pop_front()
            {
                self.admit(args, node);
            } else if !self.replies.is_empty() {
                if let Some(action) = self.advance() {
                    return Some(action);
                }
            } else if let Phase::Closed(disconnect) = &self.phase {
                return Some(Action::Close(disconnect.clone()));
            } else {
                // An idle connection holds no large buffers.
                self.received = VecDeque::new();
                if self.decided.capacity() > 0 {
                    self.decided = VecDeque::new();
                }
                self.replies.release();
                return None;
            }
        }
    }

    /// Whether the client may send commands: it is authenticated, or needs no password.
    pub(super) fn is_authenticated(&self, node: &NodeView) -> bool {
        self.context.login.is_some() || node.users.anonymous().is_some()
    }

    /// Whether the connection must be closed as soon as the client pauses.
    pub(super) fn is_refusing(&self) -> bool {
        matches!(self.phase, Phase::Refusing(_))
    }

    /// Whether `CLIENT REPLY OFF` is in force.
    pub(super) fn is_muted(&self) -> bool {
        self.replies.are_off()
    }

    /// The commands that the session has received, and has yet to execute.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = &Argv> {
        self.replies.unexecuted_commands().chain(&self.received)
    }

    /// The memory of transactions and watched keys, in bytes.
    pub(super) fn held_bytes(&self) -> usize {
        let queued_bytes = match &self.queue {
            Some(queue) => queue.bytes,
            None => 0,
        };
        queued_bytes + self.watch.bytes + self.replies.transaction_bytes
    }

    fn is_idle(&self) -> bool {
        self.received.is_empty() && self.admitting.is_none() && self.replies.is_empty()
    }

    fn is_closed(&self) -> bool {
        matches!(self.phase, Phase::Closed(_))
    }

    fn close(&mut self, disconnect: Disconnect) {
        if !self.is_closed() {
            self.phase = Phase::Closed(disconnect);
        }
    }

    fn notify(&mut self, notice: Notice) {
        self.decided.push_back(Action::Notify(notice));
    }

    fn change_context(&mut self, change: impl FnOnce(&mut Context)) {
        change(&mut self.context);
        self.notify(Notice::Context(self.context.clone()));
    }

    fn apply(&mut self, change: Change) {
        match change {
            Change::Login(login) => {
                self.change_context(|context| context.log_in(login));
                // The users may have changed since the password was checked, so compare again.
                self.users_version = None;
            }
            Change::Protocol(protocol) => {
                self.change_context(|context| context.protocol = protocol);
            }
            Change::Reset => {
                self.change_context(|context| *context = Context::default());
                self.end_transaction();
                self.replies.unmute();
            }
            Change::Quit => self.close(Disconnect::Close(None)),
        }
    }

    /// Applies changes of the client's user (rule 4).
    fn follow_users(&mut self, node: &NodeView) {
        if self.users_version != Some(node.users_version) {
            self.users_version = Some(node.users_version);
            self.renew_login(node);
        }
    }

    #[cold]
    fn renew_login(&mut self, node: &NodeView) {
        if self.is_closed() {
            return;
        }
        let Some(login) = &self.context.login else { return };

        // Commands that are admitted but not executed need the new rights, too. Otherwise a client
        // could keep its old rights for the rest of a pipeline, by reading slowly.
        let admitting = self.admitting.iter().filter_map(Admission::authorized);
        let mut admitted = self.replies.unexecuted_commands().chain(admitting);
        let new = match node.users.renew(login) {
            Some(new) if !node.is_revoked => new,
            _ => {
                // The login is no longer valid, so its admitted commands must not execute. A
                // graceful close would execute them, so drop the connection if there are any.
                let has_admitted = admitted.next().is_some();
                drop(admitted);
                let disconnect =
                    if has_admitted { Disconnect::Drop } else { Disconnect::Close(None) };
                return self.close(disconnect);
            }
        };

        let is_allowed = |args: &Argv| match (new.user(), args.command()) {
            (Some(user), Some(command)) => {
                node.commands.is_public(command) || user.check_call(command, args).is_ok()
            }
            _ => true,
        };
        let goes_on = admitted.all(is_allowed);
        drop(admitted);

        if goes_on {
            self.change_context(|context| context.log_in(new));
        } else {
            self.close(Disconnect::Drop);
        }
    }
}
