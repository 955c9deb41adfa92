//! The `FT.*` commands at a coordinator.
//!
//! A search takes one round trip: the coordinator looks up the index in its cached catalog, asks
//! every group that may have documents, and merges the results. The cache may be outdated. A group
//! with a newer catalog returns that instead of a result, and the search starts over. An error that
//! the cache causes, such as an unknown name, counts only after the catalog was read again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keyspace::commands;
use keyspace::redis::args::Args;
use keyspace::redis::budget::Budget;
use keyspace::redis::error::{Abort, CommandError};
use keyspace::redis::reply::{Protocol, Reply};
use parking_lot::Mutex;
use sagedb_base::limits::{
    EXECUTION_TIME_MAX, PIPELINE_UNITS_MAX, REQUEST_TIMEOUT_MAX, ROUTE_PAUSE_MAX,
};
use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::cross_shard::CatalogChange;
use sagedb_protocol::search::{IndexQuery, SearchReply, SearchTask};
use sagedb_search::aggregate::{Cursors, Owner, Page};
use sagedb_search::{Catalog, Change, Definition, IndexId, Outcome, Request};
use sagedb_types::deadline::Deadline;
use sagedb_types::host;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::Span;
use sagedb_users::Right;
use tokio::time::sleep;

use crate::backend::{
    ConcurrencyLimit, ResultFuture, Search, SearchError, SearchHit, SearchHits, Searcher,
};
use crate::coordinator::Coordinator;
use crate::search::catalog::CatalogCache;
use crate::search::changes::{Admission, change_catalog, delete_documents};
use crate::search::rights::check_index;
use crate::search::transactions::index_has_changed;
use crate::search::{INLINE_TIME_MAX, contain, has_timed_out};
use crate::store::{footprint, long_reads};

/// The most searches of a coordinator at a time. Each holds the results of all groups.
const SEARCHES_IN_FLIGHT_MAX: usize = 64;
/// The most memory of the arguments of a search, in bytes. Each group gets a copy.
const ARGUMENTS_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Larger results are merged on another thread, in bytes.
const INLINE_MERGE_BYTES_MAX: usize = 64 * 1024;
/// The interval at which idle cursors are freed.
const CURSOR_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Search over all groups of a coordinator.
pub(crate) struct ClusterSearch {
    coordinator: Arc<Coordinator>,
    cache: CatalogCache,
    searches: ConcurrencyLimit,
    cursors: Mutex<Cursors>,
}

/// A call of a command that reads an index.
#[derive(Clone, Copy)]
struct Query<'a> {
    searcher: Searcher<'a>,
    /// The command that the user must be allowed to call on the keys of the index.
    command: &'a str,
    /// The name or an alias of the index.
    index: &'a [u8],
    args: &'a [Bytes],
}

/// What a read does to the id of a cursor.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CursorId {
    Kept,
    Changed,
}

/// What the groups have replied together.
enum Gathered {
    Done(Vec<Bytes>),
    NewerCatalog(ClusterMetadata),
    Loading,
}

impl Search for ClusterSearch {
    fn catalog(&self, deadline: Deadline) -> ResultFuture<'_, ClusterMetadata> {
        Box::pin(async move {
            let stored = self.coordinator.read_catalog(0, Consistency::Linearizable, deadline);
            Ok(Box::pin(stored).await?.unwrap_or_default())
        })
    }

    fn restore_catalog<'a>(
        &'a self,
        searcher: Searcher<'a>,
        text: &'a str,
    ) -> ResultFuture<'a, (), SearchError> {
        Box::pin(async move {
            let restored = contain(|| Catalog::decode(text))?;
            for definition in restored.definitions() {
                check_index(searcher, &["ft.create"], Right::ReadWrite, definition)?;
                if let Some(user) = searcher.user {
                    user.check_database(definition.database())?;
                }
            }

            // What has filled one cluster must fit into another, whatever the estimate says.
            let edit =
                |catalog: &mut Catalog| catalog.merge(&restored).map_err(SearchError::Command);
            let Self { coordinator, cache, .. } = self;
            change_catalog(coordinator, cache, &edit, Admission::Unchecked, searcher.deadline)
                .await?;
            Ok(())
        })
    }

    fn indexes<'a>(&'a self, searcher: Searcher<'a>) -> ResultFuture<'a, Vec<String>, SearchError> {
        Box::pin(async move {
            let current = self.cache.read(searcher.consistency, searcher.deadline).await?;

            let mut names = Vec::new();
            for definition in current.catalog.definitions() {
                if definition.database() == searcher.database
                    && check_index(searcher, &[], Right::Read, definition).is_ok()
                {
                    names.push(definition.name().to_owned());
                }
            }
            Ok(names)
        })
    }

    fn search<'a>(
        &'a self,
        searcher: Searcher<'a>,
        args: &'a [Bytes],
    ) -> ResultFuture<'a, SearchHits, SearchError> {
        Box::pin(async move {
            let index = args.get(1).ok_or_else(CommandError::syntax)?;
            let query = Query { searcher, command: "ft.search", index, args };
            let (_, Outcome::Hits(found)) = self.query(query).await? else {
                return Err(CommandError::syntax().into());
            };

            let mut hits = Vec::new();
            for hit in found.hits {
                hits.push(SearchHit { key: hit.key, score: hit.score, fields: hit.fields });
            }
            Ok(SearchHits { total: found.total, hits })
        })
    }

    fn command<'a>(
        &'a self,
        searcher: Searcher<'a>,
        args: &'a [Bytes],
        protocol: Protocol,
    ) -> ResultFuture<'a, Reply, SearchError> {
        Box::pin(async move {
            let command = args.first().and_then(|name| commands::find(name));
            let command = command.ok_or_else(|| CommandError::error("unknown command"))?;
            command.check_arity(args)?;

            match command.name {
                "ft.aggregate" | "ft.hybrid" | "ft.info" | "ft.search" | "ft.tagvals" => {
                    let query = Query { searcher, command: command.name, index: &args[1], args };
                    if args.iter().any(|arg| arg.eq_ignore_ascii_case(b"WITHCURSOR"))
                        && let Some(page) = Box::pin(self.open_deferred(query, protocol)).await?
                    {
                        return Ok(page);
                    }

                    let (index, outcome) = self.query(query).await?;
                    Ok(contain(|| self.reply(owner(searcher, index), outcome, protocol))?)
                }
                "ft._list" => {
                    let names = self.indexes(searcher).await?;
                    Ok(Reply::Set(names.into_iter().map(Reply::bulk).collect()))
                }
                "ft.cursor" => self.cursor(searcher, args, protocol, CursorId::Kept).await,
                name => Box::pin(self.change(searcher, name, args)).await.map(|()| Reply::OK),
            }
        })
    }

    fn forwarded_cursor<'a>(
        &'a self,
        searcher: Searcher<'a>,
        args: &'a [Bytes],
        protocol: Protocol,
    ) -> ResultFuture<'a, Reply, SearchError> {
        Box::pin(async move {
            if args.len() < 2 {
                return Err(CommandError::syntax().into());
            }
            self.cursor(searcher, args, protocol, CursorId::Changed).await
        })
    }

    fn catalog_change(
        &self,
        database: Option<u8>,
        deadline: Deadline,
    ) -> ResultFuture<'_, CatalogChange, SearchError> {
        Box::pin(async move {
            let current = self.cache.read(Consistency::Linearizable, deadline).await?;
            let mut rest = Catalog::clone(&current.catalog);
            let next = if rest.flush(database) { Some(rest.encode().into()) } else { None };
            Ok(CatalogChange { version: current.version, next })
        })
    }

    fn drop_indexes(
        &self,
        database: Option<u8>,
        deadline: Deadline,
    ) -> ResultFuture<'_, bool, SearchError> {
        Box::pin(async move {
            let edit = |catalog: &mut Catalog| Ok::<_, SearchError>(catalog.flush(database));
            change_catalog(&self.coordinator, &self.cache, &edit, Admission::Unchecked, deadline)
                .await
        })
    }
}

impl ClusterSearch {
    pub(crate) fn new(coordinator: &Arc<Coordinator>, cursor_bytes_max: usize) -> Self {
        Self {
            coordinator: Arc::clone(coordinator),
            cache: CatalogCache::new(Arc::clone(coordinator)),
            searches: ConcurrencyLimit::new("the queue of searches", SEARCHES_IN_FLIGHT_MAX),
            cursors: Mutex::new(Cursors::new(host::random(), cursor_bytes_max)),
        }
    }

    /// Frees the cursors that clients have abandoned. Never returns.
    pub(crate) async fn expire_cursors(self: Arc<Self>) {
        loop {
            sleep(CURSOR_CHECK_INTERVAL).await;
            self.with_cursors(|cursors| cursors.expire(host::now()));
        }
    }

    /// Changes the cursors, and records their memory.
    fn with_cursors<T>(&self, change: impl FnOnce(&mut Cursors) -> T) -> T {
        let mut cursors = self.cursors.lock();
        let result = change(&mut cursors);
        footprint::set_cursors(cursors.held_bytes() as u64);
        result
    }

    /// Reads an index in all its groups. Returns the id of the index, and the merged result.
    async fn query(&self, query: Query<'_>) -> Result<(IndexId, Outcome), SearchError> {
        let Searcher { user, consistency, deadline, .. } = query.searcher;
        let user = user.map(|user| &**user);
        let started = host::now();
        let seed = host::seed();
        let mut current = self.cache.known();
        let mut is_catalog_fresh = false;

        loop {
            let (definition, request) = match query.parse(&current.catalog, seed) {
                Ok(parsed) => parsed,
                Err(error) if is_catalog_fresh => return Err(error),
                Err(_) => {
                    current = self.cache.read(consistency, deadline).await?;
                    is_catalog_fresh = true;
                    continue;
                }
            };

            // Each attempt queues again, so searches that wait for a build don't starve the others.
            let _permit = self.searches.acquire(user, deadline).await?;
            let task = SearchTask::Query(IndexQuery {
                index: definition.id().0,
                args: query.args.to_vec().into(),
                seed,
                catalog_version: current.version,
                is_catalog_fresh,
            });
            let span = definition.spans().iter().cloned().reduce(Span::around).unwrap_or_default();
            let replies =
                self.coordinator.search_groups(&span, task, consistency, deadline).await?;

            match Gathered::of(replies)? {
                Gathered::Done(results) => {
                    return Ok((definition.id(), merge(request, results, deadline).await?));
                }
                Gathered::NewerCatalog(metadata) => {
                    current = self.cache.learn(&metadata)?;
                    is_catalog_fresh = true;
                }
                Gathered::Loading => {
                    let waited = host::now() - started;
                    if request.timeout().is_some_and(|timeout| waited >= timeout)
                        || deadline.hard().left() < ROUTE_PAUSE_MAX
                    {
                        return Err(SearchError::Loading);
                    }
                }
            }
        }
    }

    /// Turns a result into a reply, and opens its cursor if it has one.
    fn reply(
        &self,
        owner: Owner,
        outcome: Outcome,
        protocol: Protocol,
    ) -> Result<Reply, CommandError> {
        let budget = Budget::until(None);
        match outcome {
            Outcome::Rows(output, Some(options)) => self.with_cursors(|cursors| {
                cursors.open(owner, output, options, protocol, host::now(), &budget)
            }),
            outcome => outcome.into_reply(protocol, &budget),
        }
    }

    /// Opens a cursor that keeps only keys, and returns its first page. `None` if the query loads
    /// no documents, or only one page of them.
    async fn open_deferred(
        &self,
        query: Query<'_>,
        protocol: Protocol,
    ) -> Result<Option<Reply>, SearchError> {
        let current = self.cache.read(query.searcher.consistency, query.searcher.deadline).await?;
        let (_, request) = query.parse(&current.catalog, 0)?;
        let Some(args) = request.listing_command() else { return Ok(None) };

        let (index, listed) = self.query(Query { args, ..query }).await?;
        let Outcome::Rows(keys, Some(options)) = listed else { return Ok(None) };
        if options.is_one_page(&keys) {
            return Ok(None);
        }

        let owner = owner(query.searcher, index);
        let first = self.with_cursors(|cursors| {
            contain(|| cursors.open_deferred(owner, query.args, keys, options, host::now()))
        })?;
        let id = first.id;
        let page = self.load_page(query, index, Page::Deferred(first), protocol).await;
        if page.is_err() {
            self.with_cursors(|cursors| cursors.discard(id));
        }
        page.map(Some)
    }

    /// Runs the queries that a page of a cursor on `index` needs.
    async fn load_page(
        &self,
        query: Query<'_>,
        index: IndexId,
        mut page: Page,
        protocol: Protocol,
    ) -> Result<Reply, SearchError> {
        loop {
            let next = match page {
                Page::Ready(reply) => return Ok(reply),
                Page::Deferred(next) => next,
            };
            let rows = match Box::pin(self.query(Query { args: &next.command, ..query })).await? {
                (id, Outcome::Rows(rows, _)) if id == index => rows,
                _ => return Err(index_has_changed().into()),
            };
            page = self.with_cursors(|cursors| {
                let budget = Budget::until(None);
                contain(|| cursors.complete(&next, rows, protocol, host::now(), &budget))
            })?;
        }
    }

    /// `FT.CURSOR READ index id [COUNT rows]` and `FT.CURSOR DEL index id`
    async fn cursor(
        &self,
        searcher: Searcher<'_>,
        args: &[Bytes],
        protocol: Protocol,
        id: CursorId,
    ) -> Result<Reply, SearchError> {
        let mut rest = Args::new(args, searcher.database);
        let is_read = rest.option("read");
        if !is_read && !rest.option("del") {
            return Err(rest.unknown_subcommand().into());
        }

        // The user's rights may have changed since the cursor was opened.
        let index = rest.bytes()?;
        let current = self.cache.read(searcher.consistency, searcher.deadline).await?;
        let query = Query { searcher, command: "ft.cursor", index, args };
        let index = query.resolve(&current.catalog)?.id();
        let owner = owner(searcher, index);
        let now = host::now();
        if !is_read {
            return Ok(self.with_cursors(|cursors| cursors.delete(&owner, &mut rest, now))?);
        }

        let page = self.with_cursors(|cursors| {
            contain(|| cursors.read(&owner, &mut rest, protocol, now, &Budget::until(None)))
        })?;
        let loaded = self.load_page(query, index, page, protocol).await;
        if id == CursorId::Kept {
            return loaded;
        }

        // To the other node, an `Err` would mean that this one doesn't have the cursor.
        let mut reply = loaded.unwrap_or_else(|error| CommandError::from(error).into());
        self.cursors.lock().renumber(&mut reply);
        Ok(reply)
    }

    /// `FT.CREATE`, and the other commands that change the catalog.
    async fn change(
        &self,
        searcher: Searcher<'_>,
        command: &str,
        args: &[Bytes],
    ) -> Result<(), SearchError> {
        let change = contain(|| Change::parse(args, searcher.database))?;
        let edit = |catalog: &mut Catalog| -> Result<bool, SearchError> {
            for definition in catalog.affected(&change) {
                check_index(searcher, &[command], Right::ReadWrite, &definition)?;
            }
            Ok(contain(|| catalog.apply(&change))?)
        };
        let Self { coordinator, cache, .. } = self;

        if !change.deletes_documents() {
            change_catalog(coordinator, cache, &edit, Admission::Checked, searcher.deadline)
                .await?;
            return Ok(());
        }

        // A dry run checks the name and the rights before any document is deleted.
        let current = cache.read(Consistency::Linearizable, searcher.deadline).await?.catalog;
        edit(&mut Catalog::clone(&current))?;
        let Some(definition) = current.affected(&change).into_iter().next() else { return Ok(()) };

        // The name may stand for another index by the time the documents are deleted.
        let id = definition.id();
        let remove = |catalog: &mut Catalog| -> Result<bool, SearchError> {
            catalog.get(id).ok_or_else(index_has_changed)?;
            catalog.retain(&|index| index.id() != id);
            Ok(true)
        };

        // The index goes last, so that the client can repeat the command after an error.
        let dropped = async {
            self.delete_all_documents(searcher, command, &definition).await?;
            let deadline = searcher.deadline.restarted();
            change_catalog(coordinator, cache, &remove, Admission::Unchecked, deadline).await
        };
        dropped.await.map(drop).map_err(|error| {
            let reason = CommandError::from(error).into_text();
            let text = format!("some documents may be deleted; repeat the command: {reason}");
            CommandError::error(text).into()
        })
    }

    /// Deletes the documents of an index, page by page. Each page gets the whole timeout.
    async fn delete_all_documents(
        &self,
        mut searcher: Searcher<'_>,
        command: &str,
        definition: &Definition,
    ) -> Result<(), SearchError> {
        let index = definition.name().as_bytes();
        let mut last: Option<Key> = None;
        loop {
            searcher.deadline = searcher.deadline.restarted();
            let args = Request::keys_command(last.as_ref(), PIPELINE_UNITS_MAX);
            let (_, outcome) = self.query(Query { searcher, command, index, args: &args }).await?;
            let mut keys = match outcome {
                Outcome::Keys(keys) if !keys.is_empty() => keys,
                _ => return Ok(()),
            };

            let deadline = searcher.deadline.restarted();
            delete_documents(&self.coordinator, definition.id(), &keys, deadline).await?;
            last = keys.pop();
        }
    }
}

impl Query<'_> {
    /// Looks up the index, if the user may read it.
    fn resolve(&self, catalog: &Catalog) -> Result<Arc<Definition>, SearchError> {
        let found = catalog.resolve_for(self.command, self.searcher.database, self.index);
        let definition = found.map_err(SearchError::NoIndex)?;
        check_index(self.searcher, &[self.command], Right::Read, definition)?;
        Ok(Arc::clone(definition))
    }

    fn parse(
        &self,
        catalog: &Catalog,
        seed: u64,
    ) -> Result<(Arc<Definition>, Request), SearchError> {
        let bytes: usize = self.args.iter().map(|arg| size_of::<Bytes>() + arg.len()).sum();
        if bytes > ARGUMENTS_BYTES_MAX {
            let max = ARGUMENTS_BYTES_MAX >> 20;
            let text = format!("the arguments of a search can have at most {max} MiB");
            return Err(CommandError::error(text).into());
        }

        let definition = self.resolve(catalog)?;
        let request = contain(|| Request::parse(&definition, self.args, seed))?;
        Ok((definition, request))
    }
}

impl Gathered {
    fn of(replies: Vec<SearchReply>) -> Result<Self, CommandError> {
        let groups = replies.len();
        let mut results = Vec::new();
        for reply in replies {
            match reply {
                SearchReply::Done { result, .. } => results.push(result),
                SearchReply::NewerCatalog(metadata) => return Ok(Self::NewerCatalog(metadata)),
                SearchReply::Refused(text) => return Err(CommandError::Refused(text)),
                SearchReply::TimedOut => return Err(Abort::Timeout.into()),
                SearchReply::Loading => {}
            }
        }
        Ok(if results.len() == groups { Self::Done(results) } else { Self::Loading })
    }
}

/// Merges the results of the groups: inline, or on another thread if that takes too long.
async fn merge(
    request: Request,
    results: Vec<Bytes>,
    deadline: Deadline,
) -> Result<Outcome, SearchError> {
    let bytes: usize = results.iter().map(Bytes::len).sum();
    let time_max = request.timeout().unwrap_or(EXECUTION_TIME_MAX).min(REQUEST_TIMEOUT_MAX);
    let merge_within = move |time: Duration| {
        contain(|| request.merge(&results, &Budget::until(Some(Instant::now() + time))))
    };

    if bytes <= INLINE_MERGE_BYTES_MAX {
        let merged = merge_within(INLINE_TIME_MAX);
        if !has_timed_out(&merged) {
            return Ok(merged?);
        }
    }

    let merge_within = Arc::new(merge_within);
    let prepare = |time| {
        let merge_within = Arc::clone(&merge_within);
        Ok(move || merge_within(time))
    };
    Ok(Box::pin(long_reads::run(time_max, deadline.hard(), prepare, has_timed_out)).await??)
}

/// Unrestricted users have no name here, so they share their cursors.
fn owner(searcher: Searcher<'_>, index: IndexId) -> Owner {
    Owner { user: searcher.user.map(|user| user.name.clone()).unwrap_or_default(), index: index.0 }
}
