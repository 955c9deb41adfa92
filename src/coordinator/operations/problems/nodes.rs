//! The problems of a machine. Each is reported once, however many replicas the machine has.

use std::collections::BTreeSet;

use sagedb_base::limits::SLOW_SYNC;
use sagedb_base::small::SmallMap;
use sagedb_rpc::SECRET_MISMATCH;
use sagedb_types::http::{
    DATA_CORRUPT, DISK_REPLACED, GroupBody, Problem, ReplicaStatus, Role, Severity, Unreachable,
};
use sagedb_types::units::show_duration;
use sagedb_types::url::node_of;

use crate::coordinator::operations::problems::voters::{spare_voters, voters};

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

            let voters = voters(group);
            for member in group.unreachable.iter().filter(|member| voters.contains(&*member.url)) {
                nodes.entry(node_of(&member.url)).or_default().missing.push((group, member));
            }
        }
        Self(nodes)
    }

    /// The URLs of the nodes that are down.
    pub(super) fn down(&self) -> BTreeSet<&'a str> {
        self.0.iter().filter(|(_, node)| node.is_down()).map(|(url, _)| *url).collect()
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (url, node) in &self.0 {
            problems.extend(node.outage(url));
            problems.extend(node.slow_disk(url));
            problems.extend(node.full_disk(url));
        }
        problems
    }
}

impl NodeReport<'_> {
    /// Whether this is a `sage node` that shows no sign of life. A separate replica has only one
    /// group, whose problem names it.
    fn is_down(&self) -> bool {
        let is_silent = |member: &Unreachable| {
            let signs_of_life = [DATA_CORRUPT, DISK_REPLACED, CERTIFICATE_EXPIRED, SECRET_MISMATCH];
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
            // Each unavailable group has a problem of its own.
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
