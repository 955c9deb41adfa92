//! Random histories: small ones against a search that tries every order, and long ones of a
//! simulated register, as it was and with one wrong result. Scenarios by hand are in
//! `checker/src/tests.rs`.

use proptest::prelude::*;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const STEPS_MAX: u64 = 100_000_000;

/// The value after an operation, if it can happen with this value.
fn after(value: u64, input: Input) -> Option<u64> {
    match input {
        Input::Write(new) => Some(new),
        Input::Cas { from, to } => (from == value).then_some(to),
        Input::Read(read) => (read == value).then_some(value),
    }
}

/// Tries every order of every choice of the open operations.
fn brute_force(ops: &[Op]) -> bool {
    fn extend(ops: &[Op], taken: u32, value: u64) -> bool {
        let left = |at: &usize| taken & (1 << at) == 0;
        let all = 0..ops.len();
        let Some(first_return) = all.clone().filter(left).filter_map(|at| ops[at].ret).min() else {
            return true;
        };
        all.filter(left).filter(|at| ops[*at].call < first_return).any(|at| {
            after(value, ops[at].input).is_some_and(|value| extend(ops, taken | (1 << at), value))
        })
    }
    extend(ops, 0, 0)
}

/// Up to seven operations at random times with few values. Values may be written twice.
fn small_history() -> impl Strategy<Value = Vec<Op>> {
    let op = (0..4_u8, 0..4_u64, 0..4_u64, any::<u16>(), any::<u16>(), 0..4_u8);
    proptest::collection::vec(op, 1..8).prop_map(|drawn| {
        let mut times: Vec<(u16, usize)> = Vec::new();
        for (at, (_, _, _, call, ret, _)) in drawn.iter().enumerate() {
            times.push((*call.min(ret), 2 * at));
            times.push((*call.max(ret), 2 * at + 1));
        }
        times.sort_unstable();
        let place = |id: usize| times.iter().position(|(_, known)| *known == id).expect("there");
        let ops = drawn.iter().enumerate().map(|(at, (kind, a, b, _, _, fate))| {
            let input = match kind {
                0 => Input::Write(*a),
                1 => Input::Cas { from: *a, to: *b },
                _ => Input::Read(*a),
            };
            let unknown = *fate == 0 && !matches!(input, Input::Read(_));
            Op { call: place(2 * at), ret: (!unknown).then(|| place(2 * at + 1)), input }
        });
        let mut ops: Vec<Op> = ops.collect();
        ops.sort_unstable_by_key(|op| op.call);
        ops
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(20_000))]

    #[test]
    fn the_search_agrees_with_trying_every_order(ops in small_history()) {
        match check(&ops, STEPS_MAX) {
            Verdict::Linearizable => prop_assert!(brute_force(&ops)),
            Verdict::Violation(minimal) => {
                prop_assert!(!brute_force(&ops));
                let part: Vec<Op> = minimal.iter().map(|at| ops[*at]).collect();
                prop_assert!(!brute_force(&part), "the minimal part is fine: {part:?}");
            }
            Verdict::Unknown => prop_assert!(false, "seven operations take few steps"),
        }
    }
}

/// A register whose clients wait a random time before and after each operation takes effect. One
/// write in fifty has an unknown outcome, and half of those take effect, perhaps much later.
fn simulated(seed: u64, clients: usize, count: usize) -> Vec<Op> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut free_at = vec![0_u64; clients];
    let mut calls = Vec::new();
    let mut effects = Vec::new();
    for number in 0..count {
        let client = rng.random_range(0..clients);
        let call = free_at[client] + rng.random_range(1..100);
        let effect = call + rng.random_range(1..1_000);
        let kind = rng.random_range(0..10);
        let mut when = Some(effect);
        let mut ret = Some(effect + rng.random_range(1..1_000));
        if kind < 4 && rng.random_ratio(1, 50) {
            ret = None;
            when = rng.random_bool(0.5).then(|| effect + rng.random_range(0..100_000));
        }
        free_at[client] = ret.unwrap_or(call + 2_000);
        calls.push((call, ret, kind));
        effects.extend(when.map(|when| (when, number)));
    }
    effects.sort_unstable();
    let mut value = 0;
    let mut inputs: Vec<Input> = (1..).map(Input::Write).take(count).collect();
    for (_, number) in effects {
        let new = number as u64 + 1;
        inputs[number] = match calls[number] {
            (_, _, 0..3) => Input::Write(new),
            (_, _, 3) => Input::Write(0),
            (_, Some(_), 4) => Input::Cas { from: value, to: new },
            _ => Input::Read(value),
        };
        value = after(value, inputs[number]).expect("it fits");
    }
    let events = calls.iter().enumerate().flat_map(|(number, (call, ret, _))| {
        [Some((*call, number, false)), ret.map(|ret| (ret, number, true))].into_iter().flatten()
    });
    let mut events: Vec<(u64, usize, bool)> = events.collect();
    events.sort_unstable();
    let at = |number, is_return| {
        events.iter().position(|(_, other, ret)| (*other, *ret) == (number, is_return))
    };
    let op = |(number, input)| Op {
        call: at(number, false).expect("a call"),
        ret: at(number, true),
        input,
    };
    let mut ops: Vec<Op> = inputs.into_iter().enumerate().map(op).collect();
    ops.sort_unstable_by_key(|op| op.call);
    ops
}

#[test]
fn a_correct_register_is_linearizable() {
    for seed in 0..40 {
        let ops = simulated(seed, 20, 1_000);
        assert_eq!(check(&ops, STEPS_MAX), Verdict::Linearizable, "seed {seed}");
    }
}

#[test]
fn one_wrong_result_among_many_is_found() {
    let mut found = 0;
    for seed in 0..20 {
        let mut ops = simulated(seed, 5, 400);
        let read = |op: &Op| matches!(op.input, Input::Read(value) if value > 1);
        let at = ops.iter().rposition(read).expect("there are reads");
        let first = |op: &Op| match op.input {
            Input::Write(value) if value > 0 => Some(value),
            _ => None,
        };
        ops[at].input = Input::Read(ops.iter().find_map(first).expect("there are writes"));
        match check(&ops, STEPS_MAX) {
            Verdict::Violation(minimal) => {
                assert!(minimal.contains(&at) && minimal.len() < 12, "{minimal:?}");
                found += 1;
            }
            // The first value may have been current again or still.
            Verdict::Linearizable => {}
            Verdict::Unknown => panic!("seed {seed}"),
        }
    }
    assert!(found >= 18, "{found} of 20");
}

#[test]
fn the_search_aborts_at_its_step_limit() {
    let op = |call, input| Op { call, ret: Some(call + 1), input };
    let ops = [op(0, Input::Write(1)), op(2, Input::Write(2)), op(4, Input::Read(1))];
    assert_eq!(check(&ops, 2), Verdict::Unknown);
}
