//! Tells the group which indexes a replica has, and keeps a restarted node unready while it
//! rebuilds them. Otherwise a rolling restart would make all replicas rebuild at once.
//!
//! The wait ends for good as soon as one of these holds:
//!
//! 1. The replica has the indexes that existed when it caught up. So `FT.CREATE` makes no node
//!    unready.
//! 2. No ready peer has the oldest missing index, as after a restart of all nodes.
//! 3. The build has made no progress for [`STALL_MAX`].

use std::time::Duration;

use sagedb_protocol::peer::IndexHealth;
use tokio::time::{Instant, sleep};

use crate::raft::{IndexStartup, Replica};
use crate::search::versions::{Published, UNINDEXED_BYTES_MAX, catalog_of};
use crate::store::state::State;

/// The interval between two looks at a starting replica.
const INTERVAL: Duration = Duration::from_millis(25);
/// See rule 3.
const STALL_MAX: Duration = Duration::from_secs(60);
/// A replica that applies nothing for this long is not replaying its log.
const REPLAY_PAUSE_MAX: Duration = Duration::from_secs(2);
/// An index has its graphs if they lack at most this many vectors, which a search scans quickly.
const GRAPH_BACKLOG_MAX: usize = 1000;

/// The indexes of one state.
#[derive(Default)]
struct Survey {
    health: IndexHealth,
    /// The highest id of an index.
    newest: u64,
    /// The lowest id of an index that is being built, and the keys that all such indexes lack.
    first_building: Option<u64>,
    keys_left: usize,
}

/// Waits until a replica has replayed its log. With indexes, all replayed keys would become dirty,
/// and throttle new writes. The keys of a first scan don't.
pub(super) async fn until_replayed(replica: &Replica) {
    let mut applied = replica.state.next_index();
    let mut applied_at = Instant::now();
    while replica.catching_up().is_some() && applied_at.elapsed() < REPLAY_PAUSE_MAX {
        sleep(INTERVAL).await;
        if replica.state.next_index() != applied {
            applied = replica.state.next_index();
            applied_at = Instant::now();
        }
    }
}

/// Keeps a replica unready until one of the rules ends the wait.
pub(super) async fn run(replica: Replica) {
    while replica.catching_up().is_some() {
        sleep(INTERVAL).await;
    }
    until_rebuilt(&replica).await;
    *replica.state.indexer().startup.lock() = IndexStartup::Done;
}

async fn until_rebuilt(replica: &Replica) {
    let newest = survey(&replica.state.shared(), u64::MAX).newest;
    let mut fewest_keys = usize::MAX;
    let mut progress_at = Instant::now();

    while progress_at.elapsed() < STALL_MAX {
        let Survey { first_building, keys_left, .. } = survey(&replica.state.shared(), newest);
        if !first_building.is_some_and(|id| replica.has_peer_with_index(id)) {
            return;
        }
        if keys_left < fewest_keys {
            fewest_keys = keys_left;
            progress_at = Instant::now();
        }

        match &mut *replica.state.indexer().startup.lock() {
            IndexStartup::Done => return,
            startup => *startup = IndexStartup::Rebuilding { keys_left },
        }
        sleep(INTERVAL).await;
    }
    tracing::warn!("the search indexes make no progress; no longer waiting for them");
}

/// What a state lacks to answer searches at once.
pub(super) fn health(state: &State) -> IndexHealth {
    survey(state, u64::MAX).health
}

/// Ignores the indexes with ids above `newest`.
fn survey(state: &State, newest: u64) -> Survey {
    let mut survey = Survey::default();
    let Ok(catalog) = catalog_of(state) else { return survey };
    let map = &state.map;
    let published = Published::of(map);
    let lags = map.indexing().is_some_and(|indexing| indexing.backlog_bytes > UNINDEXED_BYTES_MAX);

    let mut definitions: Vec<_> = catalog.definitions().iter().collect();
    definitions.retain(|definition| definition.id().0 <= newest);
    definitions.sort_unstable_by_key(|definition| definition.id());
    for definition in definitions {
        let id = definition.id();
        survey.newest = id.0;

        survey.keys_left += match published.as_deref().and_then(|published| published.get(id)) {
            // Waiting doesn't bring a disabled index back.
            Some(version) if version.failure.is_some() => {
                survey.health.first_missing.get_or_insert(id.0);
                continue;
            }
            Some(version) if version.unscanned.is_none() && !lags => {
                survey.health.lacks_graphs |=
                    version.index.stats().graph_backlog > GRAPH_BACKLOG_MAX;
                continue;
            }
            Some(version) => version.backlog(map),
            None => definition.spans().iter().map(|span| map.ranks(span).len()).sum(),
        };
        survey.health.first_missing.get_or_insert(id.0);
        survey.first_building.get_or_insert(id.0);
    }
    survey
}
