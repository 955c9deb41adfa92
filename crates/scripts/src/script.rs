//! The text of a script, its flags and its bytecode.

use std::sync::OnceLock;
use std::time::Instant;

use bytes::Bytes;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use sagedb_types::ring::hash::hex;
use tokio::sync::Mutex;

use crate::compiler::compile;
use keyspace::redis::error::CommandError;

/// The end of each script that wraps a library of functions.
pub(super) const LIBRARY_END: &[u8] = include_bytes!("library.lua");

/// The flags in a script's shebang line.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Flags {
    pub(super) no_writes: bool,
    pub(super) allow_oom: bool,
}

impl Flags {
    fn parse(text: &[u8]) -> Result<Self, CommandError> {
        let mut declared = Self::default();
        if !text.starts_with(b"#!") {
            return Ok(declared);
        }

        let end = text.iter().position(|byte| *byte == b'\n');
        let end = end.ok_or_else(|| CommandError::error("Invalid script shebang"))?;
        let line = String::from_utf8_lossy(&text[2..end]);
        let mut tokens = line.split_ascii_whitespace();
        let engine = tokens.next().unwrap_or_default();
        if engine != "lua" {
            let text = format!("Unexpected engine in script shebang: {engine}");
            return Err(CommandError::error(text));
        }

        for word in tokens {
            let flags = word.strip_prefix("flags=").ok_or_else(|| {
                CommandError::error(format!("Unknown lua shebang option: {word}"))
            })?;
            for flag in flags.split(',').filter(|flag| !flag.is_empty()) {
                match flag {
                    "no-writes" => declared.no_writes = true,
                    "allow-oom" => declared.allow_oom = true,
                    // The last one is Upstash's, and only a hint for its own locks.
                    "allow-stale"
                    | "no-cluster"
                    | "allow-cross-slot-keys"
                    | "allow-key-locking" => {}
                    _ => {
                        let text = format!("Unexpected flag in script shebang: {flag}");
                        return Err(CommandError::error(text));
                    }
                }
            }
        }
        Ok(declared)
    }
}

/// A script that is compiled, and ready for any VM.
#[derive(Debug)]
pub struct Script {
    /// The source code.
    pub text: Bytes,
    /// The hash of the text, by which clients call the script.
    pub sha: String,
    /// When the last `SCRIPT LOAD` began, and whether it left the script stored in the cluster. The
    /// lock lets concurrent loads share one write.
    pub last_load: Mutex<Option<(Instant, bool)>>,
    pub(super) flags: Flags,
    /// Whether it wraps a library of functions.
    pub(super) is_library: bool,
    /// The bytecode, or the syntax error.
    compiled: OnceLock<Result<Vec<u8>, String>>,
}

impl Script {
    /// Reads the first line, if it is one such as `#!lua flags=no-writes`.
    pub fn new(text: &[u8]) -> Result<Self, CommandError> {
        let sha = sha1(text);
        let flags = Flags::parse(text)?;
        // A slice of a connection's buffer would keep all of the buffer in the cache.
        let text = Bytes::copy_from_slice(text);
        let is_library = text.ends_with(LIBRARY_END);
        Ok(Self {
            text,
            sha,
            last_load: Mutex::default(),
            flags,
            is_library,
            compiled: OnceLock::new(),
        })
    }

    /// Whether the first line of a text has the flag `no-writes`.
    pub fn declares_no_writes(text: &[u8]) -> bool {
        Flags::parse(text).is_ok_and(|flags| flags.no_writes)
    }

    /// Compiles the script, the first time. That blocks the thread.
    ///
    /// # Errors
    /// If it has a syntax error, or is too long.
    pub fn bytecode(&self) -> Result<&[u8], CommandError> {
        self.compiled.get_or_init(|| compile(self.code())).as_deref().map_err(|why| {
            CommandError::error(format!("Error compiling script (new function): user_script:{why}"))
        })
    }

    /// Whether [`Script::bytecode`] returns at once.
    pub fn is_compiled(&self) -> bool {
        self.compiled.get().is_some()
    }

    /// The text without its first line, if that is not Lua. The lines keep their numbers.
    fn code(&self) -> &[u8] {
        if !self.text.starts_with(b"#!") {
            return &self.text;
        }
        let start = self.text.iter().position(|byte| *byte == b'\n');
        &self.text[start.unwrap_or(0)..]
    }
}

/// The hash by which clients call a script.
pub fn sha1(data: &[u8]) -> String {
    hex(digest(&SHA1_FOR_LEGACY_USE_ONLY, data).as_ref())
}

/// The hash that a client has sent, in lower case; `None` if it is no SHA-1.
pub fn parse_sha(text: &[u8]) -> Option<String> {
    let is_sha = text.len() == 40 && text.iter().all(u8::is_ascii_hexdigit);
    is_sha.then(|| String::from_utf8_lossy(text).to_ascii_lowercase())
}

/// The error for a hash that names no script.
pub fn no_script() -> CommandError {
    CommandError::Refused("NOSCRIPT No matching script. Please use EVAL.".into())
}
