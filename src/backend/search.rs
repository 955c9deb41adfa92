//! Search, as the client protocols use it. A higher layer implements it.

use std::sync::Arc;

use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::{Protocol, Reply};
use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::cross_shard::CatalogChange;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_users::{Denial, User};

use crate::backend::ResultFuture;

/// The search indexes of a cluster. Methods with a [`Searcher`] check the user's rights on the keys
/// that an index covers.
pub trait Search: Send + Sync {
    /// The catalog, with every change that has succeeded.
    fn catalog(&self, deadline: Deadline) -> ResultFuture<'_, ClusterMetadata>;

    /// Adds the indexes and aliases of a catalog from a backup. Idempotent.
    fn restore_catalog<'a>(
        &'a self,
        searcher: Searcher<'a>,
        text: &'a str,
    ) -> ResultFuture<'a, (), SearchError>;

    /// The names of the indexes of a database that the user may read.
    fn indexes<'a>(&'a self, searcher: Searcher<'a>) -> ResultFuture<'a, Vec<String>, SearchError>;

    /// Executes `FT.SEARCH`. The arguments begin with that name.
    fn search<'a>(
        &'a self,
        searcher: Searcher<'a>,
        args: &'a [Bytes],
    ) -> ResultFuture<'a, SearchHits, SearchError>;

    /// Executes any `FT.*` command.
    fn command<'a>(
        &'a self,
        searcher: Searcher<'a>,
        args: &'a [Bytes],
        protocol: Protocol,
    ) -> ResultFuture<'a, Reply, SearchError>;

    /// Executes `FT.CURSOR` for another node. A read changes the id of the cursor, so that a client
    /// can't continue after a page that was lost on its way.
    fn forwarded_cursor<'a>(
        &'a self,
        searcher: Searcher<'a>,
        args: &'a [Bytes],
        protocol: Protocol,
    ) -> ResultFuture<'a, Reply, SearchError>;

    /// The current catalog, and what remains of it without the indexes of one database or of all.
    fn catalog_change(
        &self,
        database: Option<u8>,
        deadline: Deadline,
    ) -> ResultFuture<'_, CatalogChange, SearchError>;

    /// Drops those indexes, for a flush that goes page by page. Returns whether there were any.
    fn drop_indexes(
        &self,
        database: Option<u8>,
        deadline: Deadline,
    ) -> ResultFuture<'_, bool, SearchError>;
}

/// The client that uses an index.
#[derive(Clone, Copy, Debug)]
pub struct Searcher<'a> {
    /// `None` if the client is unrestricted.
    pub user: Option<&'a Arc<User>>,
    /// The database in which the names of indexes are looked up.
    pub database: u8,
    /// How fresh a result must be.
    pub consistency: Consistency,
    /// The deadline.
    pub deadline: Deadline,
}

/// The result of a search.
#[derive(Debug)]
pub struct SearchHits {
    /// The number of all matching documents.
    pub total: usize,
    /// The requested page of them.
    pub hits: Vec<SearchHit>,
}

/// A matching document.
#[derive(Debug)]
pub struct SearchHit {
    /// Its key.
    pub key: Key,
    /// Its relevance for the query's text.
    pub score: f64,
    /// The names and values of the returned fields.
    pub fields: Vec<(Bytes, Bytes)>,
}

/// Why a search or a change of the catalog has failed.
#[derive(Debug)]
pub enum SearchError {
    /// The user lacks a right.
    Denied(Denial),
    /// No index or alias has the name.
    NoIndex(CommandError),
    /// A group is unavailable, or has refused the request.
    Store(Error),
    /// The index is still being built. A later attempt will succeed.
    Loading,
    /// The command is invalid, or has exceeded a limit.
    Command(CommandError),
}

impl From<Denial> for SearchError {
    fn from(denial: Denial) -> Self {
        Self::Denied(denial)
    }
}

impl From<Error> for SearchError {
    fn from(error: Error) -> Self {
        Self::Store(error)
    }
}

impl From<CommandError> for SearchError {
    fn from(error: CommandError) -> Self {
        Self::Command(error)
    }
}

impl From<SearchError> for CommandError {
    fn from(error: SearchError) -> Self {
        match error {
            SearchError::Denied(denial) => denial.into(),
            SearchError::Store(error) => error.into(),
            SearchError::NoIndex(error) | SearchError::Command(error) => error,
            // The connection turns this into `-LOADING` if the client may safely resend.
            SearchError::Loading => {
                Self::Unavailable("the index is being built; FT.INFO shows the progress".into())
            }
        }
    }
}
