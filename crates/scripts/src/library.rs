//! Libraries of functions (`FUNCTION LOAD`), as scripts.
//!
//! A call of a function runs a script that executes the library's code, and then calls the function
//! that this has registered. So functions need nothing of their own on leaders or in cross-shard
//! transactions, and a library keeps no state that would differ between nodes.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::Reply;
use sagedb_protocol::redis::Invocation;

use crate::interpreter::{ScriptContext, run};
use crate::limits::MEMORY_MAX;
use crate::script::{LIBRARY_END, Script};

/// How long the code of a library may run, as in Redis.
const LOAD_TIME_MAX: Duration = Duration::from_millis(500);
const FLAGS: [&str; 6] = [
    "no-writes",
    "allow-oom",
    "allow-stale",
    "no-cluster",
    "allow-cross-slot-keys",
    "allow-key-locking",
];

/// A library that is valid.
#[derive(Debug)]
pub struct Library {
    /// The name in its first line.
    pub name: String,
    /// The text that `FUNCTION LOAD` got.
    pub code: Bytes,
    /// By their names in lower case, because calls ignore the case.
    pub functions: BTreeMap<String, LibraryFunction>,
    /// The script for each combination of `no-writes` and `allow-oom`.
    scripts: [OnceLock<Arc<Script>>; 4],
}

/// A function that a library has registered.
#[derive(Debug)]
pub struct LibraryFunction {
    /// The name for `FCALL`.
    pub name: String,
    /// Shown by `FUNCTION LIST`.
    pub description: Option<Bytes>,
    /// Such as `no-writes`.
    pub flags: Vec<&'static str>,
}

impl Library {
    /// Runs the code of a library to learn its functions. That blocks the thread.
    pub fn load(code: Bytes) -> Result<Self, CommandError> {
        let name = parse_header(&code)?;
        let script = Script::new(&wrap(&code, ""))?;
        script
            .bytecode()
            .map_err(|error| reword(error.into(), "script (new function)", "function"))?;

        // Without arguments, the script lists its functions.
        let call = Invocation::new(0, ["eval", "", "0"].into_iter().map(Bytes::from).collect());
        let deadline = Some(Instant::now() + LOAD_TIME_MAX);
        let refuse = &mut |_, _, _| {
            Err(Abort::Failed("ERR a library can't call commands while it loads".into()))
        };
        let context = ScriptContext { user: None, seed: 0, deadline, memory_max: MEMORY_MAX };
        let listed = match run(&script, &call, &context, refuse) {
            Ok(Reply::Array(listed)) if !listed.is_empty() => listed,
            Ok(error @ Reply::Error(_)) => {
                return Err(reword(error, "ERR ", "ERR Error registering functions: "));
            }
            Ok(_) => return Err(CommandError::error("No functions registered")),
            Err(Abort::Timeout) => return Err(Self::timeout()),
            Err(abort) => return Err(CommandError::Refused(abort.to_string())),
        };

        let mut functions = BTreeMap::new();
        for entry in &listed {
            let function = LibraryFunction::parse(entry)?;
            functions.insert(function.name.to_lowercase(), function);
        }
        Ok(Self { name, code, functions, scripts: Default::default() })
    }

    /// The error if the code runs for too long.
    pub fn timeout() -> CommandError {
        CommandError::error("FUNCTION LOAD timeout")
    }

    /// The script that calls a function. Its last argument must be the function's name.
    pub fn script(&self, function: &LibraryFunction) -> Result<Arc<Script>, CommandError> {
        let no_writes = !function.writes();
        let allows_oom = function.flags.contains(&"allow-oom");
        let slot = &self.scripts[2 * usize::from(no_writes) + usize::from(allows_oom)];
        if let Some(script) = slot.get() {
            return Ok(Arc::clone(script));
        }

        let flags: Vec<_> =
            FLAGS[..2].iter().copied().filter(|flag| function.flags.contains(flag)).collect();
        let script = Arc::new(Script::new(&wrap(&self.code, &flags.join(",")))?);
        Ok(Arc::clone(slot.get_or_init(|| script)))
    }
}

impl LibraryFunction {
    /// Parses what `library.lua` lists: the name, the description or nil, and the flags.
    fn parse(listed: &Reply) -> Result<Self, CommandError> {
        let invalid = |what| CommandError::error(format!("Error registering functions: {what}"));
        let Reply::Array(fields) = listed else { return Err(invalid("no function")) };
        let [Reply::Bulk(name), description, Reply::Array(flags)] = &fields[..] else {
            return Err(invalid("no function"));
        };

        let flag = |given: &Reply| FLAGS.into_iter().find(|flag| *given == Reply::bulk(*flag));
        let flags: Option<Vec<_>> = flags.iter().map(flag).collect();
        let flags = flags.ok_or_else(|| invalid("unknown flag given"))?;

        Ok(Self {
            name: valid_name(name, "Function")?,
            description: if let Reply::Bulk(text) = description {
                Some(text.clone())
            } else {
                None
            },
            flags: FLAGS.into_iter().filter(|flag| flags.contains(flag)).collect(),
        })
    }

    /// Whether the function may write.
    pub fn writes(&self) -> bool {
        !self.flags.contains(&"no-writes")
    }
}

/// The name in a first line such as `#!lua name=queue`.
fn parse_header(code: &[u8]) -> Result<String, CommandError> {
    let line =
        code.strip_prefix(b"#!").ok_or_else(|| CommandError::error("Missing library metadata"))?;
    let end = line.iter().position(|byte| *byte == b'\n');
    let line = &line[..end.ok_or_else(|| CommandError::error("Invalid library metadata"))?];
    let line = String::from_utf8_lossy(line);
    let (engine, rest) = line.split_once([' ', '\t', '\r']).unwrap_or((&line, ""));

    let mut name = None;
    for word in rest.split_ascii_whitespace() {
        let invalid = || CommandError::error(format!("Invalid metadata value given: {word:.128}"));
        let (option, value) = word.split_once('=').ok_or_else(invalid)?;
        if !option.eq_ignore_ascii_case("name") {
            return Err(invalid());
        }
        if name.replace(value.trim_matches('"')).is_some() {
            return Err(CommandError::error(
                "Invalid metadata value, name argument was given multiple times",
            ));
        }
    }

    let name = name.ok_or_else(|| CommandError::error("Library name was not given"))?;
    let name = valid_name(name.as_bytes(), "Library")?;
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(CommandError::error(format!("Engine '{engine:.128}' not found")));
    }
    Ok(name)
}

fn valid_name(name: &[u8], what: &str) -> Result<String, CommandError> {
    if name.is_empty() || !name.iter().all(|byte| byte.is_ascii_alphanumeric() || *byte == b'_') {
        return Err(CommandError::error(format!(
            "{what} names can only contain letters, numbers, or underscores(_) and must be at least one character long"
        )));
    }
    Ok(String::from_utf8_lossy(name).into())
}

/// The script around a library's code. Its lines keep their numbers.
fn wrap(code: &[u8], flags: &str) -> Vec<u8> {
    let body = code.splitn(2, |byte| *byte == b'\n').nth(1).unwrap_or_default();
    let header = format!("#!lua flags={flags}\nlocal function library(redis, server) ");
    [header.as_bytes(), body, b"\nend\n", LIBRARY_END].concat()
}

/// An error of a script as that of a library.
fn reword(error: Reply, old: &str, new: &str) -> CommandError {
    let Reply::Error(text) = error else { return CommandError::syntax() };
    let text = text.rsplit_once(" script: ").map_or(&*text, |(message, _hash)| message);
    CommandError::Refused(text.replacen(old, new, 1).replace("user_script", "user_function"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_is_checked_when_it_loads() {
        let load = |body: &str| Library::load(format!("#!lua name=lib\n{body}").into());
        let named =
            "redis.register_function{function_name='B', callback=error, flags={'no-writes'}}";
        let library =
            load(&format!("server.register_function('a', error) {named} -- end")).expect("valid");
        assert_eq!(
            library.functions.values().map(LibraryFunction::writes).collect::<Vec<_>>(),
            [true, false]
        );
        for (body, error) in [
            ("", "No functions registered"),
            ("\nlocal", "Error compiling function: user_function:"),
            ("redis.setresp(3)", "nonexistent global variable 'setresp'"),
            ("_G.redis.call('get', 'k')", "can't call commands"),
            ("while true do end", "FUNCTION LOAD timeout"),
            ("redis.register_function('a b', error)", "Function names can only"),
            ("redis.register_function('a', 1)", "must be a function"),
            (
                &format!("redis.register_function('b', error) {named}"),
                "already exists in the library",
            ),
            (&named.replace("no-writes", "fast"), "unknown flag given"),
        ] {
            let refused = format!("{:?}", load(body).expect_err(body));
            assert!(refused.contains(error), "{body}: {refused}");
        }
    }
}
