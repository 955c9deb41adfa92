//! `SCRIPT`, and the scripts that the cluster stores.
//!
//! `SCRIPT LOAD` writes the text to a key that belongs to no database. So every node finds it, also
//! after a restart or an eviction from its cache. A hash always names the same text, so a cached
//! copy is never wrong. A node rereads the key now and then only to notice `SCRIPT FLUSH`.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::api::Kv;
use crate::resp::command::Call;
use crate::resp::fault::Fault;
use crate::resp::names;
use crate::resp::reply::Reply;
use crate::resp::scripts::{self, CACHE, Cache, Origin, Script};
use crate::resp::session::Session;
use crate::resp::values::{data, value_of};
use crate::types::command::ClientWrite;
use crate::types::consistency::Consistency;
use crate::types::deadline::Deadline;
use crate::types::effect::Effect;
use crate::types::host;
use crate::types::kv::{KvReply, KvRequest};
use crate::types::write::{KeyWrite, Lifetime, Write};
use crate::users::Right;

/// How long a node uses its copy of a stored script before it checks that the script still exists.
const RECHECK_AFTER: Duration = Duration::from_secs(1);
/// The timeout of that check. After it, the node goes on using its copy.
const RECHECK_TIMEOUT: Duration = Duration::from_millis(100);

/// The most memory that users without any right to write can fill with scripts, in bytes.
const READERS_BYTES_MAX: i64 = 16 * 1024 * 1024;
/// What a stored script takes besides its text, in bytes.
const SCRIPT_OVERHEAD_BYTES: usize = 512;

impl<K: Kv> Session<K> {
    /// `SCRIPT LOAD | EXISTS | FLUSH | KILL | SHOW`
    pub(super) async fn script(&self, call: &Call<'_>) -> Result<Reply, Fault> {
        let subcommand = call.word(1)?.to_ascii_lowercase();
        match (&subcommand[..], &call.words[2..]) {
            (b"load", [text]) => self.load_script(text).await,
            (b"exists", hashes @ [_, ..]) => {
                let mut replies = Vec::new();
                for sha in hashes {
                    replies.push(Reply::Integer(self.find_script(sha).await?.is_some().into()));
                }
                Ok(Reply::Array(replies))
            }
            (b"show", [sha]) => {
                let script = self.find_script(sha).await?.ok_or_else(scripts::no_script)?;
                Ok(Reply::Bulk(script.text.clone()))
            }
            (b"flush", [_]) if !call.is(2, "sync") && !call.is(2, "async") => {
                Err(Fault::error("SCRIPT FLUSH only support SYNC|ASYNC option"))
            }
            (b"flush", [] | [_]) => {
                self.runner().caller.check_admin()?;
                let delete = ClientWrite::delete(names::scripts());
                self.server.kv.write_all(delete, self.deadline).await?;
                *CACHE.lock() = Cache::default();
                Ok(Reply::OK)
            }
            (b"kill", []) => {
                self.runner().caller.check_admin()?;
                if !scripts::is_running() {
                    return Err(Fault::Refused(
                        "NOTBUSY No scripts in execution right now.".into(),
                    ));
                }
                scripts::kill();
                Ok(Reply::OK)
            }
            _ => {
                let name = subcommand[..subcommand.len().min(128)].escape_ascii();
                let text = "unknown subcommand or wrong number of arguments for";
                Err(Fault::error(format!("{text} '{name}'")))
            }
        }
    }

    /// If the command is `EVALSHA`, puts its stored script into the cache.
    pub(super) async fn fetch_script(&self, words: &[Bytes]) -> Result<(), Fault> {
        let [name, sha, ..] = words else { return Ok(()) };
        let is_evalsha = name.get(..7).is_some_and(|name| name.eq_ignore_ascii_case(b"evalsha"));
        if is_evalsha && self.is_known() {
            Box::pin(self.find_script(sha)).await?;
        }
        Ok(())
    }

    /// The script with a hash, from the cache or from the cluster.
    async fn find_script(&self, sha: &[u8]) -> Result<Option<Arc<Script>>, Fault> {
        let Some(sha) = scripts::parse_sha(sha) else { return Ok(None) };
        let cached = CACHE.lock().find(&sha);
        match cached {
            None => {
                let stored = self.stored_script(&sha, self.deadline).await?;
                let cache = |script: &_| CACHE.lock().add(script, Origin::Cluster(host::now()));
                Ok(stored.inspect(cache))
            }
            Some((script, Origin::Cluster(checked))) if host::now() > checked + RECHECK_AFTER => {
                // Other clients need not check, too.
                CACHE.lock().add(&script, Origin::Cluster(host::now()));
                if let Ok(None) = self.stored_script(&sha, Deadline::after(RECHECK_TIMEOUT)).await {
                    CACHE.lock().remove(&sha);
                    return Ok(None);
                }
                Ok(Some(script))
            }
            Some((script, _)) => Ok(Some(script)),
        }
    }

    async fn stored_script(&self, sha: &str, by: Deadline) -> Result<Option<Arc<Script>>, Fault> {
        let request = KvRequest::get(names::script(sha)?, Consistency::Linearizable);
        let KvReply::Read(read) = self.server.kv.call(&request, by).await? else { return Ok(None) };
        // An HTTP client with rights on all keys may have written anything there.
        let script = data(read.item.as_ref()).and_then(|text| Script::new(&text));
        Ok(script.ok().filter(|script| read.item.is_some() && script.sha == sha).map(Arc::new))
    }

    async fn load_script(&self, text: &[u8]) -> Result<Reply, Fault> {
        let script = Arc::new(Script::new(text)?);
        scripts::in_turn(self.deadline, |_| script.bytecode().map(drop)).await??;
        let origin = match self.store_script(&script).await {
            Ok(origin) => origin,
            // Workers need their scripts to empty a full server.
            Err(fault) if fault.is_full() => Origin::Client,
            Err(fault) => return Err(fault),
        };
        CACHE.lock().add(&script, origin);
        Ok(Reply::bulk(script.sha.clone()))
    }

    /// Stores a script, unless its user may only read and such users have exhausted their quota.
    async fn store_script(&self, script: &Script) -> Result<Origin, Fault> {
        if self.stored_script(&script.sha, self.deadline).await?.is_none() {
            let grants = self.user().map(|user| &user.grants);
            if grants.is_some_and(|grants| grants.iter().all(|grant| grant.right == Right::Read)) {
                let by = i64::try_from(script.text.len() + SCRIPT_OVERHEAD_BYTES).unwrap_or(0);
                let used =
                    self.write_script_key("readers", Write::Add { by, ttl_ms: None }).await?;
                if used.is_none_or(|used| used > READERS_BYTES_MAX) {
                    return Ok(Origin::Client);
                }
            }
            let (value, lifetime) = (value_of(script.text.clone()), Lifetime::Forever);
            self.write_script_key(&script.sha, Write::Put { value, lifetime }).await?;
        }
        Ok(Origin::Cluster(host::now()))
    }

    /// Returns the new value if the key is a counter.
    async fn write_script_key(&self, name: &str, write: Write) -> Result<Option<i64>, Fault> {
        let request = KeyWrite { key: names::script(name)?, condition: None, write }.into();
        Ok(match self.server.kv.call(&request, self.deadline).await? {
            KvReply::Written { effect: Effect::Written(written), .. } => written.value,
            _ => None,
        })
    }
}
