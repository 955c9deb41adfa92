//! Runs one script, and executes the commands that it calls.

use bytes::Bytes;
use mlua::{Lua, MultiValue, Value};
use tokio::sync::Semaphore;

use crate::resp::command::{Call, Command, Run};
use crate::resp::draft::Draft;
use crate::resp::fault::{Fault, Missing};
use crate::resp::names;
use crate::resp::reply::{Reply, show_double};
use crate::resp::scripts::convert::{to_lua, to_reply};
use crate::resp::scripts::limits::Limits;
use crate::resp::scripts::script::Script;
use crate::resp::scripts::vm::{Outcome, Vm, error_text, protocol};
use crate::resp::step::Fetch;
use crate::types::error::Error;
use crate::types::limits::TXN_BODY_BYTES_MAX;

/// Bounds the memory of all scripts that wait for keys. A script takes one permit for each full
/// [`PERMIT_BYTES`], so that small ones need none.
static WAITING: Semaphore = Semaphore::const_new(64);
const PERMIT_BYTES: usize = 4 * 1024 * 1024;

/// The arguments of `EVAL`.
#[derive(Debug)]
pub(in crate::resp) struct Arguments {
    /// Finds the commands that the script calls.
    pub(in crate::resp) find: fn(&[u8]) -> Option<&'static Command>,
    pub(in crate::resp) keys: Vec<Bytes>,
    pub(in crate::resp) others: Vec<Bytes>,
    pub(in crate::resp) database: u8,
    pub(in crate::resp) read_only: bool,
    /// Decides the random numbers. They stay the same if the script runs again, so that it needs
    /// the same keys.
    pub(in crate::resp) seed: u64,
}

/// Runs a script. An error that it raises is a reply, and its earlier writes remain.
///
/// # Errors
/// If the script doesn't compile or was aborted. The caller must discard its writes.
pub(in crate::resp) fn run(
    script: &Script,
    arguments: &Arguments,
    draft: &mut Draft,
    fetch: &mut Fetch<'_>,
) -> Result<Reply, Fault> {
    let bytecode = script.bytecode()?;
    let mut vm = Vm::start(draft.script_time, arguments.seed).map_err(Fault::error)?;
    let read_only = arguments.read_only || script.read_only;
    let mut commands =
        Commands { arguments, database: arguments.database, read_only, draft, fetch };
    let reply = vm.load(&script.sha, bytecode).and_then(|function| {
        let execute = |lua: &Lua, values| commands.call(lua, values);
        let outcome = vm.run(&function, [&arguments.keys, &arguments.others], execute)?;
        reply(&vm.lua, &outcome, script)
    });
    let limits = Limits::of(&vm.lua);
    draft.script_time = draft.script_time.saturating_sub(limits.taken());
    if let Err(mlua::Error::MemoryError(_)) = &reply {
        limits.out_of_memory();
    }
    if let Some(fault) = limits.fault() {
        return Err(fault);
    }
    let reply = reply.map_err(|error| Fault::error(error_text(&error)))?;
    drop(limits);
    // Only a VM whose script has ended normally is used again.
    vm.release();
    Ok(reply)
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
    arguments: &'a Arguments,
    database: u8,
    read_only: bool,
    draft: &'a mut Draft,
    fetch: &'a mut Fetch<'b>,
}

impl Commands<'_, '_> {
    /// `redis.pcall`
    fn call(&mut self, lua: &Lua, values: MultiValue) -> mlua::Result<Value> {
        let length = |value: &Value| value.as_string().map_or(0, |text| text.as_bytes().len());
        let bytes: usize = values.iter().map(length).sum();
        // A command copies its arguments several times before it finds that they are too long.
        let reply = if bytes > TXN_BODY_BYTES_MAX {
            Err(Fault::TooLarge)
        } else {
            Limits::of(lua).reserve(lua, 2 * bytes)?;
            self.execute(lua, values)
        };
        to_lua(lua, &reply.unwrap_or_else(Reply::from), protocol(lua))
    }

    fn execute(&mut self, lua: &Lua, values: MultiValue) -> Result<Reply, Fault> {
        if values.is_empty() {
            return Err(Fault::error(
                "Please specify at least one argument for this redis.call() call",
            ));
        }
        let words = values.into_iter().map(|value| match value {
            Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
            Value::Integer(number) => Some(number.to_string().into()),
            Value::Number(number) => Some(show_double(number).into()),
            _ => None,
        });
        let words: Option<Vec<Bytes>> = words.collect();
        let text = "Lua redis lib command arguments must be strings or integers";
        let words = words.ok_or_else(|| Fault::error(text))?;
        let command = (self.arguments.find)(&words[0]);
        let command = command.ok_or_else(|| {
            let name = words[0][..words[0].len().min(128)].escape_ascii();
            Fault::error(format!("Unknown Redis command called from script: '{name}'"))
        })?;
        let text = "Wrong number of args calling Redis command from script";
        command.check_arity(&words).map_err(|_| Fault::error(text))?;
        if self.read_only && command.writes {
            let text = "Write commands are not allowed from read-only scripts.";
            return Err(Fault::error(text));
        }
        let refused = || {
            let text = "This Redis command is not allowed from script";
            Fault::error(format!("{text}: '{}'", command.name))
        };
        let Run::Keys(run) = command.run else {
            return match command.name {
                // The writes of the script have no copies yet.
                "wait" => Ok(Reply::Integer(0)),
                "ping" if words.len() == 1 => Ok(Reply::Status("PONG".into())),
                "ping" => Ok(Reply::Bulk(words[1].clone())),
                "select" => {
                    self.database = names::database(&words[1])?;
                    Ok(Reply::OK)
                }
                _ => Err(refused()),
            };
        };
        let step = run(&Call { words: &words, database: self.database })?;
        if command.name.starts_with("eval") {
            return Err(refused());
        }
        loop {
            match step.run(self.draft) {
                Err(Fault::Unread(missing)) => {
                    let limits = Limits::of(lua);
                    let fetched = limits.wait(|| self.fetch(missing, lua.used_memory()));
                    // The script must not catch this.
                    fetched.inspect_err(|fault| drop(limits.abort(fault.clone())))?;
                    if self.draft.has_guessed() {
                        limits.note_guess();
                    }
                }
                reply => return reply,
            }
        }
    }

    /// Waits for keys, while the script holds `memory` bytes.
    fn fetch(&mut self, missing: Missing, memory: usize) -> Result<(), Fault> {
        let permits = WAITING.try_acquire_many(u32::try_from(memory / PERMIT_BYTES).unwrap_or(0));
        let _permits =
            permits.map_err(|_| Error::unavailable("too many large scripts are running"))?;
        (self.fetch)(self.draft, missing)
    }
}
