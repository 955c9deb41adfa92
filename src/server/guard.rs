//! The restrictions that follow the default user's password, which can change while a server runs.
//!
//! - Without a password, *protected mode* refuses the clients of other machines, as in Redis.
//! - With a password, a cluster of one process refuses all peers, because their protocol bypasses
//!   the users. Several processes stay as their flags say: otherwise one command would split them.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};

use sagedb_base::limits::REQUEST_TIMEOUT_DEFAULT;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Error, NotAllowed};
use sagedb_types::kv::consistency::Consistency;
use sagedb_users::Users;

use crate::coordinator::{Coordinator, LocalReplica};
use crate::raft::PeerAuthentication;

/// Redis clients recognize the beginning of this text.
const PROTECTED: &str = "Redis is running in protected mode: the default user has no password, so \
    SageDB accepts only connections from the loopback interface. Start it with --requirepass, or \
    send CONFIG SET requirepass from its machine. If the network is safe, use --protected-mode no";

/// Refuses the clients of other machines while they would need no password.
#[derive(Clone, Debug, Default)]
pub(super) struct ProtectedMode {
    pub(super) is_on: Arc<AtomicBool>,
    pub(super) users: Arc<Users>,
}

impl ProtectedMode {
    pub(super) async fn admit(&self, client: IpAddr) -> Result<(), Error> {
        let is_open = || self.users.table().anonymous().is_some();
        if !self.is_on.load(Relaxed) || client.is_loopback() || !is_open() {
            return Ok(());
        }

        // A node that is starting may yet find a password in its data.
        let deadline = Deadline::after(REQUEST_TIMEOUT_DEFAULT);
        self.users.load(Consistency::Linearizable, deadline).await?;
        if is_open() {
            return Err(Error::NotAllowed(NotAllowed::Forbidden { reason: PROTECTED.into() }));
        }
        Ok(())
    }
}

/// Decides whether a server authenticates its peers.
#[derive(Debug, Default)]
pub(super) enum PeerPolicy {
    /// The flags require a certificate or a secret.
    Always,
    /// The flags name other processes, or the server needs a coordinator in another one.
    #[default]
    Never,
    WhileAlone(LoneServer),
}

/// A server whose flags name no other process. Others can still be added to its cluster.
pub(super) struct LoneServer {
    pub(super) users: Arc<Users>,
    /// The URLs of all replicas in this process.
    pub(super) own_urls: BTreeSet<String>,
    pub(super) replicas: Vec<LocalReplica>,
    pub(super) coordinator: OnceLock<Weak<Coordinator>>,
}

impl PeerPolicy {
    /// Tells a lone server where to find the members of the other groups.
    pub(super) fn set_coordinator(&self, coordinator: &Arc<Coordinator>) {
        if let Self::WhileAlone(server) = self {
            server.coordinator.get_or_init(|| Arc::downgrade(coordinator));
        }
    }
}

impl PeerAuthentication for PeerPolicy {
    fn authenticates_peers(&self) -> bool {
        match self {
            Self::Always => true,
            Self::Never => false,
            Self::WhileAlone(server) => server.may_restrict_clients() && server.is_alone(),
        }
    }
}

impl LoneServer {
    /// A connection lasts, so none is accepted before the stored users are known.
    fn may_restrict_clients(&self) -> bool {
        !self.users.is_loaded() || self.users.table().restricts_clients()
    }

    /// Whether all known members of the cluster are in this process.
    fn is_alone(&self) -> bool {
        let open = self.replicas.iter().filter_map(|slot| slot.lock().as_ref().ok().cloned());
        let mut members = open.flat_map(|replica| replica.group.members());

        let coordinator = self.coordinator.get().and_then(Weak::upgrade);
        let ring = coordinator.map(|coordinator| coordinator.member_urls()).unwrap_or_default();

        members.all(|member| self.own_urls.contains(&*member.url))
            && ring.values().flatten().all(|url| self.own_urls.contains(&**url))
    }
}

impl std::fmt::Debug for LoneServer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LoneServer").field("own_urls", &self.own_urls).finish_non_exhaustive()
    }
}
