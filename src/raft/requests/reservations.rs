//! Reservations: a client reads keys, and others write them only after its transaction.
//!
//! Commands of Redis clients that read before they write run again if a key has changed meanwhile.
//! On a key that others write all the time, they might never succeed. So after a failure, they
//! reserve their keys.
//!
//! Only the leader knows the reservations. One that is lost or that lasts for too long costs the
//! client another attempt, and nothing else, because its transaction compares the versions.
//! Transactions that have locked keys in other groups don't wait for reservations, because the
//! client may need those keys, too.

use std::iter;
use std::sync::Arc;

use tokio::time::sleep;

use crate::raft::replica::Replica;
use crate::raft::requests::locks::until;
use crate::raft::requests::reads::position;
use crate::raft::shared::reservations::Reservations;
use crate::types::command::{ClientWrite, Outcome};
use crate::types::deadline::Deadline;
use crate::types::effect::Effect;
use crate::types::error::Error;
use crate::types::host;
use crate::types::ids::Index;
use crate::types::kv::{Access, Acks, KvReply};
use crate::types::limits::RESERVED_MAX;
use crate::types::txn::{Op, OpResult, Txn, TxnOutcome};
use crate::types::write_id::WriteId;

impl Replica {
    /// Proposes a write once nobody else has reserved its keys. It ends the reservation of its own
    /// client.
    pub(super) async fn propose_unreserved(
        &self,
        write: ClientWrite,
        write_id: Option<WriteId>,
        deadline: Deadline,
    ) -> Result<(Index, Outcome), Error> {
        let Reservations { turns, .. } = &self.reservations;
        let reservation = write.reservation().filter(|name| self.reservations.has(*name));
        let holds_locks = write.part().is_some_and(|part| part.ts.is_some());
        if reservation.is_none() && !holds_locks {
            let reserved = write.keys().filter(|key| turns.has_any(iter::once(*key)));
            // The turn ends at once, so that writes which have waited together share an entry.
            drop(until(deadline, turns.wait(reserved.cloned().collect())).await?);
        }
        let proposed = self.propose_unlocked(write, write_id, deadline).await;
        reservation.inspect(|name| self.reservations.end(*name));
        proposed
    }

    /// Reads as the state is now, if this replica leads.
    pub(super) async fn peek(
        &self,
        ops: Vec<Op>,
        access: Access,
        deadline: Deadline,
    ) -> Result<KvReply, Error> {
        if !self.group.leads() {
            return Err(Error::NotLeader { leader: self.group.leader() });
        }
        let reads = Txn::Batch { ops };
        if !reads.only_reads() {
            return Err(Error::BadRequest("only reads".into()));
        }
        let turns = &self.reservations.turns;
        if let Access::Reserve(reservation) | Access::Release(reservation) = access {
            // A request that is sent again must not wait for the first one.
            self.reservations.end(reservation);
        }
        let reservation = match access {
            Access::Reserve(reservation) => reservation,
            Access::Release(_) => return self.unread(&reads),
            Access::Free if turns.has_any(reads.keys()) => return self.unread(&reads),
            Access::Free | Access::Any => {
                // What they change would make the client's transaction fail.
                self.wait_for_txns(reads.keys(), deadline).await?;
                return self.read_from(&self.state.frozen(), &reads);
            }
        };
        let turn = until(deadline, turns.wait(reads.keys().cloned().collect())).await?;
        let deadline = deadline.at_most(RESERVED_MAX);
        // Earlier writes may still be on their way through the log, so the reads follow them.
        let (index, outcome) =
            self.propose_unlocked(ClientWrite::Txn(reads), None, deadline).await?;
        self.reservations.begin(reservation, turn, host::now() + RESERVED_MAX);
        let replica = self.clone();
        self.spawn(async move {
            sleep(RESERVED_MAX).await;
            replica.reservations.expire();
        });
        self.written(index, outcome, deadline).await
    }

    /// The reply if no key was read.
    fn unread(&self, reads: &Txn) -> Result<KvReply, Error> {
        let results = vec![OpResult::Unmet; reads.keys().count()];
        let now = self.time.now().group_ms();
        let outcome = TxnOutcome { now, succeeded: true, results, elsewhere: Vec::new() };
        let effect = Effect::Txn(Arc::new(outcome));
        let at = position(&self.state.frozen())?;
        Ok(KvReply::Written { at, ts: 0, effect, acks: Acks::default() })
    }
}
