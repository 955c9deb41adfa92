//! Inserts the indexed vectors of one replica into their graphs.
//!
//! An insertion takes much longer than indexing a document. So it runs apart from the indexer, on a
//! thread of low priority. No write waits for it, and searches scan the vectors that a graph lacks.

use std::time::{Duration, Instant};

use keyspace::redis::error::CommandError;
use sagedb_search::vectors::{Step, Vectors};
use tokio::time::sleep;

use crate::raft::Replica;
use crate::search::contain;
use crate::search::versions::Published;
use crate::store::threads::in_background;

/// How long the thread works on the same versions. They keep replaced vectors in memory.
const ROUND_TIME: Duration = Duration::from_millis(50);
/// The least time between the end of one thread and the start of the next.
const PAUSE: Duration = Duration::from_millis(100);

/// Builds graphs for as long as the replica runs. Without work, there is no thread.
pub(super) async fn run(replica: Replica) {
    loop {
        // Created before the check, so that no version is missed.
        let published = replica.state.indexer().progress.notified();

        let has_work = !unfinished_fields(&replica).is_empty();
        if has_work {
            let own = replica.clone();
            in_background(move || build(&own)).await.ok();
        }
        sleep(PAUSE).await;
        published.await;
    }
}

/// Takes steps until no field needs one.
fn build(replica: &Replica) {
    while !replica.stopping.is_cancelled() {
        let mut fields = unfinished_fields(replica);
        let free_bytes = usize::try_from(replica.memory_budget.free()).unwrap_or(usize::MAX);

        let started = Instant::now();
        while started.elapsed() < ROUND_TIME {
            fields.retain(|field| step(field, free_bytes) == Step::Worked);
            if fields.is_empty() {
                return;
            }
        }
    }
}

/// The published vector fields whose graphs lack vectors, or may need a rebuild.
fn unfinished_fields(replica: &Replica) -> Vec<Vectors> {
    let Some(published) = replica.state.read(|state| Published::of(&state.map)) else {
        return Vec::new();
    };

    let fields = published.versions.iter().flat_map(|version| version.index.vectors());
    let unfinished = fields.filter(|field| {
        let graph = field.stats().graph;
        graph.backlog > 0 || graph.reclaimable_bytes > 0
    });
    unfinished.collect()
}

fn step(field: &Vectors, free_bytes: usize) -> Step {
    contain(|| field.step(free_bytes).map_err(CommandError::error)).unwrap_or_else(|error| {
        tracing::error!(?error, "a vector graph has failed; searches scan");
        Step::Idle
    })
}
