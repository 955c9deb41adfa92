//! When a process with a coordinator counts as ready.

use std::collections::BTreeMap;
use std::sync::Arc;

use sagedb_types::url::node_of;

use crate::backend;
use crate::coordinator::{Coordinator, LocalReplica};
use crate::raft::ReplicaOptions;
use crate::server::loading::LoadProgress;

/// Makes `/ready` and `PING` wait for the replicas of this process. Otherwise, a rolling restart
/// could stop the next node before they are back.
pub(in crate::server) fn add_health_checks(
    api: &mut backend::Options,
    coordinator: &Arc<Coordinator>,
    slots: BTreeMap<String, LocalReplica>,
    replicas: &[ReplicaOptions],
) {
    let progress = LoadProgress::new(Arc::clone(coordinator), slots.clone());
    api.load_stage = Arc::new(move || progress.stage());

    let load_stage = Arc::clone(&api.load_stage);
    let ring = Arc::clone(coordinator);
    let node = replicas.first().map(JoinedNode::of);
    api.incomplete = Arc::new(move || {
        // Record the end of the load now, so that `PING` agrees even if a leader fails at once.
        load_stage();

        // The replicas of a group that has left the ring are not needed.
        let members = ring.member_urls();
        let mut used = slots.iter().filter(|(url, _)| members.contains_key(name_of(url)));
        let reason = used.find_map(|(url, slot)| incomplete(url, slot));
        reason.or_else(|| node.as_ref()?.missing(&members, &slots))
    });
}

/// Why `/ready` still has to wait for the replica at `url`, if it does.
fn incomplete(url: &str, slot: &LocalReplica) -> Option<String> {
    let reason = match &*slot.lock() {
        Ok(replica) if replica.group.leadership.is_retiring() => "the replica is stopping".into(),
        Ok(replica) => replica.incomplete().or_else(|| replica.rebuilding())?,
        Err(reason) => reason.clone(),
    };
    Some(format!("the replica at {url}: {reason}"))
}

/// The name of the shard in the URL of a node's replica.
fn name_of(url: &str) -> &str {
    url.rsplit_once('/').map_or(url, |(_, name)| name)
}

/// The URLs of a node, and of the others in its `--join`.
struct JoinedNode {
    own: String,
    peers: Vec<String>,
}

impl JoinedNode {
    fn of(replica: &ReplicaOptions) -> Self {
        let peers = replica.peers.iter().map(|url| node_of(url).to_owned()).collect();
        Self { own: node_of(&replica.url).to_owned(), peers }
    }

    /// Says which shard of the ring this node lacks, if it does: one that has a member here, or one
    /// of its peers if the node has no shard of the ring at all.
    fn missing(
        &self,
        members: &BTreeMap<Arc<str>, Vec<Arc<str>>>,
        slots: &BTreeMap<String, LocalReplica>,
    ) -> Option<String> {
        let is_here = |name: &str| slots.keys().any(|url| name_of(url) == name);
        let has_none = !members.keys().any(|name| is_here(name));
        let expects = |url: &Arc<str>| {
            let node = node_of(url);
            node == self.own || (has_none && self.peers.iter().any(|peer| peer == node))
        };

        let mut absent = members.iter().filter(|(name, _)| !is_here(name));
        let (name, _) = absent.find(|(_, urls)| urls.iter().any(expects))?;
        Some(format!(
            "this node has no replica of {name}; if that lasts, give it the --shards and --into of \
             the other nodes"
        ))
    }
}
