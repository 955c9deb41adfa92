//! Reads: each consistency level first makes sure that the state is fresh enough; then the key is
//! looked up in the map. They don't go through the log.
//!
//! - **Linearizable** reads need proof that the leader still leads (`raft::replica::read_index`).
//! - **Stale** reads contact no other replica, and report a bound on their staleness.

use std::sync::Arc;
use std::time::Duration;
use std::{iter, slice};

use keyspace::redis::names;
use sagedb_base::limits::TXN_READ_BYTES_MAX;
use sagedb_base::metadata::{ClusterMetadata, MetadataKind};
use sagedb_protocol::kv::{Get, Read, ReadAll};
use sagedb_protocol::peer::Confirmation;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Decline, Error};
use sagedb_types::host;
use sagedb_types::ids::Index;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::{Consistency, GroupIndex};
use sagedb_types::kv::txn::OpError;

use crate::executor::recency;
use crate::raft::replica::Replica;
use crate::store::state::State;

/// How long a stale read waits until the replica has reached the positions it requires.
const MIN_INDEX_TIMEOUT: Duration = Duration::from_secs(1);

impl Replica {
    /// Reads one key of this group, in a state that has reached the positions `at_least`. The
    /// caller must have confirmed a linearizable read.
    pub(crate) async fn read(&self, get: &Get, deadline: Deadline) -> Result<Read, Error> {
        let Get { ref key, consistency, ref at_least, from } = *get;

        if consistency != Consistency::Stale {
            self.check_at_least(at_least)?;
            self.expire_if_due(slice::from_ref(key), deadline).await?;
            if self.state.has_open_txns() {
                Box::pin(self.wait_for_txns(iter::once(key), deadline)).await?;
            }
        } else if !at_least.is_empty() {
            let timeout = deadline.fixed().at_most(MIN_INDEX_TIMEOUT.min(deadline.left() / 2));
            if let Some(index) = self.missing(at_least) {
                self.wait_applied(index, timeout).await?;
            }
            // The position may be that of a transaction which has not finished in this group.
            Box::pin(self.wait_for_txns(iter::once(key), timeout)).await?;
        }

        let read = self.look_up(key, consistency)?.paged(from);
        let dates = self.time.now().dates;
        Ok(Read { item: read.item.map(|item| dates.export(item)), ..read })
    }

    /// Reads several keys of this group atomically.
    pub(crate) async fn read_all(
        &self,
        keys: &[Key],
        witness: Option<Confirmation>,
        deadline: Deadline,
    ) -> Result<ReadAll, Error> {
        self.confirm_vouched_read(witness, deadline).await?;
        self.expire_if_due(keys, deadline).await?;
        self.wait_for_txns(keys, deadline).await?;

        let state = self.state.loaded()?;
        let at = position(&state)?;
        // New transactions could starve this read, so the coordinator locks the keys instead.
        if keys.iter().any(|key| state.is_undecided(key, state.clock)) {
            return Err(Decline::Abandoned.at(at));
        }

        let mut budget = TXN_READ_BYTES_MAX;
        let time = self.time.now();
        let now = time.group_ms();
        let mut items = Vec::new();
        for key in keys {
            let item = state.read(key)?;
            if item.is_some() {
                recency::touch(key);
            }

            let bytes = item.as_ref().map_or(0, |item| item.value.data.len());
            let too_long = || Decline::Impossible(OpError::TooLong.into()).at(at.clone());
            budget = budget.checked_sub(bytes).ok_or_else(too_long)?;
            items.push(item.map(|item| time.dates.export(item)));
        }

        self.check_trusted()?;
        Ok(ReadAll { at, now, items, absence: state.absence(keys) })
    }

    /// Logs the time if one of these keys is due, but the log doesn't say so yet.
    async fn expire_if_due(&self, keys: &[Key], deadline: Deadline) -> Result<(), Error> {
        let now = self.time.now().group_ms();
        let state = self.state.shared();
        if keys.iter().any(|key| state.is_expiring(key, now)) {
            drop(state);
            Box::pin(self.log_time(now, deadline)).await?;
        }
        Ok(())
    }

    /// Reads cluster metadata, if its version is above `known`.
    pub(crate) async fn read_metadata(
        &self,
        kind: MetadataKind,
        known: u64,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<Option<ClusterMetadata>, Error> {
        self.check_formed()?;
        self.make_fresh(consistency, deadline).await?;
        if kind == MetadataKind::Catalog && consistency == Consistency::Linearizable {
            // A flush that has dropped indexes may be acknowledged, although it is only prepared
            // here.
            self.wait_for_txns([&names::catalog_lock()], deadline).await?;
        }

        let metadata = self.state.read(|state| match kind {
            MetadataKind::Users => state.users.clone(),
            MetadataKind::Settings => state.settings.clone(),
            MetadataKind::Catalog => state.catalog.clone(),
        });
        Ok(if metadata.version > known { Some(metadata) } else { None })
    }

    /// Makes sure that the state is fresh enough for this consistency level.
    pub(crate) async fn make_fresh(
        &self,
        consistency: Consistency,
        deadline: Deadline,
    ) -> Result<(), Error> {
        match consistency {
            Consistency::Linearizable => self.confirm_read(deadline).await,
            Consistency::Stale => Ok(()),
        }
    }

    /// The entry that a follower must have applied to serve a linearizable read that has begun.
    pub(crate) async fn read_index(&self, deadline: Deadline) -> Result<Index, Error> {
        self.check_formed()?;
        self.confirm_read(deadline).await?;
        let index = self.state.applied_index().unwrap_or(0);

        // Followers must learn of the commit without delay.
        self.changes.awaited().send_replace(());
        self.check_trusted()?;
        Ok(index)
    }

    /// The highest of the positions of this group that is not applied here yet.
    fn missing(&self, at_least: &[GroupIndex]) -> Option<Index> {
        let next = self.state.next_index();
        let group = self.state.group_name();
        let ours = at_least.iter().filter(|at| Some(&at.group) == group).map(|at| at.index);
        ours.max().filter(|index| *index >= next)
    }

    /// Fails if a state that was just confirmed has not reached a position: no client can have seen
    /// that position.
    fn check_at_least(&self, at_least: &[GroupIndex]) -> Result<(), Error> {
        match self.missing(at_least) {
            Some(index) => Err(Error::NotReached { index }),
            None => Ok(()),
        }
    }

    fn look_up(&self, key: &Key, consistency: Consistency) -> Result<Read, Error> {
        self.workload.count(1, host::now());

        // Measure the lag before reading, so that the state is never older than reported.
        let lag_ms = if consistency == Consistency::Stale { self.lag_ms() } else { None };
        let (item, at) = self.state.read(|state| {
            state.check_loaded()?;
            let item = state.read(key)?;
            Ok::<_, Error>((item, position(state)?))
        })?;
        self.check_trusted()?;

        let now = self.time.now().group_ms();
        if item.is_some() {
            recency::touch(key);
        }
        Ok(Read { at, now, item, lag_ms, page: None })
    }
}

/// The position of a state, as clients see it.
pub(crate) fn position(state: &State) -> Result<GroupIndex, Error> {
    let Some((_, group)) = &state.group else {
        return Err(Error::unavailable("the shard has not formed yet"));
    };
    let index = state.applied.map_or(0, |id| id.index);
    Ok(GroupIndex { group: Arc::clone(group), index })
}
