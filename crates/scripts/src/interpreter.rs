//! Runs one script, and passes on the commands that it calls.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use keyspace::command::{Access, Command, Run};
use keyspace::effect::Message;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use mlua::{Function, Lua, Value};
use sagedb_protocol::redis::{Argv, Invocation};
use sagedb_users::User;

use crate::convert::{CallArguments, protocol, to_reply, to_returned};
use crate::limits::{Limits, Running, RunningFunction};
use crate::node;
use crate::script::Script;
use crate::vm::{ScriptOutcome, Vm, error_text};

/// The inputs of a script besides its arguments.
pub struct ScriptContext<'a> {
    /// Whose ACL rules apply; `None` for an unrestricted client.
    pub user: Option<&'a Arc<User>>,
    /// Seeds the random number generator.
    pub seed: u64,
    /// When the script is interrupted.
    pub deadline: Option<Instant>,
    /// The most memory of the script, and of its reply, in bytes.
    pub memory_max: usize,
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
pub fn run(
    script: &Script,
    call: &Invocation,
    context: &ScriptContext<'_>,
    execute: &mut Execute<'_>,
) -> Result<Reply, Abort> {
    run_with_vm(script, call, context, |_, command, call, allows_oom| {
        execute(command, call, allows_oom)
    })
}

/// As [`run`], but `execute` also gets the VM, so that it can change the script's [`Limits`].
pub(super) fn run_with_vm(
    script: &Script,
    call: &Invocation,
    context: &ScriptContext<'_>,
    mut execute: impl FnMut(&Lua, &'static Command, Invocation, bool) -> Result<Reply, Abort>,
) -> Result<Reply, Abort> {
    let (Started { vm, function, running: _running }, mut commands) =
        match start(script, call, context) {
            Ok(started) => started,
            Err(error) => return error.into_reply(),
        };

    let outcome = vm.run(&function, &mut |lua, args| {
        let reply = match commands.prepare(lua, args, context.user.map(Arc::as_ref))? {
            PreparedCall::Reply(reply) => reply,
            PreparedCall::Call(command, call) => {
                // The script can't catch an abort.
                let reply = execute(lua, command, call, commands.allows_oom);
                commands.finish(reply.map_err(|abort| Limits::of(lua).abort(abort))?)
            }
        };
        to_returned(lua, reply)
    });

    end(vm, outcome, script)
}

/// A script that is ready to run.
pub(super) struct Started {
    pub(super) vm: Vm,
    pub(super) function: Function,
    pub(super) running: Running,
}

/// Loads a script and its arguments into a VM.
pub(super) fn start(
    script: &Script,
    call: &Invocation,
    context: &ScriptContext<'_>,
) -> Result<(Started, Commands), CommandError> {
    let arguments = call.script_arguments()?;
    let bytecode = script.bytecode()?;
    let ScriptContext { user, seed, deadline, memory_max } = *context;

    // Without arguments, the script of a library only lists its functions.
    let calls_function = script.is_library && !arguments[1].is_empty();
    let running = Running::new(calls_function.then(|| RunningFunction {
        args: call.args.clone(),
        user: user.cloned(),
        started: Instant::now(),
    }));

    let mut vm = Vm::start(deadline, memory_max, seed, user.cloned()).map_err(failed)?;
    let function = vm.pass(arguments).and_then(|()| vm.load(&script.sha, bytecode));
    let function = function.map_err(|error| aborted(&vm, &error))?;

    let is_read_only = script.flags.no_writes
        || call.command().is_ok_and(|command| command.access == Access::Read);
    let commands = Commands {
        database: call.database,
        access: if is_read_only { Access::Read } else { Access::Grow },
        allows_oom: script.flags.allow_oom,
        last_access: Access::Read,
        last_message: None,
    };
    Ok((Started { vm, function, running }, commands))
}

/// The reply of a script that has ended. Keeps its VM for later scripts, if that is safe.
pub(super) fn end(
    vm: Vm,
    outcome: mlua::Result<ScriptOutcome>,
    script: &Script,
) -> Result<Reply, Abort> {
    let reply = outcome.and_then(|outcome| {
        let _watching = vm.watchdog.watch();
        reply(&vm.lua, &outcome, script)
    });
    let reply = reply.map_err(|error| aborted(&vm, &error));
    let reply = Limits::of(&vm.lua).aborted().map_or(reply, Err);

    // Other aborts are routine, such as a timeout on a busy machine. They unwind as any error does.
    if !matches!(reply, Err(Abort::Failed(_))) {
        vm.release();
    }
    reply
}

/// Why a script has ended with an error of its VM.
fn aborted(vm: &Vm, error: &mlua::Error) -> Abort {
    let limits = Limits::of(&vm.lua);
    if let mlua::Error::MemoryError(_) = error {
        limits.out_of_memory();
    }
    limits.aborted().unwrap_or_else(|| failed(error.clone()))
}

#[expect(clippy::needless_pass_by_value, reason = "for `map_err`")]
fn failed(error: mlua::Error) -> Abort {
    Abort::Failed(format!("ERR {}", error_text(&error)))
}

fn reply(lua: &Lua, outcome: &ScriptOutcome, script: &Script) -> mlua::Result<Reply> {
    let error = match outcome {
        ScriptOutcome::Returned(value) => return to_reply(lua, value, protocol(lua)),
        ScriptOutcome::Raised(error) => error,
    };

    let line: Option<u32> = error.raw_get("line")?;
    let line = line.map(|line| format!(", on @user_script:{line}.")).unwrap_or_default();
    Ok(match to_reply(lua, &Value::Table(error.clone()), protocol(lua))? {
        Reply::Error(text) => Reply::Error(format!("{text} script: {}{line}", script.sha)),
        other => other,
    })
}

/// How a call of `redis.pcall` is executed.
pub(super) enum PreparedCall {
    /// The reply is already known.
    Reply(Reply),
    /// A command on keys. Its reply must go through [`Commands::finish`].
    Call(&'static Command, Invocation),
}

/// The commands that a script calls.
pub(super) struct Commands {
    database: u8,
    /// The highest access that a command may have.
    access: Access,
    /// See [`Execute`].
    pub(super) allows_oom: bool,
    /// The access of the last command on keys.
    last_access: Access,
    /// The message that the last command on keys publishes.
    last_message: Option<Message>,
}

impl Commands {
    /// Checks the arguments of `redis.pcall`.
    ///
    /// # Errors
    /// If the script was aborted. It can't catch that.
    pub(super) fn prepare(
        &mut self,
        lua: &Lua,
        args: CallArguments,
        user: Option<&User>,
    ) -> mlua::Result<PreparedCall> {
        args.and_then(|args| self.parse(lua, args, user))
            .or_else(|error| error.into_reply().map(PreparedCall::Reply))
            .map_err(|abort| Limits::of(lua).abort(abort))
    }

    /// The reply to the last command on keys, as the script sees it.
    pub(super) fn finish(&mut self, reply: Reply) -> Reply {
        if matches!(reply, Reply::Error(_)) {
            return reply;
        }

        let Some(message) = self.last_message.take() else {
            self.allows_oom |= self.last_access > Access::Read;
            return reply;
        };

        // The script sees the number of subscribers in this process.
        node::current().map_or(reply, |node| Reply::count(node.receivers(&message)))
    }

    fn parse(
        &mut self,
        lua: &Lua,
        args: Argv,
        user: Option<&User>,
    ) -> Result<PreparedCall, CommandError> {
        let name = &args[0];
        let command = args.command().ok_or_else(|| {
            let name = name[..name.len().min(128)].escape_ascii();
            CommandError::error(format!("Unknown Redis command called from script: '{name}'"))
        })?;
        if args.len() > 1 && !command.subcommands.is_empty() && command.subcommand(&args).is_none()
        {
            return Err(CommandError::error("Unknown Redis command called from script"));
        }

        let text = "Wrong number of args calling Redis command from script";
        command.check_arity(&args).map_err(|_| CommandError::error(text))?;

        if let Some(Err(denial)) = user.map(|user| user.check_call(command, &args)) {
            denial.log("lua", format!("cmd=eval user={}", denial.user));
            return Err(CommandError::error(format!("ACL failure in script: {}", denial.brief())));
        }

        if !matches!(command.run, Run::Function(_)) {
            let deadline = Limits::of(lua).deadline();
            return self.execute_here(command, &args, user, deadline).map(PreparedCall::Reply);
        }

        let access = command.access_of(&args);
        if access > self.access {
            let text = "Write commands are not allowed from read-only scripts.";
            return Err(CommandError::error(text));
        }

        let call = Invocation::new(self.database, args);
        self.last_access = access;
        self.last_message = call.message();
        Ok(PreparedCall::Call(command, call))
    }

    /// Executes a command that uses no keys.
    fn execute_here(
        &mut self,
        command: &Command,
        args: &[Bytes],
        user: Option<&User>,
        deadline: Option<Instant>,
    ) -> Result<Reply, CommandError> {
        match (command.name, node::current()) {
            // The script's writes are not replicated yet.
            ("wait", _) => Ok(Reply::Integer(0)),
            ("waitaof", _) => Ok(Reply::Array(vec![Reply::Integer(0); 2])),
            ("ping", _) => {
                Ok(args.get(1).cloned().map_or(Reply::Status("PONG".into()), Reply::Bulk))
            }
            ("select", _) => {
                self.database = names::database(&args[1])?;
                Ok(Reply::OK)
            }
            ("info" | "pubsub", Some(node)) => node.inspect(args, user, deadline),
            // This process has no Redis clients, so the script must run in the coordinator.
            ("info" | "pubsub", None) => Err(Abort::Foreign(names::messages()).into()),
            _ => Err(CommandError::error("This Redis command is not allowed from script")),
        }
    }
}
