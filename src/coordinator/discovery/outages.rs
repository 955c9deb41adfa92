//! Logs groups that have had no leader for a while.

use sagedb_base::logs::outage::{Notice, Outage};
use sagedb_base::small::SmallMap;
use sagedb_types::ids::GroupId;
use tokio::time::Instant;

use crate::coordinator::ring_snapshot::RingSnapshot;

#[derive(Default)]
pub(crate) struct Outages(SmallMap<GroupId, Outage>);

impl Outages {
    pub(crate) fn log(&mut self, active: &RingSnapshot) {
        self.0.retain(|group, _| active.group(*group).is_some());

        for view in &active.groups {
            let outage = self.0.entry(view.id).or_default();
            let group = &*view.name;
            let now = Instant::now().into_std();
            match outage.observe(now, view.leader().is_some(), &view.unreachable()) {
                Some(Notice::Lost { lasts, unreachable }) => {
                    tracing::warn!(group, ?lasts, unreachable, "the shard has no leader");
                }
                Some(Notice::Over { lasted }) => {
                    tracing::info!(group, ?lasted, "the shard has a leader again");
                }
                None => {}
            }
        }
    }
}
