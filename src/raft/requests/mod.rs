//! Requests that a replica answers, from clients, coordinators and other replicas.

pub(crate) mod admission;
pub(crate) mod backups;
mod blocking;
pub(crate) mod copies;
pub(crate) mod leader_wait;
pub(crate) mod locks;
mod queries;
pub(crate) mod reads;
mod results;
pub(crate) mod scans;
mod searches;
pub(crate) mod service;
pub(crate) mod watches;
pub(crate) mod writes;

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use sagedb_base::limits::REQUESTS_IN_FLIGHT_MAX;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::kv::{KvReply, KvRequest, WriteRequest};
use sagedb_protocol::peer::Confirmation;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::scan::{GroupScan, Scan};

use crate::raft::replica::Replica;

impl Replica {
    /// Answers a client's request, if this replica can. A `witness` helps to confirm a plain read.
    ///
    /// # Errors
    /// [`Error::NotLeader`] if another replica has to answer.
    pub(crate) async fn serve(
        &self,
        request: &KvRequest,
        is_first_attempt: bool,
        witness: Option<Confirmation>,
        deadline: Deadline,
    ) -> Result<KvReply, Error> {
        let _permit = self.permit()?;
        match request {
            KvRequest::Write(WriteRequest { write: ClientWrite::Txn(txn), .. })
                if txn.only_reads() =>
            {
                Box::pin(self.read_txn(txn, witness, deadline)).await.map(KvReply::Written)
            }
            KvRequest::Write(request) => {
                self.write(request, is_first_attempt, deadline).await.map(KvReply::Written)
            }
            KvRequest::Query(query) => {
                self.query(query, witness, deadline).await.map(KvReply::Queried)
            }
            KvRequest::Get(get) => {
                if get.consistency == Consistency::Linearizable {
                    self.confirm_vouched_read(witness, deadline).await?;
                }
                self.read(get, deadline).await.map(KvReply::Read)
            }
            KvRequest::GetAll(all) => {
                Box::pin(self.read_all(&all.keys, witness, deadline)).await.map(KvReply::ReadAll)
            }
            KvRequest::CrossShard(message) => {
                Box::pin(self.end_subtxn(message, deadline)).await.map(KvReply::Written)
            }
        }
    }

    /// Lists or counts the keys of a span in this group, if this replica can.
    ///
    /// # Errors
    /// [`Error::NotLeader`] if another replica has to answer.
    pub(crate) async fn scan(&self, scan: &Scan, deadline: Deadline) -> Result<GroupScan, Error> {
        let _permit = self.permit()?;
        self.check_restored()?;
        self.read_span(scan, deadline).await
    }

    /// Counts a client's request. Fails if there are too many, or if the group has not formed.
    pub(crate) fn permit(&self) -> Result<RequestPermit<'_>, Error> {
        let others = self.requests.fetch_add(1, Relaxed);
        let permit = RequestPermit(&self.requests);
        if others >= REQUESTS_IN_FLIGHT_MAX {
            return Err(Error::Overloaded { queue: "the replica's request queue".into() });
        }

        self.check_formed()?;
        Ok(permit)
    }
}

/// Counts a request until it is dropped. No request waits for one, so it needs no semaphore.
pub(crate) struct RequestPermit<'a>(&'a AtomicUsize);

impl Drop for RequestPermit<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}
