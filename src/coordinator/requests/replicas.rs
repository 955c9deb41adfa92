//! Finds out which replicas serve the writes so far, for `WAIT`.
//!
//! A follower has an entry on disk before it learns of the commit, and serves it only after that.
//! So the leader's record of its followers is no evidence. The coordinator gets a read index from
//! the leader, and asks each member for a stale read at that position.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::Mutex;
use rustc_hash::FxHashSet;
use sagedb_base::limits::{REQUEST_TIMEOUT_DEFAULT, ROUTE_PAUSE_MAX};
use sagedb_protocol::kv::Get;
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::{GroupId, Index};
use sagedb_types::kv::consistency::{Consistency, GroupIndex};
use sagedb_types::url::node_of;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::coordinator::dispatch::Dispatcher;
use crate::coordinator::group_view::GroupView;
use crate::retry::Contact;
use crate::retry::call::ReadIndex;

/// The pause before a silent member is asked again, or new members are looked for.
const MEMBER_PAUSE: Duration = Duration::from_millis(500);

/// See [`Coordinator::count_replicas`](crate::coordinator::Coordinator::count_replicas).
pub(crate) async fn count(
    dispatcher: &Dispatcher,
    only: Option<GroupId>,
    replicas: &watch::Sender<usize>,
) {
    let ring = loop {
        match dispatcher.ring.active() {
            Ok(ring) => break ring,
            Err(_) => sleep(ROUTE_PAUSE_MAX).await,
        }
    };

    // Keys of a colocation rule are not where their clients send them.
    let only = only.filter(|id| ring.hashes_like_clients() && ring.key_in(*id).is_some());
    let groups = ring.groups.iter().filter(|group| only.is_none_or(|id| id == group.id));
    let groups: Vec<_> = groups.filter(|group| ring.key_in(group.id).is_some()).collect();

    // The count is updated whenever another member has caught up.
    let applied = Mutex::new(FxHashSet::default());
    let on_member = |url: Arc<str>| {
        let urls = |group: &&Arc<GroupView>| {
            group.members().iter().map(|member| Arc::clone(&member.url)).collect()
        };
        let members: Vec<_> = groups.iter().map(urls).collect();
        let mut applied = applied.lock();
        applied.insert(url);
        replicas.send_replace(current_replicas(&members, &applied));
    };

    let counting = groups.iter().map(|group| follow_members(dispatcher, group, &on_member));
    join_all(counting.collect::<Vec<_>>()).await;
}

/// The least number of followers that a group has at nodes without a lagging member. For example,
/// if one of three nodes lags in any group, that number is 1.
fn current_replicas(groups: &[Vec<Arc<str>>], applied: &FxHashSet<Arc<str>>) -> usize {
    let lagging = groups.iter().flatten().filter(|url| !applied.contains(*url));
    let lagging: BTreeSet<&str> = lagging.map(|url| node_of(url)).collect();
    let current =
        groups.iter().map(|urls| urls.iter().filter(|url| !lagging.contains(node_of(url))));
    // One member of each group is its master.
    current.map(Iterator::count).min().unwrap_or(0).saturating_sub(1)
}

/// Calls `on_member` for each member that has applied all acknowledged writes. Never returns.
async fn follow_members(dispatcher: &Dispatcher, group: &GroupView, on_member: impl Fn(Arc<str>)) {
    let index = loop {
        match dispatcher.send(group, &ReadIndex, Deadline::after(REQUEST_TIMEOUT_DEFAULT)).await {
            Ok(index) => break index,
            Err(_) => sleep(ROUTE_PAUSE_MAX).await,
        }
    };

    // Ask each member once, including those that join while the client waits.
    let mut asked = FxHashSet::default();
    let mut answers = FuturesUnordered::new();
    loop {
        for member in group.members() {
            if asked.insert(Arc::clone(&member.url)) {
                let url = Arc::clone(&member.url);
                answers.push(until_applied(dispatcher, group, member, index).map(|()| url));
            }
        }
        tokio::select! {
            biased;
            Some(url) = answers.next() => on_member(url),
            () = sleep(MEMBER_PAUSE) => {}
        }
    }
}

/// Waits until a member has applied the entry at `index`.
async fn until_applied(dispatcher: &Dispatcher, group: &GroupView, member: Contact, index: Index) {
    let at_least = vec![GroupIndex { group: Arc::clone(&group.name), index }];
    loop {
        // The read needs a key of this group. If the group owns none any more, the writes have
        // moved to another group, and there is nothing to wait for here.
        let ring = dispatcher.ring.active();
        let Some(key) = ring.ok().and_then(|ring| ring.key_in(group.id)) else { return };
        let get = Get { at_least: at_least.clone(), ..Get::new(key, Consistency::Stale) };

        // Look the member up by its URL: if it was replaced meanwhile, it has a new node id.
        let members = group.members();
        let is_first = false;
        if let Some(current) = members.iter().find(|current| current.url == member.url)
            && let Ok(Ok(read)) = dispatcher
                .attempt(group, &get, current, Deadline::after(REQUEST_TIMEOUT_DEFAULT), is_first)
                .await
            && read.at.index >= index
        {
            return;
        }

        sleep(MEMBER_PAUSE).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_counts_once_it_serves_all_groups() {
        let url = |node, shard| Arc::from(format!("http://n{node}:4000/shards/{shard}"));
        let groups = ["a", "b"].map(|shard| (1..=3).map(|node| url(node, shard)).collect());
        let mut applied =
            FxHashSet::from_iter([url(1, "a"), url(3, "a"), url(1, "b"), url(2, "b")]);
        assert_eq!(current_replicas(&groups, &applied), 0);
        applied.insert(url(2, "a"));
        assert_eq!(current_replicas(&groups, &applied), 1);
    }
}
