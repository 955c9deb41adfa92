//! Logs that the group has lost its leader, and which members this replica can't reach. A group
//! that is still forming logs its own progress.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::limits::ASK_TIMEOUT;
use crate::logs::outage::{Notice, Outage};
use crate::raft::replica::group::RaftGroup;

/// The interval at which a replica checks whether its group has a leader.
const OUTAGE_LOOK_INTERVAL: Duration = Duration::from_secs(1);

/// Checks for as long as the replica runs.
pub(crate) async fn run(group: Arc<RaftGroup>) {
    let mut outage = Outage::default();
    loop {
        tokio::time::sleep(OUTAGE_LOOK_INTERVAL).await;
        if !group.formation.lock().is_voter {
            continue;
        }
        let led = group.leader().is_some();
        let mut unreachable = Vec::new();
        let mut is_cut_off = false;
        if !led {
            for (member, answer) in group.ask_members(|_| true, ASK_TIMEOUT).await {
                match answer {
                    Ok(it) => is_cut_off |= it.leader.is_some_and(|it| it != group.me),
                    Err(_) => unreachable.push(member.url),
                }
            }
        }
        group.is_cut_off.store(is_cut_off, Ordering::Relaxed);
        match outage.observe(Instant::now().into_std(), led, &unreachable) {
            Some(Notice::Lost { lasts, unreachable }) if is_cut_off => {
                tracing::warn!(
                    ?lasts,
                    unreachable,
                    "this replica does not follow the shard's leader"
                );
            }
            Some(Notice::Lost { lasts, unreachable }) => {
                tracing::warn!(?lasts, unreachable, "the shard has no leader");
            }
            Some(Notice::Over { lasted }) => {
                tracing::info!(?lasted, "the shard has a leader again");
            }
            None => {}
        }
    }
}
