//! Scripts: `EVAL` and its relatives.
//!
//! A script runs on the leader of its group, and calls commands as functions on the key space. If
//! it uses keys of several groups, it runs in the coordinator, as a cross-shard transaction.
//!
//! As in Redis, a script that raises an error keeps its earlier writes. One that exceeds its time
//! or memory is aborted, and changes nothing. The interpreter is Luau; `docs/decisions/redis.md`
//! says why.
//!
//! ```text
//! script        the text of a script, and its bytecode
//! library       libraries of functions, as scripts
//! compiler      adapts Lua 5.1 to Luau, and bounds the work of its compiler
//! cache         the scripts that this process knows by their hashes
//! interpreter   runs one script, and the commands that it calls
//! remote        runs one as a coroutine or on a thread, for a cross-shard transaction
//! node          what a script can learn about the process that runs it
//! vm            Luau VMs, which are reused
//! sandbox.lua   the globals of scripts
//! limits        time and memory
//! convert       replies as values of Lua, and back
//! json, msgpack, bits, structs   Redis's libraries
//! ```

mod bits;
mod cache;
mod compiler;
mod convert;
mod interpreter;
mod json;
mod library;
mod limits;
mod msgpack;
mod node;
mod remote;
mod script;
mod structs;
#[cfg(test)]
mod tests;
mod vm;

pub use self::cache::{Origin, ScriptCache, find};
pub use self::interpreter::{ScriptContext, run};
pub use self::library::{Library, LibraryFunction};
pub use self::limits::{
    MEMORY_MAX, RunningFunction, SMALL_MEMORY_MAX, is_running, kill, out_of_memory,
    running_function,
};
pub use self::node::{ScriptHost, register};
pub use self::remote::{AsyncScript, ScriptEvent};
pub use self::script::{Script, no_script, parse_sha, sha1};

/// The Redis version whose commands the server has.
pub const REDIS_VERSION: &str = "8.4.0";
/// The same, with one byte for each number.
const REDIS_VERSION_NUM: u32 = 0x0008_0400;
