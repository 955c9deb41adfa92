//! The cluster's function libraries. They are stored in one key, so each change is atomic and
//! backups include them.
//!
//! A node caches them under a [`LEASE`] that starts when it begins to read the key. A change that
//! replaces or removes a library replies only after that time, so no later call finds the old code.
//! Any other change may build on such a change of another client, and then waits for it, too. A
//! lease needs a clock, so without `--lease-reads`, each batch of calls also confirms the cache.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::rdb;
use keyspace::redis::error::CommandError;
use keyspace::redis::names;
use sagedb_protocol::kv::Get;
use sagedb_rpc::within;
use sagedb_scripts::{Library, LibraryFunction};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::host;
use sagedb_types::item::Version;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::txn::{Compare, Predicate, Txn, TxnOutcome};
use sagedb_types::kv::write::{Condition, KeyWrite};
use sagedb_types::value::Value;
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::backend::Kv;
use crate::coordinator::Coordinator;
use crate::store::threads::on_thread;

const LEASE: Duration = Duration::from_millis(50);
/// The most code of all libraries together, in bytes.
const CODE_BYTES_MAX: usize = 4 * 1024 * 1024;

/// One version of all libraries.
#[derive(Clone, Default)]
pub(super) struct Catalog {
    /// By their names. No two have a function with the same name.
    pub(super) libraries: BTreeMap<String, Arc<Library>>,
    /// Stored code that this version can't load. Another version may, so only a flush deletes it.
    invalid: Vec<Bytes>,
}

/// A node's cached copy of the libraries.
#[derive(Default)]
pub(super) struct Libraries {
    cached: Mutex<Cached>,
    /// When this node's last write of the key ended. The lock serializes its updates: otherwise,
    /// each write would make all other updates start again.
    written_at: Mutex<Option<Instant>>,
}

#[derive(Clone, Default)]
struct Cached {
    catalog: Arc<Catalog>,
    /// `None` if the key doesn't exist.
    version: Option<Version>,
    /// When the last read of the key began.
    read_at: Option<Instant>,
    /// All leases on code that this version lacks began before this time.
    replaced_at: Option<Instant>,
}

impl Catalog {
    /// Finds a function by its case-insensitive name, with its library.
    pub(super) fn find(&self, name: &[u8]) -> Option<(&Library, &LibraryFunction)> {
        let name = str::from_utf8(name).ok()?.to_ascii_lowercase();
        for library in self.libraries.values() {
            if let Some(function) = library.functions.get(&name) {
                return Some((&**library, function));
            }
        }
        None
    }

    /// Whether the catalog has a library with the same name and code.
    pub(super) fn has(&self, library: &Library) -> bool {
        self.libraries.get(&library.name).is_some_and(|own| own.code == library.code)
    }

    /// Whether the catalog has all libraries of an older one.
    fn extends(&self, old: &Self) -> bool {
        old.libraries.values().all(|library| self.has(library))
    }

    pub(super) fn add(
        &mut self,
        library: &Arc<Library>,
        replaces: bool,
    ) -> Result<(), CommandError> {
        if self.libraries.remove(&library.name).is_some() && !replaces {
            return Err(CommandError::error(format!("Library '{}' already exists", library.name)));
        }
        for name in library.functions.keys() {
            if let Some((_, taken)) = self.find(name.as_bytes()) {
                return Err(CommandError::error(format!("Function {} already exists", taken.name)));
            }
        }

        self.libraries.insert(library.name.clone(), Arc::clone(library));
        Ok(())
    }

    /// The payload of `FUNCTION DUMP`.
    pub(super) fn dump(&self) -> Bytes {
        rdb::dump_libraries(self.libraries.values().map(|library| &library.code[..])).into()
    }

    /// The code that the cluster stores.
    fn codes(&self) -> Vec<&[u8]> {
        let codes = self.libraries.values().map(|library| &library.code).chain(&self.invalid);
        codes.map(|code| &code[..]).collect()
    }

    /// Loads libraries, except for those that this catalog or another client has already.
    pub(super) async fn load(&self, codes: Vec<Bytes>) -> Result<Vec<Arc<Library>>, CommandError> {
        /// The libraries in use in this process. The lock admits one load at a time.
        static LOADED: Mutex<Vec<Weak<Library>>> = Mutex::const_new(Vec::new());
        check_size(codes.iter().map(Bytes::len).sum())?;

        let mut libraries = Vec::new();
        for code in codes {
            if let Some(known) = self.libraries.values().find(|known| known.code == code) {
                libraries.push(Arc::clone(known));
                continue;
            }

            let mut in_use = LOADED.lock().await;
            in_use.retain(|library| library.strong_count() > 0);
            if let Some(known) =
                in_use.iter().filter_map(Weak::upgrade).find(|known| known.code == code)
            {
                libraries.push(known);
                continue;
            }

            // A slice of a connection's buffer would keep all of the buffer in the catalog.
            let code = Bytes::copy_from_slice(&code);
            let loaded = on_thread(|| Library::load(code)).await.map_err(CommandError::error)?;
            let library = Arc::new(loaded?);
            in_use.push(Arc::downgrade(&library));
            libraries.push(library);
        }
        Ok(libraries)
    }
}

impl Libraries {
    /// The libraries, from a read whose lease lasts, and that began after any `since`.
    pub(super) async fn current(
        &self,
        kv: &Coordinator,
        since: Option<Instant>,
        deadline: Deadline,
    ) -> Result<Arc<Catalog>, CommandError> {
        Ok(self.read(kv, since, deadline).await?.catalog)
    }

    /// Updates the libraries with compare-and-set. `change` is called again after a conflict.
    pub(super) async fn update(
        &self,
        kv: &Coordinator,
        deadline: Deadline,
        change: impl Fn(&mut Catalog) -> Result<(), CommandError>,
    ) -> Result<(), CommandError> {
        let called = host::now();
        let busy = |_| Error::unavailable("other changes of the functions came first");
        let mut written_at =
            within(deadline.hard(), pin!(self.written_at.lock())).await.map_err(busy)?;

        let (result, replaced_at) = loop {
            let since = written_at.map_or(called, |at| at.max(called));
            let Cached { catalog: old, version, replaced_at, .. } =
                self.read(kv, Some(since), deadline).await?;
            let mut new = Catalog::clone(&old);
            if let Err(error) = change(&mut new) {
                break (Err(error), replaced_at);
            }

            let codes = new.codes();
            check_size(codes.iter().map(|code| code.len()).sum())?;

            // Another client has made the same change, perhaps a moment ago.
            let is_stored = if codes.is_empty() { version.is_none() } else { codes == old.codes() };
            if is_stored {
                break (Ok(()), replaced_at);
            }

            let key = names::functions();
            let write = if codes.is_empty() {
                KeyWrite::delete(key)
            } else {
                KeyWrite::put(key, Value::bytes(rdb::dump_libraries(codes)))
            };
            let condition = match version {
                Some(version) => Some(Condition::Version(vec![version])),
                None => Some(Condition::Absent),
            };
            let written = kv.write(&KeyWrite { condition, ..write }.into(), deadline).await;
            *written_at = Some(host::now());
            match written {
                Err(Error::Declined { why: Decline::VersionMismatch { .. }, .. }) => continue,
                written => written?,
            };

            break (Ok(()), if new.extends(&old) { replaced_at } else { *written_at });
        };
        drop(written_at);

        // Nodes may call replaced or removed code until their leases end. The margin allows for
        // clock drift.
        if let Some(at) = replaced_at
            && let Some(left) = (at + LEASE + LEASE / 10).checked_duration_since(host::now())
        {
            sleep(left).await;
        }
        result
    }

    /// Returns the cached copy, and first refreshes it if it is too old; see
    /// [`Libraries::current`].
    async fn read(
        &self,
        kv: &Coordinator,
        since: Option<Instant>,
        deadline: Deadline,
    ) -> Result<Cached, CommandError> {
        let called = host::now();
        let busy = |_| Error::unavailable("the functions could not be read in time");
        let mut cached = within(deadline.hard(), pin!(self.cached.lock())).await.map_err(busy)?;

        if cached.read_at.is_some_and(|at| called < at + LEASE && Some(at) > since) {
            return Ok(cached.clone());
        }

        // The lease starts before the read, because the key may change while the reply is on its
        // way.
        let read_at = host::now();
        if let Some(version) = cached.version
            && has_version(kv, version, deadline).await?
        {
            cached.read_at = Some(read_at);
            return Ok(cached.clone());
        }

        let read =
            kv.get(&Get::new(names::functions(), Consistency::Linearizable), deadline).await?;
        let version = read.item.as_ref().map(|item| item.version);

        if version != cached.version {
            // Validate the stored value: an HTTP client with rights on all keys may have
            // overwritten it.
            let codes =
                read.item.and_then(|item| rdb::restore_libraries(&item.value.data.bytes()).ok());
            let mut catalog = Catalog::default();
            for code in codes.unwrap_or_default() {
                let loaded = cached.catalog.load(vec![code.clone()]).await;
                let replaces = false;
                match loaded.and_then(|libraries| catalog.add(&libraries[0], replaces)) {
                    Ok(()) => {}
                    // A timeout doesn't prove that the code is invalid.
                    Err(error) if error == Library::timeout() => return Err(error),
                    Err(error) => {
                        tracing::warn!(?error, "a stored library of functions is invalid");
                        catalog.invalid.push(code);
                    }
                }
            }

            // A version that this node has missed may have had other code.
            let is_next = cached.version.is_some_and(|old| version == Some(old + 1));
            if !is_next || !catalog.extends(&cached.catalog) {
                cached.replaced_at = Some(host::now());
            }
            cached.catalog = Arc::new(catalog);
            cached.version = version;
        } else if version.is_none() {
            // The key may have existed since the last read.
            cached.replaced_at = Some(host::now());
        }

        cached.read_at = Some(read_at);
        Ok(cached.clone())
    }
}

/// Whether the stored libraries have this version. That transfers none of their code.
async fn has_version(
    kv: &Coordinator,
    version: Version,
    deadline: Deadline,
) -> Result<bool, Error> {
    let compare = Compare { key: names::functions(), predicate: Predicate::Version(version) };
    let txn = Txn::Atomic { compare: vec![compare], then: Vec::new(), otherwise: Vec::new() };
    let compared = kv.write(&txn.into(), deadline).await?.typed::<Arc<TxnOutcome>>()?;
    Ok(compared.output.succeeded)
}

fn check_size(bytes: usize) -> Result<(), CommandError> {
    let text = || format!("all libraries together can have at most {} MiB", CODE_BYTES_MAX >> 20);
    if bytes > CODE_BYTES_MAX { Err(CommandError::error(text())) } else { Ok(()) }
}
