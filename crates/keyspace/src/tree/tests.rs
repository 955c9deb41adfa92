//! A tree behaves like a map or a vector. In tests, branches are narrow, so that trees are deep.

use std::collections::BTreeMap;

use proptest::collection::vec;
use proptest::prelude::*;

use super::leaf::LEAF_BYTES_MAX;
use super::*;

type Owned = (Vec<u8>, Vec<u8>);

#[derive(Clone, Debug)]
enum Op {
    /// The first position, the number of records, and the length of their values.
    Insert(usize, usize, usize),
    Replace(usize, usize),
    Remove(usize, usize),
    Reallocate(usize),
}

fn ops() -> impl Strategy<Value = Vec<Op>> {
    let length = || prop_oneof![4 => 0..9_usize, 4 => 0..600_usize, 1 => Just(70_000)];
    let position = || 0..400_usize;
    let count = || prop_oneof![1..3_usize, 1..150_usize];
    let op = prop_oneof![
        4 => (position(), count(), length()).prop_map(|(at, count, length)| {
            Op::Insert(at, if length > 600 { 1 } else { count }, length)
        }),
        2 => (position(), length()).prop_map(|(at, length)| Op::Replace(at, length)),
        3 => (position(), count()).prop_map(|(at, count)| Op::Remove(at, count)),
        1 => position().prop_map(Op::Reallocate),
    ];
    vec(op, 0..30)
}

/// Some names are prefixes of others, and some are long.
fn record(number: usize, length: usize) -> Owned {
    let padding = if number.is_multiple_of(7) { 300 } else { 0 };
    (
        [number.to_string().into_bytes(), vec![0; padding]].concat(),
        vec![number.to_le_bytes()[0]; length],
    )
}

/// Its length takes one or two bytes in a record.
fn long_name() -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), 245..251)
}

fn owned<'a>(records: impl IntoIterator<Item = Record<'a>>) -> Vec<Owned> {
    records.into_iter().map(|record| (record.name.to_vec(), record.value.to_vec())).collect()
}

fn assert_equal(tree: &Tree, model: &[Owned]) {
    tree.0.iter().for_each(Node::assert_valid);
    assert!(owned(tree) == model && owned(tree.iter().rev()).iter().eq(model.iter().rev()));
    assert!(owned(tree.scan(model.len() / 3)) == model[model.len() / 3..]);
}

fn reallocate(tree: &mut Tree, kib: usize) {
    let mut sweep = Sweep::default();
    sweep.allow(kib.saturating_mul(1024));
    sweep.reallocate([tree]);
}

proptest! {
    #[test]
    fn names_are_compared_like_bytes(start in vec(0..2_u8, 0..20), ends in [vec(0..2_u8, 0..9), vec(0..2_u8, 0..9)]) {
        let [one, other] = ends.map(|end| [&start[..], &end].concat());
        prop_assert_eq!(compare(&one, &other), one.cmp(&other));
    }

    #[test]
    fn a_linear_search_finds_the_first_match(
        names in vec(prop_oneof![9 => vec(0..2_u8, 0..12), 1 => long_name()], 0..200),
        skipped in 0..3_usize,
    ) {
        let tree = Tree::of(names.iter().step_by(2).map(|name| (name, &name[..name.len() % 3])));
        for name in &names {
            let matches = |record: Record<'_>| record.name.get(skipped..) == Some(name);
            let expected = tree.iter().enumerate().find(|(_, record)| matches(*record));
            prop_assert_eq!(tree.find(skipped, name), expected);
        }
    }

    #[test]
    fn a_tree_retains_what_a_map_retains(length in 0..600_usize, runs in vec(1..200_usize, 1..5)) {
        let mut tree = Tree::default();
        let mut model = BTreeMap::new();
        for run in runs {
            for (name, value) in (0..3 * run).map(|it| record(it, length)) {
                tree.insert(&name, &value);
                model.insert(name, value);
            }
            let choices = || (0..).map(|rank| rank / (run % 90 + 1) % 3 == 1);
            let mut own = choices();
            let mut expected = choices();
            tree.retain(|_| own.next().unwrap());
            model.retain(|_, _| expected.next().unwrap());
            assert_equal(&tree, &Vec::from_iter(model.clone()));
            prop_assert!(model.iter().all(|(name, value)| tree.get(name) == Some(value)));
        }
    }

    #[test]
    fn a_sorted_tree_behaves_like_a_map(ops in ops(), bytes_max in 0..5000_usize) {
        let mut tree = Tree::default();
        let mut model = BTreeMap::new();
        for op in ops {
            let before = tree.clone();
            let mut patched = model.clone();
            match op {
                Op::Insert(first, count, length) => {
                    for (name, value) in (first..first + count).map(|it| record(it, length)) {
                        tree.insert(&name, &value);
                        model.insert(name, value);
                    }
                }
                Op::Replace(number, length) => {
                    // The second value overwrites the first in place.
                    let name = record(number, 0).0;
                    tree.insert(&name, &vec![1; length]);
                    tree.insert(&name, &vec![2; length]);
                    model.insert(name, vec![2; length]);
                }
                Op::Remove(first, count) if count % 2 == 0 => {
                    for (name, _) in (first..first + count).map(|it| record(it, 0)) {
                        let mut taken = None;
                        tree.take(&name, |value| taken = Some(value.to_vec()));
                        prop_assert_eq!(taken, model.remove(&name));
                    }
                }
                Op::Remove(first, count) => {
                    tree.remove_range(first..first + count);
                    let mut ranks = 0..;
                    model.retain(|_, _| !(first..first + count).contains(&ranks.next().unwrap()));
                }
                Op::Reallocate(kib) => reallocate(&mut tree, kib),
            }
            assert_equal(&before, &Vec::from_iter(patched.clone()));
            assert_equal(&tree, &Vec::from_iter(model.clone()));
            let mut diff = Diff::new(&before, &tree);
            while let Some(Changes { removed, written }) = diff.next_changes(bytes_max) {
                for (name, _) in owned(removed) {
                    prop_assert!(patched.remove(&name).is_some());
                }
                for (name, value) in owned(written) {
                    prop_assert!(patched.insert(name, value.clone()) != Some(value));
                }
            }
            prop_assert!(patched == model);
        }
        let names: Vec<_> = model.keys().collect();
        for (name, _) in (0..550).map(|number| record(number, 0)) {
            prop_assert_eq!(tree.search(&name), names.binary_search(&&name));
            prop_assert_eq!(tree.get(&name), model.get(&name).map(Vec::as_slice));
        }
    }

    #[test]
    fn a_sequence_behaves_like_a_vector(ops in ops(), bytes_max in 0..5000_usize) {
        let mut tree = Tree::default();
        let mut model = Vec::new();
        let mut before = Tree::default();
        let mut patched = Vec::new();
        for (step, op) in ops.into_iter().enumerate() {
            let len = model.len();
            match op {
                Op::Insert(at, count, length) => {
                    for (name, value) in (0..count).map(|number| record(number, length)) {
                        tree.insert_at(at, Record { name: &name, value: &value });
                        model.insert(at.min(model.len()), (name, value));
                    }
                }
                Op::Replace(at, length) => {
                    let (name, value) = record(at, length);
                    tree.replace_at(at, Record { name: &name, value: &value });
                    model.splice(at.min(len)..len.min(at + 1), (at < len).then_some((name, value)));
                }
                Op::Remove(at, count) => {
                    tree.remove_range(at..at + count);
                    model.drain(at.min(len)..len.min(at + count));
                }
                Op::Reallocate(kib) => reallocate(&mut tree, kib),
            }
            assert_equal(&tree, &model);
            if step % 3 == 0 {
                let mut diff = Diff::new(&before, &tree);
                while let Some((ranks, records)) = diff.next_splice(bytes_max) {
                    patched.splice(ranks, owned(records));
                }
                prop_assert!(patched == model);
                before = tree.clone();
            }
        }
    }
}

#[test]
fn leaves_stay_well_filled_in_any_order() {
    fn leaves(node: &Node) -> usize {
        node.children().iter().map(|child| leaves(&child.node)).sum::<usize>().max(1)
    }
    const COUNT: u32 = 20_000;
    let orders: [fn(u32) -> u32; 3] = [|it| it, |it| COUNT - it, |it| it.wrapping_mul(0x9e37_79b9)];
    for order in orders {
        let mut tree = Tree::default();
        (0..COUNT).for_each(|number| tree.insert(&order(number).to_be_bytes(), &[0; 23]));
        let average = |tree: &Tree| tree.len() * 30 / leaves(tree.0.as_ref().unwrap());
        assert!(average(&tree) > LEAF_BYTES_MAX / 2, "{} bytes", average(&tree));
        for number in (0..COUNT).filter(|number| number % 50 > 0) {
            tree.remove(&order(number).to_be_bytes());
        }
        assert!(average(&tree) > LEAF_BYTES_MAX / 5, "{} bytes after removals", average(&tree));
    }
}

proptest! {
    #[test]
    fn appending_equals_inserting(sizes in vec(prop_oneof![20 => 0..150_usize, 1 => 900..1200_usize], 0..300), run in 1..100_usize) {
        let names: Vec<_> = (0..sizes.len()).map(usize::to_be_bytes).collect();
        let records: Vec<_> = names.iter().zip(sizes).map(|(name, size)| Record { name, value: &[7; 1200][..size] }).collect();
        let mut tree = Tree::default();
        for run in records.chunks(run) {
            tree.append(run);
            tree.0.iter().for_each(Node::assert_valid);
        }
        prop_assert!(tree.iter().eq(records.iter().copied()));
        prop_assert!(records.iter().all(|record| tree.get(record.name) == Some(record.value)));
        prop_assert_eq!(tree.summary(), records.iter().fold(Summary::default(), |sum, it| sum + it.summary()));
    }
}
