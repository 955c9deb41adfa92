//! The limit on open files and sockets of this process, and how connections share it.
//!
//! Many systems start at 1,024 and allow far more to a process that raises its limit. Connections
//! never get all of them, because a log that can't open its next segment ends the replica.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use sagedb_base::limits::CLIENT_CONNECTIONS_MAX;

/// The most connections of peers and coordinators to one process.
const PEER_CONNECTIONS_MAX: usize = 1024;
/// The most connections on top of [`CLIENT_CONNECTIONS_MAX`] that are not authenticated yet. Any
/// of them may turn out to be a peer's.
const NEW_CONNECTIONS_MAX: usize = 256;
/// Where the limit of open files is low, peers and coordinators get one in this many connections.
const PEER_CONNECTIONS_SHARE: usize = 4;
/// Where the limit of open files is low, new connections get one in this many.
const NEW_CONNECTIONS_SHARE: usize = 8;
/// The open files that a process reserves for its log and its outgoing connections. It reserves at
/// most half of its limit of open files.
const FILES_RESERVED: usize = 512;

/// The most connections of each kind; see [`connections`](super::connections).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Shares {
    pub(super) clients: usize,
    pub(super) new: usize,
    pub(super) peers: usize,
}

/// Raises the limit as far as possible without privileges.
pub(crate) fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: sagedb_platform::open_files_max(), ..limit };
    if limit.current != raised.current
        && let Err(error) = setrlimit(Resource::Nofile, raised)
    {
        tracing::debug!(%error, ?limit, "could not raise the limit of open files");
    }
}

/// The shares under the current limit of this process.
pub(super) fn shares() -> Shares {
    let files = getrlimit(Resource::Nofile).current;
    let shares = share(files);
    if shares.clients < CLIENT_CONNECTIONS_MAX {
        let Shares { clients, peers, .. } = shares;
        tracing::info!(
            ?files,
            clients,
            peers,
            "few open files allowed; raise the hard limit for more"
        );
    }
    shares
}

/// The shares with this limit on open files.
fn share(files: Option<u64>) -> Shares {
    let files = files.and_then(|files| usize::try_from(files).ok()).unwrap_or(usize::MAX);
    let connections = files.saturating_sub(FILES_RESERVED).max(files / 2);

    let new = NEW_CONNECTIONS_MAX.min(connections / NEW_CONNECTIONS_SHARE);
    let peers = PEER_CONNECTIONS_MAX.min(connections / PEER_CONNECTIONS_SHARE);
    let clients = CLIENT_CONNECTIONS_MAX.min(connections - new - peers);
    Shares { clients, new, peers }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_for_the_log_and_clients_for_peers() {
        let most = (CLIENT_CONNECTIONS_MAX, NEW_CONNECTIONS_MAX, PEER_CONNECTIONS_MAX);
        let cases = [
            (None, most),
            (Some(1 << 20), most),
            (Some(4096), (2432, 256, 896)),
            (Some(1024), (320, 64, 128)),
            (Some(300), (95, 18, 37)),
            (Some(1), (0, 0, 0)),
        ];
        for (files, (clients, new, peers)) in cases {
            assert_eq!(share(files), Shares { clients, new, peers }, "{files:?}");
        }
    }
}
