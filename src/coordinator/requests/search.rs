//! What search needs of the ring: scatter-gather, as for [scans](super::scan), and the catalog.
//! Both the results and the catalog are opaque here.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use futures::future::try_join_all;
use sagedb_base::limits::{ROUTE_MARGIN, ROUTE_PAUSE_MAX, memory_share};
use sagedb_base::metadata::{ClusterMetadata, MetadataKind};
use sagedb_protocol::search::{GroupSearch, SearchReply, SearchTask};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::Span;

use crate::coordinator::Coordinator;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::operations::metadata;
use crate::retry::call::ReadMetadata;

/// The most bytes in the results of all groups together.
const RESULTS_BYTES_MAX: usize = 256 * 1024 * 1024;

const KIND: MetadataKind = MetadataKind::Catalog;

impl Coordinator {
    /// Sends a task to each group that may have keys of a span. If all replies are
    /// [`SearchReply::Done`], they cover each key exactly once.
    pub(crate) async fn search_groups(
        &self,
        span: &Span,
        task: SearchTask,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Vec<SearchReply>, Error> {
        let deadline = deadline.earlier_by(ROUTE_MARGIN);
        let mut search = GroupSearch { task, consistency, is_only_group: false };
        let mut ring = self.dispatcher.ring.active_by(deadline).await?;

        loop {
            if let Some(expected) = ring.owner_since(span) {
                let groups = ring.groups_of(span);
                search.is_only_group = groups.len() == 1;

                let bytes = AtomicUsize::new(0);
                let mut calls = Vec::new();
                for group in groups {
                    calls.push(self.search_group(group, &search, &bytes, deadline));
                }
                let replies = try_join_all(calls).await?;

                // If keys have moved meanwhile, the results could miss or repeat some of them.
                let has_moved = replies.iter().zip(expected).any(|(reply, expected)| {
                    matches!(reply, SearchReply::Done { owner_since, .. } if *owner_since != expected)
                });
                if !has_moved {
                    return Ok(replies);
                }
            }
            ring = self.dispatcher.ring.refresh(&ring, ROUTE_PAUSE_MAX, deadline).await?;
        }
    }

    /// Asks one group, and adds the size of its result to `bytes`.
    async fn search_group(
        &self,
        group: &GroupView,
        search: &GroupSearch,
        bytes: &AtomicUsize,
        deadline: Deadline,
    ) -> Result<SearchReply, Error> {
        let reply = self.dispatcher.send(group, search, deadline).await?;
        let bytes_max = memory_share(self.max_memory, 4, RESULTS_BYTES_MAX);
        if let SearchReply::Done { result, .. } = &reply
            && bytes.fetch_add(result.len(), Relaxed) + result.len() > bytes_max
        {
            let max = bytes_max >> 20;
            return Err(Error::BadRequest(format!(
                "the results of all shards exceed {max} MiB; read less at a time"
            )));
        }
        Ok(reply)
    }

    /// Reads the catalog, if its version is above `known`.
    pub(crate) async fn read_catalog(
        &self,
        known: u64,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Option<ClusterMetadata>, Error> {
        let deadline = deadline.earlier_by(ROUTE_MARGIN);
        let call = ReadMetadata { kind: KIND, known, consistency };
        metadata::read(&self.dispatcher, call, deadline).await
    }

    /// Copies a stored version of the catalog to the groups that may lack it.
    pub(crate) async fn complete_catalog(
        &self,
        catalog: &ClusterMetadata,
        deadline: Deadline,
    ) -> Result<(), Error> {
        let deadline = deadline.earlier_by(ROUTE_MARGIN);
        let ring = self.dispatcher.ring.active_by(deadline).await?;
        let behind: Vec<_> = ring
            .groups
            .iter()
            .filter(|group| group.version(KIND) < catalog.version)
            .cloned()
            .collect();
        metadata::spread(&self.dispatcher, KIND, catalog, &behind, deadline).await
    }

    /// Stores the next version of the catalog in all groups. If another change came first, returns
    /// the current version instead.
    pub(crate) async fn write_catalog(
        &self,
        catalog: ClusterMetadata,
        deadline: Deadline,
    ) -> Result<Option<ClusterMetadata>, Error> {
        metadata::write(&self.dispatcher, KIND, catalog, deadline.earlier_by(ROUTE_MARGIN)).await
    }
}
