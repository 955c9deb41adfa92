//! The identity of a replica, in `sled`.
//!
//! `sled` 0.34 panics on corrupt files and may lose writes on them. So it stores only what is safe
//! to lose (`docs/decisions/storage.md`), and each access opens the database on a thread of its own
//! and closes it again. Metadata that can't be read is moved aside, and the replica starts without
//! it: the log has the identity, too.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use sagedb_base::limits::META_CORRUPT_MAX;
use sagedb_base::panics::contain;
use sagedb_types::ids::{GroupId, NodeId};

use crate::store::datadir;
use crate::store::disk::{Disk as _, Real, at};
use crate::store::small_file::{seal, unseal};

/// The cache of a replica's metadata, in bytes.
const META_CACHE_BYTES: u64 = 1024 * 1024;

/// The key of the identity in the database.
const IDENTITY: &str = "identity";
const MAGIC: [u8; 8] = *b"sagemeta";

/// The identity stored in a replica's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct StoredIdentity {
    /// The identity of the data directory.
    pub(crate) node: Option<NodeId>,
    /// The group that the replica belongs to.
    pub(crate) group: Option<GroupId>,
}

/// The metadata of an open replica. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Meta {
    /// `None` in a simulation. There, a clone of this value outlives the simulated process.
    dir: Option<PathBuf>,
    identity: Arc<Mutex<StoredIdentity>>,
    /// The identity on disk. This lock is held during a write; readers use `identity` and don't
    /// wait.
    saved: Arc<Mutex<StoredIdentity>>,
}

impl Meta {
    /// Opens the metadata in `dir`. Moves corrupt metadata aside.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let identity = access_or_replace(dir, None)?;
        let saved = Arc::new(Mutex::new(identity));
        Ok(Self { dir: Some(dir.to_path_buf()), identity: Arc::new(Mutex::new(identity)), saved })
    }

    /// Reads the metadata in `dir` without changing it. `sled` writes when it opens a database, so
    /// it opens a copy.
    pub(crate) fn peek(dir: &Path) -> io::Result<StoredIdentity> {
        let copy = tempfile::tempdir()?;
        for file in Real.list(dir)?.iter().filter(|file| file.is_file()) {
            at(file, fs::copy(file, copy.path().join(file.file_name().unwrap_or_default())))?;
        }
        at(dir, access(copy.path(), None))
    }

    /// Metadata in memory, for simulations.
    #[cfg(test)]
    pub(crate) fn in_memory() -> Self {
        Self { dir: None, identity: Arc::default(), saved: Arc::default() }
    }

    /// The stored identity.
    pub(crate) fn identity(&self) -> StoredIdentity {
        *self.identity.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Saves the identity of the data directory.
    pub(crate) fn set_node(&self, node: NodeId) -> io::Result<()> {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner).node = Some(node);
        self.save()
    }

    /// Saves the group that the replica belongs to.
    pub(crate) fn set_group(&self, group: GroupId) -> io::Result<()> {
        self.assign_group(group);
        self.save()
    }

    /// Changes the group, but only in memory until the next [`Meta::save`].
    pub(crate) fn assign_group(&self, group: GroupId) {
        self.identity.lock().unwrap_or_else(PoisonError::into_inner).group = Some(group);
    }

    /// Writes the identity if it has changed. Blocks for several syncs.
    pub(crate) fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock().unwrap_or_else(PoisonError::into_inner);
        let identity = self.identity();
        if let Some(dir) = &self.dir
            && identity != *saved
        {
            access_or_replace(dir, Some(identity))?;
        }
        *saved = identity;
        Ok(())
    }
}

/// As [`access`]. Moves corrupt files aside and tries once more.
fn access_or_replace(dir: &Path, new: Option<StoredIdentity>) -> io::Result<StoredIdentity> {
    use ErrorKind::{PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull};

    // These errors come from the environment, and don't mean that the files are corrupt.
    let harmless = [PermissionDenied, QuotaExceeded, ReadOnlyFilesystem, StorageFull];
    let accessed = match access(dir, new) {
        Err(error) if !harmless.contains(&error.kind()) => {
            let aside = datadir::move_aside(dir, META_CORRUPT_MAX)?;
            tracing::warn!(%error, aside = %aside.display(), "corrupt metadata was moved aside");
            access(dir, new)
        }
        accessed => accessed,
    };
    at(dir, accessed)
}

/// Opens the database, saves the identity if there is a new one, and returns the saved one. A panic
/// of `sled` only ends the thread.
fn access(dir: &Path, new: Option<StoredIdentity>) -> io::Result<StoredIdentity> {
    let work = || {
        // Threads of `sled` may hold their lock for a moment after the database was closed.
        if let Ok(db) = File::open(dir.join("db")) {
            db.lock()?;
        }

        let config = sled::Config::new().path(dir).cache_capacity(META_CACHE_BYTES);
        let db = config.flush_every_ms(None).open()?;
        if let Some(identity) = new {
            db.insert(IDENTITY, encode(identity))?;
            db.flush()?;
        }

        let corrupt = || io::Error::new(ErrorKind::InvalidData, "the identity is corrupt");
        match db.get(IDENTITY)? {
            Some(saved) => decode(&saved).ok_or_else(corrupt),
            None => Ok(StoredIdentity::default()),
        }
    };

    let identity = thread::scope(|scope| {
        let thread = thread::Builder::new().spawn_scoped(scope, || contain(work))?;
        thread.join().unwrap_or_else(|_| Err(io::Error::other("sled panicked")))
    })?;

    if new.is_some() {
        // `sled` does not flush the cache of the disk.
        for name in ["db", "conf", ".", ".."] {
            File::open(dir.join(name))?.sync_all()?;
        }
    }
    Ok(identity)
}

/// The ids of the node and the group, 0 for none, between a magic number and a checksum.
fn encode(StoredIdentity { node, group }: StoredIdentity) -> Vec<u8> {
    let ids = [node.map_or(0, |node| node.0), group.map_or(0, |group| group.0)];
    seal(MAGIC, &ids.map(u64::to_le_bytes).concat())
}

fn decode(saved: &[u8]) -> Option<StoredIdentity> {
    let ids = unseal::<16>(MAGIC, saved)?;
    let mut ids = ids.as_chunks().0.iter().map(|id| u64::from_le_bytes(*id));
    let mut next = || ids.next().filter(|id| *id > 0);
    let node = next();
    let group = next();
    Some(StoredIdentity { node: node.map(NodeId), group: group.map(GroupId) })
}

#[cfg(test)]
mod tests {
    use super::*;

    const SET: StoredIdentity = StoredIdentity {
        node: Some(NodeId(0x1234_5678_9abc_def0)),
        group: Some(GroupId(0x0fed_cba9_8765_4321)),
    };

    fn set(dir: &Path) {
        let meta = Meta::open(dir).unwrap();
        meta.set_node(SET.node.unwrap()).unwrap();
        meta.set_group(SET.group.unwrap()).unwrap();
    }

    #[test]
    fn an_identity_is_read_back_as_it_was_set() {
        let dir = tempfile::tempdir().unwrap();
        let meta = dir.path().join("deep/meta");
        assert_eq!(Meta::peek(&meta).unwrap(), StoredIdentity::default());
        set(&meta);
        assert_eq!(Meta::peek(&meta).unwrap(), SET);
        assert_eq!(Meta::open(&meta).unwrap().identity(), SET);
    }

    /// `sled` really panics in some of these cases.
    #[test]
    fn corrupt_metadata_never_gives_another_identity_or_ends_the_process() {
        let dir = tempfile::tempdir().unwrap();
        let whole = dir.path().join("whole");
        let corrupt = dir.path().join("corrupt");
        set(&whole);
        // Waits until `sled` has closed its files.
        assert_eq!(access(&whole, None).unwrap(), SET);
        let mut refused = 0;
        for file in ["db", "conf"] {
            let bytes = fs::read(whole.join(file)).unwrap();
            let used = bytes.iter().rposition(|&byte| byte != 0).unwrap() + 1;
            for at in (0..used).step_by(7) {
                let mut flipped = bytes.clone();
                flipped[at] ^= 1 << (at % 8);
                let shifted = [&bytes[..at], &bytes[(at + 25).min(bytes.len())..]].concat();
                for content in [flipped, shifted, bytes[..at].to_vec()] {
                    fs::create_dir_all(&corrupt).unwrap();
                    for other in ["db", "conf"] {
                        fs::copy(whole.join(other), corrupt.join(other)).unwrap();
                    }
                    fs::write(corrupt.join(file), content).unwrap();
                    match access(&corrupt, None) {
                        Err(_) => refused += 1,
                        Ok(StoredIdentity { node, group }) => {
                            assert!(node.is_none() || node == SET.node, "{file}, byte {at}");
                            assert!(group.is_none() || group == SET.group, "{file}, byte {at}");
                        }
                    }
                    fs::remove_dir_all(&corrupt).unwrap();
                }
            }
        }
        assert!(refused > 20, "only {refused} were noticed: are these the right files?");

        let bytes = fs::read(whole.join("db")).unwrap();
        fs::write(whole.join("db"), [&bytes[..12], &bytes[37..]].concat()).unwrap();
        set(&whole);
        assert_eq!(Meta::open(&whole).unwrap().identity(), SET);
        assert!(dir.path().join("whole.corrupt-1/db").exists());
    }
}
