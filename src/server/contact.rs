//! Finds out whether a server is in touch with the rest of its cluster, for
//! [`presence`](sagedb_base::presence).

use std::sync::Arc;

use sagedb_base::presence::{Contact, OVERDUE_MAX};

use crate::coordinator::{Coordinator, LocalReplica};
use crate::raft::Replica;

/// The parts of a server that talk to other processes.
pub(super) struct Contacts {
    pub(super) replicas: Vec<LocalReplica>,
    pub(super) coordinator: Option<Arc<Coordinator>>,
    /// Whether the command line names another process.
    pub(super) expects_peers: bool,
}

impl Contacts {
    /// Whether the server is in contact with a majority now, or has no peers at all.
    pub(super) fn current(&self) -> Contact {
        let open = self.replicas.iter().filter_map(|slot| slot.lock().as_ref().ok().cloned());
        let replicated: Vec<Replica> =
            open.filter(|replica| replica.group.voters().len() > 1).collect();

        // Heartbeats show a partition much sooner than a coordinator's polls do.
        let has_contact = if replicated.is_empty() {
            let Some(coordinator) = &self.coordinator else { return Contact::Alone };
            if coordinator.is_alone().unwrap_or(!self.expects_peers) {
                return Contact::Alone;
            }
            coordinator.reaches_a_group()
        } else {
            replicated.iter().any(|replica| replica.group.has_contact_within(OVERDUE_MAX))
        };
        if has_contact { Contact::Majority } else { Contact::Lost }
    }
}
