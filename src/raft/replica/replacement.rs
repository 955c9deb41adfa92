//! A replica's part in the [replacement](sagedb_protocol::moves::replacement) of a lost group: as
//! a member of a group that remains, of the new one, or of the lost one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use sagedb_protocol::cross_shard::{Decision, TxnId};
use sagedb_protocol::moves::replacement::{Findings, Inquiry};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::GroupId;
use tokio::task::yield_now;

use crate::raft::replica::Replica;
use crate::store::datadir::marker;
use crate::store::outcomes::Outcomes;
use crate::store::state::State;
use crate::store::threads::on_thread;

/// The log is read in pieces of this size, because decoded entries take much more memory.
const READ_BYTES: usize = 256 * 1024;

impl Replica {
    /// Answers an inquiry from a state that has all acknowledged entries.
    pub(crate) async fn inquire(
        &self,
        inquiry: &Inquiry,
        deadline: Deadline,
    ) -> Result<Findings, Error> {
        self.check_formed()?;
        self.confirm_read(deadline).await?;
        let state = self.state.loaded()?;
        let holdings = state.holdings().ok_or_else(|| Error::unavailable("it has no shard yet"))?;

        let mut outcomes = self.logged_outcomes(holdings.group, &inquiry.txns, deadline).await;
        for txn in state.open_txns.frozen(holdings.group).decided.intersection(&inquiry.txns) {
            outcomes.add(*txn, Decision::Commit);
        }

        let mut findings = Findings {
            holdings,
            epoch: state.claim.as_ref().map_or(0, |claim| claim.topology.epoch),
            replacements: (*state.replacements).clone(),
            prepared: state.open_txns.written_keys(),
            outcomes: outcomes.0.into_iter().collect(),
            highest_version: 0,
        };
        if inquiry.wants_version {
            let highest = on_thread(move || State::highest_version(&state)).await;
            findings.highest_version =
                highest.map_err(|error| Error::unavailable(error.to_string()))?;
        }
        Ok(findings)
    }

    /// What the retained log shows about these transactions. The search ends early if the log is
    /// too long for the deadline, because a replacement must be possible without this evidence.
    async fn logged_outcomes(
        &self,
        group: GroupId,
        wanted: &BTreeSet<TxnId>,
        deadline: Deadline,
    ) -> Outcomes {
        let wal = &self.storage.wal;
        let until = deadline.at_most(deadline.left() / 2);
        let end = if wanted.is_empty() { 0 } else { self.state.next_index() };

        let mut outcomes = Outcomes::default();
        let mut next = 0;
        while next < end && !until.has_passed() {
            // Compaction may purge entries meanwhile.
            let first = wal.purged().map_or(next, |purged| next.max(purged.index + 1));
            let entries = wal.entries(first..end.max(first), READ_BYTES).await.unwrap_or_default();
            for entry in &entries {
                outcomes.add_entry(group, entry, wanted);
            }
            next = entries.last().map_or(first, |last| last.id.index) + 1;
            yield_now().await;
        }
        outcomes
    }

    /// Fails while the group waits for the keys of a lost one. A listing of this group alone would
    /// be empty, as if those keys didn't exist.
    pub(crate) fn check_restored(&self) -> Result<(), Error> {
        if self.state.read(|state| state.replacements.is_restoring) {
            return Err(Error::unavailable("the keys of a lost shard are not restored yet"));
        }
        Ok(())
    }

    /// Fails while the group is meant for a ring, but has no claim. It would own every key, and so
    /// report the ring's keys as absent, and acknowledge writes that the ring never sees.
    pub(crate) fn check_joined(&self) -> Result<(), Error> {
        let is_waiting = |state: &State| {
            let is_fenced = !state.replacements.is_initial();
            state.claim.is_none() && (is_fenced || self.standing.is_reserved.load(Relaxed))
        };
        if self.state.read(is_waiting) {
            return Err(Error::unavailable(
                "this shard serves no keys until it is part of its ring; if it replaces a lost \
                 shard, run `sage ring replace`",
            ));
        }
        Ok(())
    }

    /// Stops serving keys until the group has a claim, because it has the URL of a lost group.
    pub(crate) async fn accept_reservation(&self) -> Result<(), String> {
        if !self.standing.is_reserved.swap(true, Relaxed) {
            tracing::warn!(
                "this shard has the address of a lost one, so it serves no keys until `sage ring \
                 replace` has run"
            );
        }

        let data = self.options.data.clone();
        let recorded = on_thread(move || marker::record_reserved(&data)).await;
        recorded.flatten().map_err(|error| error.to_string())
    }

    /// Stops serving for good, because the groups in `ring` have replaced this one. The data stays.
    ///
    /// # Errors
    /// If this group is part of that ring, or has itself replaced one of its groups.
    pub(crate) async fn accept_replacement(&self, ring: &[GroupId]) -> Result<(), String> {
        let replacements = self.state.read(|state| Arc::clone(&state.replacements));
        let disagrees =
            |id: &GroupId| replacements.fenced.contains(id) || self.group.id() == Some(*id);
        if ring.iter().any(disagrees) {
            return Err("this shard goes on without that ring".into());
        }

        if !self.standing.is_replaced.swap(true, Relaxed) {
            tracing::warn!(
                data = %self.options.data.display(),
                "this shard was lost and has been replaced; the replica keeps its data, but serves \
                 nothing any more"
            );
        }

        let data = self.options.data.clone();
        let recorded = on_thread(move || marker::record_replaced(&data)).await;
        recorded.flatten().map_err(|error| error.to_string())
    }
}
