//! The URLs of the members of a group.

use std::sync::{Arc, OnceLock};

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use sagedb_base::small::SmallMap;
use sagedb_types::ids::NodeId;

use crate::raft::adapter::state_machine::Raft;
use crate::raft::adapter::type_config::TypeConfig;

type ServerMetrics =
    openraft::alias::WatchReceiverOf<TypeConfig, openraft::metrics::RaftServerMetrics<TypeConfig>>;

/// Where this replica reaches the members of its group. Every connection to a member resolves its
/// URL here, because URLs change while clients exist. Clones share it.
///
/// Usually these are the URLs in the newest configuration. A replica that has moved must not use
/// them: if all members have moved, the old URLs may belong to the originals of a copied group,
/// which have the same identities. Until the group has committed its new URL, it connects only to
/// where it has found the members itself.
#[derive(Clone, Default)]
pub(crate) struct Addresses {
    configured: Arc<OnceLock<ServerMetrics>>,
    /// `None` unless this replica has moved.
    found: Arc<Mutex<Option<SmallMap<NodeId, String>>>>,
}

impl Addresses {
    /// Starts to watch `raft`.
    pub(crate) fn watch(&self, raft: &Raft) {
        self.configured.get_or_init(|| raft.server_metrics());
    }

    /// Uses these URLs instead of the configured ones, or the configured ones again.
    pub(crate) fn replace(&self, found: Option<SmallMap<NodeId, String>>) {
        *self.found.lock() = found;
    }

    /// Whether the group does not know yet that this replica has moved.
    pub(crate) fn are_replaced(&self) -> bool {
        self.found.lock().is_some()
    }

    /// The URL of a member, if it is known. The caller must not hold a borrow of the metrics: a
    /// second one can deadlock.
    pub(crate) fn url(&self, node: NodeId) -> Option<String> {
        if let Some(found) = &*self.found.lock() {
            return found.get(&node).cloned();
        }
        let metrics = self.configured.get()?.borrow_watched();
        metrics.membership_config.get_node(&node).map(|node| node.addr.clone())
    }
}
