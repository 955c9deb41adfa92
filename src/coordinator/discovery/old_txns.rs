//! Recovery for two-phase commit: resolves in-doubt transactions whose coordinator may have died.

use std::collections::BTreeMap;
use std::sync::Arc;

use rustc_hash::FxHashMap;
use sagedb_base::runtime;
use sagedb_protocol::cross_shard::TxnId;
use sagedb_types::ids::Index;
use tokio_util::task::AbortOnDropHandle;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::coordinator::reports::Reports;
use crate::coordinator::requests::two_phase::{abort, end_txn};
use crate::coordinator::ring_snapshot::RingSnapshot;

/// The transactions that this coordinator is resolving.
#[derive(Default)]
pub(crate) struct OldTxnsTasks(FxHashMap<TxnId, AbortOnDropHandle<()>>);

impl OldTxnsTasks {
    /// Resolves all old transactions that the groups have reported.
    pub(crate) fn advance(
        &mut self,
        dispatcher: &Arc<Dispatcher>,
        active: &RingSnapshot,
        reports: &Reports,
    ) {
        self.0.retain(|_, task| !task.is_finished());

        for (txn, (groups, committed_by)) in old_txns(active, reports) {
            self.0.entry(txn).or_insert_with(|| {
                let dispatcher = Arc::clone(dispatcher);
                let deciding = active.group(txn.decides).cloned();
                AbortOnDropHandle::new(runtime::spawn(async move {
                    match &deciding {
                        Some(deciding) => {
                            end_txn(&dispatcher, deciding, txn, groups.clone(), committed_by).await;
                        }
                        // The deciding group has left the ring without a decision.
                        None => abort(&dispatcher, txn, &groups).await,
                    }

                    // Makes discovery poll these groups again soon.
                    for group in groups.iter().chain(&deciding) {
                        group.doubt();
                    }
                }))
            });
        }
    }
}

/// The groups that have prepared each old transaction, and the entry as of which the deciding
/// group has reported its commit.
fn old_txns(
    active: &RingSnapshot,
    reports: &Reports,
) -> BTreeMap<TxnId, (Vec<Arc<GroupView>>, Option<Index>)> {
    // In a ring that is not older than the report, a group is missing only if it has left. Then no
    // transaction needs it any more: see `store::apply::moves::is_locked`.
    let known = reports.iter().filter(|(_, report)| {
        report.claim.as_ref().is_some_and(|claim| active.topology.epoch >= claim.topology.epoch)
    });

    let mut old: BTreeMap<_, (Vec<_>, _)> = BTreeMap::new();
    for (id, report) in known.clone() {
        for txn in &report.old_txns.prepared {
            let (groups, _) = old.entry(*txn).or_default();
            groups.extend(active.group(*id).cloned());
        }
    }

    // A decision lists all prepared groups, so it replaces what single groups have reported.
    for (id, report) in known {
        for (write, decided) in &report.old_txns.decided {
            let groups = decided.groups.iter().filter_map(|id| active.group(*id).cloned());
            let txn = TxnId { decides: *id, write: *write };
            old.insert(txn, (groups.collect(), report.applied));
        }
    }
    old
}
