//! The content of a simulated disk: what is durable, and what a crash may lose.
//!
//! This disk is stricter than most file systems. A crash may lose any combination of unsynced
//! directory changes, and any sectors of a write.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::store::disk::parent;

/// A disk writes a sector completely or not at all. In bytes.
const SECTOR_BYTES: usize = 512;

/// A change of a file. It is durable once the file is synced.
#[derive(Clone, Debug)]
pub enum FileChange {
    /// Bytes were written at an offset.
    Write(usize, Arc<[u8]>),
    /// The file has at least this length.
    Grow(usize),
    /// The file is empty.
    Truncate,
}

impl FileChange {
    pub(super) fn apply(&self, file: &mut Vec<u8>) {
        match self {
            Self::Truncate => file.clear(),
            Self::Grow(len) => {
                let missing = len.saturating_sub(file.len());
                file.extend(&vec![0; missing]); // Far faster than `resize` in a debug build.
            }
            Self::Write(offset, bytes) => {
                let end = offset + bytes.len();
                Self::Grow(end).apply(file);
                file[*offset..end].copy_from_slice(bytes);
            }
        }
    }

    /// Applies a random part of the change.
    fn tear(&self, file: &mut Vec<u8>, rng: &mut StdRng) {
        let Self::Write(offset, bytes) = self else {
            if rng.random() {
                self.apply(file);
            }
            return;
        };

        // Each sector of a write survives or not, independently of the others.
        let mut from = 0;
        while from < bytes.len() {
            let sector_end = (offset + from + 1).next_multiple_of(SECTOR_BYTES) - offset;
            let until = sector_end.min(bytes.len());
            if rng.random() {
                Self::Write(offset + from, bytes[from..until].into()).apply(file);
            }
            from = until;
        }
    }
}

/// A file or directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Inode {
    /// A directory.
    Directory,
    /// The file with this number.
    File(usize),
}

/// The directory entries on a disk.
pub(super) type Names = BTreeMap<PathBuf, Inode>;

/// A change to the entries of one directory. It is durable once the directory is synced.
#[derive(Clone, Debug)]
pub struct Rename {
    /// The name that is removed.
    pub from: Option<PathBuf>,
    /// The name that is added.
    pub to: Option<(PathBuf, Inode)>,
}

impl Rename {
    pub(super) fn apply(&self, names: &mut Names) {
        if let Some(from) = &self.from {
            names.remove(from);
        }
        if let Some((to, node)) = &self.to {
            names.insert(to.clone(), *node);
        }
    }

    fn is_in(&self, dir: &Path) -> bool {
        let path = self.from.as_ref().or(self.to.as_ref().map(|(to, _)| to));
        path.is_some_and(|path| parent(path) == dir)
    }
}

/// One step of a process on its disk.
#[derive(Clone, Debug)]
pub enum DiskStep {
    /// A file was changed.
    Changed(usize, FileChange),
    /// A name was changed.
    Renamed(Rename),
    /// A file was synced.
    Synced(usize),
    /// The sync of a file failed. Its changes can still be read, but no later sync writes them.
    FailedSync(usize),
    /// A directory was synced.
    SyncedDir(PathBuf),
}

#[derive(Clone, Debug, Default)]
pub(super) struct MediaFile {
    pub(super) durable: Vec<u8>,
    pub(super) pending: Vec<FileChange>,
    /// The changes whose sync has failed. They can be read until the machine goes down.
    pub(super) phantom: Vec<FileChange>,
}

/// The content of a disk.
#[derive(Clone, Debug, Default)]
pub struct Media {
    pub(super) files: Vec<MediaFile>,
    pub(super) names: Names,
    pub(super) pending: Vec<Rename>,
}

/// The changes that a crash loses, of those that were not synced.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CrashLoss {
    /// Nothing.
    Nothing,
    /// Everything.
    Everything,
    /// A random part, down to single sectors. The seed decides which.
    Torn(u64),
}

impl Media {
    /// Applies a step.
    pub fn take(&mut self, step: &DiskStep) {
        match step {
            DiskStep::Changed(file, change) => self.file(*file).pending.push(change.clone()),
            DiskStep::Renamed(rename) => {
                if let Some((_, Inode::File(file))) = rename.to {
                    self.file(file);
                }
                self.pending.push(rename.clone());
            }
            DiskStep::Synced(file) => {
                let MediaFile { durable, pending, .. } = self.file(*file);
                pending.drain(..).for_each(|change| change.apply(durable));
            }
            DiskStep::SyncedDir(dir) => {
                let names = &mut self.names;
                self.pending.retain(|rename| {
                    let synced = rename.is_in(dir);
                    if synced {
                        rename.apply(names);
                    }
                    !synced
                });
            }
            DiskStep::FailedSync(file) => {
                let MediaFile { pending, phantom, .. } = self.file(*file);
                phantom.append(pending);
            }
        }
    }

    fn file(&mut self, number: usize) -> &mut MediaFile {
        if self.files.len() <= number {
            self.files.resize_with(number + 1, MediaFile::default);
        }
        &mut self.files[number]
    }

    /// The content after a crash. All of it is durable.
    #[must_use]
    pub fn after_crash(&self, loss: CrashLoss) -> Self {
        let mut rng =
            StdRng::seed_from_u64(if let CrashLoss::Torn(seed) = loss { seed } else { 0 });

        let mut names = self.names.clone();
        for rename in &self.pending {
            if loss == CrashLoss::Nothing || (loss != CrashLoss::Everything && rng.random()) {
                rename.apply(&mut names);
            }
        }

        // A name is lost together with its directory.
        let all = names.clone();
        names.retain(|path, _| {
            let dir = parent(path);
            dir == Path::new("/") || all.get(dir) == Some(&Inode::Directory)
        });

        // Each remaining file has its synced content, and what survives of its later changes.
        let mut files = vec![MediaFile::default(); self.files.len()];
        for node in names.values() {
            let Inode::File(number) = *node else { continue };
            let MediaFile { durable, pending, .. } = &self.files[number];
            let left = &mut files[number].durable;
            left.clone_from(durable);
            for change in pending {
                match loss {
                    CrashLoss::Nothing => change.apply(left),
                    CrashLoss::Everything => {}
                    CrashLoss::Torn(_) => change.tear(left, &mut rng),
                }
            }
        }

        Self { files, names, pending: Vec::new() }
    }

    /// Flips a bit of the byte at `offset`.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn flip(&mut self, path: &Path, offset: usize) {
        self.durable(path)[offset] ^= 1;
    }

    /// Cuts a file off after this many bytes.
    ///
    /// # Panics
    /// If there is no such file.
    pub fn cut(&mut self, path: &Path, bytes: usize) {
        self.durable(path).truncate(bytes);
    }

    fn durable(&mut self, path: &Path) -> &mut Vec<u8> {
        let Some(Inode::File(file)) = self.names.get(path) else {
            panic!("no file {}", path.display())
        };
        &mut self.files[*file].durable
    }

    /// The durable files and their content.
    pub fn contents(&self) -> Vec<(PathBuf, Vec<u8>)> {
        let file = |(path, node): (&PathBuf, &Inode)| match node {
            Inode::File(file) => Some((path.clone(), self.files[*file].durable.clone())),
            Inode::Directory => None,
        };
        self.names.iter().filter_map(file).collect()
    }

    /// Describes what a sync is about to make durable, such as `/wal: create *.log`. Returns `None`
    /// for other steps, and for a sync that only changes temporary names.
    #[cfg(test)]
    pub(in crate::store) fn effect_of_sync(&self, step: &DiskStep) -> Option<String> {
        let pattern = |path: &Path| {
            let extension = path.extension().or(path.file_name()).unwrap_or_default();
            format!("*.{}", extension.display())
        };
        let lasting = |path: &Path| Some(pattern(path)).filter(|pattern| pattern != "*.tmp");

        let (dir, effect) = match step {
            DiskStep::Synced(file) if !self.files.get(*file)?.pending.is_empty() => {
                let renamed = self.pending.iter().rev().filter_map(|rename| rename.to.clone());
                let mut names = renamed.chain(self.names.clone());
                let (path, _) = names.find(|(_, node)| *node == Inode::File(*file))?;
                (parent(&path).to_owned(), format!("write {}", pattern(&path)))
            }
            DiskStep::SyncedDir(dir) => {
                let effect = |Rename { from, to }: &Rename| {
                    let created = to.as_ref().and_then(|(to, _)| lasting(to));
                    let removed = from.as_deref().and_then(lasting);
                    let created = created.map(|pattern| format!("create {pattern}"));
                    created.or(removed.map(|pattern| format!("remove {pattern}")))
                };
                let here = self.pending.iter().filter(|rename| rename.is_in(dir));
                (dir.clone(), here.filter_map(effect).next_back()?)
            }
            _ => return None,
        };
        Some(format!("{}: {effect}", dir.display()))
    }
}
