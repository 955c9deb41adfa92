//! Hands out the [long results](crate::raft::shared::long_results) that this replica has committed
//! as a leader, also after its leadership has ended and before its process stops.

use std::time::Duration;

use sagedb_base::limits::{DRAIN_TIMEOUT, REQUEST_TIMEOUT_DEFAULT};
use sagedb_base::planted::{self, Bug};
use sagedb_base::runtime::next_tick;
use sagedb_protocol::kv::Written;
use sagedb_protocol::output::Applied;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::host;
use sagedb_types::ids::Index;
use sagedb_types::kv::consistency::GroupIndex;
use sagedb_types::kv::write_id::SessionWriteId;
use tokio::time::{sleep, timeout};

use crate::raft::replica::Replica;
use crate::store::state::State;

/// The interval at which acknowledged results are freed.
const PURGE_INTERVAL: Duration = Duration::from_millis(50);
/// The longest delay of a stop, however slowly the results are collected. Service managers
/// usually kill a process after 30 s.
const DELIVERY_TIME_MAX: Duration = Duration::from_secs(20);
/// The interval at which the rare waits of this module check their conditions.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

impl Replica {
    /// The whole result of a write that the entry `index` has committed, if this replica has it.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if this replica doesn't learn in time whether that entry is its own.
    pub(super) async fn long_result(
        &self,
        write: SessionWriteId,
        index: Index,
    ) -> Result<Option<Written>, Error> {
        if planted::bug(Bug::WithholdResults) && !self.group.leads() {
            return Ok(None);
        }

        // Wait until the result's batch is applied. Before then, another leader may have committed
        // the same write with another result.
        let deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
        let Applied { ts, result, .. } = loop {
            match self.long_results.get(write, index) {
                None => return Ok(None),
                Some(held) if held.pending.is_none() => break held.applied,
                Some(_) if deadline.has_passed() => {
                    return Err(Error::unavailable("this replica has not applied the write yet"));
                }
                Some(_) => sleep(CHECK_INTERVAL).await,
            }
        };

        self.check_trusted()?;
        let (Some(group), Ok(output)) = (self.group_name(), result) else { return Ok(None) };
        Ok(Some(Written { at: GroupIndex { group, index }, ts, output, acks: self.acks(index) }))
    }

    /// Frees the long results that are no longer needed. Never returns.
    pub(crate) async fn purge_long_results(self) {
        loop {
            next_tick(PURGE_INTERVAL).await;
            if self.long_results.bytes_until(host::now()) > 0
                && let Ok(State { dedup, .. }) = self.state.loaded()
            {
                self.long_results.purge(&dedup);
            }
        }
    }

    /// Waits until the nodes have the results that would be lost with this process. From now on,
    /// parked commands wait for the next leader.
    ///
    /// A leader without a successor goes on executing other writes. Their results are in their
    /// calls, which each connection completes before it closes.
    pub(crate) async fn deliver_results(&self) {
        self.mailboxes.drain();
        let delivered = async {
            // After a handover, the nodes poll the new leader, and ask here only for long results.
            until_delivered(|| {
                if self.group.leads() { self.mailboxes.undelivered_bytes() } else { 0 }
            })
            .await;

            // Later results don't count, or new writes could keep delaying the stop.
            let drained = host::now();
            until_delivered(|| self.long_results.bytes_until(drained)).await
        };

        if timeout(DELIVERY_TIME_MAX, delivered).await != Ok(true) {
            tracing::info!("stopping, although a node has not acknowledged all its replies");
        }
    }
}

/// Waits until no bytes are left. Returns `false` after [`DRAIN_TIMEOUT`] without progress.
async fn until_delivered(bytes_left: impl Fn() -> u64) -> bool {
    let mut least = u64::MAX;
    let mut deadline = Deadline::after(DRAIN_TIMEOUT);
    loop {
        match bytes_left() {
            0 => return true,
            left if left < least => {
                least = left;
                deadline = Deadline::after(DRAIN_TIMEOUT);
            }
            _ if deadline.has_passed() => return false,
            _ => sleep(CHECK_INTERVAL).await,
        }
    }
}
