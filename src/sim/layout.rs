//! The layout of a cluster: groups with coordinators, or one group alone.

use std::fmt;

use rand::RngExt;
use rand::rngs::StdRng;
use sagedb_types::ring::partitioner::Partitioner;

use crate::sim::net::{self, HostAddr};
use crate::sim::node::NodeRole;

/// The number of coordinators. A third of the runs have none, and so no Redis clients.
const COORDINATORS: [usize; 6] = [0, 0, 1, 1, 2, 2];
/// The number of replicas in a single group without coordinators.
const ALONE: [&[usize]; 6] = [&[1], &[3], &[3], &[3], &[3], &[5]];
/// The number of replicas in each group with coordinators. It is small to keep runs short.
const BEHIND: [&[usize]; 11] =
    [&[1], &[3], &[3], &[3], &[1, 1], &[1, 3], &[3, 3], &[3, 3], &[1, 1, 1], &[1, 3, 1], &[5, 1]];
/// The most vnodes of a group. They are few, so that the groups' shares differ.
const VNODES_MAX: u32 = 12;

/// Groups and coordinators. Replicas have the first addresses, group by group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::sim) struct ClusterLayout {
    /// The number of replicas in each group.
    pub(in crate::sim) groups: &'static [usize],
    pub(in crate::sim) coordinators: usize,
}

impl ClusterLayout {
    /// A random layout.
    pub(in crate::sim) fn draw(rng: &mut StdRng) -> Self {
        let coordinators = COORDINATORS[rng.random_range(0..COORDINATORS.len())];
        let groups = if coordinators == 0 { &ALONE[..] } else { &BEHIND[..] };
        Self { groups: groups[rng.random_range(0..groups.len())], coordinators }
    }

    /// The number of replicas.
    pub(in crate::sim) fn replicas(&self) -> usize {
        self.groups.iter().sum()
    }

    /// The role of each address. A coordinator knows one replica of each group or all of them.
    pub(in crate::sim) fn roles(&self, rng: &mut StdRng) -> Vec<NodeRole> {
        let mut roles = Vec::new();
        let mut groups: Vec<Vec<HostAddr>> = Vec::new();
        for (group, count) in self.groups.iter().enumerate() {
            let members: Vec<HostAddr> = (roles.len()..roles.len() + count).collect();
            roles.extend(members.iter().map(|me| {
                let others = members.iter().filter(|other| *other != me);
                NodeRole::Replica { group, peers: others.copied().map(net::url).collect() }
            }));
            groups.push(members);
        }

        for _ in 0..self.coordinators {
            let told = groups.iter().flat_map(|members| {
                let one = members[rng.random_range(0..members.len())];
                if rng.random() { vec![one] } else { members.clone() }
            });
            let shards = told.map(net::url).collect();
            let partitioner = match rng.random_range(0..5) {
                0 | 1 => Partitioner::Sha256 { vnodes: rng.random_range(1..=VNODES_MAX) },
                2 | 3 => Partitioner::slots(Vec::new()),
                _ => Partitioner::slots(vec!["*e".parse().expect("a valid rule")]),
            };
            roles.push(NodeRole::Coordinator { shards, partitioner });
        }
        roles
    }
}

impl fmt::Display for ClusterLayout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "groups of {:?}, {} coordinators", self.groups, self.coordinators)
    }
}
