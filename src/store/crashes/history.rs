//! The requests to a store before a crash, and what the store must contain afterwards.
//!
//! A [`StoreRun`] executes requests on a simulated disk. For each step of the disk, it records a
//! [`Promise`]: the changes that were acknowledged must survive a crash, and those that were only
//! submitted may. If 5 changes were submitted and 3 acknowledged, the recovered log must be the
//! result of the first 3, 4 or 5. [`CrashHistory::matching`] checks that.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};

use proptest::prelude::*;
use sagedb_protocol::log::Entry;
use sagedb_types::ids::{Index, LogId, NodeId, Term, Vote};
use sagedb_types::key::Key;
use sagedb_types::value::Value;
use tokio::sync::oneshot;

use crate::store::apply::apply;
use crate::store::disk::Disk;
use crate::store::disk::media::{DiskStep, Media};
use crate::store::disk::simulated::Simulated;
use crate::store::snapshot::Snapshots;
use crate::store::state::State;
use crate::store::testing::{self, commit, put};
use crate::store::wal::{Wal, WalOptions};

pub(super) const NODE: NodeId = NodeId(0xa);
pub(super) const SNAPSHOTS: &str = "/snapshot";
/// Small, so that a few entries fill a segment.
const SEGMENT_BYTES: u64 = 16 << 10;

/// A request to the store.
#[derive(Clone, Copy, Debug)]
pub(super) enum StoreOp {
    /// Appends this many entries with values of this many bytes, and waits for them.
    Append(u64, usize),
    /// The same without waiting.
    Queue(u64, usize),
    /// Votes in the next term.
    Vote,
    /// Saves the commit position.
    Commit,
    /// Removes this many entries that are in no snapshot.
    Truncate(u64),
    /// Writes a snapshot of everything, and purges the log.
    Snapshot,
    /// Installs a snapshot that ends this many entries beyond the log, and purges the log.
    Install(u64),
    /// Closes everything and opens it again.
    Restart,
}

pub(super) fn op() -> impl Strategy<Value = StoreOp> {
    let bytes = || prop_oneof![4 => 0..700_usize, 1 => 3000..9000_usize];
    prop_oneof![
        4 => (1..5_u64, bytes()).prop_map(|(n, bytes)| StoreOp::Append(n, bytes)),
        4 => (1..5_u64, bytes()).prop_map(|(n, bytes)| StoreOp::Queue(n, bytes)),
        2 => Just(StoreOp::Vote),
        1 => Just(StoreOp::Commit),
        2 => (1..4_u64).prop_map(StoreOp::Truncate),
        2 => Just(StoreOp::Snapshot),
        1 => (0..5_u64).prop_map(StoreOp::Install),
        1 => Just(StoreOp::Restart),
    ]
}

/// An atomic change of the log.
#[derive(Clone, Debug)]
enum LogChange {
    Append(Entry),
    Vote(Vote),
    Truncate(Option<LogId>),
    Purge(LogId),
}

/// The content of the log.
#[derive(Clone, PartialEq, Debug, Default)]
struct Log {
    vote: Option<Vote>,
    purged: Option<LogId>,
    entries: Vec<Entry>,
}

impl Log {
    fn after(changes: &[LogChange]) -> Self {
        let mut log = Self::default();
        for change in changes {
            log.apply(change);
        }
        log
    }

    fn last(&self) -> Option<LogId> {
        self.entries.last().map(|entry| entry.id).or(self.purged)
    }

    fn next(&self) -> Index {
        self.last().map_or(0, |last| last.index + 1)
    }

    fn apply(&mut self, change: &LogChange) {
        match change {
            LogChange::Append(entry) => self.entries.push(entry.clone()),
            LogChange::Vote(vote) => self.vote = Some(*vote),
            LogChange::Truncate(last) => {
                self.entries.retain(|entry| Some(entry.id.index) <= last.map(|last| last.index));
            }
            LogChange::Purge(upto) => {
                self.purged = Some(*upto);
                self.entries.retain(|entry| entry.id.index > upto.index);
            }
        }
    }
}

/// What the store must contain after a crash.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Promise {
    /// At most this many changes.
    submitted: usize,
    /// At least this many changes.
    acknowledged: usize,
    /// This snapshot or a newer one.
    pub(super) snapshot: Option<Index>,
    /// Whether the store was being opened.
    opening: bool,
}

/// The promises, each with the number of steps on the disk after which it holds.
type Promises = Arc<Mutex<Vec<(usize, Promise)>>>;

/// Everything that was done, in order.
#[derive(Debug, Default)]
pub(super) struct CrashHistory {
    steps: Vec<DiskStep>,
    promises: Promises,
    changes: Vec<LogChange>,
    committed: Vec<LogId>,
    /// The states in snapshots, by their last entry.
    pub(super) states: BTreeMap<Index, State>,
}

impl CrashHistory {
    /// All steps, each with the effect of its sync and the promise that holds after it.
    pub(super) fn steps(
        &self,
        start: &Media,
    ) -> impl Iterator<Item = (&DiskStep, Option<String>, Promise)> {
        let mut media = start.clone();
        let promises = self.promises.lock().expect("no panic").clone();
        self.steps.iter().enumerate().map(move |(at, step)| {
            let promise_after = |steps: usize| {
                let until = promises.partition_point(|(from, _)| *from <= steps);
                until.checked_sub(1).map_or_else(Promise::default, |last| promises[last].1)
            };
            let effect = media.effect_of_sync(step);
            let when = if promise_after(at).opening { "opening, " } else { "" };
            let promise = promise_after(at + 1);
            media.take(step);
            (step, effect.map(|effect| format!("{when}{effect}")), promise)
        })
    }

    /// Finds the number of changes after which the log had this content. It must keep the promise.
    pub(super) async fn matching(&self, wal: &Wal, promise: Promise) -> Result<usize, String> {
        let entries = wal.entries(0..Index::MAX, usize::MAX).await;
        let entries = entries.map_err(|error| format!("reading: {error}"))?;
        let found = Log { vote: wal.vote(), purged: wal.purged(), entries };
        if wal.last() != found.last() {
            return Err(format!("its last entry is {:?}, not {:?}", wal.last(), found.last()));
        }
        if wal.committed().is_some_and(|committed| !self.committed.contains(&committed)) {
            return Err(format!("{:?} was never committed", wal.committed()));
        }
        let mut log = Log::after(&self.changes[..promise.acknowledged]);
        for at in promise.acknowledged..=promise.submitted {
            if log == found {
                return Ok(at);
            }
            if at < promise.submitted {
                log.apply(&self.changes[at]);
            }
        }
        let ids: Vec<String> = found.entries.iter().map(|entry| entry.id.to_string()).collect();
        let Log { vote, purged, .. } = found;
        let expected = log.last();
        Err(format!("{vote:?}, purged {purged:?}, entries {ids:?}; it should end at {expected:?}"))
    }
}

/// An open store.
pub(super) type Store = (Wal, Snapshots);

/// Opens the store on a disk.
pub(super) fn try_open(disk: &Simulated) -> Result<Store, String> {
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let snapshots = Snapshots::open(Arc::clone(&disk), Path::new(SNAPSHOTS));
    let snapshots = snapshots.map_err(|error| format!("snapshots: {error}"))?;
    let options = WalOptions { disk, dir: "/wal".into(), node: NODE, segment_bytes: SEGMENT_BYTES };
    let wal = Wal::open(options).map_err(|error| format!("log: {error}"))?;
    Ok((wal, snapshots))
}

/// A running store.
pub(super) struct StoreRun {
    disk: Simulated,
    store: Store,
    history: CrashHistory,
    log: Log,
    term: Term,
    /// The applied state. Its entries are committed.
    state: State,
}

impl StoreRun {
    /// Starts on an empty disk.
    pub(super) fn new(disk: &Simulated) -> Self {
        let history = CrashHistory::default();
        promise(&history.promises, disk, |promise| promise.opening = true);
        let store = try_open(disk).expect("a good disk");
        promise(&history.promises, disk, |promise| promise.opening = false);
        let disk = disk.clone();
        let log = Log::default();
        let state = State::default();
        Self { disk, store, history, log, term: 1, state }
    }

    /// Starts on the disk that an earlier process has left.
    pub(super) async fn again(
        disk: &Simulated,
        before: &CrashHistory,
        expected: Promise,
    ) -> Result<Self, String> {
        let promises = Promises::default();
        promise(&promises, disk, |promise| *promise = Promise { opening: true, ..expected });
        let store = try_open(disk)?;
        let upto = before.matching(&store.0, expected).await?;
        let newest = store.1.newest().and_then(|newest| Some(newest.last?.index));
        promise(&promises, disk, |promise| {
            let submitted = upto;
            let acknowledged = upto;
            *promise = Promise { submitted, acknowledged, snapshot: newest, opening: false };
        });
        let state = newest.and_then(|index| before.states.get(&index)).cloned().unwrap_or_default();
        let history = CrashHistory {
            steps: Vec::new(),
            promises,
            changes: before.changes[..upto].to_vec(),
            committed: before.committed.clone(),
            states: before.states.clone(),
        };
        let log = Log::after(&history.changes);
        Ok(Self { disk: disk.clone(), store, history, log, term: 1000, state })
    }

    /// Executes all requests and closes the store.
    pub(super) async fn all(mut self, ops: &[StoreOp]) -> CrashHistory {
        for op in ops {
            self.one(*op).await;
        }
        self.close().await;
        self.history.steps = self.disk.take_steps();
        self.history
    }

    async fn one(&mut self, op: StoreOp) {
        match op {
            StoreOp::Append(entries, bytes) => {
                let written = self.append(entries, bytes);
                written.await.expect("the log calls back");
            }
            StoreOp::Queue(entries, bytes) => drop(self.append(entries, bytes)),
            StoreOp::Vote => {
                self.term += 1;
                let vote = Vote { term: self.term, node: NODE, committed: false };
                self.submit(&[LogChange::Vote(vote)]);
                self.store.0.save_vote(vote).await.expect("a good disk");
                self.acknowledge();
            }
            StoreOp::Commit => {
                self.history.committed.extend(self.log.last());
                self.store.0.save_committed(self.log.last()).expect("a good disk");
            }
            StoreOp::Truncate(entries) => self.truncate(entries).await,
            StoreOp::Snapshot => {
                self.apply_all();
                self.snapshot(false).await;
            }
            StoreOp::Install(beyond) => {
                self.apply_all();
                for index in self.log.next()..self.log.next() + beyond {
                    apply(&mut self.state, &entry(self.term, index, 100));
                }
                self.snapshot(true).await;
            }
            StoreOp::Restart => {
                self.close().await;
                self.promise(|promise| promise.opening = true);
                self.store = try_open(&self.disk).expect("a good disk");
                self.promise(|promise| promise.opening = false);
            }
        }
    }

    async fn close(&self) {
        self.store.0.close().await.expect("a good disk");
        self.acknowledge();
    }

    fn apply_all(&mut self) {
        let applied = self.state.applied.map(|id| id.index);
        for entry in self.log.entries.iter().filter(|entry| Some(entry.id.index) > applied) {
            apply(&mut self.state, entry);
        }
    }

    /// Appends entries. The receiver is notified when they are on disk.
    fn append(&mut self, entries: u64, bytes: usize) -> oneshot::Receiver<()> {
        let next = self.log.next();
        let entries: Vec<Entry> =
            (next..next + entries).map(|index| entry(self.term, index, bytes)).collect();
        let changes: Vec<LogChange> = entries.iter().cloned().map(LogChange::Append).collect();
        self.submit(&changes);
        let disk = self.disk.clone();
        let promises = Arc::clone(&self.history.promises);
        let upto = self.history.changes.len();
        let (done, written) = oneshot::channel();
        let callback = move |result: std::io::Result<()>| {
            result.expect("a good disk");
            promise(&promises, &disk, |promised| {
                promised.acknowledged = promised.acknowledged.max(upto);
            });
            done.send(()).ok(); // A queued append has no waiter.
        };
        self.store.0.append(entries, Box::new(callback)).expect("a good disk");
        written
    }

    async fn truncate(&mut self, entries: u64) {
        let applied = self.state.applied.map(|id| id.index);
        let loose = self.log.entries.iter().filter(|entry| Some(entry.id.index) > applied).count();
        let keep = self.log.entries.len() - loose.min(usize::try_from(entries).expect("few"));
        if keep == self.log.entries.len() {
            return;
        }
        let last = keep.checked_sub(1).map(|at| self.log.entries[at].id).or(self.log.purged);
        self.term += 1;
        self.submit(&[LogChange::Truncate(last)]);
        self.store.0.truncate_after(last).await.expect("a good disk");
        self.acknowledge();
    }

    /// Writes the state, or installs it as if it came from a leader. Then purges the log.
    async fn snapshot(&mut self, received: bool) {
        let Some(last) = self.state.applied else { return };
        self.history.states.insert(last.index, self.state.clone());
        let snapshots = &self.store.1;
        if received {
            let elsewhere = Snapshots::open(Arc::new(Simulated::new()), Path::new(SNAPSHOTS));
            let elsewhere = elsewhere.expect("a good disk");
            let sent = elsewhere.write(&self.state).expect("a good disk");
            let (_, file) = elsewhere.open_newest().expect("a snapshot");
            let mut bytes = vec![0; usize::try_from(sent.bytes).expect("a small file")];
            file.read_exact_at(&mut bytes, 0).expect("a good disk");
            let mut incoming = snapshots.receive(sent.bytes).expect("a good disk");
            bytes.chunks(1000).for_each(|chunk| incoming.write(chunk).expect("a good disk"));
            incoming
                .finish()
                .and_then(|received| received.install(snapshots))
                .expect("a newer snapshot");
        } else {
            snapshots.write(&self.state).expect("a good disk");
        }
        self.promise(|promise| promise.snapshot = promise.snapshot.max(Some(last.index)));
        if self.log.purged.is_none_or(|purged| purged.index < last.index) {
            self.submit(&[LogChange::Purge(last)]);
            self.store.0.purge(last).await.expect("a good disk");
            self.acknowledge();
        }
    }

    fn submit(&mut self, changes: &[LogChange]) {
        for change in changes {
            self.log.apply(change);
        }
        self.history.changes.extend_from_slice(changes);
        self.promise(|promise| promise.submitted = self.history.changes.len());
    }

    /// Everything submitted is on disk.
    fn acknowledge(&self) {
        self.promise(|promise| promise.acknowledged = promise.submitted);
    }

    fn promise(&self, change: impl FnOnce(&mut Promise)) {
        promise(&self.history.promises, &self.disk, change);
    }
}

/// Changes the promise from the current step on.
fn promise(promises: &Promises, disk: &Simulated, change: impl FnOnce(&mut Promise)) {
    let mut promises = promises.lock().expect("no panic");
    let mut promise = promises.last().map_or_else(Promise::default, |(_, promise)| *promise);
    change(&mut promise);
    promises.push((disk.steps(), promise));
}

pub(super) fn entry(term: Term, index: Index, bytes: usize) -> Entry {
    let value = vec![u8::try_from(index % 251).expect("small"); bytes];
    let key = Key::new(format!("key-{}", index % 5)).expect("a key");
    let action = commit(vec![put(key, Value::bytes(value), index + 1)]);
    testing::entry(LogId { term, leader: NODE, index }, 1000 * term + index, action)
}
