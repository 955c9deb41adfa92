//! Which commands count as writes for `CLIENT PAUSE WRITE`.

use keyspace::command::{Access, Run};
use sagedb_protocol::redis::{Argv, Invocation};
use sagedb_scripts::Script;
use sagedb_users::commands::AclCommand;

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
