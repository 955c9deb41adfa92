//! Watches at a replica: it reports the changes that it has applied, and the leader confirms when
//! there are none.

use std::sync::Arc;

use crate::forwarding::GroupClient;
use crate::protocol::watch::{WatchBatch, WatchRequest, WatchedGroup};
use crate::types::deadline::Deadline;
use crate::types::error::Error;
use crate::types::ids::GroupId;
use crate::types::ring::topology::Epoch;
use crate::watch::{ChangeSource, ChangesFuture};

/// The changes of one group, from this replica.
pub(super) struct Replicated(pub(super) Arc<GroupClient>);

impl Replicated {
    async fn get(&self, request: WatchRequest, deadline: Deadline) -> Result<WatchBatch, Error> {
        let replica = &self.0.replica;
        let batch = replica.watch_here(&request, deadline).await?;
        if !batch.is_empty() {
            return Ok(batch);
        }
        let fresh = async {
            let leader = match replica.confirm_read(deadline).await {
                Err(Error::NotLeader { leader: Some(leader) }) => leader,
                Err(Error::NotLeader { leader: None }) => {
                    return Err(Error::unavailable("the shard has no leader"));
                }
                result => return result,
            };
            replica.wait_applied(self.0.read_index(leader, deadline).await?, deadline).await
        };
        replica.confirm_watch(&request, &batch, fresh, deadline).await
    }
}

impl ChangeSource for Replicated {
    fn read(
        &self,
        _group: GroupId,
        request: WatchRequest,
        deadline: Deadline,
    ) -> ChangesFuture<'_> {
        Box::pin(self.get(request, deadline))
    }

    fn name(&self, group: GroupId) -> Arc<str> {
        let watched = self.0.replica.watched(&[]);
        watched.map_or_else(|_| group.to_string().into(), |group| group.name)
    }

    fn epoch(&self) -> Epoch {
        0
    }

    fn groups(&self) -> Option<Vec<WatchedGroup>> {
        Some(vec![self.0.replica.watched(&[]).ok()?])
    }
}
