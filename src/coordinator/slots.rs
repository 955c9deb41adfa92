//! Allocates Redis's slots to groups. Shares differ by at most one slot, and a change of the groups
//! moves as few slots as possible.

use std::cmp::Reverse;
use std::iter::repeat_n;

use keyspace::slot::SLOTS;
use sagedb_base::small;
use sagedb_types::ring::partitioner::SlotTable;
use sagedb_types::ring::topology::Group;

/// The table for `groups`, after a valid or empty table for `old_groups`.
pub(super) fn allocate(old: &SlotTable, old_groups: &[Group], groups: &[Group]) -> SlotTable {
    // The old owner of each slot, as an index into `groups`.
    let mut owners: Vec<Option<usize>> = Vec::new();
    for &(last, owner) in &old.ranges {
        let id = old_groups[usize::from(owner)].id;
        owners.resize(usize::from(last) + 1, groups.iter().position(|group| group.id == id));
    }
    owners.resize(SLOTS.into(), None);

    // Each group keeps its slots up to its share, and releases the others.
    let mut missing = shares(&owners, groups);
    for owner in &mut owners {
        match *owner {
            Some(group) if missing[group] > 0 => missing[group] -= 1,
            _ => *owner = None,
        }
    }

    // The free slots go to the groups that are below their share.
    let mut takers = missing.iter().enumerate().flat_map(|(group, slots)| repeat_n(group, *slots));
    let owners =
        owners.into_iter().map_while(|owner| owner.or_else(|| takers.next())?.try_into().ok());

    // The table lists only the last slot of each run with the same owner.
    let mut ranges: Vec<(u16, u16)> = Vec::new();
    for (slot, owner) in (0..SLOTS).zip(owners) {
        ranges.pop_if(|(_, before)| *before == owner);
        ranges.push((slot, owner));
    }
    SlotTable { rules: old.rules.clone(), ranges }
}

/// The number of slots that each group should own. The remainder stays with the groups that own
/// most. For example, three groups get 5462, 5461 and 5461 slots.
fn shares(owners: &[Option<usize>], groups: &[Group]) -> Vec<usize> {
    let mut owned = vec![0; groups.len()];
    for group in owners.iter().flatten() {
        owned[*group] += 1;
    }

    let mut staying: Vec<usize> =
        (0..groups.len()).filter(|number| !groups[*number].leaving).collect();
    small::sort_by_key(&mut staying, |group| Reverse(owned[*group]));

    let mut shares = vec![0; groups.len()];
    for (rank, group) in staying.iter().enumerate() {
        shares[*group] = owners.len().saturating_sub(rank).div_ceil(staying.len());
    }
    shares
}

/// Checks that a table gives each slot to a group that stays.
pub(super) fn check(table: &SlotTable, groups: &[Group]) -> Result<(), String> {
    let stays = |owner: u16| groups.get(usize::from(owner)).is_some_and(|group| !group.leaving);
    let is_valid = table.ranges.is_sorted_by(|a, b| a.0 < b.0)
        && table.ranges.last().is_some_and(|(last, _)| *last == SLOTS - 1)
        && table.ranges.iter().all(|(_, owner)| stays(*owner));
    if is_valid { Ok(()) } else { Err("the table of slots doesn't give each slot an owner".into()) }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;
    use sagedb_types::ids::GroupId;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn shares_are_equal_and_no_group_both_gives_and_takes(rings in vec(btree_set(0..14_usize, 1..13), 5)) {
            let mut table = SlotTable::default();
            let mut old_groups = Vec::new();
            let mut before = Vec::new();
            for ids in rings {
                let ids = Vec::from_iter(ids);
                let group = |id: &usize| Group { id: GroupId(*id as u64), name: String::new(), urls: Vec::new(), leaving: false };
                let groups: Vec<Group> = ids.iter().map(group).collect();
                table = allocate(&table, &old_groups, &groups);
                prop_assert_eq!(check(&table, &groups), Ok(()));
                prop_assert_eq!(&allocate(&table, &groups, &groups), &table);
                let mut owners = Vec::new();
                for &(last, owner) in &table.ranges {
                    owners.resize(usize::from(last) + 1, ids[usize::from(owner)]);
                }
                for id in &ids {
                    let share = owners.iter().filter(|owner| *owner == id).count();
                    prop_assert!(share - owners.len() / ids.len() <= 1);
                    let moved = || before.iter().zip(&owners).filter(|(from, to)| from != to);
                    prop_assert!(!(moved().any(|owners| owners.0 == id) && moved().any(|owners| owners.1 == id)));
                }
                old_groups = groups;
                before = owners;
            }
        }
    }
}
