//! Ends the transactions and moves that are open at a consistent cut.
//!
//! A prepared transaction commits if its deciding group has the decision. A range that was handed
//! over belongs to the target if that has the last part of the copy, and otherwise to the source.
//! If the target is lost and replaced, it belongs to the replacement.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use anyhow::ensure;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::{Action, RaftCommand};
use sagedb_protocol::cross_shard::{Decision, TxnId};
use sagedb_protocol::moves::replacement::ReplaceStep;
use sagedb_protocol::moves::{HandedOver, MoveStep, Moves};
use sagedb_types::ids::GroupId;
use sagedb_types::key::Key;
use sagedb_types::kv::write::MoveId;
use sagedb_types::ring::hash::HashRange;
use sagedb_types::ring::ranges::{contains, intersection, union};
use sagedb_types::ring::topology::Claim;

use crate::store::apply::{apply_command, finish, return_kept, set_item};
use crate::store::state::State;

/// What the groups need to know of each other.
#[derive(Default)]
pub(crate) struct Resolution {
    /// The open transactions, each with the first keys that it writes.
    prepared: BTreeMap<TxnId, Vec<Key>>,
    pub(crate) committed: BTreeSet<TxnId>,
    /// The lost groups.
    fenced: BTreeSet<GroupId>,
    claims: SmallMap<GroupId, Arc<Claim>>,
    moves: SmallMap<GroupId, Arc<Moves>>,
}

impl Resolution {
    pub(super) fn add(&mut self, group: GroupId, state: &State) {
        for open in state.open_txns.written_keys() {
            self.prepared.entry(open.txn).or_default().extend(open.keys);
        }
        self.committed.extend(state.open_txns.frozen(group).decided);
        self.fenced.extend(&state.replacements.fenced);

        let claim = state.claim.clone().filter(|_| !state.lacks_header());
        self.claims.extend(claim.map(|claim| (group, claim)));
        self.moves.extend(state.moves.clone().map(|moves| (group, moves)));
    }

    /// The transactions that are rolled back for lack of a decision, with the keys that they write.
    pub(crate) fn undecided_txns(&self) -> impl Iterator<Item = (&TxnId, &Vec<Key>)> {
        self.prepared.iter().filter(|(txn, _)| !self.committed.contains(txn))
    }

    /// The last move from each source that each group has completed.
    pub(crate) fn completed_moves(&self) -> Vec<MoveId> {
        let mut completed = Vec::new();
        for (&target, moves) in &self.moves {
            completed
                .extend(moves.taken.iter().map(|taken| MoveId { target, started: taken.started }));
        }
        completed
    }

    /// The ranges whose keys the groups have.
    pub(crate) fn covered(&self) -> Vec<HashRange> {
        self.claims.keys().fold(Vec::new(), |all, group| union(&all, &self.ranges_of(*group)))
    }

    /// The ranges that a group owns once its moves have ended.
    fn ranges_of(&self, group: GroupId) -> Vec<HashRange> {
        let owned = self.claims.get(&group).map(|claim| claim.owned.clone()).unwrap_or_default();
        self.incomplete_moves(group).fold(owned, |all, handed| union(&all, &handed.ranges.0))
    }

    /// The ranges that several groups own.
    pub(crate) fn contested(&self) -> Vec<HashRange> {
        let mut covered = Vec::new();
        let mut contested = Vec::new();
        for group in self.claims.keys() {
            let ranges = self.ranges_of(*group);
            contested = union(&contested, &intersection(&covered, &ranges));
            covered = union(&covered, &ranges);
        }
        contested
    }

    /// Checks that each key has exactly one owner.
    pub(super) fn check_ownership(&self) -> anyhow::Result<()> {
        ensure!(self.contested().is_empty(), "two shards own the same keys");

        // A range that ends where it begins is the whole ring.
        let covered = self.covered();
        let is_whole = matches!(covered[..], [only] if only.after == only.upto);
        ensure!(is_whole || self.claims.is_empty(), "some keys belong to none of these shards");
        Ok(())
    }

    pub(super) fn resolve(&self, mut state: State) -> State {
        let Some((group, _)) = state.group else { return state };
        for txn in state.open_txns.frozen(group).prepared {
            let commits = self.committed.contains(&txn);
            finish(&mut state, txn, if commits { Decision::Commit } else { Decision::Abort });
        }

        for &HandedOver { target, started, .. } in self.incomplete_moves(group) {
            // The group may have fenced the target, which is still part of this cut.
            let action = Action::Replace(ReplaceStep::Move(MoveStep::TakeBack { target, started }));
            apply_command(&mut state, &RaftCommand { ts: 0, offset_ms: 0, action });
        }

        if state.lacks_header() {
            self.drop_foreign_keys(&mut state);
        }
        return_kept(&mut state);
        state
    }

    /// A group without its header doesn't know its ranges, and a move may have left outdated or
    /// incomplete keys in it. So it keeps only the keys that no other group owns.
    fn drop_foreign_keys(&self, state: &mut State) {
        state.claim = None;
        for (group, claim) in &self.claims {
            let owned = self.ranges_of(*group);
            for key in state.map.clone().keys() {
                if contains(&owned, claim.topology.partitioner.token(&key)) {
                    set_item(state, &key, None);
                }
            }
        }
    }

    fn incomplete_moves(&self, source: GroupId) -> impl Iterator<Item = &HandedOver> {
        let handed_over = self.moves.get(&source).into_iter().flat_map(|moves| &moves.handed_over);
        handed_over.filter(move |handed| {
            let mut taken =
                self.moves.get(&handed.target).into_iter().flat_map(|moves| &moves.taken);
            let is_replaced =
                self.fenced.contains(&handed.target) && !self.claims.contains_key(&handed.target);
            !is_replaced
                && !taken.any(|taken| taken.source == source && taken.started == handed.started)
        })
    }
}
