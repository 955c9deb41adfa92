//! The requests of `sage ring replace`: see [`sagedb_types::http::replace`].

use std::time::Duration;

use anyhow::bail;
use futures::future::BoxFuture;
use sagedb_base::limits::REQUEST_TIMEOUT_MAX;
use sagedb_client::Client;
use sagedb_types::http::replace::{
    EndedTxn, KeyRanges, LostShard, ReplaceBody, ReplacePlan, ReplaceRequest, SourceFacts,
};
use sagedb_types::kv::write::{Merge, MoveId};
use tokio::time::{Instant, sleep};

use crate::args::RemoteArgs;
use crate::output::{confirm, end_progress, show_progress};
use crate::transfer::backup::CheckedSource;
use crate::transfer::upload::Upload;

/// The pause before a request is sent again.
const PAUSE: Duration = Duration::from_millis(250);

/// Replaces lost shards through a coordinator.
pub struct Replacer {
    client: Client,
    shards: Vec<LostShard>,
}

impl Replacer {
    /// Sends nothing yet.
    pub fn new(remote: &RemoteArgs, shards: Vec<LostShard>) -> anyhow::Result<Self> {
        // A step may read the whole log of each shard.
        let timeout = remote.timeout.unwrap_or(REQUEST_TIMEOUT_MAX);
        Ok(Self { client: remote.client()?.with_timeout(timeout), shards })
    }

    /// The lost shards.
    pub fn shards(&self) -> &[LostShard] {
        &self.shards
    }

    /// Checks that the replacement is possible, and changes nothing. `None` if it is complete.
    pub fn check(&self) -> BoxFuture<'_, anyhow::Result<Option<ReplacePlan>>> {
        Box::pin(async move {
            let check = ReplaceRequest::Check { shards: self.shards.clone() };
            match self.send(&check).await? {
                ReplaceBody::Plan(plan) => Ok(Some(plan)),
                ReplaceBody::Done => Ok(None),
                other => bail!("unexpected response {other:?}"),
            }
        })
    }

    /// Fails unless the user confirms that the lost shards are stopped.
    pub fn confirm(&self) -> BoxFuture<'_, anyhow::Result<()>> {
        let names: Vec<&str> = self.shards.iter().map(|shard| &*shard.name).collect();
        Box::pin(confirm(format!(
            "A shard that is only cut off looks lost, too, and would go on serving its clients. \
             Are all old replicas of {} stopped?",
            names.join(" and ")
        )))
    }

    /// Puts the new shards into the ring. Returns the transactions that were open.
    pub fn fence(&self, source: SourceFacts) -> BoxFuture<'_, anyhow::Result<Vec<EndedTxn>>> {
        Box::pin(async move {
            match self.send(&ReplaceRequest::Fence { shards: self.shards.clone(), source }).await? {
                ReplaceBody::Fenced { transactions } => Ok(transactions),
                other => bail!("unexpected response {other:?}"),
            }
        })
    }

    /// Completes the move whose keys are `restored`. Returns the next move that needs keys.
    pub fn next_move<'a>(
        &'a self,
        source: &'a SourceFacts,
        mut restored: Option<MoveId>,
    ) -> BoxFuture<'a, anyhow::Result<Option<(MoveId, KeyRanges)>>> {
        Box::pin(async move {
            let mut shown = String::new();
            loop {
                let completed_moves = source.completed_moves.clone();
                let copy = ReplaceRequest::Copy { completed_moves, restored: restored.take() };
                let next = match self.send(&copy).await? {
                    ReplaceBody::Restore { moving, keys } => Some((moving, keys)),
                    ReplaceBody::Done => None,
                    ReplaceBody::Waiting { reason } => {
                        if reason != shown {
                            show_progress(&reason);
                            shown = reason;
                        }
                        sleep(PAUSE).await;
                        continue;
                    }
                    other => bail!("unexpected response {other:?}"),
                };
                end_progress();
                return Ok(next);
            }
        })
    }

    /// Writes the keys of a move, and returns how many had not expired.
    pub fn upload<'a>(
        &'a self,
        source: &'a mut CheckedSource,
        moving: MoveId,
    ) -> BoxFuture<'a, anyhow::Result<u64>> {
        Box::pin(async move {
            // The header would raise the versions in all shards.
            source.content.header = None;
            let mut upload = Upload::new(&self.client, &source.content, Merge::Lost(moving));
            let written = upload.run(&source.input).await;
            end_progress();
            written.map(|()| upload.confirmed.keys.restored)
        })
    }

    /// Sends a request until it has a result. A shard may be electing a leader meanwhile.
    async fn send(&self, request: &ReplaceRequest) -> anyhow::Result<ReplaceBody> {
        let begun = Instant::now();
        loop {
            match self.client.replace_shards(request).await {
                Err(error) if error.is_transient() && begun.elapsed() < REQUEST_TIMEOUT_MAX / 2 => {
                    tracing::debug!(%error, "sending the step again");
                    sleep(PAUSE).await;
                }
                result => return Ok(result?),
            }
        }
    }
}
