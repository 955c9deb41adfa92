//! Logs that the group has lost its leader, and which members this replica can't reach, and why.
//! A group that is still forming logs its own progress.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use sagedb_base::logs::outage::{Notice, Outage};
use tokio::time::Instant;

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
        let me = group.me.node;
        let pongs = if led { BTreeMap::new() } else { group.ping_members(|_| true).await };
        let is_cut_off = pongs.values().any(|pong| pong.has_leader && pong.leader != Some(me));
        let mut silent = if led { Vec::new() } else { group.members() };
        silent.retain(|member| member.node != me && !pongs.contains_key(&member.node));
        let unreachable: Vec<String> = silent.into_iter().map(|member| member.url).collect();
        group.is_cut_off.store(is_cut_off, Ordering::Relaxed);
        match outage.observe(Instant::now().into_std(), led, &unreachable) {
            Some(Notice::Lost { lasts, unreachable }) if is_cut_off => {
                tracing::warn!(
                    ?lasts,
                    unreachable,
                    why = group.unreachable(),
                    "this replica does not follow the shard's leader"
                );
            }
            Some(Notice::Lost { lasts, unreachable }) => {
                let why = group.unreachable();
                tracing::warn!(?lasts, unreachable, why, "the shard has no leader");
            }
            Some(Notice::Over { lasted }) => {
                tracing::info!(?lasted, "the shard has a leader again");
            }
            None => {}
        }
    }
}
