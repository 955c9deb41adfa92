//! Tests of the whole log on real files: the helpers. Each file beside this one has one subject.

mod behaviour;
mod corruption;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use sagedb_base::limits::COUNTER_MAX;
use sagedb_protocol::log::Entry;
use sagedb_types::ids::{Index, LogId, NodeId, Term, Vote};
use sagedb_types::key::Key;
use sagedb_types::value::Value;
use tempfile::TempDir;
use tokio::sync::oneshot;

use super::segments::format::{SEGMENT_START, SegmentHeader, batch_at};
use super::segments::{self, sync_marker};
use super::{ReadLog, Wal, WalError};
use crate::store::disk::Real;
use crate::store::testing::{self, commit, put};

/// Small, so that tests fill many segments.
const SEGMENT_BYTES: u64 = 3 * 4096;
/// The node that writes the logs.
const NODE: NodeId = NodeId(0xa);

pub(super) fn id(term: Term, index: Index) -> LogId {
    LogId { term, leader: NodeId(1), index }
}

/// An entry that puts a value of `bytes` bytes.
pub(super) fn entry(term: Term, index: Index, bytes: usize) -> Entry {
    let value = Value::bytes(vec![u8::try_from(index % 250 + 1).unwrap(); bytes]);
    testing::entry(id(term, index), 7, commit(vec![put(Key::new("key").unwrap(), value, 1)]))
}

fn vote(term: Term) -> Vote {
    Vote { term, node: NODE, committed: false }
}

/// Opens the log in `dir`, with nearly no memory for entries.
fn open(dir: &Path) -> Result<Wal, WalError> {
    ReadLog::new(Arc::new(Real), &dir.join("wal"))?.open_with(NODE, SEGMENT_BYTES, 1000)
}

fn new_log() -> (TempDir, Wal) {
    let dir = tempfile::tempdir().unwrap();
    let wal = open(dir.path()).unwrap();
    (dir, wal)
}

async fn reopen(wal: Wal, dir: &TempDir) -> Wal {
    wal.close().await.unwrap();
    open(dir.path()).unwrap()
}

/// Queues an append. The receiver gets its result.
async fn queue(wal: &Wal, entries: Vec<Entry>) -> oneshot::Receiver<std::io::Result<()>> {
    wal.until_capacity().await;
    let (done, written) = oneshot::channel();
    wal.append(entries, Box::new(|result| drop(done.send(result)))).unwrap();
    written
}

/// Appends entries of `bytes` bytes and waits until they are on disk.
async fn append(wal: &Wal, term: Term, range: Range<Index>, bytes: usize) {
    let entries = range.map(|index| entry(term, index, bytes)).collect();
    queue(wal, entries).await.await.unwrap().unwrap();
}

async fn ids(wal: &Wal) -> Vec<LogId> {
    let entries = wal.entries(0..Index::MAX, usize::MAX).await.unwrap();
    entries.iter().map(|entry| entry.id).collect()
}

/// A batch in a file.
#[derive(Clone, Debug)]
struct StoredBatch {
    sequence: u64,
    path: PathBuf,
    segment: usize,
    range: Range<usize>,
}

impl StoredBatch {
    /// Flips a bit of its byte `at`. Removes the sync marker, as a power loss may.
    fn flip(&self, at: usize) {
        fs::remove_file(sync_marker::path(self.path.parent().unwrap())).ok();
        let mut file = fs::read(&self.path).unwrap();
        file[self.range.start + at] ^= 1;
        fs::write(&self.path, file).unwrap();
    }
}

/// The segment files of the log in `dir`, oldest first.
fn segment_paths(dir: &Path) -> Vec<PathBuf> {
    let segments = segments::names::list(&Real, &dir.join("wal")).unwrap();
    segments.into_iter().map(|(_, path)| path).collect()
}

/// The batches of the log in `dir`.
fn batches(dir: &Path) -> Vec<StoredBatch> {
    let mut found = Vec::new();
    for (segment, path) in segment_paths(dir).into_iter().enumerate() {
        let bytes = fs::read(&path).unwrap();
        let identity = SegmentHeader::decode(&bytes).unwrap().identity;
        let mut offset = SEGMENT_START;
        while let Some(batch) = batch_at(&bytes, offset, identity) {
            let path = path.clone();
            let range = offset..batch.end;
            found.push(StoredBatch { sequence: batch.sequence, path, segment, range });
            offset = batch.end;
        }
    }
    found
}

/// Copies the segments of a log, without its sync marker.
fn copy(dir: &Path) -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    fs::create_dir(copy.path().join("wal")).unwrap();
    for path in segment_paths(dir) {
        fs::copy(&path, copy.path().join("wal").join(path.file_name().unwrap())).unwrap();
    }
    copy
}
