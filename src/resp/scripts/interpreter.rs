//! Runs one script in a new Lua. That takes 0.1 ms, and no script can leave anything to the next
//! one, which may be another user's.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::LazyLock;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{
    Error, Function, Lua, LuaOptions, LuaString, MultiValue, Result, StdLib, Table, Value, Variadic,
};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::resp::REDIS_VERSION;
use crate::resp::command::{Call, Command, Run};
use crate::resp::draft::{Draft, SCRIPT_TIME_MAX};
use crate::resp::fault::Fault;
use crate::resp::names;
use crate::resp::reply::{Protocol, Reply};
use crate::resp::scripts::cache::{Script, sha1};
use crate::resp::scripts::convert::{Answer, to_lua};
use crate::resp::scripts::limits::{Limits, MEMORY_MAX};
use crate::resp::scripts::{bits, json, msgpack, strings, structs};
use crate::resp::step::Fetch;

/// The most words of `redis.log` that the log repeats, and the most bytes of each.
const LOGGED_WORDS_MAX: usize = 16;
const LOGGED_BYTES_MAX: usize = 1024;

/// The compiled prelude. To compile it for each script would take as long as a short script.
static PRELUDE: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let lua = Lua::new();
    let prelude = lua.load(include_str!("prelude.lua")).set_name("=prelude").into_function();
    prelude.expect("the prelude is valid").dump(false)
});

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

/// Fails if the script has a mistake in its syntax.
pub(in crate::resp) fn check(script: &Script) -> std::result::Result<(), Fault> {
    let limits = Rc::new(Limits::new(SCRIPT_TIME_MAX));
    let lua = Lua::new_with(StdLib::NONE, LuaOptions::default()).map_err(Fault::error)?;
    limits.watch(&lua).and_then(|()| compile(&lua, script).map(drop)).map_err(mistake)
}

/// Runs a script. One that had to be ended changes nothing.
pub(in crate::resp) fn run(
    script: &Script,
    arguments: &Arguments,
    draft: &mut Draft,
    fetch: &mut Fetch<'_>,
) -> std::result::Result<Reply, Fault> {
    let limits = Rc::new(Limits::new(draft.script_time));
    let commands = RefCell::new(Commands {
        find: arguments.find,
        draft,
        limits: &limits,
        database: arguments.database,
        read_only: arguments.read_only || script.read_only,
        protocol: Protocol::Resp2,
        fetch,
    });
    let reply = interpret(script, arguments, &limits, &commands);
    let Commands { draft, .. } = commands.into_inner();
    draft.script_time = draft.script_time.saturating_sub(limits.taken());
    match limits.fault() {
        Some(fault) => Err(fault),
        None => reply.map_err(mistake),
    }
}

fn mistake(error: Error) -> Fault {
    match error {
        Error::SyntaxError { message, .. } => {
            Fault::error(format!("Error compiling script (new function): {message}"))
        }
        error => Fault::error(error),
    }
}

fn compile(lua: &Lua, script: &Script) -> Result<Function> {
    if let Some(code) = script.compiled.get() {
        return lua.load(&code[..]).set_mode(ChunkMode::Binary).into_function();
    }
    let text = lua.load(script.code()).set_name("@user_script").set_mode(ChunkMode::Text);
    let function = text.into_function()?;
    script.compiled.get_or_init(|| function.dump(false));
    Ok(function)
}

/// Compiles a text, or returns why it can't be compiled.
fn load(lua: &Lua, text: &LuaString, name: Option<String>) -> (Option<Function>, Option<String>) {
    let text = text.as_bytes();
    let chunk = lua.load(&text[..]).set_mode(ChunkMode::Text);
    match chunk.set_name(name.unwrap_or_else(|| "=loadstring".into())).into_function() {
        Ok(function) => (Some(function), None),
        Err(error) => (None, Some(error_text(&error))),
    }
}

fn interpret(
    script: &Script,
    arguments: &Arguments,
    limits: &Rc<Limits>,
    commands: &RefCell<Commands<'_>>,
) -> Result<Reply> {
    let libraries = StdLib::MATH | StdLib::STRING | StdLib::TABLE;
    let lua = Lua::new_with(libraries, LuaOptions::default())?;
    limits.watch(&lua)?;
    // There is no garbage until the script runs.
    lua.gc_stop();
    let globals = lua.globals();
    let xpcall: Function = globals.get("xpcall")?;
    strings::replace(&lua, &globals.get("string")?, limits)?;
    replace_random(&lua, &globals.get("math")?, arguments.seed)?;
    globals
        .set("loadstring", lua.create_function(|lua, (text, name)| Ok(load(lua, &text, name)))?)?;

    lua.scope(|scope| {
        let api = lua.create_table()?;
        let call = |lua: &Lua, words| commands.borrow_mut().call(lua, words);
        api.set("pcall", scope.create_function(call)?)?;
        let set_protocol = |_: &Lua, protocol: Value| commands.borrow_mut().set_protocol(&protocol);
        api.set("setresp", scope.create_function(set_protocol)?)?;
        let hash = |_: &Lua, text: Option<LuaString>| {
            let text = text.ok_or_else(|| Error::runtime("wrong number of arguments"))?;
            Ok(sha1(&text.as_bytes()))
        };
        api.set("sha1hex", lua.create_function(hash)?)?;
        api.set("log", lua.create_function(log)?)?;
        api.set("REDIS_VERSION", REDIS_VERSION)?;
        api.set("REDIS_VERSION_NUM", 0x0007_0204)?;
        let own = Rc::clone(limits);
        let library = move |lua: &Lua, name: LuaString| {
            Ok(match &*name.as_bytes() {
                b"bit" => Some(bits::library(lua)?),
                b"cjson" => Some(json::library(lua, &own)?),
                b"cmsgpack" => Some(msgpack::library(lua)?),
                b"os" => Some(clock(lua)?),
                b"struct" => Some(structs::library(lua)?),
                _ => None,
            })
        };
        let own = Rc::clone(limits);
        let caught = move |lua: &Lua, error: Value| caught(lua, &own, error);
        let list = |words: &[Bytes]| {
            let list = lua.create_table()?;
            // One by one, because Lua holds only a few thousand values at a time for us.
            words.iter().try_for_each(|word| list.raw_push(lua.create_string(word)?))?;
            Ok::<_, Error>(list)
        };
        let prelude = lua.load(&PRELUDE[..]).set_name("=prelude").set_mode(ChunkMode::Binary);
        let prelude = prelude.into_function()?;
        let arranged: Table = prelude.call((
            api,
            lua.create_function(library)?,
            lua.create_function(caught)?,
            list(&arguments.keys)?,
            list(&arguments.others)?,
        ))?;
        lua.set_globals(arranged)?;

        let main = compile(&lua, script)?;
        lua.gc_restart();
        let explain = |lua: &Lua, error: Value| Ok(explain(lua, &error, script));
        let (is_ok, value): (bool, Value) = xpcall.call((main, scope.create_function(explain)?))?;
        if !is_ok {
            let text = value.as_string().map(LuaString::to_string_lossy).unwrap_or_default();
            // Lua explains no error if its memory is full.
            if !text.contains(&script.sha) {
                return Err(limits.end(Fault::error(text)));
            }
            // The changes before the error remain.
            return Ok(Reply::Error(text));
        }
        let protocol = commands.borrow().protocol;
        Answer { protocol, limits, bytes: 0 }.reply(&value, 0)
    })
}

/// The text that a client gets, with the place in the script.
fn explain(lua: &Lua, error: &Value, script: &Script) -> String {
    let line = (1..5).find_map(|level| {
        let line = lua.inspect_stack(level, |frame| {
            let is_script = frame.source().short_src.as_deref() == Some("user_script");
            frame.current_line().filter(|_| is_script)
        });
        line.flatten()
    });
    let place = line.map(|line| format!(", on @user_script:{line}.")).unwrap_or_default();
    let text = match error {
        Value::Table(table) => match table.raw_get::<Option<String>>("err") {
            Ok(Some(text)) => text,
            _ => "ERR the script has failed with a table".into(),
        },
        Value::Error(error) => {
            let line = line.map(|line| format!("user_script:{line}: ")).unwrap_or_default();
            format!("ERR {line}{}", error_text(error))
        }
        other => format!("ERR {}", other.to_string().unwrap_or_default()),
    };
    format!("{text} script: {}{place}", script.sha)
}

/// What a script gets as the error that it has caught.
fn caught(lua: &Lua, limits: &Limits, error: Value) -> Result<Value> {
    limits.check()?;
    match &error {
        Value::Table(table) => {
            let text: Value = table.raw_get("err")?;
            Ok(if text.is_string() { text } else { error })
        }
        Value::Error(error) => Ok(Value::String(lua.create_string(error_text(error))?)),
        _ => Ok(error),
    }
}

fn error_text(error: &Error) -> String {
    match error {
        Error::CallbackError { cause, .. } => error_text(cause),
        Error::RuntimeError(text) | Error::SyntaxError { message: text, .. } => text.clone(),
        other => other.to_string(),
    }
}

fn replace_random(lua: &Lua, math: &Table, seed: u64) -> Result<()> {
    // Lua's own numbers would be the same for all scripts, and one could choose them for others.
    let random = Rc::new(RefCell::new(StdRng::seed_from_u64(seed)));
    let own = Rc::clone(&random);
    let seed = move |_: &Lua, seed: f64| {
        *own.borrow_mut() = StdRng::seed_from_u64(seed.to_bits());
        Ok(())
    };
    math.set("randomseed", lua.create_function(seed)?)?;
    let draw = move |_: &Lua, (first, last): (Option<f64>, Option<f64>)| {
        let number = random.borrow_mut().random::<f64>();
        let (first, last) = match (first, last) {
            (None, _) => return Ok(number),
            (Some(last), None) => (1.0, last.trunc()),
            (Some(first), Some(last)) => (first.trunc(), last.trunc()),
        };
        if first > last {
            return Err(Error::runtime("bad argument to 'random' (interval is empty)"));
        }
        Ok((number * (last - first + 1.0)).floor() + first)
    };
    math.set("random", lua.create_function(draw)?)
}

/// `os`, of which scripts have only `clock`.
fn clock(lua: &Lua) -> Result<Table> {
    let start = std::time::Instant::now();
    let clock = lua.create_function(move |_, ()| Ok(start.elapsed().as_secs_f64()))?;
    lua.create_table_from([("clock", clock)])
}

fn log(lua: &Lua, (level, words): (i64, Variadic<Value>)) -> Result<()> {
    if !(0..=3).contains(&level) {
        return Err(Error::runtime("Invalid debug level."));
    }
    // Redis leaves out what is not text, too.
    let words = words.iter().take(LOGGED_WORDS_MAX);
    let words = words.filter_map(|word| lua.coerce_string(word.clone()).ok().flatten());
    let text = |word: LuaString| {
        let word = word.as_bytes();
        String::from_utf8_lossy(&word[..word.len().min(LOGGED_BYTES_MAX)]).into_owned()
    };
    let words: Vec<String> = words.map(text).collect();
    tracing::debug!(level, text = words.join(" "), "a script logs");
    Ok(())
}

/// The commands that a script calls.
struct Commands<'a> {
    find: fn(&[u8]) -> Option<&'static Command>,
    draft: &'a mut Draft,
    limits: &'a Limits,
    database: u8,
    read_only: bool,
    /// Decides which values of Lua the script gets.
    protocol: Protocol,
    fetch: &'a mut Fetch<'a>,
}

impl Commands<'_> {
    /// `redis.pcall`
    fn call(&mut self, lua: &Lua, words: MultiValue) -> Result<Value> {
        self.limits.check()?;
        let reply = self.command(words).unwrap_or_else(Reply::from);
        to_lua(lua, &reply, self.protocol)
    }

    fn command(&mut self, words: MultiValue) -> std::result::Result<Reply, Fault> {
        if words.is_empty() {
            return Err(Fault::error(
                "Please specify at least one argument for this redis.call() call",
            ));
        }
        // The words may be the same large string many times.
        let length = |word: &Value| word.as_string().map_or(0, |text| text.as_bytes().len());
        if words.iter().map(length).sum::<usize>() > MEMORY_MAX {
            return Err(Fault::error("the arguments are too long"));
        }
        let words = words.into_iter().map(|word| match word {
            Value::String(text) => Some(Bytes::copy_from_slice(&text.as_bytes())),
            Value::Integer(number) => Some(number.to_string().into()),
            Value::Number(number) => Some(number.to_string().into()),
            _ => None,
        });
        let words: Option<Vec<Bytes>> = words.collect();
        let text = "Lua redis lib command arguments must be strings or integers";
        let words = words.ok_or_else(|| Fault::error(text))?;
        let command = (self.find)(&words[0]);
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
        if command.name.starts_with("eval") || command.name == "script" {
            return Err(refused());
        }
        loop {
            match step.run(self.draft) {
                Err(Fault::Unread(missing)) => {
                    let fetched = self.limits.wait(|| (self.fetch)(self.draft, missing));
                    // The script must not catch this.
                    fetched.inspect_err(|fault| drop(self.limits.end(fault.clone())))?;
                    if self.draft.has_guessed() {
                        self.limits.note_guess();
                    }
                }
                reply => return reply,
            }
        }
    }

    /// `redis.setresp`
    fn set_protocol(&mut self, protocol: &Value) -> Result<()> {
        self.protocol = match protocol.as_integer() {
            Some(2) => Protocol::Resp2,
            Some(3) => Protocol::Resp3,
            _ => return Err(Error::runtime("RESP version must be 2 or 3.")),
        };
        Ok(())
    }
}
