//! One group's share of a search, at a replica whose state is fresh enough.
//!
//! Like any read, a search first runs in the caller's task, and starts over on another thread if it
//! takes long. If a similar search took long the last time, it skips the first attempt. It holds no
//! lock, and never enters the executor.
//!
//! | unindexed keys | the search |
//! |---|---|
//! | few | evaluates them |
//! | more | gives the indexer some steps, and evaluates what is left |
//! | too many | waits for the indexer; after a while, the coordinator must ask again |

use std::hash::{DefaultHasher, Hash, Hasher};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, CommandError};
use sagedb_base::limits::EXECUTION_TIME_MAX;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::peer::IndexHealth;
use sagedb_protocol::search::{GroupSearch, IndexQuery, SearchReply, SearchTask};
use sagedb_rpc::within;
use sagedb_search::{Definition, IndexId, IndexStats, Request};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::consistency::Consistency;

use crate::backend::SearchError;
use crate::executor::Inputs;
use crate::metrics::MetricsReport;
use crate::raft::{Replica, SearchService};
use crate::search::catalog::ParsedCatalog;
use crate::search::versions::{
    CHEAP_BYTES_MAX, IndexVersion, Published, SearchView, UNINDEXED_BYTES_MAX, catalog_of,
    is_loading,
};
use crate::search::{INLINE_TIME_MAX, contain, has_timed_out, memory, readiness};
use crate::store::state::State;
use crate::store::threads::on_thread;

/// Above [`CHEAP_BYTES_MAX`], a search first waits for this many steps of the indexer, whose work
/// all searches share.
const AWAITED_STEPS: usize = 4;
/// How long a replica waits for its indexer before it replies [`SearchReply::Loading`].
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Answers the searches of a replica.
pub(super) struct ShardSearch {
    /// Whether the last query took more than [`INLINE_TIME_MAX`], by one byte of its hash. A wrong
    /// prediction costs only that time, or a handoff to another thread.
    was_slow: [Arc<AtomicBool>; 256],
}

impl ShardSearch {
    pub(super) fn new() -> Self {
        Self { was_slow: std::array::from_fn(|_| Arc::default()) }
    }

    /// Queries are similar if they have the same command, index, text and number of arguments.
    fn prediction(&self, query: &IndexQuery) -> Arc<AtomicBool> {
        // The text is the third argument, or the fourth of `FT.HYBRID`.
        let head = &query.args[..query.args.len().min(4)];
        let mut hasher = DefaultHasher::new();
        (head, query.args.len()).hash(&mut hasher);
        Arc::clone(&self.was_slow[usize::from(hasher.finish().to_le_bytes()[0])])
    }
}

impl SearchService for ShardSearch {
    fn answer<'a>(
        &'a self,
        replica: &'a Replica,
        search: &'a GroupSearch,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<SearchReply, Error>> {
        Box::pin(async move {
            let result = match &search.task {
                SearchTask::Query(query) => {
                    answer_query(replica, search, query, self.prediction(query), deadline).await
                }
                SearchTask::CheckMemory(catalog) => check_memory(replica, catalog.clone()).await,
            };

            match result {
                Ok(reply) => Ok(reply),
                Err(SearchError::Store(error)) => Err(error),
                Err(error) => Ok(SearchReply::Refused(CommandError::from(error).into_text())),
            }
        })
    }

    fn health(&self, state: &State) -> IndexHealth {
        readiness::health(state)
    }

    fn report(&self, state: &State, report: &mut MetricsReport) {
        let published = Published::of(&state.map);
        let versions = published.as_deref().map_or(&[][..], |published| &published.versions[..]);
        let all: Vec<IndexStats> = versions.iter().map(|version| version.index.stats()).collect();
        let sum = |figure: fn(&IndexStats) -> usize| all.iter().map(figure).sum::<usize>() as u64;

        report.gauge::<u64>("sage_search_indexes", "Search indexes", versions.len() as u64);
        let help = "Documents in all indexes";
        report.gauge::<u64>("sage_search_documents", help, sum(|index| index.documents));
        let help = "Documents that are not indexed because a field is invalid";
        report.gauge::<u64>("sage_search_failed_documents", help, sum(|index| index.failures));
        let bytes = sum(|index| index.heap_bytes + index.native_bytes);
        report.gauge::<u64>("sage_search_index_bytes", "Memory of all indexes", bytes);

        let keys: usize = versions.iter().map(|version| version.backlog(&state.map)).sum();
        let help = "Keys that wait for the indexer";
        report.gauge::<u64>("sage_search_backlog_keys", help, keys as u64);
        let vectors = sum(|index| index.graph_backlog);
        let help = "Vectors that wait for their graphs";
        report.gauge::<u64>("sage_search_graph_backlog_vectors", help, vectors);

        let scans: u64 = all.iter().map(|index| index.vector_scans).sum();
        let help = "Vector queries that a scan has answered";
        report.counter::<u64>("sage_search_vector_scans_total", help, scans);
        let searches: u64 = all.iter().map(|index| index.graph_searches).sum();
        let help = "Vector queries that a graph has answered";
        report.counter::<u64>("sage_search_graph_searches_total", help, searches);
    }
}

async fn answer_query(
    replica: &Replica,
    search: &GroupSearch,
    query: &IndexQuery,
    was_slow: Arc<AtomicBool>,
    deadline: Deadline,
) -> Result<SearchReply, SearchError> {
    // Find the index. A fresh catalog is good enough even if a concurrent change has replaced it.
    let (definition, catalog_version) = {
        let state = replica.state.shared();
        let definition = catalog_of(&state)?.get(IndexId(query.index)).cloned();
        let is_outdated = state.catalog.version > query.catalog_version;
        if is_outdated && (definition.is_none() || !query.is_catalog_fresh) {
            return Ok(SearchReply::NewerCatalog(state.catalog.clone()));
        }
        let missing = || Error::unavailable("the shard doesn't have the index yet");
        (definition.ok_or_else(missing)?, state.catalog.version)
    };

    let request = contain(|| Request::parse(&definition, &query.args, query.seed))?;
    if search.consistency == Consistency::Linearizable {
        replica.settle_spans(definition.spans(), deadline).await?;
    }

    // From here on, every state of the replica has all the writes that the search must see.
    let wait_max = request.timeout().unwrap_or(WAIT_MAX).min(WAIT_MAX);
    let parsed = Arc::new(ParsedQuery {
        definition,
        catalog_version,
        request,
        is_only_group: search.is_only_group,
        was_slow,
    });
    let wait_until = Deadline::after(wait_max.min(deadline.left() / 2));
    let signals = replica.state.indexer();
    let mut steps = 0;
    loop {
        // Created before the attempt, so that no step is missed.
        let progress = pin!(signals.progress.notified());
        let bytes_max = if steps < AWAITED_STEPS { CHEAP_BYTES_MAX } else { UNINDEXED_BYTES_MAX };
        let reply = attempt(replica, &parsed, bytes_max, deadline).await?;
        if !matches!(reply, SearchReply::Loading) {
            return Ok(reply);
        }

        signals.record_waiting_search();
        if wait_until.has_passed() || within(wait_until, progress).await.is_err() {
            // An indexer with slow steps must not starve a search that can do without it.
            return attempt(replica, &parsed, UNINDEXED_BYTES_MAX, deadline).await;
        }
        steps += 1;
    }
}

/// Runs a query inline, and again on another thread if it takes too long.
async fn attempt(
    replica: &Replica,
    query: &Arc<ParsedQuery>,
    bytes_max: usize,
    deadline: Deadline,
) -> Result<SearchReply, SearchError> {
    let time_max = query.request.timeout().unwrap_or(EXECUTION_TIME_MAX).min(deadline.left());
    let inline = |state: &State, _: &Inputs| {
        if query.was_slow.load(Relaxed) {
            return Err(Abort::Timeout.into());
        }
        query.run(state, bytes_max, &Budget::until(Some(Instant::now() + INLINE_TIME_MAX)))
    };
    let mut result = replica.read_inline(1, deadline, inline).await?;

    if has_timed_out(&result) {
        let own = Arc::clone(query);
        let read =
            move |state: &State, inputs: &Inputs| own.run(state, bytes_max, &inputs.limit.budget());
        result = Box::pin(replica.read_long(time_max, deadline, read, has_timed_out)).await?;
    }

    match result {
        Ok(reply) => Ok(reply),
        // The time may have gone into unindexed keys, of which a later attempt finds fewer.
        Err(CommandError::Aborted(Abort::Timeout)) if bytes_max > CHEAP_BYTES_MAX => {
            Ok(SearchReply::Loading)
        }
        Err(CommandError::Aborted(Abort::Timeout)) => Ok(SearchReply::TimedOut),
        Err(error) if is_loading(&error) => Ok(SearchReply::Loading),
        Err(error) => Err(error.into()),
    }
}

struct ParsedQuery {
    definition: Arc<Definition>,
    /// The catalog in which it was found.
    catalog_version: u64,
    request: Request,
    is_only_group: bool,
    /// An entry of [`ShardSearch::was_slow`].
    was_slow: Arc<AtomicBool>,
}

impl ParsedQuery {
    /// Runs the query on a frozen state, unless the unindexed keys weigh more than `bytes_max`.
    fn run(
        &self,
        state: &State,
        bytes_max: usize,
        budget: &Budget,
    ) -> Result<SearchReply, CommandError> {
        // A flush may have dropped the index since. Other groups may have answered before that.
        if state.catalog.version > self.catalog_version
            && catalog_of(state)?.get(self.definition.id()).is_none()
        {
            return Ok(SearchReply::NewerCatalog(state.catalog.clone()));
        }

        let version = IndexVersion::of(&state.map, &self.definition)?;

        let mut view = SearchView::new(state, Vec::new());
        view.is_only_group = self.is_only_group;
        match version.unindexed(&state.map, bytes_max) {
            Some(keys) => view.dirty = keys,
            // `FT.INFO` reports the progress of a long build.
            None if self.request.tolerates_backlog() && bytes_max == UNINDEXED_BYTES_MAX => {}
            None => return Ok(SearchReply::Loading),
        }
        view.backlog = version.reported_backlog(&state.map, &self.request);

        let started = Instant::now();
        let result = contain(|| self.request.run(&version.index, &view, budget));
        self.was_slow.store(started.elapsed() > INLINE_TIME_MAX, Relaxed);

        Ok(SearchReply::Done { owner_since: state.owner_since(), result: result? })
    }
}

/// Checks that the indexes of a catalog fit, for all replicas that share this process.
async fn check_memory(
    replica: &Replica,
    catalog: ClusterMetadata,
) -> Result<SearchReply, SearchError> {
    let siblings = replica.siblings.running();
    let estimate = move || -> Result<usize, CommandError> {
        let next = ParsedCatalog::parse(&catalog)?.catalog;
        let growth = |sibling: &Replica| memory::growth(&sibling.state.shared().map, &next);
        Ok(siblings.iter().map(growth).sum())
    };
    let bytes =
        on_thread(estimate).await.map_err(|error| Error::unavailable(error.to_string()))??;

    replica.memory_budget.check_for_index(bytes as u64)?;
    let owner_since = replica.state.read(State::owner_since);
    Ok(SearchReply::Done { owner_since, result: Bytes::new() })
}
