//! Decides whether a replica may start at its URL.
//!
//! A copy of a data directory has the identity of the original. If both ran, the identity could
//! vote for two leaders in one term, and the group could lose acknowledged writes. So a replica
//! starts only at the URL that its log has for it, unless the operator confirms that it has moved.

use std::io;

use sagedb_base::knobs;
use sagedb_base::limits::DIAL_TIMEOUT;
use sagedb_base::small::SmallMap;
use sagedb_protocol::log::{Membership, Payload};
use sagedb_rpc::Dialer;
use sagedb_types::ids::{Index, NodeId};

use crate::raft::membership::formation::{caller, identify};
use crate::raft::open::loading::OpenError;
use crate::raft::replica::options::ReplicaOptions;
use crate::raft::replication::addresses::Addresses;
use crate::raft::shared::shared_state::SharedState;
use crate::store::wal::Wal;

/// Checks that the replica `node` may start at its URL. If it has moved, it ignores the URLs in its
/// log until it has found the other members ([`Addresses`]).
///
/// # Errors
/// If the data belongs to another URL, and was not moved here.
pub(crate) async fn check(
    node: NodeId,
    options: &ReplicaOptions,
    state: &SharedState,
    wal: &Wal,
    dialer: &Dialer,
    addresses: &Addresses,
) -> Result<(), OpenError> {
    let url = &options.url;
    let logged = logged_urls(node, state, wal).await.map_err(OpenError::internal)?;

    // At a new URL, the operator must confirm the move, and the original must have stopped.
    if let Some(old) = logged.last()
        && old != url
    {
        let path = options.data.clone();
        let old = old.clone();
        let refused = if !options.moved {
            Some(OpenError::Elsewhere { path, old, new: url.clone() })
        } else if serves(node, &old, dialer).await {
            Some(OpenError::Copy { path, node, old })
        } else {
            None
        };

        if let Some(refused) = refused {
            // The directory may be opened again at once.
            wal.close().await.map_err(OpenError::internal)?;
            return Err(refused);
        }
    }

    // The group has not committed the move yet, so the URLs in the log can't be trusted.
    if logged.iter().any(|logged| logged != url) {
        addresses.replace(Some(SmallMap::from([(node, url.clone())])));
    }
    Ok(())
}

/// The URLs that the log has for the replica: the committed one, then those in entries that may not
/// be committed.
async fn logged_urls(node: NodeId, state: &SharedState, wal: &Wal) -> io::Result<Vec<String>> {
    let url = |membership: &Membership| membership.urls.get(&node).cloned();
    let mut urls: Vec<String> = url(&state.frozen().membership.membership).into_iter().collect();

    let mut next = state.next_index();
    loop {
        let entries = wal.entries(next..Index::MAX, knobs::APPEND_BYTES_MAX.get()).await?;
        let Some(last) = entries.last() else { return Ok(urls) };
        next = last.id.index + 1;

        urls.extend(entries.iter().filter_map(|entry| match &entry.payload {
            Payload::Membership(membership) => url(membership),
            Payload::Blank | Payload::Batch(_) => None,
        }));
    }
}

/// Whether the process at `url` is this replica, too.
async fn serves(node: NodeId, url: &str, dialer: &Dialer) -> bool {
    let answer = identify(&caller(dialer, url), DIAL_TIMEOUT).await;
    answer.is_ok_and(|identity| identity.member.node == node)
}
