//! Checks appends to lists around the loss of a shard, and its replacement from the archive.
//!
//! 1. No list has a number twice, or one that was refused.
//! 2. An acknowledged number is at the position that its reply has named. Only in the lost shard
//!    may it be missing, and only if it was acknowledged after the archive's end and before the
//!    loss.
//! 3. The order of a list agrees with real time.
//! 4. A transaction is in all lists of the remaining shards, or in none. If it is in a lost one, it
//!    is in all of those.

use std::collections::HashMap;

use checker::event::Stage;

/// One append of a unique number to some lists, atomically.
#[derive(Clone, Debug)]
pub(super) struct Append {
    pub(super) number: u64,
    /// The indexes of the lists.
    pub(super) lists: Vec<usize>,
    pub(super) stage: Stage,
    /// The lengths of the lists afterwards, if it was acknowledged.
    pub(super) lengths: Vec<usize>,
    pub(super) invoked_ms: u64,
    pub(super) completed_ms: u64,
}

/// A list after the last append.
#[derive(Clone, Debug)]
pub(super) struct FinalList {
    pub(super) name: String,
    pub(super) numbers: Vec<u64>,
    /// Whether it was in the lost shard.
    pub(super) was_lost: bool,
}

/// The times of a loss, by the clock of the appends.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loss {
    /// The time that `sage ring replace` has printed.
    pub(super) restored_ms: u64,
    /// When the last replica was dead.
    pub(super) destroyed_ms: u64,
}

/// Returns one sentence for each violation.
pub(super) fn check(appends: &[Append], lists: &[FinalList], loss: Loss) -> Vec<String> {
    let mut problems = Vec::new();
    let by_number: HashMap<u64, &Append> = appends.iter().map(|one| (one.number, one)).collect();

    let mut positions = HashMap::new();
    for (list, FinalList { name, numbers, .. }) in lists.iter().enumerate() {
        let mut latest_start = 0;
        for (position, number) in numbers.iter().enumerate() {
            if positions.insert((list, *number), position).is_some() {
                problems.push(format!("{name}: {number} counts twice"));
            }

            let Some(append) = by_number.get(number).filter(|one| one.stage != Stage::Fail) else {
                problems.push(format!("{name}: {number} was refused, or never sent"));
                continue;
            };
            if append.stage == Stage::Ok && append.completed_ms < latest_start {
                problems.push(format!("{name}: {number} follows an append that began after it"));
            }
            latest_start = latest_start.max(append.invoked_ms);
        }
    }

    for append in appends {
        let Append { number, completed_ms, invoked_ms, .. } = *append;
        let position = |list: &usize| positions.get(&(*list, number)).copied();
        let may_be_lost = completed_ms >= loss.restored_ms && invoked_ms <= loss.destroyed_ms;

        for (list, length) in append.lists.iter().zip(&append.lengths) {
            let FinalList { name, was_lost, .. } = &lists[*list];
            let found = position(list);
            if found != length.checked_sub(1) && !(found.is_none() && *was_lost && may_be_lost) {
                problems
                    .push(format!("{name}: {number} was element {length}, and is at {found:?}"));
            }
        }

        let is_anywhere = append.lists.iter().any(|list| position(list).is_some());
        let mut remaining = append.lists.iter().filter(|list| !lists[**list].was_lost);
        if is_anywhere && remaining.any(|list| position(list).is_none()) {
            problems.push(format!("the transaction {number} is torn"));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_writes_of_the_lost_shard_may_be_missing() {
        // Three transactions on both lists: before the archive's end, before the loss, and after
        // it.
        let append = |number: u64, lengths: [usize; 2]| Append {
            number,
            lists: vec![0, 1],
            stage: Stage::Ok,
            lengths: lengths.into(),
            invoked_ms: 10 * number,
            completed_ms: 10 * number + 1,
        };
        let appends = [append(1, [1, 1]), append(2, [2, 2]), append(3, [3, 2])];
        let loss = Loss { restored_ms: 15, destroyed_ms: 25 };
        let problems = |remaining: &[u64], lost: &[u64]| {
            let list = |numbers: &[u64], was_lost| FinalList {
                name: "list".into(),
                numbers: numbers.into(),
                was_lost,
            };
            check(&appends, &[list(remaining, false), list(lost, true)], loss).join("; ")
        };

        assert_eq!(problems(&[1, 2, 3], &[1, 3]), "");
        assert!(problems(&[1, 2, 3], &[3]).contains("1 was element 1, and is at None"));
        assert!(problems(&[1, 2, 3], &[1]).contains("3 was element 2, and is at None"));
        assert!(problems(&[1, 2, 3], &[1, 3, 3]).contains("3 counts twice"));
        assert!(problems(&[1, 2, 3, 4], &[1, 3]).contains("4 was refused"));
        assert!(problems(&[2, 1, 3], &[1, 3]).contains("1 follows an append"));
        assert!(problems(&[2, 3], &[1, 3]).contains("the transaction 1 is torn"));
    }
}
