//! Decides how a replica finds or founds its group, from the answers of the other replicas. It
//! never founds a group where that could create a second one.
//!
//! Example: the replicas at `http://a`, `http://b` and `http://c` start with empty disks, and
//! `--replicas` of each lists the other two.
//!
//! 1. A and B run already, and wait for C to answer.
//! 2. C answers. As soon as each replica knows that all three are new and list the same members, A
//!    founds the group, because it has the smallest URL. B and C wait for that.
//! 3. Later, the disk of C is replaced, and C starts again as a new replica. A and B have data, so
//!    the group exists. C asks its leader to join, and takes the place of the former replica at
//!    `http://c`.
//!
//! A replica with data ignores answers from outside its group ([`FormationView::answers`]), and
//! only the leader of the group, or a copy of its only member, can make its process end.

use std::collections::BTreeSet;

use sagedb_base::small::SmallMap;
use sagedb_protocol::peer::Identity;
use sagedb_protocol::versions;
use sagedb_types::http::members::{NO_REPLICA, add_command};
use sagedb_types::ids::{GroupId, NodeId};
use sagedb_types::ring::topology::Member;
use sagedb_types::url::{node_of, remote_flags_hint};

/// What to do if the replicas of a group have different names.
const SAME_ID: &str = "--id names the shard, so give all its replicas the same --id, or none";
/// Why a node may look for groups that other nodes don't have.
const OTHER_NAMES: &str = "; the founders of a shard need the same --join, --shards and --into";

/// The answers of one round.
#[derive(Clone, Debug)]
pub(crate) struct FormationView {
    /// This replica.
    pub(crate) me: Me,
    /// Every listed URL and its answer.
    pub(crate) peers: Vec<(String, Result<Identity, String>)>,
}

impl FormationView {
    /// The answer of a replica that follows the leader at `url`, or is that leader.
    pub(crate) fn led_by(&self, url: &str) -> Option<&Identity> {
        let mut peers = self.answers().filter_map(|(_, answer)| answer.ok());
        peers.find(|peer| peer.leader.as_ref().is_some_and(|leader| leader.url == url))
    }

    /// Every listed URL and its answer. For a replica with data, an answer from outside its group
    /// counts as none.
    pub(crate) fn answers(&self) -> impl Iterator<Item = (&String, Result<&Identity, String>)> {
        let Me { standing, group, .. } = self.me;
        self.peers.iter().map(move |(url, answer)| {
            let answer = match answer {
                Ok(peer) if standing != Standing::Fresh && peer.group != group => {
                    Err("the replica there is not of this shard".into())
                }
                Ok(peer) => Ok(peer),
                Err(reason) => Err(reason.clone()),
            };
            (url, answer)
        })
    }
}

/// What this replica knows about itself.
#[derive(Clone, Debug)]
pub(crate) struct Me {
    /// Its identity and URL.
    pub(crate) member: Member,
    /// The group's name, if the user gave one.
    pub(crate) name: Option<String>,
    /// The group that the replica belongs to or was adopted by.
    pub(crate) group: Option<GroupId>,
    /// The voters and learners of its group, according to its own log.
    pub(crate) members: Vec<Member>,
    /// The replica's URLs according to its own log: the committed one, and the newest one.
    pub(crate) logged: Vec<String>,
    /// Whether it has moved, and its group has not committed its new URL yet.
    pub(crate) moved: bool,
    /// The leader, if it knows one.
    pub(crate) leader: Option<Member>,
    /// Its own role in the group.
    pub(crate) standing: Standing,
}

/// A replica's role in its group, according to its own log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Standing {
    /// The replica has no entries and has never voted.
    Fresh,
    /// The replica has entries or a vote, but is not a voter.
    Outside,
    /// The replica is a voter.
    Voter,
    /// The replica is one of several voters, is listed at this URL, and knows a leader.
    Led,
}

/// The next step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum FormationStep {
    /// The replica is a voter under its URL. Raft does the rest.
    Done,
    /// Found the group with these members.
    Found(Vec<Member>),
    /// Ask the replica at this URL to add this one to its group.
    Join(String),
    /// Retry later, for this reason.
    Wait(String),
    /// Retry later, but an operator must first correct the flags of a replica, as this says.
    Misconfigured(String),
    /// Retry later, for this reason, and don't vote: the group continues without this replica.
    Outdated(String),
    /// Abort: this can never work, for this reason.
    Refuse(String),
}

/// Decides the next step. Also returns the URLs of all listed members, sorted, once all have
/// answered.
pub(crate) fn next_formation_step(view: &FormationView) -> (FormationStep, Vec<String>) {
    let me = &view.me;
    if me.standing == Standing::Led {
        return (FormationStep::Done, Vec::new());
    }

    // Several listed URLs may lead to one replica, or to this one. Count each other replica once.
    let answered: SmallMap<NodeId, &Identity> = view
        .answers()
        .filter_map(|(_, answer)| answer.ok())
        .filter(|identity| identity.member.node != me.member.node)
        .map(|identity| (identity.member.node, identity))
        .collect();
    let answered: Vec<&Identity> = answered.into_values().collect();
    let unreachable = view.answers().find_map(|(url, answer)| {
        let reason = answer.err()?;
        let hint = if reason.contains(NO_REPLICA) { OTHER_NAMES } else { &remote_flags_hint(url) };
        Some(format!("{url} does not answer yet: {reason}{hint}"))
    });

    // The seeds count only if every listed member has answered.
    let mut seeds: Vec<String> =
        answered.iter().map(|peer| &peer.member.url).chain([&me.member.url]).cloned().collect();
    seeds.sort();
    seeds.dedup();
    let seeds = if unreachable.is_none() { seeds } else { Vec::new() };

    if me.standing == Standing::Voter {
        return (next_voter_step(view, &answered), seeds);
    }

    // If a peer has data, the group exists or may exist, so this replica must not found another
    // one. Other groups may answer, too: the right one has this name, and a member with this URL.
    let fresh = me.standing == Standing::Fresh;
    let formed = answered.iter().filter(|peer| !peer.fresh);
    let formed = formed.max_by_key(|report| {
        (check_match(me, report).is_ok(), report.has_member(&me.member.url), report.applied)
    });
    if let Some(formed) = formed {
        if let Err(reason) = check_match(me, formed) {
            // A peer that lacks `--replicas` has named a group after itself, so say that, too.
            let reason = match why_not_a_member(view, formed) {
                Some(cause) => format!("{reason}; {cause}"),
                None => reason,
            };
            return (FormationStep::Misconfigured(reason), seeds);
        }

        // Another group may have adopted this replica meanwhile. Joining corrects that.
        let known = formed.members.contains(&me.member) && formed.group == me.group;
        if fresh && known {
            return (
                FormationStep::Wait("the shard has formed; waiting for its leader".into()),
                seeds,
            );
        }

        let url = match &formed.leader {
            Some(leader) => &leader.url,
            None => &formed.member.url,
        };
        return (FormationStep::Join(url.clone()), seeds);
    }

    // A replica with data never founds a group.
    if !fresh {
        let missing = unreachable.unwrap_or_else(|| "no replica knows the shard any more".into());
        return (FormationStep::Wait(missing), seeds);
    }

    // All replicas that have answered are fresh. While this replica reports no seeds, no other
    // replica founds the group either.
    let mismatch = answered.iter().find_map(|peer| check_match(me, peer).err());
    if let Some(mismatch) = mismatch.or_else(|| differing_names(&answered)) {
        return (FormationStep::Misconfigured(mismatch), Vec::new());
    }
    match unreachable {
        Some(missing) => (FormationStep::Wait(missing), Vec::new()),
        None => (found_or_wait(me, &answered, &seeds), seeds),
    }
}

/// The step for a voter. Usually there is none. But if it has moved, or if it was replaced and its
/// data is outdated, the other members no longer reach it.
fn next_voter_step(view: &FormationView, answered: &[&Identity]) -> FormationStep {
    let me = &view.me;

    // Only the answer of a leader can show that this replica's data is outdated.
    for leader in answered.iter().filter(|peer| peer.leader.as_ref() == Some(&peer.member)) {
        let url = &leader.member.url;
        if leader.members.iter().all(|member| member.node != me.member.node) {
            return FormationStep::Outdated(format!(
                "{url} leads the shard without this replica: its data is outdated, because it \
                 was removed or replaced; start it with an empty data directory, or with its \
                 latest one, and add it with `sage member add` if it was removed"
            ));
        }

        // An old copy must exit, because it has the identity of a member that votes elsewhere.
        if let Err(reason) = check_not_old_copy(me, leader) {
            return FormationStep::Refuse(reason);
        }
    }

    if !me.moved && me.members.contains(&me.member) {
        return FormationStep::Done;
    }

    // Each copy of a group's only member would elect itself, and accept writes of its own.
    let mut peers = view.answers().filter_map(|(_, answer)| answer.ok());
    if me.members.len() == 1
        && let Some(copy) =
            peers.find(|peer| peer.member.node == me.member.node && peer.member != me.member)
    {
        return FormationStep::Refuse(format!(
            "{} has a copy of this data directory; keep the data on one node, start the others with \
             empty directories, and add them with `sage member add`",
            copy.member.url
        ));
    }

    let is_of_other_group = |answer: &Result<Identity, String>| {
        answer.as_ref().is_ok_and(|peer| peer.group.is_some() && peer.group != me.group)
    };
    if !view.peers.is_empty() && view.peers.iter().all(|(_, answer)| is_of_other_group(answer)) {
        return FormationStep::Misconfigured(
            "the data directory belongs to another shard than all of --replicas; check --data and \
             --replicas"
                .into(),
        );
    }

    // The replica has moved, and must report its new URL to the leader.
    let leader = answered.iter().find_map(|peer| peer.leader.as_ref()).or(me.leader.as_ref());
    if let Some(leader) = leader {
        return FormationStep::Join(leader.url.clone());
    }
    let reason = match locate(view) {
        Ok(_) => "waiting for a leader, to report the new URL of this replica".into(),
        Err(reason) => reason,
    };
    FormationStep::Wait(reason)
}

/// Checks that this data directory is not an old copy of a replica that has moved since. For
/// example, a replica is copied at `http://a`, and then moves to `http://b`. If the copy starts,
/// the leader has `http://b` for its identity, a URL that the copy has never heard of.
///
/// # Errors
/// If the data is an old copy, or if the process that answered does not lead.
pub(crate) fn check_not_old_copy(me: &Me, leader: &Identity) -> Result<(), String> {
    let url = &leader.member.url;
    if leader.leader.as_ref() != Some(&leader.member) {
        return Err(format!("{url} does not lead the shard"));
    }

    let known = leader.members.iter().find(|member| member.node == me.member.node);
    let Some(known) = known else { return Ok(()) };

    // The leader may still have the URL from which this replica has just moved.
    let has_moved_from_there = me.moved && me.logged.contains(&known.url);
    if known.url == me.member.url || has_moved_from_there {
        return Ok(());
    }

    Err(format!(
        "{url} leads the shard, and this replica has moved to {}; this data directory is an old \
         copy",
        known.url
    ))
}

/// Where a replica that has moved reaches the members of its group: at the URLs in `--replicas`
/// where they answer. A member that does not answer is at its old URL if that is listed.
///
/// # Errors
/// If it is not known where all of them are. Then the replica must not stand for election: it could
/// win and leave the old URL of a member in the log.
pub(crate) fn locate(view: &FormationView) -> Result<SmallMap<NodeId, String>, String> {
    let me = &view.me;
    let answering_url = |node: NodeId| {
        let mut answers = view.answers().filter_map(|(_, answer)| answer.ok());
        answers.find(|peer| peer.member.node == node).map(|peer| peer.member.url.clone())
    };
    let is_silent = |url: &String| view.answers().any(|(at, answer)| at == url && answer.is_err());

    let mut urls = SmallMap::new();
    for Member { node, url } in &me.members {
        let found = if *node == me.member.node {
            me.member.url.clone()
        } else if let Some(found) = answering_url(*node) {
            found
        } else if is_silent(url) {
            url.clone()
        } else {
            return Err(format!(
                "{node}, which was at {url}, answers at none of --replicas; start it, or add \
                 {url} to --replicas if it has not moved"
            ));
        };
        urls.insert(*node, found);
    }
    Ok(urls)
}

/// The step once all listed members have answered, and all are fresh.
fn found_or_wait(me: &Me, answered: &[&Identity], seeds: &[String]) -> FormationStep {
    if seeds.len() != answered.len() + 1 {
        return FormationStep::Misconfigured(
            "two replicas advertise the same URL; give each its own with --advertise".into(),
        );
    }

    // All replicas must list the same members. Otherwise two of them could each found a group.
    for peer in answered {
        if !peer.seeds.is_empty() && peer.seeds != seeds {
            let listed = answered.iter().flat_map(|peer| &peer.seeds).chain(seeds);
            return FormationStep::Misconfigured(format!(
                "{} lists other members ({}) than this replica ({}); start each with {}",
                peer.member.url,
                peer.seeds.join(", "),
                seeds.join(", "),
                members_flag(me, listed)
            ));
        }
    }
    if let Some(peer) = answered.iter().find(|peer| peer.seeds.is_empty()) {
        return FormationStep::Wait(format!("{} has not found all members yet", peer.member.url));
    }

    // The seeds are sorted, so the replica with the smallest URL founds the group.
    if seeds.first() == Some(&me.member.url) {
        let others = answered.iter().map(|peer| peer.member.clone());
        return FormationStep::Found(others.chain([me.member.clone()]).collect());
    }
    FormationStep::Wait(format!("waiting for {} to found the shard", seeds[0]))
}

/// Checks that this replica can be in one group with another one.
fn check_match(me: &Me, peer: &Identity) -> Result<(), String> {
    versions::check_level(peer.level)?;
    match (&me.name, &peer.name) {
        (Some(mine), Some(theirs)) if mine != theirs => {
            let url = &peer.member.url;
            Err(format!("--id {mine} does not match {url}, which is {theirs}; {SAME_ID}"))
        }
        _ => Ok(()),
    }
}

/// Names two peers whose `--id` differs. A replica without `--id` matches both of them.
fn differing_names(peers: &[&Identity]) -> Option<String> {
    let mut named = peers.iter().filter_map(|peer| Some((&peer.member.url, peer.name.as_ref()?)));
    let (url, name) = named.next()?;
    let (other_url, other_name) = named.find(|(_, other_name)| *other_name != name)?;
    Some(format!("{url} has --id {name}, and {other_url} has --id {other_name}; {SAME_ID}"))
}

/// Explains what an operator can do if the group of `peer` has no member at the URL of this new
/// replica. Only the operator knows whether that group's data is the right one.
pub(crate) fn why_not_a_member(view: &FormationView, peer: &Identity) -> Option<String> {
    let own = &view.me.member.url;
    if view.me.standing != Standing::Fresh || peer.leader.is_none() || peer.has_member(own) {
        return None;
    }

    let server = node_of(&peer.member.url);
    let add = add_command(own, peer.name.as_deref());
    let reason = format!(
        "{server} has shard {}, and {own} is not a member of this shard; to add it, run `{add} \
         --url {server}`, or `sage member replace` if it replaces a lost member",
        peer.label()
    );

    let lists_only_itself = peer.members.len() == 1 && peer.seeds.len() == 1;
    if !lists_only_itself {
        return Some(reason);
    }
    let listed = view.peers.iter().map(|(url, _)| url).chain([own]);
    Some(format!(
        "{reason}; {server} was started without other replicas, so to form a new shard instead, \
         start each replica with a new --data directory and {}",
        members_flag(&view.me, listed)
    ))
}

/// The flag that lists these members: `--join` for nodes, and `--replicas` for separate replicas.
fn members_flag<'a>(me: &Me, members: impl Iterator<Item = &'a String>) -> String {
    let is_separate = node_of(&me.member.url) == me.member.url;
    let flag = if is_separate { "--replicas" } else { "--join" };
    let servers: BTreeSet<&str> = members.map(|url| node_of(url)).collect();
    format!("{flag} {}", Vec::from_iter(servers).join(","))
}

#[cfg(test)]
mod tests;
