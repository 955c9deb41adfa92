//! Shrinks a non-linearizable history to a minimal counterexample.
//!
//! Leaving an operation out must never break a history that was fine. These may be left out: a
//! read; everything that wrote or observed one value, because in any order the next write replaces
//! that value anyway; and everything called after the last result that is kept.

use std::collections::BTreeSet;

use crate::wgl::{Input, Op, Search};

/// The positions of operations that have no order, and of which none can be left out. A part that
/// takes more than `steps_max` steps to search is kept whole.
pub(super) fn shrink(ops: &[Op], steps_max: u64) -> Vec<usize> {
    let broken = |kept: &[usize]| {
        let part: Vec<Op> = kept.iter().map(|at| ops[*at]).collect();
        Search::new(&part).run(steps_max) == Some(false)
    };

    // Find the shortest non-linearizable prefix, by bisection.
    let mut fine = 0;
    let mut enough = ops.len();
    let mut kept: Vec<usize> = (0..ops.len()).collect();
    while fine + 1 < enough {
        let middle = fine.midpoint(enough);
        let part = first(ops, middle);
        if broken(&part) {
            (enough, kept) = (middle, part);
        } else {
            fine = middle;
        }
    }

    // Deletes all write the same value: a single one can be left out only if none was observed.
    let unobserved = without_observers_of_nothing(ops, &kept);
    if broken(&unobserved) {
        kept = unobserved;
    }

    // Leave out each operation that the violation doesn't need, from the last to the first.
    for at in kept.clone().into_iter().rev() {
        if !kept.contains(&at) {
            continue;
        }

        let nothing_observed = kept.iter().all(|at| ops[*at].input.observes() != Some(0));
        let without = match ops[at].input {
            Input::Write(value) | Input::Cas { to: value, .. }
                if value > 0 || !nothing_observed =>
            {
                without_value(ops, &kept, value)
            }
            _ => kept.iter().copied().filter(|other| *other != at).collect(),
        };
        if without.len() < kept.len() && broken(&without) {
            kept = without;
        }
    }
    kept
}

/// What is kept, without the operations that observed that there was no value.
fn without_observers_of_nothing(ops: &[Op], kept: &[usize]) -> Vec<usize> {
    let mut rest = kept.to_vec();
    for at in kept {
        match ops[*at].input {
            Input::Read(0) => rest.retain(|other| other != at),
            Input::Cas { from: 0, to } => rest = without_value(ops, &rest, to),
            Input::Read(_) | Input::Cas { .. } | Input::Write(_) => {}
        }
    }
    rest
}

/// The first `count` operations, without those that may have observed a later one.
fn first(ops: &[Op], count: usize) -> Vec<usize> {
    let mut kept: Vec<usize> = (0..count).collect();
    let Some(left_out) = ops.get(count) else { return kept };
    let late = |op: &Op| op.ret.is_some_and(|ret| ret > left_out.call);
    for (at, op) in ops[..count].iter().enumerate().filter(|(_, op)| late(op)) {
        match op.input {
            Input::Write(_) => {}
            Input::Read(_) => kept.retain(|other| *other != at),
            Input::Cas { to, .. } => kept = without_value(ops, &kept, to),
        }
    }
    kept
}

/// What is kept, without everything that wrote or observed `value` or a value that a
/// compare-and-set derived from it.
fn without_value(ops: &[Op], kept: &[usize], value: u64) -> Vec<usize> {
    let mut gone = BTreeSet::from([value]);
    loop {
        let before = gone.len();
        for at in kept {
            if let Input::Cas { from, to } = ops[*at].input
                && gone.contains(&from)
            {
                gone.insert(to);
            }
        }
        if gone.len() == before {
            break;
        }
    }

    let stays = |at: &&usize| {
        let input = ops[**at].input;
        let touched = [input.observes(), input.writes()];
        touched.into_iter().flatten().all(|value| !gone.contains(&value))
    };
    kept.iter().filter(stays).copied().collect()
}
