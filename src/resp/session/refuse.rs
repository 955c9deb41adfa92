//! The only way to refuse a command, and what a refusal means for later ones.

use bytes::Bytes;
use keyspace::command::{Command, Flag};
use keyspace::redis::error::CommandError;
use sagedb_base::planted::{self, Bug};
use sagedb_types::error::Error;

use crate::resp::session::{Disconnect, Phase, Session};

/// Why a command is not executed.
pub(super) struct Refusal {
    pub(super) cause: Cause,
    pub(super) error: CommandError,
}

/// Whether a client can expect a refusal, from what it knows of Redis.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause {
    /// Redis would refuse the command, too.
    Client,
    /// `-MOVED`: the client sends the command elsewhere, and may reuse this connection.
    Redirect,
    /// Redis would execute the command. This node lacks a quorum, the users, or capacity.
    Server,
    /// The node executes no further command of this connection.
    Connection,
}

impl From<CommandError> for Refusal {
    fn from(error: CommandError) -> Self {
        let cause = match error {
            CommandError::Refused(_) => Cause::Client,
            CommandError::Unavailable(_)
            | CommandError::OutcomeUnknown(_)
            | CommandError::Aborted(_) => Cause::Server,
        };
        Self { cause, error }
    }
}

impl Session {
    /// Records that a command is not executed, and returns its error. `command` is `None` if the
    /// command is unknown, and `args` is empty if it was discarded.
    pub(super) fn refuse(
        &mut self,
        command: Option<&Command>,
        args: &[Bytes],
        Refusal { cause, error }: Refusal,
    ) -> CommandError {
        let name = command.map_or("", |command| command.name);
        // A transaction can contain `SELECT`.
        let queue_sets_context = self.queue.as_ref().is_some_and(|queue| queue.sets_context);
        let command_sets_context = command.is_some_and(|command| command.has(Flag::SetsContext));
        let sets_context = command_sets_context || (name == "exec" && queue_sets_context);
        let is_watch = name == "watch" && self.queue.is_none();

        // No later command may execute without the context of this one (rule 2 of the session).
        match cause {
            _ if is_planted(cause, name) => {}
            Cause::Server if sets_context && !self.may_have_written => {
                // Nothing was written, so the client can safely resend all commands.
                self.close(Disconnect::Close(None));
            }
            Cause::Server if sets_context => self.refuse_all(),
            Cause::Connection => self.refuse_with(error.clone()),
            Cause::Server if is_watch => self.watch.fail(),
            Cause::Redirect if is_watch => self.redirect_watch(args, &error),
            Cause::Server | Cause::Redirect | Cause::Client => {}
        }

        // A refused command fails its transaction, if one is open.
        if name != "exec" {
            if let Some(queue) = &mut self.queue {
                queue.fail(cause);
            }
            return error;
        }

        // A refused `EXEC` discards its transaction. After an error that invites a retry, the keys
        // stay watched (rule 3).
        let has_discarded = self.queue.take().is_some();
        let CommandError::Refused(text) = error else { return error };
        if has_discarded || cause == Cause::Client {
            self.unwatch();
        }

        let Some(reason) = text.strip_prefix("ERR ") else { return CommandError::Refused(text) };
        CommandError::Refused(format!("EXECABORT Transaction discarded because of: {reason}"))
    }

    /// Refuses all later commands, because they would lack their context.
    pub(super) fn refuse_all(&mut self) {
        let reason = "an earlier command of this connection was refused; connect again";
        self.refuse_with(Error::unavailable(reason).into());
    }

    /// Refuses all later commands with this error.
    pub(super) fn refuse_with(&mut self, error: CommandError) {
        if let Phase::Open = self.phase {
            self.phase = Phase::Refusing(error);
        }
    }
}

/// Whether a planted bug ignores this refusal. Each was a real bug once.
fn is_planted(cause: Cause, command: &str) -> bool {
    planted::bug(match (cause, command) {
        (Cause::Server, "multi") => Bug::LoseMulti,
        (Cause::Server, "auth" | "select") => Bug::LoseLogin,
        (Cause::Server, "watch") => Bug::LoseWatch,
        (Cause::Connection, _) => Bug::ResumePipeline,
        _ => return false,
    })
}
