//! Spreads the leaders of a ring over its machines.
//!
//! A replica that starts requests leadership if it is the preferred leader. These are assigned
//! round-robin: the first group of the ring is led by the first of its members, the second group by
//! the second one, and so on. The replica retries until it has led once, but not while its disk is
//! full or hangs. After that, leadership stays where an operator or a failover moves it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::limits::ASK_TIMEOUT;
use crate::protocol::peer::{Request, Response};
use crate::raft::membership::formation::caller;
use crate::raft::replica::group::RaftGroup;
use crate::raft::shared::shared_state::SharedState;
use crate::raft::shared::storage::ReplicaStorage;
use crate::types::deadline::Deadline;
use crate::types::http::members::MemberChange;

/// The interval between two checks of the group.
const PAUSE: Duration = Duration::from_millis(200);

/// Runs until this replica leads, or another one should.
pub(crate) async fn run(group: Arc<RaftGroup>, storage: Arc<ReplicaStorage>, state: SharedState) {
    loop {
        // Also a short time as the leader counts.
        let leading = async {
            while !group.leads() {
                group.leadership_changed().await;
            }
        };
        if timeout(PAUSE, leading).await.is_ok() {
            return;
        }
        let Some(preferred) = preferred_leader(&group, &state) else { continue };
        if preferred != group.me.url {
            return;
        }
        let is_fit = group.follower_staleness.has_caught_up(false)
            && !storage.reserve.is_full()
            && storage.wal.hangs_for().is_none();
        let Some(leader) = group.leader().filter(|_| is_fit) else { continue };
        let change = MemberChange::Lead(preferred);
        let caller = caller(&group.dialer, &leader.url);
        match caller.call(&Request::ChangeMembers(change), Deadline::after(ASK_TIMEOUT)).await {
            Ok(Response::MembersChanged(Ok(None))) => return,
            other => tracing::debug!(?other, "can't take the lead yet"),
        }
    }
}

/// The URL of the preferred leader; `None` while the group is in no ring.
fn preferred_leader(group: &RaftGroup, state: &SharedState) -> Option<String> {
    let claim = state.read(|state| state.claim.clone())?;
    let id = group.id()?;
    let number = claim.topology.groups.iter().position(|other| other.id == id)?;
    let voters = group.voters();
    let members = group.members().into_iter().filter(|member| voters.contains(&member.node));
    let urls: Vec<String> = members.map(|member| member.url).collect();
    urls.get(number % urls.len().max(1)).cloned()
}
