//! An LRU cache of scripts, by hash.
//!
//! Those of `SCRIPT LOAD` are also stored in the cluster, where every node finds them again; see
//! `src/resp/commands/scripts.rs`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use keyspace::redis::error::{Abort, CommandError};
use lru::LruCache;
use parking_lot::Mutex;
use sagedb_protocol::redis::Invocation;
use sagedb_types::host::ProcessLocal;

use crate::script::Script;

/// The most scripts in the cache, and the most bytes of their texts.
const SCRIPTS_MAX: usize = 1000;
const SCRIPT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The scripts that this process has executed. A node's clients know others; see [`Origin`].
static EXECUTED: ProcessLocal<Mutex<ScriptCache>> = ProcessLocal::new(Mutex::default);

/// The script that a call names.
///
/// # Errors
/// [`Abort::UnknownScript`] if the call lacks the text, and this process has not executed it
/// lately.
pub fn find(call: &Invocation) -> Result<Arc<Script>, CommandError> {
    let sha = call.args.get(1).and_then(|sha| std::str::from_utf8(sha).ok()).unwrap_or_default();
    if let Some((script, _)) = EXECUTED.get().lock().find(sha) {
        return Ok(script);
    }

    let script = Arc::new(Script::new(call.script.as_ref().ok_or(Abort::UnknownScript)?)?);
    EXECUTED.get().lock().add(&script, Origin::Client);
    Ok(script)
}

/// Compiled scripts by their SHA-1. The least recently used ones are evicted.
pub struct ScriptCache {
    entries: LruCache<String, (Arc<Script>, Origin)>,
    /// The same scripts by their texts. For `EVAL`, that is much cheaper than computing a SHA-1.
    by_text: HashMap<Bytes, Arc<Script>>,
    bytes: usize,
}

impl Default for ScriptCache {
    fn default() -> Self {
        Self { entries: LruCache::unbounded(), by_text: HashMap::new(), bytes: 0 }
    }
}

/// Where a cached script is from.
#[derive(Clone, Copy, Debug)]
pub enum Origin {
    /// A client has sent it to this process.
    Client,
    /// The cluster stored it at this time.
    Cluster(Instant),
}

impl ScriptCache {
    /// Adds a script, or changes its origin.
    pub fn add(&mut self, script: &Arc<Script>, origin: Origin) {
        if let Some((old, _)) = self.entries.put(script.sha.clone(), (Arc::clone(script), origin)) {
            self.forget(&old);
        }
        self.bytes += script.text.len();
        self.by_text.insert(script.text.clone(), Arc::clone(script));

        while (self.entries.len() > SCRIPTS_MAX || self.bytes > SCRIPT_BYTES_MAX)
            && let Some((_, (oldest, _))) = self.entries.pop_lru()
        {
            self.forget(&oldest);
        }
    }

    /// The script with a hash, in lower case.
    pub fn find(&mut self, sha: &str) -> Option<(Arc<Script>, Origin)> {
        self.entries.get(sha).cloned()
    }

    /// The script with this text.
    pub fn find_by_text(&mut self, text: &[u8]) -> Option<Arc<Script>> {
        let script = self.by_text.get(text)?;
        self.entries.promote(&script.sha);
        Some(Arc::clone(script))
    }

    /// Forgets a script, if it is cached.
    pub fn remove(&mut self, sha: &str) {
        if let Some((script, _)) = self.entries.pop(sha) {
            self.forget(&script);
        }
    }

    fn forget(&mut self, removed: &Script) {
        self.bytes -= removed.text.len();
        self.by_text.remove(&removed.text);
    }

    /// The number of cached scripts.
    pub fn count(&self) -> usize {
        self.entries.len()
    }
}
