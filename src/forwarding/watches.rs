//! Watches at a replica, which get their changes from the leader.

use std::sync::Arc;

use sagedb_protocol::watch::{WatchRequest, WatchedGroup};
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::GroupId;
use sagedb_types::ring::topology::Epoch;

use crate::forwarding::GroupClient;
use crate::watch::{ChangeSource, ChangesFuture};

/// The changes of one group.
pub(super) struct Replicated(pub(super) Arc<GroupClient>);

impl ChangeSource for Replicated {
    fn read(
        &self,
        _group: GroupId,
        request: WatchRequest,
        deadline: Deadline,
    ) -> ChangesFuture<'_> {
        Box::pin(async move { self.0.ask(&request, deadline).await })
    }

    fn name(&self, group: GroupId) -> Arc<str> {
        match self.0.replica.watched(&[]) {
            Ok(watched) => watched.name,
            Err(_) => group.to_string().into(),
        }
    }

    fn epoch(&self) -> Epoch {
        0
    }

    fn groups(&self) -> Option<Vec<WatchedGroup>> {
        Some(vec![self.0.replica.watched(&[]).ok()?])
    }
}
