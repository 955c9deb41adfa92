//! Creates and checks topologies, and computes the claims of their groups.
//!
//! A valid topology has unique names and ids, in the order of the names. Two groups with one name
//! would have the same tokens.

use sagedb_base::limits::{GROUP_NAME_BYTES_MAX, GROUPS_MAX, RANGES_MAX, VNODES_MAX};
use sagedb_base::small;
use sagedb_types::ids::{ClusterId, GroupId};
use sagedb_types::ring::colocation::{ColocationRule, RULES_MAX};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::{Claim, EPOCHS_PER_LOSS, Epoch, Group, Topology};

use crate::coordinator::ring::Ring;
use crate::coordinator::slots;

/// The epoch of a ring's first topology.
const FIRST_EPOCH: Epoch = 1;

/// The first topology of a new ring, or why these groups can't form one.
pub(super) fn first_topology(
    mut groups: Vec<Group>,
    cluster: ClusterId,
    partitioner: &Partitioner,
) -> Result<Topology, String> {
    small::sort_by(&mut groups, |a, b| a.name.cmp(&b.name));
    let home = groups.first().map_or(GroupId(0), |group| group.id);
    let partitioner = allocated(partitioner, &[], &groups);
    let topology = Topology { cluster, epoch: FIRST_EPOCH, partitioner, home, groups };
    check(&topology)?;
    Ok(topology)
}

/// The topology after `old`, with other groups; or why they can't form a ring. If the home group
/// leaves, the first one that stays takes its place.
pub(crate) fn next_topology(old: &Topology, mut groups: Vec<Group>) -> Result<Topology, String> {
    small::sort_by(&mut groups, |a, b| a.name.cmp(&b.name));
    let mut staying = groups.iter().filter(|group| !group.leaving);
    let home = staying.clone().find(|group| group.id == old.home).or_else(|| staying.next());
    let home = home.ok_or("the ring needs a shard that stays")?.id;

    let partitioner = allocated(&old.partitioner, &old.groups, &groups);
    let topology =
        Topology { cluster: old.cluster, epoch: old.epoch + 1, partitioner, home, groups };
    check(&topology)?;
    Ok(topology)
}

/// The topology after `old`, with a new group in the place of each lost one. It keeps the slots,
/// and with the same name also the virtual nodes.
pub(super) fn after_replacement(
    old: &Topology,
    replacements: Vec<(GroupId, Group)>,
) -> Result<Topology, String> {
    let mut replaced = old.clone();
    for (lost, new) in replacements {
        if replaced.home == lost {
            replaced.home = new.id;
        }
        if let Some(group) = replaced.groups.iter_mut().find(|group| group.id == lost) {
            *group = new;
        }
    }

    let epoch = (old.epoch + 1).next_multiple_of(EPOCHS_PER_LOSS);
    Ok(Topology { epoch, ..next_topology(&replaced, replaced.groups.clone())? })
}

/// The topology after `old`, with the partitioner `slots` and these colocation rules. Keys get
/// other tokens, so this fails unless one group owns them all.
pub(super) fn with_slots(old: &Topology, rules: Vec<ColocationRule>) -> Result<Topology, String> {
    if old.groups.len() > 1 {
        return Err(format!(
            "the ring has {} shards, but keys can get other slots only while it has one; shrink it \
             with `sage ring remove`, or restore a backup into a new cluster",
            old.groups.len()
        ));
    }

    let partitioner = allocated(&Partitioner::slots(rules), &[], &old.groups);
    let topology = Topology { epoch: old.epoch + 1, partitioner, ..old.clone() };
    check(&topology)?;
    Ok(topology)
}

/// The partitioner `old`, with its slots, if it has any, allocated to `groups`.
fn allocated(old: &Partitioner, old_groups: &[Group], groups: &[Group]) -> Partitioner {
    match old {
        Partitioner::Sha256 { .. } => old.clone(),
        Partitioner::Slots(table) => {
            Partitioner::Slots(slots::allocate(table, old_groups, groups).into())
        }
    }
}

/// Checks the limits of a topology, and that its groups are unique and sorted by name.
pub(super) fn check(topology: &Topology) -> Result<(), String> {
    let Topology { partitioner, groups, .. } = topology;
    if groups.is_empty() || groups.len() > GROUPS_MAX {
        return Err(format!("{} shards: a ring has 1 to {GROUPS_MAX}", groups.len()));
    }

    match partitioner {
        Partitioner::Sha256 { vnodes } if *vnodes == 0 || *vnodes > VNODES_MAX => {
            return Err(format!("{vnodes} vnodes: a shard has 1 to {VNODES_MAX}"));
        }
        Partitioner::Sha256 { vnodes } if groups.len() * *vnodes as usize >= RANGES_MAX => {
            return Err(format!(
                "{} shards with {vnodes} vnodes each: a ring has less than {RANGES_MAX} vnodes",
                groups.len()
            ));
        }
        Partitioner::Sha256 { .. } => {}
        Partitioner::Slots(table) if table.rules.len() > RULES_MAX => {
            return Err(format!("a ring has at most {RULES_MAX} colocation rules"));
        }
        Partitioner::Slots(table) => slots::check(table, groups)?,
    }

    for group in groups {
        if group.name.is_empty() || group.name.len() > GROUP_NAME_BYTES_MAX {
            return Err(format!(
                "shard {} has a name of {} bytes: use --id with 1 to {GROUP_NAME_BYTES_MAX}",
                group.id,
                group.name.len()
            ));
        }
    }

    for pair in groups.windows(2) {
        let [a, b] = pair else { continue };
        if a.name == b.name {
            return Err(format!(
                "two shards are called {}: {} at {} and {} at {}; give one another --id",
                a.name,
                a.id,
                a.urls.join(", "),
                b.id,
                b.urls.join(", ")
            ));
        }
        if a.name > b.name {
            return Err(format!("the shards {} and {} are not in order", a.name, b.name));
        }
    }

    let mut ids: Vec<_> = groups.iter().map(|group| group.id).collect();
    ids.sort_unstable();
    match ids.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!("shard {} is listed twice", pair[0])),
        None => Ok(()),
    }
}

/// The claim of each group of a valid topology. Only the first groups of a ring own ranges at once.
/// To those that join later, ranges move together with their keys.
pub(super) fn claims(topology: &Topology) -> impl Iterator<Item = (&Group, Claim)> {
    let ring = if topology.epoch == FIRST_EPOCH { Some(Ring::of(topology)) } else { None };
    topology.groups.iter().enumerate().map(move |(at, group)| {
        let owned = match &ring {
            Some(ring) => ring.ranges_of(at),
            None => Vec::new(),
        };
        (group, Claim { topology: topology.clone(), owned, owner_since: 0 })
    })
}

#[cfg(test)]
mod tests {
    use sagedb_types::ring::hash::HashRange;

    use super::*;

    fn group(id: u64, name: &str) -> Group {
        Group {
            id: GroupId(id),
            name: name.into(),
            urls: vec![format!("http://{name}:{id}")],
            leaving: false,
        }
    }

    fn drafted(groups: Vec<Group>, vnodes: u32) -> Result<Topology, String> {
        first_topology(groups, ClusterId(1), &Partitioner::Sha256 { vnodes })
    }

    #[test]
    fn the_first_group_by_name_is_the_home_group() {
        let topology = drafted(vec![group(1, "b"), group(2, "a")], 3).expect("a ring");
        assert_eq!(topology.home().map(|home| home.id), Some(GroupId(2)));
        let owned: u128 =
            claims(&topology).flat_map(|(_, claim)| claim.owned).map(HashRange::width).sum();
        assert_eq!(owned, 1 << 64);
    }

    #[test]
    fn invalid_topologies_are_refused() {
        let refused = |groups, vnodes| drafted(groups, vnodes).expect_err("no ring");
        let twins = refused(vec![group(1, "a"), group(2, "a")], 3);
        assert!(twins.contains("two shards are called a") && twins.contains("--id"), "{twins}");
        assert!(refused(vec![group(1, "a"), group(1, "b")], 3).contains("listed twice"));
        assert!(refused(vec![], 3).contains("0 shards"));
        assert!(refused(vec![group(1, "a")], 0).contains("vnodes: "));
        assert!(refused(vec![group(1, "a")], VNODES_MAX + 1).contains("vnodes: "));
        assert!(refused(vec![group(1, "")], 1).contains("--id"));
        let many = (1..=32).map(|id| group(id, &format!("{id:02}"))).collect();
        assert!(refused(many, VNODES_MAX).contains("less than"));
        let mut turned = drafted(vec![group(1, "a"), group(2, "b")], 3).expect("a ring");
        turned.groups.reverse();
        assert!(check(&turned).is_err());
    }
}
