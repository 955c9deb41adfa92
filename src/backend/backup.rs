//! Starts a backup: all groups freeze their states at one point in time, and then stream them.

use std::io;
use std::sync::Arc;

use futures::future::try_join_all;
use rustc_hash::FxHashSet;
use sagedb_protocol::backup::{BackupRequest, BackupStart, Decisions, FrozenTxns};
use sagedb_protocol::cross_shard::TxnId;
use sagedb_rpc::{CallError, FrameReceiver, FrameSender, exchange};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::kv::scan::Span;
#[cfg(test)]
use sagedb_types::{item::Item, key::Key};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;

use crate::metrics::Counter;
use crate::retry::{AttemptPlan, Candidates, Contact, RequestKind, ask_group};

/// The keys of one group, from one state.
pub struct GroupBackup {
    /// The state.
    pub start: BackupStart,
    /// The stream on which the leader sends the lines.
    pub(crate) stream: (FrameSender, FrameReceiver),
}

/// A stream to the leader of a group, which is ready to freeze its state.
pub(crate) struct ReadyGroup((FrameSender, FrameReceiver));

impl ReadyGroup {
    /// Sends the next message of the [backup protocol](sagedb_protocol::backup), and waits for the
    /// leader's reply.
    async fn ask<T: DeserializeOwned>(
        &mut self,
        message: &impl Serialize,
        deadline: Deadline,
    ) -> Result<T, Error> {
        let reply: io::Result<Result<T, Error>> = exchange(&mut self.0, message, deadline).await;
        let reply = reply.map_err(|error| Error::unavailable(format!("a leader is lost: {error}")));
        // The backup has failed, whatever the outcome of the leader's entry.
        reply?.map_err(|error| Error::unavailable(error.to_string()))
    }
}

impl GroupBackup {
    /// Prepares the leader of a group to send the keys of a span. `dial` opens a stream to a
    /// member.
    pub(crate) async fn prepare<F>(
        span: &Span,
        deadline: Deadline,
        retries: &Counter,
        candidates: impl Fn() -> Candidates,
        dial: impl Fn(Contact, Deadline) -> F,
    ) -> Result<ReadyGroup, Error>
    where
        F: Future<Output = Result<(FrameSender, FrameReceiver), CallError>>,
    {
        let attempt = async |member: Contact, plan: AttemptPlan| {
            let deadline = deadline.with_timeout(plan.timeout);
            let url = Arc::clone(&member.url);
            let mut stream = dial(member, deadline).await?;

            let request = BackupRequest { span: span.clone(), deadline: deadline.to_wire() };
            let ready: io::Result<Result<(), Error>> =
                exchange(&mut stream, &request, deadline).await;
            let ready =
                ready.map_err(|error| CallError::Lost(format!("{url} sent no backup: {error}")))?;
            Ok(ready.map(|()| ReadyGroup(stream)))
        };

        let pause = async |time| {
            sleep(time).await;
            Ok(())
        };
        ask_group(RequestKind::LeaderRead, deadline, retries, candidates, attempt, pause).await
    }

    /// Freezes the states of all groups of a backup at one point in time.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if a leader was replaced or slow. Another attempt may succeed.
    pub(crate) async fn start(
        mut groups: Vec<ReadyGroup>,
        deadline: Deadline,
    ) -> Result<Vec<Self>, Error> {
        // If several backups start together, all but one wait at the first group, before they have
        // paused any other.
        let Some((first, others)) = groups.split_first_mut() else { return Ok(Vec::new()) };
        let mut frozen: Vec<FrozenTxns> = vec![first.ask(&(), deadline).await?];
        let others = others.iter_mut().map(|group| group.ask(&(), deadline));
        frozen.extend(try_join_all(others).await?);

        // A cross-shard transaction may be decided in one frozen state and only prepared in
        // another. Each group learns which of its prepared transactions are decided, so that the
        // backup has all of a transaction or none of it.
        let decided: FxHashSet<TxnId> =
            frozen.iter().flat_map(|group| group.decided.clone()).collect();
        let started = groups.into_iter().zip(frozen).map(async |(mut group, frozen)| {
            let prepared = frozen.prepared.into_iter();
            let decisions = prepared.filter(|txn| decided.contains(txn));
            let start = group.ask(&Decisions(decisions.collect()), deadline).await?;
            Ok(Self { start, stream: group.0 })
        });
        try_join_all(started).await
    }

    /// Reads all keys, and of a large collection the first page.
    #[cfg(test)]
    pub(crate) async fn items(mut self) -> io::Result<Vec<(Key, Item)>> {
        let mut lines = Vec::new();
        let mut items = Vec::new();
        while let Some(more) = self.stream.1.next().await? {
            lines.extend_from_slice(&more);
        }

        for line in lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
            let (key, saved) =
                sagedb_protocol::backup::parse_line(line, line.len()).map_err(io::Error::other)?;
            let ts = saved.ts.unwrap_or(0);
            let version = saved.version.unwrap_or(0);
            let item = Item { value: saved.value, ts, version, expires: saved.expires.into() };
            if saved.page.is_none_or(|page| page.from == 0) {
                items.push((key, item));
            }
        }
        Ok(items)
    }
}
