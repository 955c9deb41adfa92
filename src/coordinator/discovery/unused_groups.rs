//! Finds groups that `--shards` names although they are not part of the ring, and logs each once.

use rustc_hash::FxHashSet;
use sagedb_types::ids::GroupId;
use sagedb_types::ring::topology::{Member, Topology};

use crate::coordinator::discovery::claiming::ClaimView;
use crate::coordinator::reports::Reports;

pub(crate) struct UnusedGroups {
    /// Replicas of groups that are about to join the ring, by URL.
    joining: Vec<String>,
    logged: FxHashSet<GroupId>,
}

impl UnusedGroups {
    pub(crate) fn new(joining: Vec<String>) -> Self {
        Self { joining, logged: FxHashSet::default() }
    }

    /// The groups that an operator could add to the ring: their names, and the URLs of their
    /// leaders.
    pub(crate) fn find(
        &mut self,
        ring: &Topology,
        view: &ClaimView,
        reports: &Reports,
    ) -> Vec<(String, String)> {
        for (url, replica) in &view.answers {
            if let Ok(replica) = replica
                && view.is_foreign(replica)
                && self.logged.insert(replica.group.unwrap_or_default())
            {
                if view.is_fenced(replica) {
                    tracing::warn!(url, "a shard from before a replacement runs here; ignoring it");
                } else {
                    tracing::warn!(url, "another cluster runs at a URL of this one; ignoring it");
                }
            }
        }

        let mut unused = Vec::new();
        for (&id, group) in reports {
            let is_joining = self.joining.iter().any(|url| group.has_member(url));
            if ring.group(id).is_some() || !view.is_given(group) || is_joining {
                continue;
            }

            // A new group may have reused the URL of a lost member. It is not meant to be added.
            let has_our_url = |member: &Member| ClaimView::has_url(ring, reports, &member.url);
            if group.cluster().is_none() && group.members.iter().any(has_our_url) {
                continue;
            }

            let name = group.label();
            let is_new = self.logged.insert(id);
            if group.cluster() == Some(ring.cluster) {
                if is_new {
                    tracing::info!(group = name, %id, "the shard has left the ring");
                }
                continue;
            }

            if is_new {
                tracing::warn!(group = name, %id, "the shard is not part of the ring");
            }
            // The ring can only take a group that has a leader.
            if let Some(leader) = &group.leader {
                unused.push((name, leader.url.clone()));
            }
        }
        unused
    }
}
