//! Decides the leader's next step in a membership change that an operator has requested.
//!
//! [`MembershipView::next_step`] is a pure function. It compares the group as it is with the
//! requested change, and names one step. The caller performs that step, and asks again. No plan is
//! stored, so a repeated request continues an interrupted change, even under another leader.
//!
//! For example, to replace the voter C with D:
//!
//! 1. D is no member, so it is added as a *learner*, which gets the log but has no vote.
//! 2. D is a learner, so it catches up, and then takes C's place as a voter.
//! 3. D votes and C is gone, so the change is done.
//!
//! A voter may leave only if enough of the others respond to commit writes. A leader that is to
//! leave first hands its leadership over.

use std::collections::BTreeSet;

use sagedb_base::limits::{MEMBERS_MAX, NODES_MAX};
use sagedb_types::http::members::MemberChange;
use sagedb_types::ids::NodeId;
use sagedb_types::ring::topology::Member;

/// What the leader knows about its group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MembershipView {
    /// The leader.
    pub(crate) me: NodeId,
    /// The voters and learners of the newest configuration.
    pub(crate) members: Vec<Member>,
    pub(crate) voters: BTreeSet<NodeId>,
    /// The members that have responded within an election timeout, with the leader.
    pub(crate) heard: BTreeSet<NodeId>,
    /// The members that respond now. A change may rely only on these.
    pub(crate) responding: BTreeSet<NodeId>,
    /// The members that have nearly the whole log, with the leader.
    pub(crate) up_to_date: BTreeSet<NodeId>,
    /// The number of voters that each write needs, if that is more than a majority.
    pub(crate) quorum: usize,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum MemberStep {
    /// The change is complete.
    Done,
    /// The change is impossible, for this reason.
    Refuse(String),
    /// Too few members respond. A new leader may not have heard from all of them yet.
    TooFew(String),
    /// Retry later, for this reason.
    Wait(String),
    /// Identify the replica at this URL, and add it as a learner.
    Find(String),
    /// Replicate the data to a learner, then promote it to a voter, optionally replacing another
    /// one.
    Promote(Member, Option<NodeId>),
    /// Remove a member.
    Remove(NodeId),
    /// Transfer leadership to this voter.
    /// Without a node, the best voter takes over.
    TransferLeadership(Option<NodeId>),
    /// Use the version of the protocol that all members support.
    Finalize,
}

impl MembershipView {
    /// The member at a URL. A replica that has lost its disk can have the URL of its former self;
    /// the voter comes first.
    fn find(&self, url: &str) -> Option<&Member> {
        let at_url = || self.members.iter().filter(|member| member.url == url);
        at_url().find(|member| self.voters.contains(&member.node)).or_else(|| at_url().next())
    }

    /// Decides the next step of `change`.
    pub(crate) fn next_step(&self, change: &MemberChange) -> MemberStep {
        match change {
            MemberChange::Lead(url) => self.lead(url),
            MemberChange::Finalize => MemberStep::Finalize,
            MemberChange::Voters { add, remove, force } => {
                self.change_voters(add.as_deref(), remove.as_deref(), *force)
            }
        }
    }

    /// The step that adds the voter at the URL `add`, removes the member at `remove`, or both.
    fn change_voters(&self, add: Option<&str>, remove: Option<&str>, force: bool) -> MemberStep {
        let leaving = remove.and_then(|url| self.find(url)).map(|member| member.node);
        let Some(url) = add else { return self.leave(leaving, None, force) };

        // If the joiner is a voter already, only the removal is left.
        let joiner = self.find(url);
        if joiner.is_some_and(|joiner| self.voters.contains(&joiner.node)) {
            return self.leave(leaving, None, force);
        }

        // Another request may have replaced the old voter already. The group should not grow.
        let removes_voter = leaving.is_some_and(|leaving| self.voters.contains(&leaving));
        if !removes_voter && let Some(old) = remove {
            return MemberStep::Refuse(format!(
                "{old} has no vote in this shard: it may have been replaced already, or \
                 the URL is wrong; `sage member add {url}` makes the shard larger"
            ));
        }
        if self.voters.len() >= MEMBERS_MAX && leaving.is_none() {
            return MemberStep::Refuse(format!("a shard has at most {MEMBERS_MAX} replicas"));
        }

        match joiner {
            Some(joiner) => self.leave(leaving, Some(joiner), force),
            None if self.members.len() >= NODES_MAX => MemberStep::Refuse(
                "too many replicas are joining; remove one that is not needed".into(),
            ),
            None => MemberStep::Find(url.to_owned()),
        }
    }

    /// The step that makes the member at `url` the leader.
    fn lead(&self, url: &str) -> MemberStep {
        let Some(Member { node, .. }) = self.find(url) else {
            return MemberStep::Refuse(format!("{url} is not a member"));
        };

        if *node == self.me {
            MemberStep::Done
        } else if !self.voters.contains(node) {
            MemberStep::Refuse(format!("{url} is still joining and can't lead"))
        } else if !self.responding.contains(node) {
            MemberStep::TooFew(format!("{url} does not respond"))
        } else if !self.up_to_date.contains(node) {
            MemberStep::Wait(format!("{url} catches up"))
        } else {
            MemberStep::TransferLeadership(Some(*node))
        }
    }

    /// The step after which `leaving` is no member any more, and `joiner` is a voter.
    fn leave(&self, leaving: Option<NodeId>, joiner: Option<&Member>, force: bool) -> MemberStep {
        let mut voters = self.voters.clone();
        voters.extend(joiner.map(|joiner| joiner.node));

        // A voter may leave only if the remaining voters can serve without it.
        if let Some(leaving) = leaving
            && voters.contains(&leaving)
        {
            voters.remove(&leaving);
            if voters.is_empty() {
                return MemberStep::Refuse("it is the only replica of the shard".into());
            }
            if voters.len() < self.quorum {
                return MemberStep::Refuse(format!(
                    "the shard needs {} replicas for each write; add one before, or restart it \
                     with a lower --quorum",
                    self.quorum
                ));
            }

            // The joiner gets its vote only when it has all data, so it responds then.
            let mut responding = self.responding.clone();
            responding.extend(joiner.map(|joiner| joiner.node));
            match self.spare(&voters, &responding) {
                None => {
                    return MemberStep::TooFew(
                        "too few of the other replicas respond: the shard could not serve".into(),
                    );
                }
                Some(0) if !force && self.spare(&self.voters, &self.heard) > Some(0) => {
                    return MemberStep::TooFew(
                        "the shard would not survive the failure of another replica; add one \
                         before, or use --force (force=true)"
                            .into(),
                    );
                }
                Some(_) => {}
            }

            // A leader hands over before it is removed.
            if leaving == self.me {
                let mut successors = voters.intersection(&self.up_to_date);
                return if successors.any(|node| self.voters.contains(node)) {
                    MemberStep::TransferLeadership(None)
                } else {
                    MemberStep::Wait("another replica catches up, to take the lead".into())
                };
            }
        }

        match (joiner, leaving) {
            (Some(joiner), leaving) => {
                let replaced = leaving.filter(|leaving| self.voters.contains(leaving));
                MemberStep::Promote(joiner.clone(), replaced)
            }
            (None, Some(leaving)) => MemberStep::Remove(leaving),
            (None, None) => MemberStep::Done,
        }
    }

    /// How many of these voters can fail before too few are left for a write; `None` if too few
    /// respond now. For example, if four of five voters respond and a write needs three, one can
    /// fail.
    fn spare(&self, voters: &BTreeSet<NodeId>, responding: &BTreeSet<NodeId>) -> Option<usize> {
        // If too few voters are left for --quorum anyway, a majority can still replace them.
        let can_reach_quorum = self.voters.intersection(&self.heard).count() >= self.quorum;
        let majority = voters.len() / 2 + 1;
        let needed = if can_reach_quorum { majority.max(self.quorum) } else { majority };
        voters.intersection(responding).count().checked_sub(needed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(node: u64) -> Member {
        Member { node: NodeId(node), url: format!("http://{node}") }
    }

    /// Voters 1 to `voters`, led by 1, and learner 9. Those in `silent` don't respond.
    fn group(voters: u64, silent: &[u64]) -> MembershipView {
        let members: Vec<Member> = (1..=voters).chain([9]).map(member).collect();
        let responding = members.iter().map(|member| member.node);
        let responding: BTreeSet<_> = responding.filter(|node| !silent.contains(&node.0)).collect();
        MembershipView {
            me: NodeId(1),
            voters: (1..=voters).map(NodeId).collect(),
            up_to_date: responding.clone(),
            heard: responding.clone(),
            responding,
            members,
            quorum: 1,
        }
    }

    fn voters(add: Option<u64>, remove: Option<u64>) -> MemberChange {
        let url = |node: u64| member(node).url;
        MemberChange::Voters { add: add.map(url), remove: remove.map(url), force: false }
    }

    #[test]
    fn each_step_leads_to_the_change() {
        let group = group(4, &[]);
        for (change, step) in [
            (voters(Some(5), None), MemberStep::Find("http://5".into())),
            (voters(Some(9), None), MemberStep::Promote(member(9), None)),
            (voters(Some(2), None), MemberStep::Done),
            (voters(None, Some(5)), MemberStep::Done),
            (voters(None, Some(3)), MemberStep::Remove(NodeId(3))),
            (voters(None, Some(9)), MemberStep::Remove(NodeId(9))),
            (voters(None, Some(1)), MemberStep::TransferLeadership(None)),
            (voters(Some(5), Some(3)), MemberStep::Find("http://5".into())),
            (voters(Some(9), Some(3)), MemberStep::Promote(member(9), Some(NodeId(3)))),
            (voters(Some(9), Some(1)), MemberStep::TransferLeadership(None)),
            (voters(Some(2), Some(3)), MemberStep::Remove(NodeId(3))),
            (voters(Some(2), Some(5)), MemberStep::Done),
            (MemberChange::Lead("http://1".into()), MemberStep::Done),
            (
                MemberChange::Lead("http://2".into()),
                MemberStep::TransferLeadership(Some(NodeId(2))),
            ),
        ] {
            assert_eq!(group.next_step(&change), step, "{change:?}");
        }
    }

    #[test]
    fn a_member_is_replaced_only_once() {
        for new in [5, 9] {
            let step = group(3, &[]).next_step(&voters(Some(new), Some(4)));
            assert!(matches!(step, MemberStep::Refuse(_)), "{step:?}");
        }
    }

    #[test]
    fn no_step_takes_the_majority_from_the_group() {
        let remove = |group: &MembershipView, node, force| {
            let change = MemberChange::Voters { add: None, remove: Some(member(node).url), force };
            group.next_step(&change)
        };
        let is_refused = |step| matches!(step, MemberStep::Refuse(_) | MemberStep::TooFew(_));
        assert!(is_refused(remove(&group(1, &[]), 1, true)), "the last one");
        assert!(is_refused(remove(&group(3, &[3]), 2, true)), "one of two would be left");
        assert!(is_refused(remove(&group(3, &[]), 3, false)), "both of two would be needed");
        assert_eq!(remove(&group(3, &[]), 3, true), MemberStep::Remove(NodeId(3)));
        assert_eq!(remove(&group(3, &[3]), 3, false), MemberStep::Remove(NodeId(3)), "it is lost");
        // It was heard a moment ago, and may have failed since.
        let fails = MembershipView { heard: (1..=3).map(NodeId).collect(), ..group(3, &[3]) };
        assert!(is_refused(remove(&fails, 2, true)), "the one that fails would be needed");
        assert!(is_refused(remove(&fails, 3, false)), "it may be alive");
        let strict = |quorum| MembershipView { quorum, ..group(5, &[]) };
        assert!(is_refused(remove(&strict(5), 5, true)), "each write needs all five");
        assert!(is_refused(remove(&strict(4), 5, false)), "each write would need all four");
        assert_eq!(remove(&strict(4), 5, true), MemberStep::Remove(NodeId(5)));
        let lost =
            MembershipView { quorum: 5, ..group(5, &[4, 5]) }.next_step(&voters(Some(9), Some(5)));
        assert_eq!(lost, MemberStep::Promote(member(9), Some(NodeId(5))), "no write succeeds now");
        let slow = group(3, &[9]).next_step(&voters(Some(9), Some(3)));
        assert_eq!(slow, MemberStep::Promote(member(9), Some(NodeId(3))), "it may be busy");
        let replace = group(3, &[3]).next_step(&voters(Some(9), Some(3)));
        assert_eq!(replace, MemberStep::Promote(member(9), Some(NodeId(3))));
    }

    #[test]
    fn stalled_additions_never_exceed_the_bound_of_a_configuration() {
        let mut group = group(3, &[]);
        group.members.extend((100..).map(member).take(NODES_MAX - group.members.len()));
        assert!(matches!(group.next_step(&voters(Some(5), None)), MemberStep::Refuse(_)));
        assert!(
            matches!(group.next_step(&voters(Some(9), None)), MemberStep::Promote(..)),
            "it is one"
        );
    }

    #[test]
    fn only_a_voter_with_all_data_gets_the_lead() {
        let lead =
            |group: &MembershipView, node| group.next_step(&MemberChange::Lead(member(node).url));
        assert!(matches!(lead(&group(3, &[]), 9), MemberStep::Refuse(_)));
        assert!(matches!(lead(&group(3, &[2]), 2), MemberStep::TooFew(_)));
        let mut lagging = group(4, &[]);
        lagging.up_to_date.remove(&NodeId(2));
        assert!(matches!(lead(&lagging, 2), MemberStep::Wait(_)));
        assert_eq!(lagging.next_step(&voters(None, Some(1))), MemberStep::TransferLeadership(None));
    }

    #[test]
    fn a_url_means_its_voter_before_a_learner_that_takes_its_place() {
        let mut group = group(3, &[3]);
        group.members.insert(0, Member { node: NodeId(7), url: member(3).url });
        assert_eq!(group.next_step(&voters(None, Some(3))), MemberStep::Remove(NodeId(3)));
        group.members.retain(|member| member.node != NodeId(3));
        group.voters.remove(&NodeId(3));
        assert_eq!(group.next_step(&voters(None, Some(3))), MemberStep::Remove(NodeId(7)));
    }
}
