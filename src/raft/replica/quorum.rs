//! Writes that need more voters than a majority (`--quorum`).
//!
//! Raft commits an entry when a majority has it. openraft reports up to which entry the log of each
//! member is known to be on disk. A write that needs more voters waits for that report; other
//! writes don't.

use std::collections::BTreeMap;
use std::pin::pin;

use openraft::async_runtime::watch::WatchReceiver;
use sagedb_protocol::kv::Acks;
use sagedb_rpc::within;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{Index, NodeId};

use crate::raft::adapter::type_config::LogIdOf;
use crate::raft::replica::Replica;

impl Replica {
    /// The number of voters that must have a write on disk before it is acknowledged.
    pub(crate) fn quorum(&self) -> u32 {
        majority(self.group.voters().len()).max(self.options.quorum)
    }

    /// How many voters are known to have the committed entry at `index`.
    pub(crate) fn acks(&self, index: Index) -> Acks {
        let voters = self.group.voters();
        let metrics = self.group.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let known = match &metrics.replication {
            Some(matched) => count(matched, &voters, index),
            None => 0,
        };

        // The entry is committed, so a majority has it, even if the report does not show that yet.
        let majority = majority(voters.len());
        Acks { acks: known.max(majority), quorum: majority.max(self.options.quorum) }
    }

    /// Waits until enough voters have the committed entry at `index`.
    pub(crate) async fn wait_acknowledged(
        &self,
        index: Index,
        deadline: Deadline,
    ) -> Result<Acks, Error> {
        let known = self.acks(index);
        if known.acks >= known.quorum {
            return Ok(known);
        }

        let mut metrics = self.group.raft.data_metrics();
        loop {
            // Only a leader has a report of the replication.
            let leads = metrics.borrow_and_update().replication.is_some();
            let Acks { acks, quorum } = self.acks(index);
            if acks >= quorum {
                return Ok(Acks { acks, quorum });
            }
            if !leads {
                return Err(Error::outcome_unknown("the leader changed during replication"));
            }

            let changed = metrics.changed();
            match within(deadline, pin!(changed)).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(Error::outcome_unknown("the replica has stopped")),
                Err(_) => {
                    return Err(Error::outcome_unknown(format!(
                        "{acks} of {quorum} replicas acknowledged it in time"
                    )));
                }
            }
        }
    }
}

fn majority(voters: usize) -> u32 {
    u32::try_from(voters / 2 + 1).unwrap_or(u32::MAX)
}

/// The number of voters that have the entry at `index`.
fn count(matched: &BTreeMap<NodeId, Option<LogIdOf>>, voters: &[NodeId], index: Index) -> u32 {
    let has_entry =
        |node: &&NodeId| matches!(matched.get(node), Some(Some(id)) if id.index >= index);
    u32::try_from(voters.iter().filter(has_entry).count()).unwrap_or(u32::MAX)
}
