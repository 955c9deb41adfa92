//! `SCRIPT`, and the scripts that the cluster stores.
//!
//! `SCRIPT LOAD` writes the text to a key that belongs to no database. So every node finds it, also
//! after a restart or an eviction from its cache. A hash always names the same text, so a cached
//! copy is never wrong. A node rereads the key now and then only to notice `SCRIPT FLUSH`.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keyspace::command::Command;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use keyspace::redis::reply::Reply;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::Get;
use sagedb_protocol::peer::clients::ClientsRequest;
use sagedb_protocol::redis::{Argv, Invocation};
use sagedb_rpc::within;
use sagedb_scripts::{Origin, Script, ScriptCache};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::write::{KeyWrite, KeyWritten, Lifetime, Write};
use sagedb_types::timeouts::distance;
use sagedb_types::value::Value;
use sagedb_users::User;
use tokio::sync::Semaphore;
use tokio::time::timeout_at;

use crate::backend::Kv;
use crate::resp::call::LocalCall;
use crate::resp::commands::Client;
use crate::store::threads::on_thread;

/// The length of a hash.
const SHA_BYTES: usize = 40;
/// How long a node uses its copy of a stored script before it checks that the script still exists.
const RECHECK_AFTER: Duration = Duration::from_secs(1);
/// The timeout of that check. After it, the node goes on using its copy.
const RECHECK_TIMEOUT: Duration = Duration::from_millis(100);

/// The most memory that users without any right to write can fill with scripts, in bytes.
const READERS_BYTES_MAX: i64 = 16 * 1024 * 1024;
/// The memory charged for a stored script besides its text, in bytes.
const SCRIPT_OVERHEAD_BYTES: usize = 512;

impl Client {
    /// `SCRIPT LOAD | EXISTS | FLUSH | KILL | SHOW`
    pub(super) async fn script(&self, call: &LocalCall<'_>) -> Result<Reply, CommandError> {
        let subcommand = call.arg(1)?.to_ascii_lowercase();
        match (&subcommand[..], &call.args[2..]) {
            (b"load", [text]) => self.load_script(text).await,
            (b"exists", hashes @ [_, ..]) => {
                let mut replies = Vec::new();
                for sha in hashes {
                    replies.push(Reply::Integer(self.find_script(sha).await?.is_some().into()));
                }
                Ok(Reply::Array(replies))
            }
            (b"show", [sha]) => {
                let script = self.find_script(sha).await?.ok_or_else(sagedb_scripts::no_script)?;
                Ok(Reply::Bulk(script.text.clone()))
            }
            (b"flush", [_]) if !call.is(2, "sync") && !call.is(2, "async") => {
                Err(CommandError::error("SCRIPT FLUSH only support SYNC|ASYNC option"))
            }
            (b"flush", [] | [_]) => {
                let delete = ClientWrite::delete(names::scripts());
                self.server.kv.write_all(delete, self.deadline).await?;
                *self.server.node.scripts.lock() = ScriptCache::default();
                self.ask_others(ClientsRequest::FlushScripts).await?;
                Ok(Reply::OK)
            }
            (b"kill", []) => self.kill_scripts().await,
            (b"debug", _) => Err(call.unknown_subcommand()),
            _ => {
                let name = subcommand[..subcommand.len().min(128)].escape_ascii();
                let text = "unknown subcommand or wrong number of arguments for";
                Err(CommandError::error(format!("{text} '{name}'")))
            }
        }
    }

    /// `SCRIPT KILL`. A script runs at its leader, which may be on any node.
    pub(super) async fn kill_scripts(&self) -> Result<Reply, CommandError> {
        let was_running = sagedb_scripts::is_running();
        if was_running {
            sagedb_scripts::kill();
        }

        let elsewhere = self.ask_others(ClientsRequest::KillScripts).await?.affected();
        if !was_running && elsewhere == 0 {
            return Err(CommandError::Refused("NOTBUSY No scripts in execution right now.".into()));
        }
        Ok(Reply::OK)
    }

    /// The call of a script as leaders get it: with its hash as the first argument, and its text.
    pub(in crate::resp) async fn script_call(
        &self,
        command: &Command,
        args: &Argv,
    ) -> Result<Invocation, CommandError> {
        if command.name.starts_with("fcall") {
            return self.function_call(command, args).await;
        }

        let mut call = Invocation::new(self.context.database, args.clone());
        let has_hash = command.name.starts_with("evalsha");
        if has_hash && args[1].len() != SHA_BYTES {
            return Err(sagedb_scripts::no_script());
        }
        call.script_arguments()?;

        let script = if has_hash {
            self.find_script(&args[1]).await?.ok_or_else(sagedb_scripts::no_script)?
        } else {
            let known = self.server.node.scripts.lock().find_by_text(&args[1]);
            match known {
                Some(script) => script,
                None => self.compile(&args[1]).await?,
            }
        };

        if args[1] != script.sha {
            let mut args = args.to_vec();
            args[1] = Bytes::copy_from_slice(script.sha.as_bytes());
            call.args = args.into();
        }
        Ok(Invocation { script: Some(script.text.clone()), ..call })
    }

    /// Checks the syntax of a script, and caches it. A cached script is not compiled again.
    pub(in crate::resp) async fn compile(&self, text: &[u8]) -> Result<Arc<Script>, CommandError> {
        static COMPILING: Semaphore = Semaphore::const_new(1);
        if let Some(script) = self.reuse_compiled(text) {
            return Ok(script);
        }

        let busy = |_| Error::unavailable("too many scripts are being compiled");
        // Simulations share this process, and must not depend on each other.
        let permits = u32::from(!host::is_simulated());
        let permit =
            timeout_at(self.deadline.hard().instant().into(), COMPILING.acquire_many(permits));
        let _permit = permit.await.map_err(busy)?;

        // Another client may have compiled the same text meanwhile.
        if let Some(script) = self.reuse_compiled(text) {
            return Ok(script);
        }

        let script = Arc::new(Script::new(text)?);
        let compiled = on_thread(move || script.bytecode().map(drop).map(|()| script)).await;
        let script = compiled.map_err(CommandError::error)??;
        self.server.node.scripts.lock().add(&script, Origin::Client);
        Ok(script)
    }

    /// Caches a script as one that a client has sent, if the cache has its bytecode.
    fn reuse_compiled(&self, text: &[u8]) -> Option<Arc<Script>> {
        let mut scripts = self.server.node.scripts.lock();
        let script = scripts.find_by_text(text).filter(|script| script.is_compiled())?;
        scripts.add(&script, Origin::Client);
        Some(script)
    }

    /// The script with a hash, from this node's script cache or from the cluster.
    async fn find_script(&self, sha: &[u8]) -> Result<Option<Arc<Script>>, CommandError> {
        let Some(sha) = sagedb_scripts::parse_sha(sha) else { return Ok(None) };
        let cached = self.server.node.scripts.lock().find(&sha);
        match cached {
            None => {
                let stored = self.stored_script(&sha, self.deadline).await?;
                if let Some(script) = &stored {
                    self.server.node.scripts.lock().add(script, Origin::Cluster(host::now()));
                }
                Ok(stored)
            }
            Some((script, Origin::Cluster(checked))) if host::now() > checked + RECHECK_AFTER => {
                // Renew the entry first, so that other clients don't check at the same time.
                self.server.node.scripts.lock().add(&script, Origin::Cluster(host::now()));

                // Only a successful read shows that the script was flushed.
                let deadline = Deadline::after(distance::timeout(RECHECK_TIMEOUT));
                if let Ok(None) = self.stored_script(&sha, deadline).await {
                    self.server.node.scripts.lock().remove(&sha);
                    return Ok(None);
                }
                Ok(Some(script))
            }
            Some((script, _)) => Ok(Some(script)),
        }
    }

    async fn stored_script(&self, sha: &str, by: Deadline) -> Result<Option<Arc<Script>>, Error> {
        let request = Get::new(names::script(sha), Consistency::Linearizable);
        let read = self.server.kv.get(&request, by).await?;
        // Check the hash: an HTTP client with rights on all keys may have overwritten the script.
        let script = read.item.and_then(|item| Script::new(&item.value.data.bytes()).ok());
        Ok(script.filter(|script| script.sha == sha).map(Arc::new))
    }

    async fn load_script(&self, text: &[u8]) -> Result<Reply, CommandError> {
        let script = self.compile(text).await?;
        let origin = match self.store_script_once(&script).await {
            Ok(origin) => origin,
            // Workers need their scripts to drain a server that is out of memory.
            Err(Error::NoCapacity(_) | Error::TooFewVoters { .. }) => Origin::Client,
            Err(error) => return Err(error.into()),
        };

        self.server.node.scripts.lock().add(&script, origin);
        Ok(Reply::bulk(script.sha.clone()))
    }

    /// Stores a script, unless another client does so during this call.
    async fn store_script_once(&self, script: &Script) -> Result<Origin, Error> {
        let called = host::now();
        let late = |_| Error::unavailable("the script could not be stored in time");
        let mut last_load =
            within(self.deadline.hard(), pin!(script.last_load.lock())).await.map_err(late)?;
        if let Some((at, is_stored)) = last_load.filter(|(at, _)| *at > called) {
            // A refusal may not apply to this user. The waiting clients find that out in parallel.
            drop(last_load);
            return if is_stored {
                Ok(Origin::Cluster(at))
            } else {
                self.store_script(script).await
            };
        }

        let begun = host::now();
        let result = self.store_script(script).await;
        if let Ok(_) | Err(Error::NoCapacity(_)) = result {
            *last_load = Some((begun, matches!(result, Ok(Origin::Cluster(_)))));
        }
        result
    }

    /// Stores a script, unless its user may only read and such users have exhausted their quota.
    async fn store_script(&self, script: &Script) -> Result<Origin, Error> {
        if self.stored_script(&script.sha, self.deadline).await?.is_some() {
            return Ok(Origin::Cluster(host::now()));
        }

        // Beyond the quota, the script stays only in this node's cache.
        if self.user().is_some_and(User::only_reads) {
            let by = i64::try_from(script.text.len() + SCRIPT_OVERHEAD_BYTES).unwrap_or(0);
            let used = self.write_script_key("readers", Write::Add { by, ttl_ms: None }).await?;
            if used.is_none_or(|used| used > READERS_BYTES_MAX) {
                return Ok(Origin::Client);
            }
        }

        let value = Value::string(script.text.clone());
        let lifetime = Lifetime::Forever;
        self.write_script_key(&script.sha, Write::Put { value, lifetime }).await?;
        Ok(Origin::Cluster(host::now()))
    }

    /// Writes a key among the stored scripts. Returns the new value if the key is a counter.
    async fn write_script_key(&self, name: &str, write: Write) -> Result<Option<i64>, Error> {
        let request = KeyWrite { key: names::script(name), condition: None, write }.into();
        Ok(self.server.kv.write(&request, self.deadline).await?.typed::<KeyWritten>()?.output.value)
    }
}
