//! The replicas of one node. They share its machine, so their leaderships are balanced together.

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use sagedb_types::host::ProcessLocal;
use sagedb_types::ids::NodeId;

use crate::raft::leadership::events::ClientPause;
use crate::raft::leadership::health::ClientWrites;
use crate::raft::replica::{Replica, ReplicaInner};

/// The replicas of one node, in the order in which they were opened. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Siblings {
    replicas: Arc<Mutex<Vec<Weak<ReplicaInner>>>>,
    clients: Arc<OnceLock<Weak<dyn NodeClients>>>,
}

/// The Redis clients of a node's main port, as a [switchover](crate::raft::leadership::switchover)
/// needs them. A higher layer serves them.
pub(crate) trait NodeClients: Send + Sync {
    /// The state of the clients' writes, for the replica with this URL.
    fn writes(&self, replica: &str) -> ClientWrites;

    /// Pauses the clients' writes, or resumes them.
    fn set_pause(&self, pause: Option<ClientPause>);
}

impl Siblings {
    /// Records the clients of the node, once.
    pub(crate) fn set_clients(&self, clients: Weak<dyn NodeClients>) {
        self.clients.set(clients).ok();
    }

    /// `None` if the process serves no Redis clients.
    pub(crate) fn clients(&self) -> Option<Arc<dyn NodeClients>> {
        self.clients.get()?.upgrade()
    }

    /// The replicas of all nodes in this process. `sage dev` has several.
    pub(crate) fn of_process() -> Self {
        static PROCESS: ProcessLocal<Siblings> = ProcessLocal::new(Siblings::default);
        PROCESS.get().clone()
    }

    /// Adds a replica that has just been opened, also to those of the process.
    pub(crate) fn add(&self, replica: &Replica) {
        for replicas in [&self.replicas, &Self::of_process().replicas] {
            let mut all = replicas.lock();
            all.retain(|other| other.strong_count() > 0);
            all.push(Arc::downgrade(&replica.0));
        }
    }

    /// The replicas that have not been shut down.
    pub(crate) fn running(&self) -> Vec<Replica> {
        let all: Vec<_> =
            self.replicas.lock().iter().filter_map(Weak::upgrade).map(Replica).collect();
        all.into_iter().filter(|replica| !replica.stopping.is_cancelled()).collect()
    }

    /// The replica with this identity, unless it has been shut down.
    pub(crate) fn find(&self, node: NodeId) -> Option<Replica> {
        self.running().into_iter().find(|replica| replica.group.me.node == node)
    }

    /// Whether `replica` is the first that runs. That replica does the work of the whole node.
    pub(crate) fn is_first(&self, replica: &Replica) -> bool {
        let all = self.replicas.lock();
        let first =
            all.iter().filter_map(Weak::upgrade).find(|sibling| !sibling.stopping.is_cancelled());
        first.is_some_and(|first| Arc::ptr_eq(&first, &replica.0))
    }

    /// The number of groups that the node leads. Groups outside a ring serve no requests, and don't
    /// count.
    pub(crate) fn leads(&self) -> u32 {
        let counts = |replica: &Replica| {
            replica.group.leads() && replica.state.read(|state| state.claim.is_some())
        };
        self.running().iter().map(|replica| u32::from(counts(replica))).sum()
    }
}
