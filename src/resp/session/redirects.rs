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
//! 4. After a redirected `WATCH`, the next transaction is redirected if it uses a watched slot, as
//!    in Redis Cluster. It is discarded if the client has sent it before it could see the error.
//!    Other transactions commit, because the client may have left the connection to a pool.

use std::collections::HashMap;

use bytes::Bytes;
use keyspace::command::{Access, Command, Run};
use keyspace::redis::error::CommandError;
use keyspace::slot::slot_of;
use sagedb_base::planted::{self, Bug};
use sagedb_types::kv::consistency::Consistency;

use crate::backend::LocalShard;
use crate::resp::session::refuse::{Cause, Refusal};
use crate::resp::session::{Check, NodeView, Notice, Session, Verdict};

/// The redirections of one connection.
#[derive(Default)]
pub(super) struct Redirects {
    /// Whether this batch, or its transaction, may use slots of other replicas.
    pub(super) has_foreign_slots: bool,
    /// The errors that slots have got in this batch.
    in_batch: HashMap<u16, CommandError>,
    /// A bit for each slot that was ever redirected.
    ever: Vec<u8>,
    /// The slots of redirected `WATCH`es, until the next transaction ends.
    unwatched: HashMap<u16, CommandError>,
    /// Whether a redirected `WATCH` is in the current pipeline.
    has_unseen_watch: bool,
}

impl Redirects {
    pub(super) fn begin_batch(&mut self, is_in_transaction: bool) {
        self.in_batch.clear();
        self.has_foreign_slots &= is_in_transaction;
    }

    /// Records that the client has got all replies, outside a transaction.
    pub(super) fn end_pipeline(&mut self) {
        if planted::bug(Bug::KeepRedirect) {
            return;
        }
        self.has_unseen_watch = false;
    }

    /// Whether a `WATCH` was redirected, and the client can't know that yet.
    pub(super) fn has_unseen_watch(&self) -> bool {
        self.has_unseen_watch
    }

    pub(super) fn forget_watches(&mut self) {
        self.unwatched.clear();
        self.has_unseen_watch = false;
    }

    /// Records that a `WATCH` of these keys is served.
    pub(super) fn forget_watches_of(&mut self, names: &[Bytes]) {
        if !self.unwatched.is_empty() {
            for name in names {
                self.unwatched.remove(&slot_of(name));
            }
        }
    }

    fn was_redirected(&self, slot: u16) -> bool {
        let Some(bits) = self.ever.get(usize::from(slot / 8)) else { return false };
        bits & (1 << (slot % 8)) != 0
    }
}

impl Session {
    /// Decides whether a cluster port serves a command.
    pub(super) fn check_slot(
        &mut self,
        command: &Command,
        args: &[Bytes],
        node: &NodeView,
    ) -> Verdict {
        if !node.is_cluster_port {
            return Ok(None);
        }

        // Repeat an earlier redirection of any of the command's slots (rules 2 and 4).
        let Redirects { in_batch, unwatched, .. } = &self.redirects;
        let mut first = None;
        let mut has_other_slots = !self.watch.is_empty();
        for slot in slots(command, args) {
            let unwatched = if self.queue.is_some() { unwatched.get(&slot) } else { None };
            if let Some(error) = in_batch.get(&slot).or(unwatched) {
                return Err(refusal(error.clone()));
            }
            let first_slot = *first.get_or_insert(slot);
            has_other_slots |= slot != first_slot;
        }
        let Some(slot) = first else { return Ok(None) };

        // Find out whether the command continues a transaction that has begun at this port.
        let is_in_transaction = match &mut self.queue {
            Some(queue) => {
                let had_slots = queue.has_slots;
                queue.has_slots = true;
                had_slots || !self.watch.is_empty()
            }
            None => !self.watch.is_empty() && command.access == Access::Read,
        };

        // The port serves the slots that its replica leads. After `READONLY`, a follower serves
        // reads.
        let is_replica_read = self.context.consistency == Consistency::Stale
            && command.access == Access::Read
            && !matches!(command.run, Run::Session);
        let serves = |shard: &LocalShard| (shard.leads || is_replica_read) && shard.owns(slot);
        let is_local = node.shard.as_ref().is_some_and(serves);
        self.redirects.has_foreign_slots |= has_other_slots || !is_local;
        if is_local {
            return Ok(None);
        }

        // The slot is served elsewhere: forward the command (rule 3), or look for its leader (rule
        // 1).
        let was_redirected = self.redirects.was_redirected(slot);
        if is_in_transaction || (has_other_slots && !was_redirected) {
            self.notify(Notice::Forwarded);
            return Ok(None);
        }
        Ok(Some(Check::Redirect { slot, was_redirected }))
    }

    /// Records the error of [`Check::Redirect`].
    pub(super) fn record_redirection(
        &mut self,
        command: &Command,
        args: &[Bytes],
        error: CommandError,
    ) -> Refusal {
        let Redirects { in_batch, ever, .. } = &mut self.redirects;
        if let Some(slot) = slots(command, args).next() {
            let index = usize::from(slot / 8);
            ever.resize(ever.len().max(index + 1), 0);
            ever[index] |= 1 << (slot % 8);
            in_batch.insert(slot, error.clone());
        }
        refusal(error)
    }

    /// Records that a `WATCH` was redirected (rule 4).
    pub(super) fn redirect_watch(&mut self, args: &[Bytes], error: &CommandError) {
        // The client has begun its transaction on this connection.
        if !self.watch.is_empty() {
            return self.watch.fail();
        }

        self.redirects.has_unseen_watch = true;
        for name in args.iter().skip(1) {
            self.redirects.unwatched.insert(slot_of(name), error.clone());
        }
    }
}

/// The slots of a call's keys, or of its sharded channel.
fn slots<'a>(command: &Command, args: &'a [Bytes]) -> impl Iterator<Item = u16> + use<'a> {
    let channel = if command.name == "spublish" { args.get(1) } else { None };
    command.keys_of(args).chain(command.store_target(args)).chain(channel).map(|name| slot_of(name))
}

/// `-MOVED`, or `-UNAVAILABLE` if rule 2 needs a leader and there is none.
fn refusal(error: CommandError) -> Refusal {
    let is_moved = matches!(error, CommandError::Refused(_));
    Refusal { cause: if is_moved { Cause::Redirect } else { Cause::Server }, error }
}
