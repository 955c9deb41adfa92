//! Luau VMs that run one script after another, for any users.
//!
//! A script leaves nothing to the next one: all tables that it didn't create are read-only
//! (`sandbox.lua`), and [`Vm::start`] resets the state of the libraries.

#![expect(redundant_lifetimes, reason = "in `scoped_thread_local`")]

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use bytes::Bytes;
use keyspace::redis::error::Abort;
use keyspace::redis::reply::Protocol;
use luau::arguments::{self, Argument, Returned};
use luau::watchdog::Watchdog;
use memchr::memmem;
use mlua::chunk::{ChunkMode, Compiler};
use mlua::{
    Error, Function, IntoLuaMulti, Lua, LuaOptions, LuaString, Result, StdLib, Table, Thread,
    Value, Variadic,
};
use parking_lot::Mutex;
use sagedb_users::User;
use sagedb_users::commands::AclCommand;
use scoped_tls_hkt::scoped_thread_local;

use crate::compiler::compile;
use crate::convert::{CallArguments, ReplyFields, to_arguments, to_long};
use crate::limits::{Limits, MEMORY_MAX, VALUES_MAX};
use crate::script::sha1;
use crate::{REDIS_VERSION, REDIS_VERSION_NUM};
use crate::{bits, json, msgpack, structs};

/// The most VMs that are kept for later scripts, and the most memory of each, in bytes.
const IDLE_MAX: usize = 64;
const IDLE_BYTES_MAX: usize = 2 * 1024 * 1024;
/// The most arguments of `redis.log` that the log repeats, and the most bytes of each.
const LOGGED_ARGUMENTS_MAX: usize = 16;
const LOGGED_BYTES_MAX: usize = 1024;
/// The longest name of a chunk that `loadstring` keeps, in bytes.
const CHUNK_NAME_BYTES_MAX: usize = 60;

static IDLE: Mutex<Vec<Vm>> = Mutex::new(Vec::new());

/// Executes `redis.pcall`.
type Execute<'a> = dyn FnMut(&Lua, CallArguments) -> Result<Returned<Bytes>> + 'a;

scoped_thread_local!(
    /// For the script that this thread is running.
    static mut EXECUTE: for<'a> &'a mut Execute<'a>
);

/// The bytecode of `sandbox.lua`. It has no line numbers, so that errors name none of its lines.
static SANDBOX: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let compiler = Compiler::new().set_debug_level(0).set_optimization_level(2);
    compiler.compile(include_str!("sandbox.lua")).expect("the sandbox is valid")
});

pub(super) struct Vm {
    pub(super) lua: Lua,
    pub(super) watchdog: Watchdog,
    /// The function of `sandbox.lua` that runs a script.
    run: Function,
    /// The scripts that this VM has loaded, by their hashes.
    scripts: HashMap<String, Function>,
}

/// How a script has ended.
pub(super) enum ScriptOutcome {
    Returned(Value),
    /// It has raised an error. The table has the fields `err` and, usually, `line`.
    Raised(Table),
}

/// Why a script's coroutine has yielded or returned.
pub(super) enum Resumed {
    /// It has called `redis.pcall`.
    Called(CallArguments),
    Ended(ScriptOutcome),
}

impl Vm {
    /// An idle or a new VM for a script that starts now. `seed` seeds its random numbers.
    pub(super) fn start(
        deadline: Option<Instant>,
        memory_max: usize,
        seed: u64,
        user: Option<Arc<User>>,
    ) -> Result<Self> {
        let idle = IDLE.lock().pop();
        let vm = idle.map_or_else(Self::new, Ok)?;

        // Garbage can be collected only between instructions. Until then, it needs space beside
        // what one instruction allocates.
        vm.lua.set_memory_limit(2 * memory_max)?;
        vm.lua.set_app_data(Limits::new(deadline, memory_max));
        vm.lua.set_app_data(Rand48(seed));
        vm.lua.set_app_data(json::JsonSettings::default());
        vm.lua.set_app_data(Protocol::Resp2);
        vm.lua.set_app_data(user);
        Ok(vm)
    }

    fn new() -> Result<Self> {
        let libraries = StdLib::MATH | StdLib::OS | StdLib::STRING | StdLib::TABLE;
        let libraries = libraries | StdLib::COROUTINE | StdLib::DEBUG;
        let lua = Lua::new_with(libraries, LuaOptions::default())?;
        tracing::debug!("building a VM for scripts");

        // The sandbox never changes Luau's own globals, so it may call built-ins directly.
        lua.globals().set_safeenv(true);
        let sandbox = lua.load(&SANDBOX[..]).set_name("=sandbox").set_mode(ChunkMode::Binary);
        let (globals, run): (Table, Function) = sandbox.call(host(&lua)?)?;
        lua.set_globals(globals)?;

        lua.set_app_data(ReplyFields::new(&lua)?);
        // Reserving nothing checks the script's time and memory.
        let watchdog = Watchdog::new(&lua, |lua| Limits::of(lua).reserve(lua, 0))?;
        Ok(Self { lua, watchdog, run, scripts: HashMap::new() })
    }

    /// The function of a script. Its bytecode must come from [`compile`].
    pub(super) fn load(&mut self, sha: &str, bytecode: &[u8]) -> Result<Function> {
        if let Some(script) = self.scripts.get(sha) {
            return Ok(script.clone());
        }

        let chunk = self.lua.load(bytecode).set_name("@user_script").set_mode(ChunkMode::Binary);
        let script = chunk.into_function()?;
        self.scripts.insert(sha.to_owned(), script.clone());
        Ok(script)
    }

    /// Sets `KEYS` and `ARGV`.
    pub(super) fn pass(&self, [keys, values]: [&[Bytes]; 2]) -> Result<()> {
        arguments::set_lists(&self.lua, [(c"KEYS", keys), (c"ARGV", values)])
    }

    /// Runs a script. `execute` is its `redis.pcall`.
    ///
    /// # Errors
    /// If the script was aborted.
    pub(super) fn run(
        &self,
        script: &Function,
        execute: &mut Execute<'_>,
    ) -> Result<ScriptOutcome> {
        let _watching = self.watchdog.watch();
        self.outcome(EXECUTE.set(execute, || self.run.call((script, true)))?)
    }

    /// A coroutine for [`Vm::resume`].
    pub(super) fn coroutine(&self) -> Result<Thread> {
        self.lua.create_thread(self.run.clone())
    }

    /// Runs a script until its next command. The first `input` is the script, and each later one is
    /// the reply to a command. The caller must watch the VM.
    ///
    /// # Errors
    /// If the script was aborted: with [`Abort::Timeout`] also if it can't be suspended.
    pub(super) fn resume(&self, coroutine: &Thread, input: impl IntoLuaMulti) -> Result<Resumed> {
        let mut called = None;
        let mut remember = |_: &Lua, args| {
            called = Some(args);
            Ok(Returned::Value(Value::Nil))
        };

        let ended = EXECUTE.set(&mut remember, || coroutine.resume(input))?;
        match called {
            Some(args) if coroutine.is_resumable() => Ok(Resumed::Called(args)),
            _ => self.outcome(ended).map(Resumed::Ended),
        }
    }

    fn outcome(&self, ended: (bool, Value)) -> Result<ScriptOutcome> {
        match ended {
            (true, value) => Ok(ScriptOutcome::Returned(value)),
            (false, Value::Table(error)) => Ok(ScriptOutcome::Raised(error)),
            // The error handler has failed, too.
            (false, error) => Err(Error::runtime(caught(&self.lua, error)?.to_string()?)),
        }
    }

    /// Keeps the VM for a later script, unless it holds too much memory. That also bounds the
    /// scripts that it has loaded.
    pub(super) fn release(self) {
        let is_small = |max| self.lua.used_memory() <= max;
        let collect = || self.pass([&[], &[]]).and_then(|()| self.lua.gc_collect());
        let is_reusable =
            is_small(IDLE_BYTES_MAX) || collect().is_ok() && is_small(IDLE_BYTES_MAX * 3 / 4);

        let mut idle = IDLE.lock();
        if is_reusable && idle.len() < IDLE_MAX {
            idle.push(self);
        }
    }
}

/// The argument of `sandbox.lua`: all functions that are written in Rust.
fn host(lua: &Lua) -> Result<Table> {
    let redis = lua.create_table_from([
        ("acl_check_cmd", arguments::create_function(lua, check_acl)?),
        ("log", lua.create_function(log)?),
        ("setresp", lua.create_function(|lua, version| set_protocol(lua, &version))?),
        ("sha1hex", lua.create_function(|_, values: Variadic<Value>| sha1_hex(&values))?),
    ])?;
    redis.raw_set("REDIS_VERSION", REDIS_VERSION)?;
    redis.raw_set("REDIS_VERSION_NUM", REDIS_VERSION_NUM)?;

    // A coroutine that times out in its time slice starts again on a thread; see `remote`.
    let needs_thread = |lua: &Lua, (): ()| Err::<(), _>(Limits::of(lua).abort(Abort::Timeout));
    let host = lua.create_table_from([
        ("caught", lua.create_function(caught)?),
        ("collect", lua.create_function(|lua, ()| lua.gc_collect())?),
        ("execute", arguments::create_function(lua, execute)?),
        ("find", lua.create_function(|_, (text, pattern, at)| Ok(find(&text, &pattern, at)))?),
        ("loadstring", lua.create_function(load_string)?),
        ("needs_thread", lua.create_function(needs_thread)?),
        ("random", lua.create_function(random)?),
        ("randomseed", lua.create_function(seed)?),
    ])?;

    host.raw_set("MEMORY_MAX", MEMORY_MAX)?;
    host.raw_set("VALUES_MAX", VALUES_MAX)?;
    host.raw_set("redis", redis)?;
    host.raw_set("bit", bits::library(lua)?)?;
    host.raw_set("cjson", json::library(lua)?)?;
    host.raw_set("cmsgpack", msgpack::library(lua)?)?;
    host.raw_set("struct", structs::library(lua)?)?;
    Ok(host)
}

fn execute(lua: &Lua, values: &[Argument<'_>]) -> Result<Returned<Bytes>> {
    let args = to_arguments(lua, values)?;
    EXECUTE.with(|execute| execute(lua, args))
}

/// An error as a script sees it. Fails if the script may not catch it.
fn caught(lua: &Lua, error: Value) -> Result<Value> {
    /// The Luau messages that are translated to Redis's wording are shorter than this, in bytes.
    const MESSAGE_BYTES_MAX: usize = 256;

    let limits = Limits::of(lua);
    limits.check()?;

    let text = match &error {
        Value::Error(error) => error_text(error),
        Value::String(text) if text.as_bytes().len() < MESSAGE_BYTES_MAX => match text.to_str() {
            Ok(text) => text.to_owned(),
            Err(_) => return Ok(error),
        },
        _ => return Ok(error),
    };
    if text == "not enough memory" {
        return Err(limits.out_of_memory());
    }

    let text = text.strip_prefix("sandbox:0: ").unwrap_or(&text);
    let text = text.replace("attempt to modify a readonly", "Attempt to modify a readonly");
    lua.create_string(text).map(Value::String)
}

/// The message of an error, without mlua's traceback.
pub(super) fn error_text(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } => error_text(cause),
        Error::BadArgument { cause, .. } if matches!(**cause, Error::MemoryError(_)) => {
            error_text(cause)
        }
        Error::RuntimeError(text) | Error::MemoryError(text) => text.clone(),
        other => other.to_string(),
    }
}

/// `string.find(text, pattern, first, true)`, in linear time.
fn find(text: &LuaString, pattern: &LuaString, first: Option<f64>) -> Variadic<Option<usize>> {
    let text = text.as_bytes();
    let pattern = pattern.as_bytes();
    #[expect(clippy::cast_possible_truncation, reason = "as in Lua")]
    let first = first.map_or(1, |first| first as isize);
    let start = match usize::try_from(first) {
        Ok(first) => first.saturating_sub(1).min(text.len()),
        Err(_) => text.len().saturating_add_signed(first),
    };

    match memmem::find(&text[start..], &pattern) {
        Some(at) => Variadic::from_iter([Some(start + at + 1), Some(start + at + pattern.len())]),
        None => Variadic::from_iter([None]),
    }
}

/// `loadstring(text, name)`. It never accepts bytecode, which Luau doesn't verify.
fn load_string(
    lua: &Lua,
    (text, name): (LuaString, Option<LuaString>),
) -> Result<(Option<Function>, Option<String>)> {
    let name = name.map_or_else(|| "=loadstring".into(), |name| head(&name, CHUNK_NAME_BYTES_MAX));
    match compile(&text.as_bytes()) {
        Ok(bytecode) => {
            let chunk = lua.load(bytecode).set_name(name).set_mode(ChunkMode::Binary);
            Ok((Some(chunk.into_function()?), None))
        }
        Err(why) => Ok((None, Some(format!("{}:{why}", name.trim_start_matches(['=', '@']))))),
    }
}

/// The generator of `lrand48(3)`, as in Redis, so a seed gives the same numbers. Luau's own would
/// let one script choose the numbers of the next.
struct Rand48(u64);

impl Rand48 {
    /// A number from 0 up to 1.
    fn next(&mut self) -> f64 {
        self.0 = self.0.wrapping_mul(0x0005_DEEC_E66D).wrapping_add(11) & ((1 << 48) - 1);
        let number = i32::try_from(self.0 >> 17).expect("it has 31 bits");
        f64::from(number % i32::MAX) / f64::from(i32::MAX)
    }
}

/// An argument that Lua 5.1 converts to C's `int`.
#[expect(clippy::cast_possible_truncation, reason = "as in C")]
fn to_int(number: f64) -> i32 {
    to_long(number) as i32
}

/// `math.random`
fn random(lua: &Lua, (first, last): (Option<f64>, Option<f64>)) -> Result<f64> {
    let number = lua.app_data_mut::<Rand48>().map_or(0.0, |mut generator| generator.next());
    let (first, last) = match (first.map(to_int), last.map(to_int)) {
        (None, _) => return Ok(number),
        (Some(last), None) => (1, last),
        (Some(first), Some(last)) => (first, last),
    };
    if first > last {
        return Err(Error::runtime("bad argument to 'random' (interval is empty)"));
    }

    let count = last.wrapping_sub(first).wrapping_add(1);
    Ok((number * f64::from(count)).floor() + f64::from(first))
}

/// `math.randomseed`
#[expect(clippy::unnecessary_wraps, reason = "mlua calls it")]
fn seed(lua: &Lua, seed: f64) -> Result<()> {
    if let Some(mut generator) = lua.app_data_mut() {
        *generator = Rand48(u64::from(to_int(seed).cast_unsigned()) << 16 | 0x330E);
    }
    Ok(())
}

/// `redis.setresp`
fn set_protocol(lua: &Lua, version: &Value) -> Result<()> {
    let chosen = match version.as_integer() {
        Some(2) => Protocol::Resp2,
        Some(3) => Protocol::Resp3,
        _ => return Err(Error::runtime("RESP version must be 2 or 3.")),
    };
    if let Some(mut protocol) = lua.app_data_mut() {
        *protocol = chosen;
    }
    Ok(())
}

/// `redis.acl_check_cmd`
fn check_acl(lua: &Lua, values: &[Argument<'_>]) -> Result<bool> {
    let invalid = || Error::runtime("Invalid command passed to redis.acl_check_cmd()");
    let args = to_arguments(lua, values)?.map_err(|_| invalid())?;
    let command = args.command().ok_or_else(invalid)?;
    if AclCommand::is_unknown_subcommand(command, &args) {
        return Err(invalid());
    }

    let text = "Wrong number of args for redis.acl_check_cmd()";
    command.check_arity(&args).map_err(|_| Error::runtime(text))?;
    let user = lua.app_data_ref::<Option<Arc<User>>>().expect("set when the script started");
    Ok(user.as_ref().is_none_or(|user| user.check_call(command, &args).is_ok()))
}

/// `redis.sha1hex`. As in Redis, what is no text counts as empty, such as the `false` of a missing
/// key.
fn sha1_hex(values: &[Value]) -> Result<String> {
    let [text] = values else { return Err(Error::runtime("wrong number of arguments")) };
    Ok(text.as_string().map_or_else(|| sha1(b""), |text| sha1(&text.as_bytes())))
}

/// `redis.log`
fn log(lua: &Lua, (level, arguments): (i64, Variadic<Value>)) -> Result<()> {
    if !(0..=3).contains(&level) {
        return Err(Error::runtime("Invalid debug level."));
    }

    // Redis leaves out what is not text, too.
    let arguments = arguments.into_iter().take(LOGGED_ARGUMENTS_MAX);
    let texts = arguments.filter_map(|argument| lua.coerce_string(argument).ok().flatten());
    let texts: Vec<String> = texts.map(|text| head(&text, LOGGED_BYTES_MAX)).collect();
    tracing::debug!(level, text = texts.join(" "), "a script logs");
    Ok(())
}

/// The first bytes of a string, as text.
fn head(text: &LuaString, bytes: usize) -> String {
    let text = text.as_bytes();
    String::from_utf8_lossy(&text[..text.len().min(bytes)]).into_owned()
}
