//! What is wrong with a cluster, and what to do about it.
//!
//! A pure function of what the members have reported. The console and `sage status` show its
//! sentences.

mod access;
mod archive;
mod copies;
mod data_loss;
pub(super) mod moves;
mod nodes;
mod voters;

use std::collections::BTreeSet;

use sagedb_base::limits::CLOCK_OFFSET_MS_MAX;
use sagedb_rpc::SECRET_MISMATCH;
use sagedb_types::http::members::NO_REPLICA;
use sagedb_types::http::{
    CertificateStatus, DATA_CORRUPT, DATA_OPENING, DISK_REPLACED, GroupBody, OTHER_SHARD, Problem,
    ReplicaStatus, Role, Severity, Unreachable, is_in_zones,
};
use sagedb_types::units::show_duration;
use sagedb_types::url::node_of;

use crate::coordinator::operations::problems::data_loss::Finding;
use crate::coordinator::operations::problems::nodes::{CERTIFICATE_EXPIRED, NodeReports};
pub(super) use crate::coordinator::operations::problems::voters::has_lost_quorum;
use crate::coordinator::operations::problems::voters::{
    SEE_REPLACE, can_replace, missing_voters, needed_voters, spare_voters, voters,
};

/// The longest lag of a follower that is normal, in milliseconds.
const LAG_MS_MAX: u64 = 5_000;
/// The same for a follower that does not know its lag, in log entries.
const LAG_ENTRIES_MAX: u64 = 1_000;
/// The longest time that a replaced leader normally takes to step down, in milliseconds.
const STEP_DOWN_MS_MAX: u64 = 1_000;
/// The share of the memory limit that can be used without a warning, in percent.
const MEMORY_PERCENT_MAX: u64 = 90;

/// What to do about a lost group, if none is left.
const SEE_RESTORE: &str = "see \"Most disks are lost\" in docs/troubleshoot.md.";

/// The problems of all groups, the worst first. `unused` has the names of groups outside the ring,
/// each with the URL of a replica.
pub(crate) fn problems(groups: &[GroupBody], unused: &[(String, String)]) -> Vec<Problem> {
    let replicas = groups.iter().flat_map(|group| &group.replicas);
    let highest_level = replicas.map(|replica| replica.level).max().unwrap_or_default();
    let nodes = NodeReports::new(groups);

    let of_group = |group: &GroupBody| {
        let name = &group.name;
        let mut found = Vec::new();
        let mut add = |kind: &str, subject: &str, finding: Option<Finding>| {
            let Some((severity, text, cure)) = finding else { return };
            let id = format!("{kind} {subject}");
            found.push(Problem { id, severity, group: name.clone(), text, cure });
        };

        let lost = redundancy(group, groups, &nodes)
            .map(|(severity, text, cure)| (severity, text, credentials(group).unwrap_or(cure)));
        add("redundancy", name, lost);
        add("leadership", name, leadership(group));
        add("restoring", name, restoring(group));
        add("flush", name, waiting_flush(group));

        // Without a quorum, replication stops although the disks and links are healthy.
        if !has_lost_quorum(group) {
            add("stuck-writes", name, stuck_writes(group));
            add("stalled-leader", name, stalled_leader(group));
            for replica in &group.replicas {
                add("lag", &replica.url, deposed(group, replica).or_else(|| lag(group, replica)));
            }
        }

        add("leader-zones", name, leader_zones(group));
        add("memory", name, memory(group));
        add("shard-time", name, shard_time(group));
        add("upgrade", name, upgrade(group).or_else(|| outdated(group, highest_level)));
        add("archive", name, archive::failure(group, groups));

        for replica in &group.replicas {
            let url = &replica.url;
            add("lost-files", url, data_loss::lost_files(name, replica));
            add("rolled-back", url, data_loss::rolled_back(group, replica));
            add("contradicted", url, data_loss::contradicted(name, replica));
            add("differs", url, differs(name, replica));
            add("invariant", node_of(url), violated_invariant(replica));
            add("clock", url, clock(group, replica));
            add("certificate", node_of(url), certificate(replica));
        }

        for replica in &group.replicas {
            for (setting, flag) in replica.overridden_flags.keys().zip(overridden_flags(replica)) {
                add(setting, node_of(&replica.url), Some(flag));
            }
        }
        found
    };

    let mut problems = nodes.problems(groups);
    problems.extend(groups.iter().flat_map(of_group));
    problems.extend(copies::too_few_voters(groups));
    problems.extend(copies::fewer_replicas(groups));
    problems.extend(copies::non_members(groups));
    problems.extend(archive::other_cluster(groups));
    problems.extend(access::open_to_peers(groups));
    problems.extend(access::open_to_clients(groups));
    problems.extend(unused.iter().map(|(name, url)| Problem {
        id: format!("unused {name}"),
        severity: Severity::Warning,
        group: name.clone(),
        text: format!("Shard {name} is not part of the ring."),
        cure: format!(
            "Add it with `sage ring add {url}`. If you don't need it, start its nodes with fewer \
             --shards, and move its directories away."
        ),
    }));

    // Drop duplicates: a server whose memory is full, for example, is reported by all its groups.
    let mut known = BTreeSet::new();
    problems.retain(|problem| known.insert(problem.text.clone()));
    problems.sort_by_key(|problem| problem.severity);
    problems
}

/// Whether an outage hides the shard, replica or node that a problem's `id` names. For example, a
/// node that has died no longer reports its full disk, but that problem is not resolved.
pub(super) fn is_masked(groups: &[GroupBody], id: &str) -> bool {
    let Some((_kind, subject)) = id.split_once(' ') else { return false };
    for group in groups {
        if group.name == subject || group.replicas.iter().any(|replica| replica.url == subject) {
            return group.unavailable;
        }
    }

    let is_subject = |url: &str| url == subject || node_of(url) == subject;
    let mut silent = groups.iter().flat_map(|group| &group.unreachable);
    let mut responding = groups.iter().flat_map(|group| &group.replicas);
    silent.any(|member| is_subject(&member.url))
        && !responding.any(|replica| is_subject(&replica.url))
}

/// Whether any replica runs with `--archive`.
pub(super) fn has_archive(groups: &[GroupBody]) -> bool {
    groups.iter().flat_map(|group| &group.replicas).any(|replica| replica.archive.is_some())
}

/// Voters that can't serve. If all of them are on nodes that are down, the problems of the nodes
/// say enough.
fn redundancy(group: &GroupBody, groups: &[GroupBody], nodes: &NodeReports<'_>) -> Option<Finding> {
    if nodes.explain_missing_voters(group) {
        return None;
    }

    let name = &group.name;
    let missing = missing_voters(group);
    let count =
        |reason: &str| missing.iter().filter(|member| member.reason.contains(reason)).count();
    let replaced = count(DISK_REPLACED);
    let corrupt = count(DATA_CORRUPT);
    let opening = count(DATA_OPENING);
    let displaced = count(OTHER_SHARD) + count(NO_REPLICA);
    let missing: Vec<String> = missing.into_iter().map(show_missing).collect();
    let all = voters(group).len();
    let down = missing.len();
    let who = match (down, all) {
        (0, _) => return None,
        (1, 1) => "its only replica can't serve".to_owned(),
        _ if down == all => format!("none of its {all} replicas can serve"),
        _ => format!("{down} of its {all} replicas can't serve"),
    };
    let missing = missing.join(", ");

    let Some(spare) = spare_voters(group) else {
        // This many voters must come back. Those with a replaced disk or corrupt data can't.
        let lost = down + needed_voters(group) - all;
        let can_replace = can_replace(groups);
        let if_lost = if can_replace { SEE_REPLACE } else { SEE_RESTORE };
        let or_replace =
            if can_replace { format!(" If the data is lost, {if_lost}") } else { String::new() };
        let cure = match (lost, down) {
            _ if lost > down - replaced => {
                format!("Most of its disks were replaced, so it can't serve again: {if_lost}")
            }
            _ if lost > down - replaced - corrupt => "Too many replicas have corrupt data, so the \
                 shard can't repair itself: see \"A disk is corrupt\" in docs/troubleshoot.md."
                .to_owned(),
            _ if lost > down - replaced - corrupt - displaced => format!(
                "A server runs at its address, but without the shard's data. Check its --data, \
                 --shards and --into. If the data is lost, {if_lost}"
            ),
            _ if lost <= opening => "Wait until the data is loaded.".to_owned(),
            (1, 1) => format!("Start it again, or repair its network.{or_replace}"),
            _ if lost == down => format!("Start them again, or repair their network.{or_replace}"),
            _ => {
                format!("Start at least {lost} of them again, or repair their network.{or_replace}")
            }
        };
        return Some((
            Severity::Critical,
            format!("Shard {name} is unavailable: {who} ({missing})."),
            cure,
        ));
    };

    let rest = match spare {
        0 => "If one more fails, the shard is unavailable.".to_owned(),
        _ => format!("The shard can lose {spare} more."),
    };
    let cure = if corrupt == down {
        "You need not do anything: a replica with corrupt data joins its shard again."
    } else if opening == down {
        "Wait until the data is loaded; don't stop another replica before."
    } else if replaced == down {
        "It runs with an empty disk, and should get a copy by itself. If it does not, read its log."
    } else if displaced == down {
        "A server runs at its address, but without this shard. Check its --data, --join, --shards \
         and --into."
    } else {
        "Start it again. If its disk is lost, start it with an empty data directory."
    };
    Some((
        Severity::Warning,
        format!("Shard {name} has lost redundancy: {who} ({missing}). {rest}"),
        cure.into(),
    ))
}

/// What to do if members run, but with certificates that have expired, or with another secret.
fn credentials(group: &GroupBody) -> Option<String> {
    let is_named = |reason| group.unreachable.iter().any(|member| member.reason.contains(reason));
    let cure = if is_named(CERTIFICATE_EXPIRED) {
        "Renew the certificates that have expired: see \"Encryption\" in docs/secure.md."
    } else if is_named(SECRET_MISMATCH) {
        "Start all servers with the same --peer-secret-file."
    } else {
        return None;
    };
    Some(cure.into())
}

fn show_missing(member: &Unreachable) -> String {
    if member.reason.contains(DATA_CORRUPT) {
        return format!("{} with corrupt data", member.url);
    }
    if let Some((_, progress)) = member.reason.split_once(DATA_OPENING) {
        return format!("{} is starting{progress}", member.url);
    }
    match member.silent_ms {
        Some(ms @ 1000..) => format!("{} for {}", member.url, show_duration(ms)),
        Some(_) | None => member.url.clone(),
    }
}

/// A group without a leader whose majority responds.
fn leadership(group: &GroupBody) -> Option<Finding> {
    let all = voters(group).len();
    let up = group.replicas.len();
    if group.leader.is_some() || up <= all / 2 {
        return None;
    }

    // A broken link between two replicas may be the cause.
    let mut links = group.replicas.iter().flat_map(|from| {
        let reasons = from.members.iter().filter_map(|member| member.unreachable.as_ref());
        reasons.map(|reason| format!(" At {}: {reason}.", node_of(&from.url)))
    });
    let name = &group.name;
    let why = links.next().unwrap_or_default();
    Some((
        Severity::Critical,
        format!("Shard {name} has no leader, although {up} of {all} replicas respond.{why}"),
        "An election takes a few seconds at most. If this lasts, read the logs of the \
         replicas."
            .into(),
    ))
}

/// The replacement of a lost group, until it has the keys.
fn restoring(group: &GroupBody) -> Option<Finding> {
    let leader = group.replicas.iter().find(|replica| replica.role == Role::Leader)?;
    let lost = leader.restoring.as_ref()?;
    Some((
        Severity::Critical,
        format!("The keys of the lost shard {lost} are unavailable until they are restored."),
        format!("If `sage ring replace {lost}` is not running any more, run it again."),
    ))
}

/// A flush that has locked databases, and whose deciding shard doesn't answer.
fn waiting_flush(group: &GroupBody) -> Option<Finding> {
    let leader = group.replicas.iter().find(|replica| replica.role == Role::Leader)?;
    let deciding = leader.flush_awaits.as_ref()?;
    Some((
        Severity::Critical,
        format!("A flush waits for shard {deciding}. The keys that it deletes are unavailable."),
        format!("Start that shard again. If its data is lost, run `sage ring replace {deciding}`."),
    ))
}

/// A leader that commits nothing, or too slowly for its clients.
fn stuck_writes(group: &GroupBody) -> Option<Finding> {
    let stuck = group.replicas.iter().filter(|replica| replica.writes_are_stuck());
    let age = show_duration(stuck.map(|replica| replica.pending_write_ms).max()?);
    Some((
        Severity::Critical,
        format!("Writes to shard {} are stuck: the oldest has waited for {age}.", group.name),
        "Check the disks, and whether large packets get from the leader to the other replicas."
            .into(),
    ))
}

/// A replica that has stepped down because its entries reached no majority.
fn stalled_leader(group: &GroupBody) -> Option<Finding> {
    let mut members = group.replicas.iter().flat_map(|replica| &replica.members);
    let node = node_of(&members.find(|member| member.stalled)?.url);
    Some((
        Severity::Warning,
        format!("{node} could not replicate shard {}, and has stepped down.", group.name),
        "Its small packets arrive, but not its log. Check its MTU and the firewalls.".into(),
    ))
}

/// A group whose leader can never be in a preferred zone. A voter that is silent may be in one.
fn leader_zones(group: &GroupBody) -> Option<Finding> {
    let leader =
        group.replicas.iter().find(|replica| Some(&replica.url) == group.leader.as_ref())?;
    let zones = &leader.placement.as_ref()?.leader_zones;
    let is_outside = |url: &&str| {
        let status = group.replicas.iter().find(|replica| replica.url == *url);
        status.is_some_and(|status| !is_in_zones(status.zone.as_deref(), zones))
    };
    if !voters(group).iter().all(is_outside) {
        return None;
    }

    Some((
        Severity::Warning,
        format!(
            "No voter of shard {} is in a leader zone ({}), so its leader stays where it is.",
            group.name,
            zones.join(", ")
        ),
        "Correct leader-zones, or the --zone of the nodes. `sage member list` shows their zones."
            .into(),
    ))
}

/// The fullest server of a group, if it is near its memory limit and evicts no keys.
fn memory(group: &GroupBody) -> Option<Finding> {
    let used = |replica: &ReplicaStatus| {
        Some((replica.memory_percent()?, node_of(&replica.url).to_owned()))
    };
    let (percent, server) =
        group.replicas.iter().filter(|replica| !replica.evicts).filter_map(used).max()?;
    if percent < MEMORY_PERCENT_MAX {
        return None;
    }

    Some((
        Severity::Warning,
        format!(
            "{server} uses {percent}% of its memory limit, beyond which it refuses new values."
        ),
        "Delete keys, or raise --max-memory on all servers.".into(),
    ))
}

/// An upgrade that is complete but not final.
fn upgrade(group: &GroupBody) -> Option<Finding> {
    let newest = group.replicas.iter().map(|replica| replica.protocol).min()?;
    let level = group.replicas.iter().map(|replica| replica.level).max()?;
    if newest <= level || !group.unreachable.is_empty() {
        return None;
    }

    Some((
        Severity::Warning,
        format!(
            "Shard {} uses version {level} of the protocol, although all replicas support \
             {newest}.",
            group.name
        ),
        "When you are sure that you will not go back to the previous version of sage, run \
         `sage cluster finalize`."
            .into(),
    ))
}

/// A group with a lower level than another, such as an old one that has joined after an upgrade.
fn outdated(group: &GroupBody, highest_level: u8) -> Option<Finding> {
    let level = group.replicas.iter().map(|replica| replica.level).max()?;
    if !(1..highest_level).contains(&level) {
        return None;
    }

    Some((
        Severity::Warning,
        format!(
            "Shard {} uses version {level} of the protocol, and others {highest_level}.",
            group.name
        ),
        "Upgrade its replicas, and run `sage cluster finalize`.".into(),
    ))
}

fn overridden_flags(replica: &ReplicaStatus) -> impl Iterator<Item = Finding> {
    let server = node_of(&replica.url);
    replica.overridden_flags.iter().map(move |(name, flag)| {
        (
            Severity::Warning,
            format!("The cluster setting {name} overrides the flag of {server}, which is {flag}."),
            format!("Remove the flag. To use it instead, run `sage config unset {name}`."),
        )
    })
}

fn differs(group: &str, replica: &ReplicaStatus) -> Option<Finding> {
    let index = replica.differs?;
    Some((
        Severity::Critical,
        format!(
            "The state of {} differs from that of another replica of shard {group} at log \
             index {index}.",
            replica.url
        ),
        "The wrong replica should restore itself within seconds. If this lasts, stop writing \
         and copy all data directories."
            .into(),
    ))
}

fn violated_invariant(replica: &ReplicaStatus) -> Option<Finding> {
    replica.invariant_violations?;
    Some((
        Severity::Critical,
        format!("{} has violated an invariant, so data may be wrong.", node_of(&replica.url)),
        "This is a bug. Save the node's log, and see \"An invariant is violated\" in \
         docs/troubleshoot.md."
            .into(),
    ))
}

/// A leader that was replaced, and has not stepped down.
fn deposed(group: &GroupBody, replica: &ReplicaStatus) -> Option<Finding> {
    let leader = group.leader.as_ref().filter(|leader| **leader != replica.url)?;
    let is_late = replica.lag_ms.is_none_or(|lag| lag > STEP_DOWN_MS_MAX);
    let believes = replica.role == Role::Follower && replica.leader == Some(replica.node);
    if !believes || !is_late {
        return None;
    }

    Some((
        Severity::Warning,
        format!(
            "{} still believes that it leads shard {}, but {leader} has replaced it.",
            replica.url, group.name
        ),
        "It can't acknowledge writes. Check its disk and its network; don't stop another \
         replica before it has caught up."
            .into(),
    ))
}

/// A follower that is far behind its leader.
fn lag(group: &GroupBody, replica: &ReplicaStatus) -> Option<Finding> {
    if replica.role != Role::Follower || group.leader.is_none() {
        return None;
    }

    let committed =
        group.replicas.iter().filter_map(|replica| replica.committed).max().unwrap_or_default();
    let missing = committed.saturating_sub(replica.applied.map_or(0, |id| id.index));

    let behind = match replica.lag_ms {
        Some(lag) if lag > LAG_MS_MAX => show_duration(lag),
        // The follower has not caught up since it started.
        None if missing > LAG_ENTRIES_MAX => format!("{missing} log entries"),
        Some(_) | None => return None,
    };

    Some((
        Severity::Warning,
        format!("{} is {behind} behind the leader of shard {}.", replica.url, group.name),
        "It should catch up by itself; don't stop another replica before. If it does not, check its \
         disk and its network."
            .into(),
    ))
}

/// The group's time minus the clocks of a majority of its members, if that is more than normal.
fn majority_offset_ms(group: &GroupBody) -> Option<i64> {
    let offsets = || group.replicas.iter().map(|replica| replica.clock_offset_ms);
    let abnormal = || offsets().filter(|offset| offset.unsigned_abs() > CLOCK_OFFSET_MS_MAX);
    abnormal().find(|offset| {
        let agreeing = abnormal().filter(|other| other.abs_diff(*offset) <= CLOCK_OFFSET_MS_MAX);
        agreeing.count() > group.members.len() / 2
    })
}

/// A group whose time differs from the clocks of most of its members.
fn shard_time(group: &GroupBody) -> Option<Finding> {
    let offset = majority_offset_ms(group)?;
    let amount = show_duration(offset.unsigned_abs());
    let (direction, effect, cure) = if offset > 0 {
        (
            "ahead of",
            "and so are new stream ids and restore points",
            "If the clocks are wrong, correct them. Otherwise the offset shrinks by 43 s a day. Keys \
             expire at the right dates (EXAT, EXPIREAT), at the latest 30 s after it began.",
        )
    } else {
        (
            "behind",
            "so keys with an absolute expiry (EXAT, EXPIREAT) expire late by as much",
            "If the clocks are wrong, correct them. Otherwise run `sage cluster step-time`, which \
             shortens every time to live by as much, so stop the clients that hold locks first. A \
             cluster of one process steps by itself if it is less than 7 days behind.",
        )
    };

    let name = &group.name;
    let text = format!(
        "The time of shard {name} is {amount} {direction} the clocks of its machines, {effect}."
    );
    Some((Severity::Warning, text, format!("{cure} See \"Clocks\" in docs/troubleshoot.md.")))
}

/// A replica whose clock agrees neither with the group's time nor with most other clocks.
fn clock(group: &GroupBody, replica: &ReplicaStatus) -> Option<Finding> {
    // The offset is the group's time minus this clock.
    let offset = replica.clock_offset_ms;
    let is_near = |other: i64| offset.abs_diff(other) <= CLOCK_OFFSET_MS_MAX;
    if is_near(0) || majority_offset_ms(group).is_some_and(is_near) {
        return None;
    }

    let direction = if offset > 0 { "behind" } else { "ahead of" };
    Some((
        Severity::Warning,
        format!(
            "The clock of {} is {} {direction} the time of shard {}.",
            replica.url,
            show_duration(offset.unsigned_abs()),
            group.name
        ),
        "Check the clocks of the shard's machines, and run NTP.".into(),
    ))
}

fn certificate(replica: &ReplicaStatus) -> Option<Finding> {
    let expiry = replica.certificate.filter(CertificateStatus::needs_renewal)?;
    let (severity, state) = match expiry.days_left {
        ..0 => (Severity::Critical, "has expired".to_owned()),
        0..2 => (Severity::Critical, "expires within 2 days".to_owned()),
        days => (Severity::Warning, format!("expires in {days} days")),
    };

    let kind = expiry.kind.as_str();
    Some((
        severity,
        format!("The {kind} certificate of {} {state}.", node_of(&replica.url)),
        "Replace it, which needs no restart: see \"Encryption\" in docs/secure.md.".into(),
    ))
}

#[cfg(test)]
mod tests;
