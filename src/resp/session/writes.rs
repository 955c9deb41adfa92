//! Which commands count as writes for `CLIENT PAUSE WRITE`, which have any effect, and which are
//! independent of all writes.

use keyspace::command::{Access, Command, Run};
use sagedb_protocol::redis::{Argv, Invocation};
use sagedb_scripts::Script;
use sagedb_users::commands::AclCommand;

/// The commands that change more than their own connection, but are not in the category `write`.
const OTHER_EFFECTS: &[&str] = &[
    "acl|deluser",
    "acl|setuser",
    "client|kill",
    "client|pause",
    "client|unblock",
    "client|unpause",
    "config|resetstat",
    "config|set",
    "function|kill",
    "script|flush",
    "script|kill",
    "script|load",
    "slowlog|reset",
];

/// The commands of the node that change nothing, and whose replies depend neither on the keys nor
/// on the selected database.
const INDEPENDENT: &[&str] = &[
    "acl|whoami",
    "client|getname",
    "client|id",
    "command",
    "config|get",
    "module|list",
    "ping",
    "pubsub",
];

/// Whether the commands before and after this one may execute together, and before it.
pub(super) fn is_independent(command: &Command, args: &Argv) -> bool {
    if !matches!(command.run, Run::Session) {
        return false;
    }

    let called = AclCommand::of(command, args).map_or(command.name, |called| called.name);
    INDEPENDENT.contains(&command.name) || INDEPENDENT.contains(&called)
}

/// Whether a command can change what other clients see, as far as its arguments show.
pub(in crate::resp) fn command_has_effect(args: &Argv) -> bool {
    let Some(command) = args.command() else { return false };
    if !matches!(command.run, Run::Session) {
        return command_may_write(args);
    }

    let Some(called) = AclCommand::of(command, args) else { return false };
    if called.name == "acl|log" {
        return args.get(2).is_some_and(|arg| arg.eq_ignore_ascii_case(b"reset"));
    }
    called.categories.contains(&"write") || OTHER_EFFECTS.contains(&called.name)
}

/// Whether a command can write, as far as its arguments show.
pub(in crate::resp) fn command_may_write(args: &Argv) -> bool {
    let Some(command) = args.command() else { return false };
    match command.run {
        Run::Session => {
            AclCommand::of(command, args).is_some_and(|called| called.categories.contains(&"write"))
        }
        Run::Function(_) | Run::Script => command.access_of(args) > Access::Read,
    }
}

/// Whether a call can write. For a script, that also depends on its flags.
pub(in crate::resp) fn call_may_write(call: &Invocation) -> bool {
    command_may_write(&call.args) && !call.script.as_deref().is_some_and(Script::declares_no_writes)
}
