//! `-MOVED` on a cluster port. Any port can serve any command, so this only keeps the client's slot
//! map fresh. The rules:
//!
//! 1. A command is redirected only to a leader that has just confirmed that it owns the slot. Two
//!    stale maps would make a loop. Without one, the command is forwarded, and waits.
//! 2. Once a slot was redirected on a connection, its commands are not forwarded any more, and not
//!    served in the same batch. They would overtake the one that the client sends again.
//! 3. A command with several slots is served, unless rule 2 holds for the first, by which clients
//!    route it. A transaction whose first key was served is served as a whole, including
//!    its reads after `WATCH`.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;

use keyspace::command::{Access, Command, Run};
use keyspace::redis::error::CommandError;
use keyspace::slot::slot_of;
use tokio::time::sleep;

use crate::backend::{LocalShard, RedisKv, ShardMember};
use crate::limits::ROUTE_PAUSE_MAX;
use crate::protocol::redis::Argv;
use crate::resp::session::RespSession;
use crate::types::error::Error;
use crate::types::kv::consistency::Consistency;
use crate::types::url::host_and_port;

/// The redirections of one connection.
#[derive(Default)]
pub(super) struct Redirects {
    /// The replica of the port, as of this batch.
    pub(super) shard: Option<LocalShard>,
    /// Whether this batch, or its transaction, may use slots of other replicas.
    pub(super) has_foreign_slots: bool,
    /// The errors that slots have got in this batch.
    in_batch: BTreeMap<u16, CommandError>,
    /// A bit for each slot that was ever redirected.
    ever: Vec<u8>,
}

impl Redirects {
    fn was_redirected(&self, slot: u16) -> bool {
        self.ever.get(usize::from(slot / 8)).is_some_and(|bits| bits & 1 << (slot % 8) != 0)
    }

    fn record(&mut self, slot: u16, error: CommandError) {
        let index = usize::from(slot / 8);
        self.ever.resize(self.ever.len().max(index + 1), 0);
        self.ever[index] |= 1 << (slot % 8);
        self.in_batch.insert(slot, error);
    }
}

impl<K: RedisKv> RespSession<K> {
    /// Starts a batch of commands.
    pub(super) fn reset_redirects(&mut self) {
        self.redirects.in_batch.clear();
        self.redirects.has_foreign_slots &= self.queue.is_some() || !self.watched.is_empty();
        self.redirects.shard = self.local_shard();
    }

    fn local_shard(&self) -> Option<LocalShard> {
        self.server.kv.local_shard(self.about.endpoint.replica.as_ref()?)
    }

    /// Decides whether a cluster port serves a command.
    ///
    /// # Errors
    /// `-MOVED`; or `-UNAVAILABLE` if rule 2 needs a leader, and there is none in time.
    pub(super) async fn check_slot(
        &mut self,
        command: &Command,
        args: &Argv,
    ) -> Result<(), CommandError> {
        let channel = args.get(1).filter(|_| command.name == "spublish");
        let mut first = None;
        let mut has_other_slots = !self.watched.is_empty();
        for slot in command.keys_of(args).chain(channel).map(|name| slot_of(name)) {
            if let Some(error) = self.redirects.in_batch.get(&slot) {
                return Err(error.clone());
            }
            has_other_slots |= *first.get_or_insert(slot) != slot;
        }
        let Some(slot) = first else { return Ok(()) };
        let is_replica_read = self.consistency == Consistency::Stale
            && command.access == Access::Read
            && !matches!(command.run, Run::Session);
        let serves = |shard: &LocalShard| (shard.leads || is_replica_read) && shard.owns(slot);
        let is_local = self.redirects.shard.as_ref().is_some_and(serves);
        self.redirects.has_foreign_slots |= has_other_slots || !is_local;
        if is_local {
            return Ok(());
        }
        let is_in_transaction = match &self.queue {
            Some(queue) => queue.has_calls() || !self.watched.is_empty(),
            None => !self.watched.is_empty() && command.access == Access::Read,
        };
        let must_serve =
            is_in_transaction || has_other_slots && !self.redirects.was_redirected(slot);
        if !must_serve && let Some(error) = Box::pin(self.redirection_of(slot)).await {
            self.redirects.record(slot, error.clone());
            return Err(error);
        }
        self.server.forwarded.fetch_add(1, Relaxed);
        Ok(())
    }

    async fn redirection_of(&self, slot: u16) -> Option<CommandError> {
        loop {
            if let Some(ShardMember { url, cluster_port, .. }) =
                self.server.kv.slot_leader(slot).await
                && self.about.endpoint.replica.as_ref() != Some(&url)
            {
                // A leader without a cluster port is reachable only through other replicas.
                let port = cluster_port?;
                let (host, _) = host_and_port(&url);
                return Some(CommandError::Refused(format!("MOVED {slot} {host}:{port}")));
            }
            let leads_now = self.local_shard().is_some_and(|shard| shard.leads && shard.owns(slot));
            if leads_now || !self.redirects.was_redirected(slot) {
                return None;
            }
            if self.deadline.has_passed() {
                return Some(Error::unavailable(format!("slot {slot} has no leader")).into());
            }
            sleep(ROUTE_PAUSE_MAX).await;
        }
    }
}
