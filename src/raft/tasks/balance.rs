//! Spreads the leaders of a ring over its machines.
//!
//! A replica that starts takes the lead if it is its turn: the first group of the ring is led by
//! the first of its members, the second group by the second one, and so on. It asks until it has
//! led once, but not while its disk is full or hangs. After that, leadership stays where an
//! operator or a failover moves it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use crate::limits::ASK_TIMEOUT;
use crate::protocol::peer::{Reply, Request};
use crate::raft::membership::formation::caller;
use crate::raft::replica::group::Group;
use crate::raft::shared::shared_state::SharedState;
use crate::raft::shared::storage::Storage;
use crate::types::deadline::Deadline;
use crate::types::http::members::MemberChange;

/// The pause between two looks at the group.
const PAUSE: Duration = Duration::from_millis(200);

/// Runs until this replica leads, or another one should.
pub(crate) async fn run(group: Arc<Group>, storage: Arc<Storage>, state: SharedState) {
    loop {
        sleep(PAUSE).await;
        let Some(turn) = leader_in_turn(&group, &state) else { continue };
        if turn != group.me.url || group.leads() {
            return;
        }
        let is_fit = group.follower_staleness.has_caught_up(false)
            && !storage.reserve.is_full()
            && storage.wal.hangs_for().is_none();
        let Some(leader) = group.leader().filter(|_| is_fit) else { continue };
        let change = MemberChange::Lead(turn);
        let caller = caller(&group.dialer, &leader.url);
        match caller.call(&Request::ChangeMembers(change), Deadline::after(ASK_TIMEOUT)).await {
            Ok(Reply::MembersChanged(Ok(None))) => return,
            other => tracing::debug!(?other, "can't take the lead yet"),
        }
    }
}

/// The URL of the member whose turn it is to lead; `None` while the group is in no ring.
fn leader_in_turn(group: &Group, state: &SharedState) -> Option<String> {
    let (claim, id) = (state.read(|state| state.claim.clone())?, group.id()?);
    let number = claim.topology.groups.iter().position(|other| other.id == id)?;
    let voters = group.voters();
    let members = group.members().into_iter().filter(|member| voters.contains(&member.node));
    let urls: Vec<String> = members.map(|member| member.url).collect();
    urls.get(number % urls.len().max(1)).cloned()
}
