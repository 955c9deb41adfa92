//! Finds the entry at which a watcher begins to follow another group.
//!
//! The move that names the group may not be the first one to it, because a watcher that lags reads
//! the logs in any order:
//!
//! ```text
//! north 90  Departed to west, which has the keys from its entry 1 on
//!           west gives all keys back, leaves the ring, and joins again
//! south 12  Departed to west, which has the keys from its entry 5 on
//! ```
//!
//! A watcher that reaches south 12 first must still begin at entry 1 of west. It can't begin at the
//! start of west's log, which may have changes from before the watch. So it reads ahead: it visits
//! the moves after its position in each log, and those in the logs of their targets.
//!
//! This finds every earlier move to west. Each watched key is in a followed group at the watcher's
//! position, so a chain of moves leads from there to west. Their sources had all handed over before
//! the search began. A source reports `Departed` only when the move ends, so the search reads each
//! log up to a point at which no move from its group is pending.

use std::sync::Arc;

use futures::future::try_join_all;
use sagedb_base::limits::{WATCH_PAUSE, WATCH_PROGRESS_INTERVAL, WATCH_SILENCE_MAX};
use sagedb_base::small::SmallMap;
use sagedb_protocol::watch::{ChangePosition, KeysMoved, WatchBatch, WatchRequest};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, Index};
use tokio::time::{Instant, sleep};

use crate::watch::{Hub, at_end, start_of};

/// Why the moves of a group could not be read.
#[derive(Debug)]
pub(super) enum LookaheadError {
    /// This group no longer has them, or has left the ring.
    Gone(GroupId, String),
    /// The group may answer later.
    Unavailable(String),
}

impl Hub {
    /// The first entry with which `wanted` gets keys after the positions in the `followed` groups,
    /// but at most `latest`.
    pub(super) async fn first_arrival(
        self: Arc<Self>,
        followed: Vec<(GroupId, ChangePosition)>,
        wanted: GroupId,
        latest: Index,
    ) -> Result<Index, LookaheadError> {
        let mut arrivals = SmallMap::from([(wanted, latest)]);
        let mut unread = followed.clone();

        while !unread.is_empty() {
            let reads = unread.drain(..).map(|(group, from)| self.departures(group, from));
            let departures = try_join_all(reads).await?;

            for (target, completed) in departures.into_iter().flatten() {
                if followed.iter().all(|(id, _)| *id != target)
                    && arrivals.get(&target).is_none_or(|known| completed < *known)
                {
                    arrivals.insert(target, completed);
                    if target != wanted {
                        unread.push((target, start_of(completed)));
                    }
                }
            }
        }
        Ok(arrivals[&wanted])
    }

    /// The moves out of a group from a position on: each target, and its entry that got the keys.
    async fn departures(
        &self,
        group: GroupId,
        mut from: ChangePosition,
    ) -> Result<Vec<(GroupId, Index)>, LookaheadError> {
        let end = self.next_move(group, ChangePosition::END).await?.next;

        let mut departures = Vec::new();
        while from < end {
            let batch = self.next_move(group, from).await?;
            from = batch.next;
            if let Some(KeysMoved::Departed { target, completed, .. }) = batch.moved {
                departures.push((target, completed));
            }
        }
        Ok(departures)
    }

    /// Reads a log up to its next move, without the changes of keys. For [`ChangePosition::END`],
    /// waits until the leader confirms an end at which no move is pending.
    async fn next_move(
        &self,
        group: GroupId,
        from: ChangePosition,
    ) -> Result<WatchBatch, LookaheadError> {
        let feed = self.feed(group);
        let mut failing_since = None;
        loop {
            let permit = feed.catch_ups.acquire().await;
            let request = WatchRequest { from, ..at_end() };
            let deadline = Deadline::sliding(WATCH_PROGRESS_INTERVAL / 2);
            let error = match self.source.read_old(group, request, deadline).await {
                Ok(batch) if from != ChangePosition::END || batch.is_settled => return Ok(batch),
                Ok(_) => Error::unavailable("a move of its keys has not ended"),
                Err(error @ Error::Compacted { .. }) => {
                    return Err(LookaheadError::Gone(group, error.to_string()));
                }
                Err(error) => error,
            };
            drop(permit);

            if failing_since.get_or_insert_with(Instant::now).elapsed() >= WATCH_SILENCE_MAX {
                let reason = self.silent(group, &error);
                return Err(if self.source.group_ids().contains(&group) {
                    LookaheadError::Unavailable(reason)
                } else {
                    LookaheadError::Gone(group, reason)
                });
            }
            sleep(WATCH_PAUSE).await;
        }
    }
}
