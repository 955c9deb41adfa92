//! Search in a cluster: **a search sees every write that was acknowledged before it began, or it
//! fails.** The crate [`sagedb_search`] has the indexes and the queries, without I/O.
//!
//! ```text
//! at a coordinator   cluster        the FT.* commands: scatter-gather, and cursors
//!                    changes        FT.CREATE and the other changes of the catalog
//!                    rights         what a user needs for an index
//! at each replica    shard          one group's share of a search
//!                    transactions   a search in MULTI or in a script
//!                    indexer        updates the indexes in the background
//!                    graphs         inserts vectors into their graphs, on a slower thread
//!                    versions       the indexes of one state, and what they lack
//!                    memory         what the indexes count against --max-memory
//!                    readiness      a restarted node is ready once it has its indexes
//! at both            catalog        the parsed definitions
//! ```
//!
//! # Example
//!
//! 1. `HSET doc:1 color red` is applied. The map marks `doc:1` as
//!    [dirty](crate::store::map::indexing), and the client gets its reply.
//! 2. `FT.SEARCH docs @color:{red}` reaches the leader of each group, which confirms that it leads
//!    and freezes its state. That state includes the indexes and the dirty keys.
//! 3. The leader ignores what the index says about `doc:1`, and evaluates the query on the item.
//! 4. The indexer updates the index, and clears the mark. That makes later searches cheaper, and
//!    changes no result.
//!
//! The lower layers see this module only as trait objects. `docs/decisions/search.md` has the
//! reasons.

mod catalog;
mod changes;
mod cluster;
mod graphs;
mod indexer;
mod memory;
mod readiness;
mod rights;
mod shard;
#[cfg(test)]
mod tests;
mod transactions;
mod versions;

use std::panic::{self, AssertUnwindSafe};
use std::time::Duration;

use keyspace::redis::error::{Abort, CommandError};
use sagedb_base::{invariants, panics};
use sagedb_search::vectors::GraphPolicy;

use crate::raft::{IndexStartup, Replica};

pub(crate) use self::cluster::ClusterSearch;
pub(crate) use self::transactions::COMMANDS;

/// How long a search or its merging may run on a thread of the runtime, where other clients wait
/// for it. That is several times the cost of a handoff to another thread.
const INLINE_TIME_MAX: Duration = Duration::from_micros(250);

/// Makes a replica build its indexes and answer searches, until it stops.
pub(crate) fn start(replica: &Replica) {
    let policy =
        if replica.options.vector_graphs { GraphPolicy::default() } else { GraphPolicy::Disabled };
    replica.search_service.set(Box::new(shard::ShardSearch::new())).ok();
    *replica.state.indexer().startup.lock() = IndexStartup::CatchingUp;

    let own = replica.clone();
    replica.spawn(async move {
        readiness::until_replayed(&own).await;
        indexer::run(own, policy).await;
    });
    replica.spawn(readiness::run(replica.clone()));
    replica.spawn(graphs::run(replica.clone()));
}

fn has_timed_out<T>(result: &Result<T, CommandError>) -> bool {
    matches!(result, Err(CommandError::Aborted(Abort::Timeout)))
}

/// Runs `work`, and turns a panic into an error. Otherwise, a bug that a document or a query
/// triggers would end every replica, and do so again after each restart.
fn contain<T>(work: impl FnOnce() -> Result<T, CommandError>) -> Result<T, CommandError> {
    panics::contain(|| panic::catch_unwind(AssertUnwindSafe(work))).unwrap_or_else(|_| {
        invariants::count_violation();
        Err(CommandError::error("internal error; see the server's log"))
    })
}
