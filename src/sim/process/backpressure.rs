//! Slow snapshots and a slow search indexer, which make replicas pace and throttle writes.
//!
//! Real snapshots and indexers work on threads, which take no time in a simulation. So these
//! stand-ins only take their time, and feed the real accounting. The replica decides what waits.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use sagedb_base::knobs;
use sagedb_base::presence::GAP_MIN;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::WriteRequest;
use sagedb_protocol::output::Output;
use sagedb_protocol::redis::{Invocation, Pipeline, RedisClient, Unit};
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::Index;
use sagedb_types::key::Key;
use sagedb_types::kv::scan::Span;
use tokio::time::{sleep, timeout};

use crate::raft::Replica;
use crate::sim::config::Limit;
use crate::sim::random::{below, percent};
use crate::store::map::indexing::{ChangeNumber, Indexes};

/// No index covers the keys that begin with this.
pub(in crate::sim) const UNINDEXED_PREFIX: &str = "~";
const STEP: Duration = Duration::from_millis(20);
/// How many of their steps make progress, in percent. Some snapshots and indexers hang.
const PROGRESS_PERCENT: [usize; 4] = [0, 0, 10, 100];
/// The steps of a whole snapshot.
const SNAPSHOT_STEPS: u64 = 100;
/// After this many steps, a snapshot ends, and an indexer catches up.
const ROUND_STEPS_MAX: usize = 75;
/// What a snapshot retains for each entry that is applied meanwhile, as if values were large.
const RETAINED_BYTES_PER_ENTRY: u64 = 8 * 1024 * 1024;
/// Enough documents to fill any tiny backlog.
const KEYS: usize = 64;
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

/// The slow background work of one replica. Faults start and end it.
#[derive(Default)]
pub(in crate::sim) struct SlowWork {
    pub(in crate::sim) has_snapshot: bool,
    pub(in crate::sim) has_indexer: bool,
    /// The part of the heap that only the snapshot uses.
    pub(in crate::sim) retained_bytes: u64,
    /// What has last made a write wait for long.
    pub(in crate::sim) reached: Option<Limit>,
}

/// Does the slow work of a replica. Returns only with a violation.
pub(in crate::sim) async fn run(replica: &Replica, work: &Mutex<SlowWork>) -> String {
    tokio::select! {
        biased;
        never = write_snapshots(replica, work) => match never {},
        never = index_keys(replica, work) => match never {},
        violation = find_late_write(replica, work) => violation,
    }
}

async fn write_snapshots(replica: &Replica, work: &Mutex<SlowWork>) -> Infallible {
    loop {
        sleep(STEP).await;
        if !work.lock().has_snapshot {
            continue;
        }

        let pacer = replica.memory_budget.begin_snapshot();
        let frozen_at = replica.state.next_index();
        let speed = PROGRESS_PERCENT[below(PROGRESS_PERCENT.len())];
        let mut written = 0;
        for _ in (0..ROUND_STEPS_MAX).take_while(|_| work.lock().has_snapshot) {
            written += u64::from(percent(speed));
            pacer.record(written, SNAPSHOT_STEPS);
            let entries = replica.state.next_index().saturating_sub(frozen_at);
            work.lock().retained_bytes = entries * RETAINED_BYTES_PER_ENTRY;
            sleep(STEP).await;
        }

        // The heap must shrink before the snapshot ends.
        work.lock().retained_bytes = 0;
        sleep(STEP).await;
    }
}

/// An index without content.
struct EmptyIndex([Span; 1]);

impl Indexes for EmptyIndex {
    fn without(&self, _: u8) -> Option<Arc<dyn Indexes>> {
        None
    }

    fn spans(&self) -> &[Span] {
        &self.0
    }

    fn memory(&self) -> u64 {
        0
    }

    fn memory_of(&self, _: &Key) -> usize {
        0
    }
}

async fn index_keys(replica: &Replica, work: &Mutex<SlowWork>) -> Infallible {
    let span = Span::new("", UNINDEXED_PREFIX);
    let index: Arc<dyn Indexes> = Arc::new(EmptyIndex([span.clone()]));
    loop {
        sleep(STEP).await;
        if !work.lock().has_indexer {
            continue;
        }

        let speed = PROGRESS_PERCENT[below(PROGRESS_PERCENT.len())];
        for _ in (0..ROUND_STEPS_MAX).take_while(|_| work.lock().has_indexer) {
            let count = usize::from(percent(speed));
            replica.state.change(|state| {
                let (keys, as_of) = match state.map.indexing() {
                    Some(all) => (all.dirty(&span).take(count).collect(), all.last_change),
                    None => (Vec::new(), ChangeNumber::default()),
                };
                state.map.set_indexes(Arc::clone(&index), &keys, as_of);
            });
            sleep(STEP).await;
        }
        replica.state.change(|state| state.map.remove_indexes());
    }
}

/// Acts as a client that times out on an `HSET`, and then deletes the key. It runs in the leader's
/// process, because the network may reorder the writes of two connections.
async fn find_late_write(replica: &Replica, work: &Mutex<SlowWork>) -> String {
    loop {
        sleep(STEP).await;
        if matches!(*work.lock(), SlowWork { has_snapshot: false, has_indexer: false, .. }) {
            continue;
        }

        // Before it is in a ring, a group accepts any key, and a foreign one would keep it out.
        if !replica.state.read(|state| state.confirmed) {
            continue;
        }

        let limit = backpressure(replica);
        let key = Key::new(format!("late:{}", below(KEYS))).expect("a key");
        let mut old = pin!(write(replica, &key, &["HSET", key.as_str(), "field", "old"]));
        let new = write(replica, &key, &["DEL", key.as_str()]);
        if timeout(GAP_MIN + STEP, &mut old).await.is_ok() {
            new.await;
            continue;
        }

        let limit = limit.or(backpressure(replica));
        if let (Some(old), Some(new)) = tokio::join!(biased; old, new)
            && let Some(limit) = limit
        {
            work.lock().reached = Some(limit);
            if old > new {
                return format!(
                    "write-overtaken: {limit:?} has delayed {key:?} from {new} to {old}"
                );
            }
        }
    }
}

/// What makes new writes wait at this moment.
fn backpressure(replica: &Replica) -> Option<Limit> {
    if replica.memory_budget.must_pace() {
        return Some(Limit::Pacing);
    }
    let is_full = replica.state.indexer().backlog_bytes() > knobs::INDEX_BACKLOG_BYTES.get();
    is_full.then_some(Limit::Throttle)
}

/// Executes a command at this replica. Returns its entry, unless it was refused.
fn write<'a>(
    replica: &'a Replica,
    key: &Key,
    args: &[&str],
) -> impl Future<Output = Option<Index>> + use<'a> {
    let args = args.iter().map(|arg| Bytes::copy_from_slice(arg.as_bytes())).collect();
    let pipeline = Pipeline {
        client: Arc::new(RedisClient { user: None, value_bytes_max: 1024, is_importing: false }),
        route: key.clone(),
        units: vec![Unit::Call(Invocation::new(0, args))],
        only_reads: false,
        connections: 1,
    };
    let request = WriteRequest { write: ClientWrite::Redis(Arc::new(pipeline)), write_id: None };

    async move {
        let written = replica.write(&request, false, Deadline::after(WRITE_TIMEOUT)).await.ok()?;
        matches!(written.output, Output::Replies(_)).then_some(written.at.index)
    }
}
