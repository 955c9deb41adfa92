//! The log on disk: encoding a batch, appending it until it is durable, and recovery.
//!
//! `append` measures a whole append, including the writer thread, one write and one sync.
//! `bare_sync` writes and syncs the same bytes without the log, which shows the share of the disk.
//! `recover` opens a log, which reads, checks and decodes all of it.

use std::cell::LazyCell;
use std::fs::File;
use std::hint::black_box;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use criterion::{BenchmarkId, Criterion, SamplingMode, Throughput};
use sagedb::store::disk::Real;
use sagedb::store::wal::{BatchBuilder, Wal, WalOptions, WalRecord};
use sagedb_base::limits::WAL_SEGMENT_BYTES_DEFAULT;
use sagedb_protocol::log::Entry;
use sagedb_types::ids::{Index, NodeId};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::data;

/// Numbers of entries in one append.
const BATCHES: [u64; 3] = [1, 16, 256];
/// The number of batches in the recovered log, with 64 entries each.
const RECOVERED_BATCHES: u64 = 512;

pub(crate) fn benches(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("wal");
    let bare = LazyCell::new(Bare::new);
    let mut log = None;
    for count in BATCHES {
        group.throughput(Throughput::Elements(count));
        group.bench_function(BenchmarkId::new("encode", count), |bencher| {
            let entries = data::puts(1, count);
            let mut batch = BatchBuilder::default();
            bencher.iter(|| {
                black_box(encode(&entries, &mut batch));
                batch.clear();
            });
        });
        group.bench_function(BenchmarkId::new("bare_sync", count), |bencher| {
            let bare = &*bare;
            let mut batch = BatchBuilder::default();
            let bytes = &encode(&data::puts(1, count), &mut batch).concat();
            bencher.iter_custom(|rounds| bare.sync(bytes, rounds));
        });
        group.bench_function(BenchmarkId::new("append", count), |bencher| {
            let log = log.get_or_insert_with(Log::worn_in);
            bencher.iter_custom(|rounds| log.append(count, rounds));
        });
    }
    group.sample_size(10).sampling_mode(SamplingMode::Flat);
    group.throughput(Throughput::Elements(RECOVERED_BATCHES * 64));
    let mut log = None;
    group.bench_function(BenchmarkId::new("recover", RECOVERED_BATCHES * 64), |bencher| {
        let log = log.get_or_insert_with(|| {
            let mut log = Log::new();
            log.append_only(64, RECOVERED_BATCHES);
            log
        });
        bencher.iter_custom(|rounds| (0..rounds).map(|_| log.reopen()).sum());
    });
    group.finish();
}

/// Encodes entries as the log does.
fn encode<'a>(entries: &[Entry], batch: &'a mut BatchBuilder) -> Vec<&'a [u8]> {
    for entry in entries {
        let mut record = Vec::new();
        WalRecord::Entry(entry).encode(&mut record);
        batch.push(record.into());
    }
    batch.seal(1, 1)
}

/// A file of the size of a segment, completely written and synced.
struct Bare {
    file: File,
    _dir: TempDir,
}

impl Bare {
    fn new() -> Self {
        let dir = data::directory();
        let file = File::create_new(dir.path().join("bare")).expect("a new file");
        let bytes = usize::try_from(WAL_SEGMENT_BYTES_DEFAULT).expect("a small number");
        file.write_all_at(&vec![0; bytes], 0).expect("the disk has free space");
        file.sync_all().expect("the disk works");
        Self { file, _dir: dir }
    }

    fn sync(&self, bytes: &[u8], rounds: u64) -> Duration {
        let places = WAL_SEGMENT_BYTES_DEFAULT / bytes.len() as u64;
        let mut taken = Duration::ZERO;
        for round in 0..rounds {
            let offset = round % places * bytes.len() as u64;
            let start = Instant::now();
            self.file.write_all_at(bytes, offset).expect("the disk has free space");
            self.file.sync_data().expect("the disk works");
            taken += start.elapsed();
        }
        taken
    }
}

/// A log in a temporary directory.
struct Log {
    dir: TempDir,
    wal: Wal,
    runtime: Runtime,
    next: Index,
}

impl Log {
    fn new() -> Self {
        let dir = data::directory();
        let runtime = Builder::new_current_thread().build();
        let wal = open(dir.path());
        Self { dir, wal, runtime: runtime.expect("a runtime"), next: 0 }
    }

    /// A log that has replaced its first segment and reuses others, as after some time in use.
    fn worn_in() -> Self {
        let mut log = Self::new();
        while log.wal.bytes() < 2 * WAL_SEGMENT_BYTES_DEFAULT {
            log.append_only(256, 1);
        }
        log.append(256, 1);
        log
    }

    /// The duration of `rounds` appends, one after the other. Then it purges the log.
    fn append(&mut self, count: u64, rounds: u64) -> Duration {
        let taken = self.append_only(count, rounds);
        let last = self.wal.last().expect("the log has entries");
        self.runtime.block_on(self.wal.purge(last)).expect("the disk works");
        taken
    }

    fn append_only(&mut self, count: u64, rounds: u64) -> Duration {
        let mut taken = Duration::ZERO;
        for _ in 0..rounds {
            let entries = data::puts(self.next, count);
            self.next += count;
            taken += self.runtime.block_on(append(&self.wal, entries));
        }
        taken
    }

    /// Closes the log and returns the time to open it again.
    fn reopen(&mut self) -> Duration {
        self.runtime.block_on(self.wal.close()).expect("the disk works");
        let start = Instant::now();
        self.wal = open(self.dir.path());
        let taken = start.elapsed();
        assert!(
            self.wal.last().is_some_and(|last| last.index + 1 == self.next),
            "entries are missing"
        );
        taken
    }
}

fn open(dir: &Path) -> Wal {
    let options = WalOptions {
        disk: Arc::new(Real),
        dir: dir.join("wal"),
        node: NodeId(1),
        segment_bytes: WAL_SEGMENT_BYTES_DEFAULT,
    };
    Wal::open(options).expect("an intact log")
}

async fn append(wal: &Wal, entries: Vec<Entry>) -> Duration {
    let (sender, written) = oneshot::channel();
    let start = Instant::now();
    let done = Box::new(|result| drop(sender.send(result)));
    wal.until_capacity().await;
    wal.append(entries, done).expect("the log is open");
    written.await.expect("the writer answers").expect("the disk works");
    start.elapsed()
}
