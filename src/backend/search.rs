//! Search, as the client protocols use it. A higher layer implements it.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use keyspace::redis::error::CommandError;
use keyspace::redis::reply::{Protocol, Reply};
use sagedb_base::metadata::ClusterMetadata;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_users::{Denial, User};

/// The search indexes of a cluster. Methods with a [`Searcher`] check the user's rights on the keys
/// that an index covers.
#[async_trait]
pub trait Search: Send + Sync {
    /// The catalog, with every change that has succeeded.
    async fn catalog(&self, deadline: Deadline) -> Result<ClusterMetadata, Error>;

    /// Adds the indexes and aliases of a catalog from a backup. Idempotent.
    async fn restore_catalog(&self, searcher: Searcher<'_>, text: &str) -> Result<(), SearchError>;

    /// The names of the indexes of a database that the user may read.
    async fn indexes(&self, searcher: Searcher<'_>) -> Result<Vec<String>, SearchError>;

    /// Executes `FT.SEARCH`. The arguments begin with that name.
    async fn search(
        &self,
        searcher: Searcher<'_>,
        args: &[Bytes],
    ) -> Result<SearchHits, SearchError>;

    /// Executes any `FT.*` command.
    async fn command(
        &self,
        searcher: Searcher<'_>,
        args: &[Bytes],
        protocol: Protocol,
    ) -> Result<Reply, SearchError>;

    /// Executes `FT.CURSOR` for another node. A read changes the id of the cursor, so that a client
    /// can't continue after a page that was lost on its way.
    async fn forwarded_cursor(
        &self,
        searcher: Searcher<'_>,
        args: &[Bytes],
        protocol: Protocol,
    ) -> Result<Reply, SearchError>;

    /// Drops the indexes of one database or of all. Returns whether there were any.
    async fn drop_indexes(
        &self,
        database: Option<u8>,
        deadline: Deadline,
    ) -> Result<bool, SearchError>;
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
