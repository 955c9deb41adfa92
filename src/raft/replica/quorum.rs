//! Writes that need more voters than a majority (`--quorum`).
//!
//! Raft commits an entry when a majority has it. openraft reports up to which entry the log of each
//! member is known to be on disk. A write that needs more voters waits for that report; other
//! writes don't.
//!
//! A group can have fewer voters than `--quorum`, because flags never change its members. For
//! example, a lone shard is restarted with `--replicas b,c --quorum 2`. Its writes would take
//! effect and then time out, so the executor refuses them until an operator has added `b` or `c`.

use std::collections::BTreeMap;
use std::pin::pin;

use openraft::async_runtime::watch::WatchReceiver;
use sagedb_protocol::kv::Acks;
use sagedb_rpc::within;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::http::members::add_command;
use sagedb_types::ids::{Index, NodeId};
use sagedb_types::url::node_of;

use crate::raft::adapter::type_config::LogIdOf;
use crate::raft::replica::Replica;

impl Replica {
    /// The number of voters that must have a write on disk before it is acknowledged.
    pub(crate) fn quorum(&self) -> u32 {
        majority(self.group.voters().len()).max(self.options.quorum)
    }

    /// If the group has fewer voters than `--quorum`: a sentence that says so, and what to do.
    pub(crate) fn voter_shortage(&self) -> Option<String> {
        let quorum = self.options.quorum as usize;
        if quorum <= 1 {
            return None;
        }

        let name = self.state.group_name()?;
        let voters = self.group.voters().len();
        if voters >= quorum {
            return None;
        }

        Some(format!(
            "shard {name} refuses writes, because --quorum is {quorum} and its number of voters is \
             {voters}; add the listed replicas with {}, or restart with a lower --quorum",
            self.commands_to_add(&self.missing_members())
        ))
    }

    /// The error for clients' writes, if the group has lost files, or has fewer voters than
    /// `--quorum`.
    pub(super) fn write_refusal(&self) -> Option<Error> {
        if let Some(refusal) = self.storage.lost_files.write_refusal() {
            return Some(refusal);
        }
        let reason = self.voter_shortage()?;

        // A new or deposed leader may not know that it is refusing the retry of an executed write.
        // So its refusal is not final, and the coordinator asks again.
        if !self.knows_all_writes() || self.group.leader().is_none() {
            return Some(Error::Unavailable { reason });
        }
        Some(Error::TooFewVoters { reason })
    }

    /// The URLs in `--replicas` or `--join` that no voter has.
    pub(crate) fn missing_members(&self) -> Vec<String> {
        let voters = self.group.voters();
        let mut members = self.group.members();
        members.retain(|member| voters.contains(&member.node));

        let is_voter = |url: &String| members.iter().any(|member| member.url == *url);
        let mut missing = self.options.peers.clone();
        missing.retain(|url| !is_voter(url));

        // A replica that is listed as `localhost` advertises 127.0.0.1 by default, like this one.
        if self.group.me.url.contains("//127.0.0.1:") {
            for url in &mut missing {
                *url = url.replace("//localhost:", "//127.0.0.1:");
            }
            missing.retain(|url| !is_voter(url));
        }
        missing
    }

    /// The commands that add replicas to this group. They go to this server, because a coordinator
    /// may not run yet.
    pub(crate) fn commands_to_add(&self, urls: &[String]) -> String {
        let name = self.state.group_name().map(|name| &**name);
        let server = node_of(&self.group.me.url);
        let commands =
            urls.iter().map(|url| format!("`{} --url {server}`", add_command(url, name)));
        commands.collect::<Vec<_>>().join(" and ")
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

        // With too few voters, only requests without effects get here. They need no more copies.
        let is_reachable = self.options.quorum as usize <= voters.len();
        let quorum = if is_reachable { majority.max(self.options.quorum) } else { majority };
        Acks { acks: known.max(majority), quorum }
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
