//! Membership changes on the leader. A new replica is added as a learner first, and then promoted
//! to a voter, often replacing another one.
//!
//! A replica that has lost its disk comes back with its old URL and a new identity. Its former
//! votes are unknown, so it must not vote under its old identity. Once it has caught up as a
//! learner, one joint-consensus change (Raft thesis §4.3) replaces the old member with the new one.
//! A member whose URL has changed is updated in the same way.
//!
//! Any process can claim a URL, so the leader first checks that the URL leads to the joiner.
//!
//! If a leader fails during a joint change, the group is left in the joint configuration and needs
//! a quorum of each voter set. The next leader completes the change ([`complete_changes`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::BasicNode;
use sagedb_base::limits::DIAL_TIMEOUT;
use sagedb_types::host;
use sagedb_types::ids::NodeId;
use sagedb_types::ring::topology::Member;
use tokio::time::Instant;

use crate::raft::membership::formation::{caller, identify};
use crate::raft::replica::Replica;
use crate::raft::replica::group::RaftGroup;

/// How long a new learner may take to catch up. After that it has to ask again.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);

/// How long a learner may be silent. After that another replica with its URL may join.
const SILENCE_MAX: Duration = Duration::from_secs(5);
/// How long a leader waits until a removed member knows that it was removed.
const FAREWELL: Duration = Duration::from_secs(1);
/// Why no replica is added while states diverge: it could receive the wrong state.
pub(crate) const IN_DOUBT: &str =
    "the replicas differ, and no majority says which ones are right: adding none";
/// The pause between two attempts to complete a change.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// A change of the membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MembershipChange {
    /// This member has a new URL.
    Move(Member),
    /// This replica becomes a voter, optionally replacing another one.
    Join(Member, Option<NodeId>),
    /// This member leaves.
    Leave(NodeId),
}

/// Decides which change `joiner` needs, if any. `moved` says that it is a member with a new URL.
///
/// # Errors
/// If the joiner is no member and replaces none, or if it is a copy of a member.
pub(crate) fn decide_change(
    joiner: &Member,
    moved: bool,
    members: &[Member],
    voters: &[NodeId],
) -> Result<Option<MembershipChange>, String> {
    let known = members.iter().find(|member| member.node == joiner.node);

    // A voter needs a change only if its URL differs.
    if voters.contains(&joiner.node) {
        return match known.filter(|known| known.url != joiner.url) {
            None => Ok(None),
            Some(_) if moved => Ok(Some(MembershipChange::Move(joiner.clone()))),
            Some(Member { node, url }) => Err(format!(
                "{node} is a member at {url}, and this is a copy of its first data; start with an \
                 empty data directory"
            )),
        };
    }

    // A replica that has lost its disk replaces the voter that had its URL.
    let former =
        members.iter().find(|member| member.url == joiner.url && voters.contains(&member.node));
    match former {
        Some(former) => Ok(Some(MembershipChange::Join(joiner.clone(), Some(former.node)))),
        // An operator is adding it.
        None if known.is_some() => Ok(None),
        None => Err(format!(
            "{} is not a member of this shard; `sage member add` makes it one, but if it was removed \
             before, start it with an empty data directory first",
            joiner.url
        )),
    }
}

/// Learners that will never become voters: `joiner` has their URL, or no voter has it. Removing
/// them leaves at most one learner for each voter, so that a configuration never has more than
/// [`NODES_MAX`](sagedb_base::limits::NODES_MAX) nodes.
fn abandoned_learners(joiner: &Member, members: &[Member], voters: &[NodeId]) -> BTreeSet<NodeId> {
    let (voting, learners): (Vec<&Member>, Vec<&Member>) =
        members.iter().partition(|member| voters.contains(&member.node));
    let is_needed = |learner: &Member| voting.iter().any(|voter| voter.url == learner.url);
    let abandoned = learners.into_iter().filter(|learner| {
        learner.node != joiner.node && (learner.url == joiner.url || !is_needed(learner))
    });
    abandoned.map(|learner| learner.node).collect()
}

/// Learners that were to replace a voter, although that voter is back at their URL.
fn displaced_learners(
    members: &[Member],
    voters: &[NodeId],
    responding: &[NodeId],
) -> BTreeSet<NodeId> {
    let (voting, learners): (Vec<&Member>, Vec<&Member>) =
        members.iter().partition(|member| voters.contains(&member.node));
    let responds = |member: &Member| responding.contains(&member.node);
    let displaced = learners.into_iter().filter(|learner| {
        !responds(learner) && voting.iter().any(|voter| voter.url == learner.url && responds(voter))
    });
    displaced.map(|learner| learner.node).collect()
}

/// Ends the changes that were left halfway, for as long as the replica runs.
pub(crate) async fn complete_changes(group: Arc<RaftGroup>) {
    let mut metrics = group.changes.clone();
    loop {
        let joint = metrics.borrow_and_update().membership_config.get_joint_config().len() > 1;
        let is_halfway = joint || group.configured_members().len() > group.voters().len();
        if is_halfway && group.leads() && group.try_begin_change() {
            if let Err(reason) = group.complete_change().await {
                tracing::debug!(%reason, "could not complete a change of the members yet");
            }
            group.changes_members.store(false, Ordering::Release);
        }

        // While a change is halfway, try again regularly, even if the configuration stays the same.
        let changed = metrics.changed();
        let changed = if is_halfway {
            tokio::time::timeout(RETRY_INTERVAL, changed).await.unwrap_or(Ok(()))
        } else {
            changed.await
        };
        if changed.is_err() {
            return;
        }
    }
}

/// What becomes of the voters that lose their vote in a change.
#[derive(Clone, Copy)]
enum FormerVoters {
    /// They stay as learners.
    Demote,
    /// They leave the group.
    Remove,
}

impl Replica {
    /// Starts to add `joiner`, or to record its new URL if it has `moved`. The joiner asks again
    /// until that is done.
    pub(crate) async fn add_replica(&self, joiner: &Member, moved: bool) -> Result<(), String> {
        if !self.group.leads() {
            return Err("not the leader".into());
        }
        if self.comparison.is_in_doubt() {
            return Err(IN_DOUBT.into());
        }

        let group = &self.group;
        let decide = || decide_change(joiner, moved, &group.configured_members(), &group.voters());
        let change = decide().inspect_err(|_| {
            group.formation.lock().refused_joins.record(&joiner.url, host::now());
        })?;

        // Raft refuses a change until the leader has committed an entry of its own.
        let must_wait = group.changes_members.load(Ordering::Acquire) || !self.knows_all_writes();
        if change.is_none() || must_wait {
            return Ok(());
        }
        group.check_url(joiner).await?;

        // The members may have changed meanwhile.
        if let Some(change) = decide()? {
            self.start_change(change);
        }
        Ok(())
    }

    /// Starts a change of the membership unless another one is under way.
    pub(crate) fn start_change(&self, change: MembershipChange) {
        if !self.group.try_begin_change() {
            return;
        }

        let group = Arc::clone(&self.group);
        self.spawn(async move {
            match group.execute(&change).await {
                Ok(()) => tracing::info!(?change, "changed the members"),
                Err(reason) => tracing::warn!(?change, %reason, "could not change the members"),
            }
            group.changes_members.store(false, Ordering::Release);
        });
    }
}

impl RaftGroup {
    /// Sets `changes_members`. Returns `false` if another change is under way already.
    fn try_begin_change(&self) -> bool {
        !self.changes_members.swap(true, Ordering::AcqRel)
    }

    /// Checks that a replica runs at the URL that it advertises.
    async fn check_url(&self, Member { node, url }: &Member) -> Result<(), String> {
        match identify(&caller(&self.dialer, url), DIAL_TIMEOUT).await {
            Ok(found) if found.member.node == *node => Ok(()),
            Ok(_) => Err(format!("another replica runs at {url}; check --advertise")),
            // Behind NAT, a machine may not reach its own address.
            Err(_) if *node == self.me.node => Ok(()),
            Err(reason) => {
                Err(format!("the leader can't reach {url}: {reason}; check --advertise"))
            }
        }
    }

    /// Leaves a joint configuration, or else removes the [displaced learners](displaced_learners).
    async fn complete_change(&self) -> Result<(), String> {
        let voters = self.voters();
        if self.voter_sets().len() > 1 {
            let voters = voters.into_iter().collect();
            self.change_members(ChangeMembers::ReplaceAllVoters(voters), FormerVoters::Remove)
                .await?;
            tracing::info!("completed a change of the members");
            return Ok(());
        }

        let mut responding = self.responding();
        responding.push(self.me.node);
        let learners = displaced_learners(&self.configured_members(), &voters, &responding);
        if !learners.is_empty() {
            self.change_members(ChangeMembers::RemoveNodes(learners.clone()), FormerVoters::Demote)
                .await?;
            tracing::info!(?learners, "removed learners whose URLs belong to voters");
        }
        Ok(())
    }

    async fn execute(&self, change: &MembershipChange) -> Result<(), String> {
        match change {
            MembershipChange::Move(moved) => {
                // If all members have moved, one entry has all their new URLs. With some of the old
                // ones, a restarted replica could connect to the original of a copy.
                let nodes = raft_nodes(self.members().iter().chain([moved]));
                self.change_members(ChangeMembers::SetNodes(nodes), FormerVoters::Demote).await
            }
            MembershipChange::Join(joiner, former) => {
                // Another change may have completed since this one was decided.
                if former.is_some_and(|former| !self.voters().contains(&former)) {
                    return Err("the member that it replaces has left meanwhile".into());
                }
                tracing::info!(node = %joiner.node, url = %joiner.url, ?former, "adding a replica");

                let mut abandoned_learners =
                    abandoned_learners(joiner, &self.members(), &self.voters());
                let responding = self.responding();
                abandoned_learners.retain(|learner| !responding.contains(learner));
                if !abandoned_learners.is_empty() {
                    self.change_members(
                        ChangeMembers::RemoveNodes(abandoned_learners),
                        FormerVoters::Demote,
                    )
                    .await?;
                }

                // The joiner copies the data as a learner, and votes only once it has caught up.
                let nodes = raft_nodes([joiner]);
                self.change_members(ChangeMembers::AddNodes(nodes), FormerVoters::Demote).await?;
                let caught_up = self.caught_up(joiner.node);
                tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up)
                    .await
                    .map_err(|_| "it did not catch up in time")??;
                self.set_voters(Some(joiner.node), *former).await
            }
            MembershipChange::Leave(member) => self.set_voters(None, Some(*member)).await,
        }
    }

    /// Adds a voter, and removes a member.
    async fn set_voters(&self, new: Option<NodeId>, former: Option<NodeId>) -> Result<(), String> {
        let before: BTreeSet<NodeId> = self.voters().into_iter().collect();
        let mut voters = before.clone();
        voters.extend(new);
        voters.retain(|voter| Some(*voter) != former);

        // Removing a learner leaves the voters as they are.
        if let Some(learner) = former
            && voters == before
        {
            let learner = ChangeMembers::RemoveNodes(BTreeSet::from([learner]));
            return self.change_members(learner, FormerVoters::Demote).await;
        }

        // A former member that still runs remains a learner for a moment, so that it receives the
        // entry that takes its vote away. One whose URL belongs to another replica by now can't be
        // running.
        let members = self.configured_members();
        let url =
            members.iter().find(|member| Some(member.node) == former).map(|member| &member.url);
        let has_own_url = members.iter().filter(|member| Some(&member.url) == url).count() == 1;
        let notified = former.filter(|former| has_own_url && self.responding().contains(former));
        let former_voters =
            if notified.is_some() { FormerVoters::Demote } else { FormerVoters::Remove };
        self.change_members(ChangeMembers::ReplaceAllVoters(voters), former_voters).await?;

        let Some(former) = notified else { return Ok(()) };
        drop(tokio::time::timeout(FAREWELL, self.caught_up(former)).await);
        self.change_members(
            ChangeMembers::RemoveNodes(BTreeSet::from([former])),
            FormerVoters::Demote,
        )
        .await
    }

    /// Commits a change of the members.
    async fn change_members(
        &self,
        change: ChangeMembers<NodeId, BasicNode>,
        former_voters: FormerVoters,
    ) -> Result<(), String> {
        let retain = matches!(former_voters, FormerVoters::Demote);
        let changed = self.raft.change_membership(change, retain).await;
        changed.map(|_| ()).map_err(|error| error.to_string())
    }

    /// Waits until `node` has all entries that are in the log now.
    async fn caught_up(&self, node: NodeId) -> Result<(), String> {
        let mut metrics = self.raft.data_metrics();
        let goal = metrics.borrow_watched().last_log;
        let started = Instant::now();

        loop {
            {
                let metrics = metrics.borrow_and_update();
                let Some(replication) = &metrics.replication else {
                    return Err("lost leadership meanwhile".into());
                };
                if replication.get(&node).is_some_and(|matched| *matched >= goal) {
                    return Ok(());
                }

                // Time out a silent member. Silence from before this wait does not count.
                let heartbeats = metrics.heartbeat.as_ref();
                let heard = heartbeats.and_then(|heartbeats| heartbeats.get(&node)?.as_ref());
                let silence = heard.map_or(started.elapsed(), |heard| heard.elapsed());
                if silence.min(started.elapsed()) > SILENCE_MAX {
                    return Err("it does not answer".into());
                }
            }

            let changed = tokio::time::timeout(SILENCE_MAX, metrics.changed()).await;
            changed.unwrap_or(Ok(())).map_err(|error| error.to_string())?;
        }
    }
}

/// Members as openraft lists them. If a member occurs twice, its last URL counts.
fn raft_nodes<'a>(members: impl IntoIterator<Item = &'a Member>) -> BTreeMap<NodeId, BasicNode> {
    let mut nodes = BTreeMap::new();
    for member in members {
        nodes.insert(member.node, BasicNode::new(member.url.clone()));
    }
    nodes
}

#[cfg(test)]
mod tests {
    use sagedb_base::limits::{MEMBERS_MAX, NODES_MAX};

    use super::*;

    #[test]
    fn a_replica_can_only_replace_a_voter_with_its_url() {
        let member = |node, url: &str| Member { node: NodeId(node), url: url.into() };
        let members = [member(1, "http://a"), member(2, "http://b"), member(9, "http://l")];
        let voters = [NodeId(1), NodeId(2)];
        let decide = |joiner| decide_change(&joiner, false, &members, &voters);
        assert_eq!(decide(member(1, "http://a")), Ok(None));
        let moved = member(1, "http://c");
        let decided = decide_change(&moved, true, &members, &voters);
        assert_eq!(decided, Ok(Some(MembershipChange::Move(moved.clone()))));
        assert!(decide(moved).unwrap_err().contains("copy"));
        let again = member(3, "http://b");
        assert_eq!(decide(again.clone()), Ok(Some(MembershipChange::Join(again, Some(NodeId(2))))));
        assert!(decide(member(3, "http://c")).is_err());
        // The URL of a learner does not count.
        assert!(decide(member(3, "http://l")).is_err());
        // A learner waits until an operator makes it a voter.
        assert_eq!(decide(member(9, "http://l")), Ok(None));
    }

    #[test]
    fn the_size_of_a_configuration_is_bounded_however_often_replicas_join_and_move() {
        let member = |node, url: u64| Member { node: NodeId(node), url: format!("http://{url}") };
        let mut members: Vec<_> = (0..MEMBERS_MAX as u64).map(|node| member(node, node)).collect();
        let voters: Vec<_> = members.iter().map(|member| member.node).collect();
        for round in 0..200 {
            // A learner joins for each voter and disappears; then the URL of the voter changes.
            let at = usize::try_from(round).expect("it is small") % MEMBERS_MAX;
            let joiner = Member { node: NodeId(1000 + round), url: members[at].url.clone() };
            let former = abandoned_learners(&joiner, &members, &voters);
            assert!(voters.iter().all(|voter| !former.contains(voter)), "{former:?}");
            members.retain(|member| !former.contains(&member.node));
            members.push(joiner);
            assert!(members.len() <= NODES_MAX, "{} nodes in round {round}", members.len());
            if round % 3 == 0 {
                members[at].url = format!("http://{}", 1000 + round);
            }
        }
    }
}
