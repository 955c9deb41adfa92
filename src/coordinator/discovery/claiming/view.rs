//! What a coordinator knows when it decides about its ring.

use std::collections::{BTreeMap, BTreeSet};

use rustc_hash::FxHashSet;
use sagedb_protocol::peer::Identity;
use sagedb_types::http::DATA_OPENING;
use sagedb_types::ids::{ClusterId, GroupId};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::Topology;
use sagedb_types::url::{is_remote, remote_flags_hint};

use crate::coordinator::reports::{Reports, combine};

#[derive(Clone, Debug, Default)]
pub(crate) struct ClaimView {
    /// The URLs of `--shards`.
    pub(crate) given: Vec<String>,
    /// The URLs of replicas in this process.
    pub(crate) own: Vec<String>,
    /// The partitioner of a new ring, unless it is the original's.
    pub(crate) partitioner: Option<Partitioner>,
    /// Whether the coordinator must not create a ring.
    pub(crate) only_joins: bool,
    /// The last answer from each URL, or why there was none.
    pub(crate) answers: BTreeMap<String, Result<Identity, String>>,
    /// The topology that this coordinator serves.
    pub(crate) served: Option<Topology>,
    /// The groups that were lost and fenced. None is ever removed.
    pub(crate) lost: BTreeSet<GroupId>,
    /// A claim that a group has refused lately.
    pub(crate) refused: Option<Refused>,
    /// The ring that looked dead in the previous round.
    pub(crate) suspect: Option<ClusterId>,
    /// A fresh identity for a new ring.
    pub(crate) new_cluster: ClusterId,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Refused {
    pub(crate) cluster: ClusterId,
    /// The group, and why it refused.
    pub(crate) reason: String,
}

impl ClaimView {
    /// The state of each group, except those of other clusters.
    pub(crate) fn reports(&self) -> Reports {
        let mut reports = combine(self.answers.values().flatten());
        reports.retain(|_, group| !self.is_foreign(group));
        reports
    }

    /// Whether a group belongs to another cluster than the one that this coordinator serves.
    pub(crate) fn is_foreign(&self, group: &Identity) -> bool {
        let served = self.served.as_ref().map(|served| served.cluster);
        let is_other = group.confirmed && served.is_some() && group.cluster() != served;
        is_other || self.is_fenced(group)
    }

    /// Whether a group is lost, or has stayed in a ring with a lost one. Then it is on the other
    /// side of a partition, and its topology must not be adopted, whatever its epoch.
    pub(crate) fn is_fenced(&self, group: &Identity) -> bool {
        let Some(id) = group.group.filter(|_| !self.lost.is_empty()) else { return false };
        let is_ours = self.served.as_ref().is_some_and(|served| served.group(id).is_some());

        let mut listed = group.claim.iter().flat_map(|claim| &claim.topology.groups);
        let trusts = |id| self.lost.contains(id) && !group.replacements.fenced.contains(id);
        self.lost.contains(&id) || (!is_ours && listed.any(|other| trusts(&other.id)))
    }

    /// Learns from the last answers which groups are lost. Two sides of a partition may each have
    /// fenced the other, so the replicas of this process are believed first.
    pub(crate) fn record_losses(&mut self) {
        let is_open = |url: &String| matches!(self.answers.get(url), Some(Ok(_)));
        if self.served.is_none() && !self.own.iter().all(is_open) {
            return;
        }

        for are_own in [true, false] {
            let mut heard = Vec::new();
            for (url, answer) in &self.answers {
                if let Ok(witness) = answer
                    && let Some(id) = witness.group
                    && self.own.contains(url) == are_own
                    && self.served.as_ref().is_none_or(|served| served.group(id).is_some())
                    && !self.is_fenced(witness)
                {
                    heard.extend(witness.replacements.fenced.iter().copied());
                }
            }
            self.lost.extend(heard);
        }
    }

    /// Whether a replica of this ring is or was at the URL.
    pub(crate) fn has_url(ring: &Topology, groups: &Reports, url: &str) -> bool {
        let mut members = groups.values().filter(|group| group.cluster() == Some(ring.cluster));
        let mut listed = ring.groups.iter().flat_map(|group| &group.urls);
        listed.any(|listed| listed == url) || members.any(|group| group.has_member(url))
    }

    /// Which of the active rings this coordinator may serve. Others belong to clusters that have
    /// got the URL of a lost member.
    pub(crate) fn candidates<'a>(
        &self,
        rings: &[&'a Topology],
        groups: &Reports,
    ) -> Vec<&'a Topology> {
        let mut rings = rings.to_vec();

        // A node serves the ring that its own replicas have in their logs.
        let own = || self.own.iter().map(|url| self.answers.get(url)?.as_ref().ok());
        let mut claimed = own().flatten().filter(|replica| replica.confirmed);
        if let Some(cluster) = claimed.find_map(Identity::cluster) {
            rings.retain(|ring| ring.cluster == cluster);
        } else if own().any(|replica| replica.is_none()) {
            // A replica that is not open yet may belong to another ring.
            rings.retain(|ring| self.own.iter().any(|url| Self::has_url(ring, groups, url)));
        }

        // A ring is discarded if another ring covers a strict superset of its URLs in `--shards`.
        let given = |ring: &Topology| -> FxHashSet<&String> {
            self.given.iter().filter(|url| Self::has_url(ring, groups, url)).collect()
        };
        let all: Vec<FxHashSet<&String>> = rings.iter().map(|ring| given(ring)).collect();
        let is_covered = |ring: &&Topology| {
            let given = given(ring);
            all.iter().any(|other| given.len() < other.len() && given.is_subset(other))
        };
        rings.retain(|ring| !is_covered(ring));
        rings
    }

    /// For a separate coordinator, a silent URL that may lead to its real cluster, if this ring
    /// lacks most of the given URLs. A node can tell its cluster by its own replicas.
    pub(crate) fn doubt(&self, ring: &Topology, groups: &Reports) -> Option<&String> {
        let answer = |url: &String| self.answers.get(url).and_then(|answer| answer.as_ref().ok());
        let is_in_ring = |url: &String| {
            // A member may be given under another name than the one that it advertises.
            let group = answer(url).and_then(|replica| replica.group);
            Self::has_url(ring, groups, url) || group.is_some_and(|id| ring.group(id).is_some())
        };

        let lacking: Vec<&String> = self.given.iter().filter(|url| !is_in_ring(url)).collect();
        if !self.own.is_empty() || lacking.len() * 2 <= self.given.len() {
            return None;
        }
        lacking.into_iter().find(|url| answer(url).is_none())
    }

    /// All URLs where members may be: the given ones, and those in members' answers. Those in
    /// topologies are only for groups that have not answered: if a group has moved, they are old,
    /// and the originals of a copied group may still run there.
    pub(crate) fn urls(&self) -> BTreeSet<String> {
        let groups = self.reports();
        // The members of a lost group have to learn that it was replaced.
        let is_lost = |replica: &&Identity| replica.group.is_some_and(|id| self.lost.contains(&id));
        let with_members = groups.values().chain(self.answers.values().flatten().filter(is_lost));
        let members = with_members.flat_map(|group| &group.members).map(|member| &member.url);

        let claims = groups.values().filter_map(|group| group.claim.as_ref());
        let topologies = claims.map(|claim| &claim.topology).chain(&self.served);
        let listed = topologies.flat_map(|topology| &topology.groups);
        let silent = listed.filter(|group| !groups.contains_key(&group.id));
        let listed = silent.flat_map(|group| &group.urls);

        self.given.iter().chain(members).chain(listed).cloned().collect()
    }

    /// Whether one of the given URLs belongs to the group.
    pub(crate) fn is_given(&self, group: &Identity) -> bool {
        self.given.iter().any(|url| {
            let answer = self.answers.get(url).and_then(|answer| answer.as_ref().ok());
            answer.is_some_and(|report| report.group == group.group) || group.has_member(url)
        })
    }

    /// Why the group at one of the given URLs is not known yet.
    pub(crate) fn unresolved(&self, groups: &Reports) -> Option<String> {
        let is_member = |url: &str| groups.values().any(|group| group.has_member(url));
        self.given.iter().find_map(|url| match self.answers.get(url) {
            Some(Ok(identity)) if self.advertises_wrong_machine(url, identity) => Some(format!(
                "{url} advertises {}, where this coordinator does not reach it; start it with \
                 --advertise {url}",
                identity.member.url
            )),
            Some(Ok(identity))
                if identity.group.is_some() && !may_list_several_groups(identity, groups) =>
            {
                None
            }
            Some(Ok(identity)) => {
                Some(format!("{url}: its shard has not formed yet: {}", identity.forming_reason()))
            }
            Some(Err(_)) | None if is_member(url) => None,
            Some(Err(reason)) if reason.contains(DATA_OPENING) => Some(reason.clone()),
            Some(Err(reason)) => {
                Some(format!("{url} does not answer: {reason}{}", remote_flags_hint(url)))
            }
            None => Some(format!("{url} has not answered yet")),
        })
    }

    /// Whether the replica at `url` advertises a loopback address, although it is elsewhere.
    fn advertises_wrong_machine(&self, url: &str, replica: &Identity) -> bool {
        let advertised = &replica.member.url;
        let is_there = matches!(self.answers.get(advertised), Some(Ok(found)) if found.member == replica.member);
        replica.group.is_some() && is_remote(url) && !is_remote(advertised) && !is_there
    }
}

/// Whether a new replica that is no member may list peers of different groups. These were probably
/// meant as one group, but lack `--replicas`. A ring of them would give each key a single copy.
fn may_list_several_groups(replica: &Identity, groups: &Reports) -> bool {
    let is_member = groups.values().any(|group| group.has_member(&replica.member.url));

    // The seeds are empty until all peers have answered.
    let seeds = &replica.seeds;
    let may_be_listed =
        |group: &&Identity| seeds.is_empty() || seeds.iter().any(|url| group.has_member(url));
    replica.fresh && !is_member && groups.values().filter(may_be_listed).count() > 1
}
