//! The catalog: the definitions and aliases of all indexes. The groups store it as
//! [cluster metadata](sagedb_base::metadata), and a coordinator caches it.

use std::sync::Arc;

use keyspace::redis::error::CommandError;
use parking_lot::Mutex;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_search::Catalog;
use sagedb_types::deadline::Deadline;
use sagedb_types::kv::consistency::Consistency;

use crate::backend::SearchError;
use crate::coordinator::Coordinator;
use crate::search::contain;

/// One version of the catalog. A clone takes O(1).
#[derive(Clone, Default)]
pub(super) struct ParsedCatalog {
    pub(super) version: u64,
    pub(super) catalog: Arc<Catalog>,
    /// What the groups store.
    pub(super) metadata: Arc<ClusterMetadata>,
}

impl ParsedCatalog {
    pub(super) fn parse(metadata: &ClusterMetadata) -> Result<Self, CommandError> {
        let catalog = contain(|| Catalog::decode(&metadata.text))?;
        Ok(Self {
            version: metadata.version,
            catalog: Arc::new(catalog),
            metadata: Arc::new(metadata.clone()),
        })
    }
}

/// The newest catalog that a coordinator has seen.
pub(super) struct CatalogCache {
    coordinator: Arc<Coordinator>,
    newest: Mutex<ParsedCatalog>,
    /// Serializes this coordinator's changes. Otherwise, each would make all others start again.
    pub(super) changing: tokio::sync::Mutex<()>,
}

impl CatalogCache {
    pub(super) fn new(coordinator: Arc<Coordinator>) -> Self {
        Self { coordinator, newest: Mutex::default(), changing: tokio::sync::Mutex::default() }
    }

    /// The cached catalog, which may be outdated.
    pub(super) fn known(&self) -> ParsedCatalog {
        self.newest.lock().clone()
    }

    /// Updates the cache from a group, and returns it.
    pub(super) async fn read(
        &self,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<ParsedCatalog, SearchError> {
        let known = self.known();
        match Box::pin(self.coordinator.read_catalog(known.version, consistency, deadline)).await? {
            Some(newer) => Ok(self.learn(&newer)?),
            None => Ok(known),
        }
    }

    /// Updates the cache with a catalog that a group has stored, and returns it.
    pub(super) fn learn(&self, metadata: &ClusterMetadata) -> Result<ParsedCatalog, CommandError> {
        let mut newest = self.newest.lock();
        if metadata.version > newest.version {
            *newest = ParsedCatalog::parse(metadata)?;
        }
        Ok(newest.clone())
    }
}
