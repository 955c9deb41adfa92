//! An LRU cache of scripts, by hash.
//!
//! Those of `SCRIPT LOAD` are also stored in the cluster, where every node finds them again; see
//! `resp/session/scripts.rs`.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use keyspace::redis::error::{Abort, CommandError};
use parking_lot::Mutex;

use crate::protocol::redis::Invocation;
use crate::scripts::script::Script;
use crate::types::host::ProcessLocal;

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
pub(crate) fn find(call: &Invocation) -> Result<Arc<Script>, CommandError> {
    let sha = call.args.get(1).and_then(|sha| std::str::from_utf8(sha).ok()).unwrap_or_default();
    if let Some((script, _)) = EXECUTED.get().lock().find(sha) {
        return Ok(script);
    }
    let script = Arc::new(Script::new(call.script.as_ref().ok_or(Abort::UnknownScript)?)?);
    EXECUTED.get().lock().add(&script, Origin::Client);
    Ok(script)
}

#[derive(Default)]
pub(crate) struct ScriptCache {
    entries: HashMap<String, CachedScript>,
    bytes: usize,
    uses: u64,
}

struct CachedScript {
    script: Arc<Script>,
    origin: Origin,
    /// [`ScriptCache::uses`] at its last use.
    used: u64,
}

/// Where a cached script is from.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Origin {
    /// A client has sent it to this process.
    Client,
    /// The cluster stored it at this time.
    Cluster(Instant),
}

impl ScriptCache {
    /// Adds a script, or changes its origin.
    pub(crate) fn add(&mut self, script: &Arc<Script>, origin: Origin) {
        self.uses += 1;
        if let Some(entry) = self.entries.get_mut(&script.sha) {
            (entry.origin, entry.used) = (origin, self.uses);
            return;
        }
        let bytes = script.text.len();
        while self.entries.len() >= SCRIPTS_MAX || self.bytes + bytes > SCRIPT_BYTES_MAX {
            let oldest = self.entries.values().min_by_key(|entry| entry.used);
            let Some(oldest) = oldest.map(|entry| Arc::clone(&entry.script)) else { break };
            self.remove(&oldest.sha);
        }
        self.bytes += bytes;
        let entry = CachedScript { script: Arc::clone(script), origin, used: self.uses };
        self.entries.insert(script.sha.clone(), entry);
    }

    /// The script with a hash, in lower case.
    pub(crate) fn find(&mut self, sha: &str) -> Option<(Arc<Script>, Origin)> {
        self.uses += 1;
        let entry = self.entries.get_mut(sha)?;
        entry.used = self.uses;
        Some((Arc::clone(&entry.script), entry.origin))
    }

    pub(crate) fn remove(&mut self, sha: &str) {
        self.bytes -= self.entries.remove(sha).map_or(0, |entry| entry.script.text.len());
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }
}
