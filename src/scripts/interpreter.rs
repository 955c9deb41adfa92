//! Runs one script, and passes on the commands that it calls.

use std::time::Instant;

use bytes::Bytes;
use keyspace::command::{Access, Command, Run};
use keyspace::effect::Message;
use keyspace::error::{Abort, CommandError};
use keyspace::reply::{Reply, show_double};
use keyspace::{commands, names};
use mlua::{Lua, MultiValue, Value};

use crate::scripts::convert::{to_lua, to_reply};
use crate::scripts::limits::{Limits, Running};
use crate::scripts::node;
use crate::scripts::script::Script;
use crate::scripts::vm::{Outcome, Vm, error_text, protocol};
use crate::types::redis::Invocation;
use crate::users::User;

/// The inputs of a script besides its arguments.
pub(crate) struct Environment<'a> {
    pub(crate) user: Option<&'a User>,
    /// Decides the random numbers.
    pub(crate) seed: u64,
    pub(crate) deadline: Option<Instant>,
}

/// Executes a command on keys. The last argument says whether it may add data although memory is
/// full: as in Redis, a script that has begun to write is not stopped halfway.
pub(crate) type Execute<'a> =
    dyn FnMut(&'static Command, Invocation, bool) -> Result<Reply, Abort> + 'a;

/// Runs the script of `EVAL` or one of its relatives. An error that it raises is a reply, and its
/// earlier writes remain.
///
/// # Errors
/// If the script was aborted. The caller must discard its writes.
pub(crate) fn run(
    script: &Script,
    call: &Invocation,
    environment: &Environment<'_>,
    execute: &mut Execute<'_>,
) -> Result<Reply, Abort> {
    let (arguments, bytecode) =
        match call.script_arguments().and_then(|it| Ok((it, script.bytecode()?))) {
            Ok(parsed) => parsed,
            Err(error) => return error.into_reply(),
        };
    let failed = |error: mlua::Error| Abort::Failed(format!("ERR {}", error_text(&error)));
    let _running = Running::new();
    let mut vm = Vm::start(environment.deadline, environment.seed).map_err(failed)?;
    let is_read_only =
        script.flags.no_writes || call.command().is_ok_and(|it| it.access == Access::Read);
    let mut commands = Commands {
        environment,
        database: call.database,
        access: if is_read_only { Access::Read } else { Access::Grow },
        allows_oom: script.flags.allow_oom,
        execute,
    };
    let reply = vm.load(&script.sha, bytecode).and_then(|function| {
        let outcome =
            vm.run(&function, arguments, |lua: &Lua, values| commands.call(lua, values))?;
        reply(&vm.lua, &outcome, script)
    });
    let limits = Limits::of(&vm.lua);
    if let Err(mlua::Error::MemoryError(_)) = &reply {
        limits.out_of_memory();
    }
    let aborted = limits.aborted();
    drop(limits);
    // These aborts are routine, and come from a command, so the VM has unwound in order.
    let is_reusable = match &aborted {
        None => reply.is_ok(),
        Some(abort) => {
            matches!(abort, Abort::Locked(_) | Abort::Foreign(_) | Abort::ForeignSpan(_))
        }
    };
    if is_reusable {
        vm.release();
    }
    aborted.map_or_else(|| reply.map_err(failed), Err)
}

fn reply(lua: &Lua, outcome: &Outcome, script: &Script) -> mlua::Result<Reply> {
    let error = match outcome {
        Outcome::Returned(value) => return to_reply(lua, value, protocol(lua)),
        Outcome::Raised(error) => error,
    };
    let line: Option<u32> = error.raw_get("line")?;
    let line = line.map(|line| format!(", on @user_script:{line}.")).unwrap_or_default();
    Ok(match to_reply(lua, &Value::Table(error.clone()), protocol(lua))? {
        Reply::Error(text) => Reply::Error(format!("{text} script: {}{line}", script.sha)),
        other => other,
    })
}

/// The commands that a script calls.
struct Commands<'a, 'b> {
    environment: &'a Environment<'a>,
    database: u8,
    /// The most that a command may do.
    access: Access,
    allows_oom: bool,
    execute: &'a mut Execute<'b>,
}

impl Commands<'_, '_> {
    /// `redis.pcall`
    fn call(&mut self, lua: &Lua, values: MultiValue) -> mlua::Result<Value> {
        let length = |value: &Value| value.as_string().map_or(0, |text| text.as_bytes().len());
        // The arguments are copied here, and again into the effects.
        Limits::of(lua).reserve(lua, 2 * values.iter().map(length).sum::<usize>())?;
        let reply = self.execute(values).or_else(CommandError::into_reply);
        // The script can't catch this.
        let reply = reply.map_err(|abort| Limits::of(lua).abort(abort))?;
        to_lua(lua, &reply, protocol(lua))
    }

    fn execute(&mut self, values: MultiValue) -> Result<Reply, CommandError> {
        let args = values.into_iter().map(|value| match value {
            Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
            Value::Integer(number) => Some(number.to_string().into()),
            Value::Number(number) => Some(show_double(number).into()),
            _ => None,
        });
        let text = "Lua redis lib command arguments must be strings or integers";
        let args: Vec<Bytes> =
            args.collect::<Option<_>>().ok_or_else(|| CommandError::error(text))?;
        let text = "Please specify at least one argument for this redis.call() call";
        let name = args.first().ok_or_else(|| CommandError::error(text))?;
        let command = commands::find(name).ok_or_else(|| {
            let name = name[..name.len().min(128)].escape_ascii();
            CommandError::error(format!("Unknown Redis command called from script: '{name}'"))
        })?;
        if args.len() > 1 && !command.subcommands.is_empty() && command.subcommand(&args).is_none()
        {
            return Err(CommandError::error("Unknown Redis command called from script"));
        }
        let text = "Wrong number of args calling Redis command from script";
        command.check_arity(&args).map_err(|_| CommandError::error(text))?;
        if !matches!(command.run, Run::Function(_)) {
            return self.execute_here(command, &args);
        }
        let access = command.access_of(&args);
        if access > self.access {
            let text = "Write commands are not allowed from read-only scripts.";
            return Err(CommandError::error(text));
        }
        let call = Invocation::new(self.database, args);
        let message: Option<Message> = call.message();
        let reply = (self.execute)(command, call, self.allows_oom)?;
        if matches!(reply, Reply::Error(_)) {
            return Ok(reply);
        }
        self.allows_oom |= access > Access::Read && message.is_none();
        Ok(message.and_then(|it| Some(node::current()?.receivers(&it))).map_or(reply, Reply::count))
    }

    /// Executes a command that uses no keys.
    fn execute_here(&mut self, command: &Command, args: &[Bytes]) -> Result<Reply, CommandError> {
        match (command.name, node::current()) {
            // The writes of the script have no copies yet.
            ("wait", _) => Ok(Reply::Integer(0)),
            ("ping", _) => {
                Ok(args.get(1).cloned().map_or(Reply::Status("PONG".into()), Reply::Bulk))
            }
            ("select", _) => {
                self.database = names::database(&args[1])?;
                Ok(Reply::OK)
            }
            ("info" | "pubsub", Some(node)) => {
                node.inspect(args, self.environment.user, self.environment.deadline)
            }
            // This process has no Redis clients, so the script must run in the coordinator.
            ("info" | "pubsub", None) => Err(Abort::Foreign(names::messages()).into()),
            _ => Err(CommandError::error("This Redis command is not allowed from script")),
        }
    }
}
