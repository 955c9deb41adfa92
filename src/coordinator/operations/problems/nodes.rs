//! The problems of a machine. Each is reported once, however many replicas the machine has.

use sagedb_base::limits::SLOW_SYNC;
use sagedb_base::small::SmallMap;
use sagedb_rpc::SECRET_MISMATCH;
use sagedb_types::http::members::NO_REPLICA;
use sagedb_types::http::{
    DATA_CORRUPT, DATA_OPENING, DISK_REPLACED, GroupBody, OTHER_SHARD, Problem, ReplicaStatus,
    Role, Severity, Unreachable,
};
use sagedb_types::units::show_duration;
use sagedb_types::url::node_of;

use crate::coordinator::operations::problems::voters::{
    SEE_REPLACE, can_replace, has_lost_quorum, missing_voters, spare_voters,
};

/// Part of the reason, from rustls, if the certificate of a member has expired.
pub(super) const CERTIFICATE_EXPIRED: &str = "certificate expired";

/// The members of all groups, by the URL of their process.
pub(super) struct NodeReports<'a>(SmallMap<&'a str, NodeReport<'a>>);

#[derive(Default)]
struct NodeReport<'a> {
    responding: Vec<(&'a GroupBody, &'a ReplicaStatus)>,
    /// Its voters that don't respond.
    missing: Vec<(&'a GroupBody, &'a Unreachable)>,
}

impl<'a> NodeReports<'a> {
    pub(super) fn new(groups: &'a [GroupBody]) -> Self {
        let mut nodes = SmallMap::<_, NodeReport<'_>>::new();
        for group in groups {
            for replica in &group.replicas {
                nodes.entry(node_of(&replica.url)).or_default().responding.push((group, replica));
            }

            for member in missing_voters(group) {
                nodes.entry(node_of(&member.url)).or_default().missing.push((group, member));
            }
        }
        Self(nodes)
    }

    /// Whether all voters that the group is missing are on nodes that are down.
    pub(super) fn explain_missing_voters(&self, group: &GroupBody) -> bool {
        let is_down = |url| self.0.get(node_of(url)).is_some_and(NodeReport::is_down);
        missing_voters(group).iter().all(|member| is_down(&member.url))
    }

    /// The nodes that are down, then the consequence for `groups`, and then the disks.
    pub(super) fn problems(&self, groups: &[GroupBody]) -> Vec<Problem> {
        let mut problems: Vec<_> =
            self.0.iter().filter_map(|(url, node)| node.outage(url)).collect();
        problems.extend(self.unavailable_groups(groups));
        for (url, node) in &self.0 {
            problems.extend(node.slow_disk(url));
            problems.extend(node.full_disk(url));
        }
        problems
    }

    /// One problem for all groups that have lost their quorum because nodes are down.
    fn unavailable_groups(&self, groups: &[GroupBody]) -> Option<Problem> {
        let is_lost =
            |group: &&GroupBody| has_lost_quorum(group) && self.explain_missing_voters(group);
        let lost: Vec<_> = groups.iter().filter(is_lost).collect();
        let name = &lost.first()?.name;
        let shards = match lost.len() {
            1 => format!("Shard {name} is"),
            count if count == groups.len() => format!("All {count} shards are"),
            count => format!("{count} of {} shards are", groups.len()),
        };

        let mut cure =
            "A shard recovers by itself as soon as a quorum of its nodes runs again.".to_owned();
        if can_replace(groups) {
            cure = format!("{cure} If their data is lost, {SEE_REPLACE}");
        }

        Some(Problem {
            id: "unavailable".into(),
            severity: Severity::Critical,
            group: name.clone(),
            text: format!("{shards} unavailable, because too many nodes are down."),
            cure,
        })
    }
}

impl NodeReport<'_> {
    /// Whether this is a `sage node` that shows no sign of life. A separate replica has only one
    /// group, whose problem names it.
    fn is_down(&self) -> bool {
        let is_silent = |member: &Unreachable| {
            let signs_of_life = [
                DATA_CORRUPT,
                DATA_OPENING,
                DISK_REPLACED,
                OTHER_SHARD,
                NO_REPLICA,
                CERTIFICATE_EXPIRED,
                SECRET_MISMATCH,
            ];
            node_of(&member.url) != member.url
                && !signs_of_life.iter().any(|sign| member.reason.contains(sign))
        };
        self.responding.is_empty() && self.missing.iter().all(|(_, member)| is_silent(member))
    }

    fn outage(&self, url: &str) -> Option<Problem> {
        if !self.is_down() {
            return None;
        }

        let silent_ms = self.missing.iter().filter_map(|(_, member)| member.silent_ms).min();
        let silence = match silent_ms {
            Some(ms @ 1000..) => format!(" It has not responded for {}.", show_duration(ms)),
            Some(_) | None => String::new(),
        };

        let (weakest, _) = self.missing.iter().min_by_key(|(group, _)| spare_voters(group))?;
        let (severity, outlook) = match spare_voters(weakest) {
            // Another problem reports the unavailable groups.
            None => (Severity::Critical, String::new()),
            Some(0) => {
                (Severity::Warning, " One more failure can make a shard unavailable.".into())
            }
            Some(spare) => (Severity::Warning, format!(" Its shards can lose {spare} more.")),
        };

        Some(Problem {
            id: format!("down {url}"),
            severity,
            group: weakest.name.clone(),
            text: format!("{url} is down.{silence}{outlook}"),
            cure: if severity == Severity::Critical {
                "Start it again with its data, or repair its network.".into()
            } else {
                "Start it again, or repair its network. If its disk is lost, start it with an \
                 empty data directory."
                    .into()
            },
        })
    }

    fn slow_disk(&self, url: &str) -> Option<Problem> {
        let disks =
            self.responding.iter().filter_map(|(group, replica)| Some((group, replica.disk?)));
        let (group, disk) = disks.max_by_key(|(_, disk)| disk.sync_us)?;
        if u128::from(disk.sync_us) <= SLOW_SYNC.as_micros() {
            return None;
        }

        Some(Problem {
            id: format!("slow-disk {url}"),
            severity: Severity::Warning,
            group: group.name.clone(),
            text: format!("The disk of {url} is slow: a sync takes {} ms.", disk.sync_us / 1000),
            cure: "Each write waits for the disks of a majority. Check whether this one has used \
                   up its burst credit or serves other programs, or use a faster one."
                .into(),
        })
    }

    fn full_disk(&self, url: &str) -> Option<Problem> {
        let is_low = |replica: &ReplicaStatus| {
            replica.disk_full || replica.disk.is_some_and(|disk| disk.low_on_space)
        };
        let (group, replica) = self.responding.iter().find(|(_, replica)| is_low(replica))?;
        let free = replica.disk.and_then(|disk| disk.free_bytes);
        let free = free.map(|bytes| format!(" ({} MiB free)", bytes >> 20)).unwrap_or_default();

        let mut refusing = self.responding.clone();
        refusing.retain(|(_, replica)| replica.disk_full && replica.role == Role::Leader);
        let effect = match &refusing[..] {
            [] => String::new(),
            [(group, _)] => format!(", so shard {} refuses new values", group.name),
            several => format!(", so {} shards refuse new values", several.len()),
        };

        Some(Problem {
            id: format!("disk {url}"),
            severity: if refusing.is_empty() { Severity::Warning } else { Severity::Critical },
            group: group.name.clone(),
            text: format!("The disk of {url} is nearly full{free}{effect}."),
            cure: "Free some space, or move its data to a larger disk.".into(),
        })
    }
}
