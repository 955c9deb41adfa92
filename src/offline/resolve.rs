//! Ends the transactions and moves that are open at a consistent cut.
//!
//! A prepared transaction commits if its deciding group has the decision. A range that was handed
//! over belongs to the target if that has the last part of the copy, and otherwise to the source.

use std::sync::Arc;

use anyhow::ensure;
use rustc_hash::FxHashSet;
use sagedb_base::small::SmallMap;
use sagedb_protocol::command::{Action, RaftCommand};
use sagedb_protocol::cross_shard::{Decision, TxnId};
use sagedb_protocol::moves::{HandedOver, MoveStep, Moves};
use sagedb_types::ids::GroupId;
use sagedb_types::ring::ranges::{contains, intersection, union};
use sagedb_types::ring::topology::Claim;

use crate::store::apply::{apply_command, finish, return_kept, set_item};
use crate::store::state::State;

/// What the groups need to know of each other.
#[derive(Default)]
pub(super) struct Resolution {
    prepared: FxHashSet<TxnId>,
    committed: FxHashSet<TxnId>,
    claims: SmallMap<GroupId, Arc<Claim>>,
    moves: SmallMap<GroupId, Arc<Moves>>,
}

impl Resolution {
    pub(super) fn add(&mut self, group: GroupId, state: &State) {
        let open = state.open_txns.frozen(group);
        self.prepared.extend(open.prepared);
        self.committed.extend(open.decided);
        let claim = state.claim.clone().filter(|_| !state.lacks_header());
        self.claims.extend(claim.map(|claim| (group, claim)));
        self.moves.extend(state.moves.clone().map(|moves| (group, moves)));
    }

    pub(super) fn undecided_txns(&self) -> usize {
        self.prepared.difference(&self.committed).count()
    }

    /// Checks that each key has exactly one owner.
    pub(super) fn check_ownership(&self) -> anyhow::Result<()> {
        let mut covered = Vec::new();
        for (group, claim) in &self.claims {
            let taken_back = self.incomplete_moves(*group).map(|handed| &handed.ranges.0);
            for ranges in taken_back.chain([&claim.owned]) {
                ensure!(intersection(&covered, ranges).is_empty(), "two shards own the same keys");
                covered = union(&covered, ranges);
            }
        }

        // A range that ends where it begins is the whole ring.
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
            let action = Action::Move(MoveStep::TakeBack { target, started });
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
            let taken_back = self.incomplete_moves(*group).map(|handed| &handed.ranges.0);
            let owned = taken_back.fold(claim.owned.clone(), |all, ranges| union(&all, ranges));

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
            !taken.any(|taken| taken.source == source && taken.started == handed.started)
        })
    }
}
