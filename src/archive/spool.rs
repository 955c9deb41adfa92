//! Downloaded objects in a temporary file. A restore reads the log twice, to find a consistent cut
//! and to replay it, and the link to the bucket may be thin.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use rustc_hash::FxHashMap;

/// Further objects are downloaded again, because a restore needs the space for its states.
const SPOOL_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// Objects as the bucket has them, and so encrypted if it has a key. All methods block.
#[derive(Debug)]
pub(super) struct Spool {
    /// It has no name, so it vanishes with the process.
    file: File,
    end: u64,
    /// The offset and the length of each object, by its path.
    objects: FxHashMap<String, (u64, usize)>,
}

impl Spool {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self { file: tempfile::tempfile()?, end: 0, objects: FxHashMap::default() })
    }

    /// Keeps an object if there is space for it.
    pub(super) fn keep(&mut self, path: &str, object: &[u8]) {
        let end = self.end + object.len() as u64;
        if end > SPOOL_BYTES_MAX || self.objects.contains_key(path) {
            return;
        }

        if self.file.write_all_at(object, self.end).is_ok() {
            self.objects.insert(path.to_owned(), (self.end, object.len()));
            self.end = end;
        } else {
            // The disk is probably full. Free it, and keep nothing more.
            self.objects.clear();
            self.file.set_len(0).ok();
            self.end = SPOOL_BYTES_MAX;
        }
    }

    /// An object that was kept, if it can be read.
    pub(super) fn read(&self, path: &str) -> Option<Vec<u8>> {
        let (offset, bytes) = *self.objects.get(path)?;
        let mut object = vec![0; bytes];
        self.file.read_exact_at(&mut object, offset).ok()?;
        Some(object)
    }
}
