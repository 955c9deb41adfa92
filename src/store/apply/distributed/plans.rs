//! What a group prepares, and carries out later, is what the same operations do at once.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::store::apply::remove_expired;
use crate::store::apply::txn::attempt;
use crate::types::codec;
use crate::types::elements::{End, Kind, Part, Short, Step};
use crate::types::ids::SessionId;
use crate::types::txn::Holds;
use crate::types::value::Value;
use crate::types::write::Lifetime;

fn edit(kind: Kind, step: Step) -> Write {
    Write::Edit(Box::new(Edit { kind, step }))
}

fn push(values: Vec<Short>) -> Write {
    edit(Kind::List, Step::Push { at: End::Right, values })
}

fn op() -> impl Strategy<Value = Op> {
    let short = || "[a-c]".prop_map(|text| Short::from(text.as_bytes()));
    let write = prop_oneof![
        8 => vec(short(), 1..3).prop_map(push),
        6 => (0..3_i64).prop_map(|to| edit(Kind::List, Step::Remove(Part::Places(0, to)))),
        1 => short().prop_map(|field| edit(Kind::Hash, Step::Add { field, by: 1 })),
        2 => (50..2_000_u64).prop_map(|at| Write::Touch { lifetime: Lifetime::Until(at) }),
        1 => Just(Write::Put { value: Value::text("text"), lifetime: Lifetime::Unchanged }),
        1 => Just(Write::Delete),
    ];
    let only_if = prop::option::weighted(0.2, any::<bool>().prop_map(Holds::Exists));
    ("[ab]", only_if, write).prop_map(|(key, only_if, write)| Op::Write {
        key: Key::new(key).expect("a key"),
        only_if,
        write,
    })
}

/// Prepares operations. Returns the state, and the transaction.
fn prepared(mut state: State, ops: Vec<Op>) -> (State, TxnId) {
    let write = SessionWriteId { session: SessionId(1), slot: 0, seq: 1 };
    let txn = TxnId { decides: GroupId(1), write };
    let part =
        TxnPart { then: (0..).zip(ops).collect(), read_bytes_max: 1000, ..TxnPart::default() };
    let ts = state.clock;
    prepare(&mut state, txn, &part, ts).expect("a vote");
    (state, txn)
}

proptest! {
    #[test]
    fn a_finished_part_leaves_what_its_operations_leave(
        before in vec(op(), 0..8),
        mut ops in vec(op(), 1..8),
    ) {
        let mut state = State { clock: 500, ..State::default() };
        for op in &before {
            attempt(&mut state, op).ok();
        }
        let (mut trial, mut expected) = (state.clone(), state.clone());
        ops.retain(|op| attempt(&mut trial, op).is_ok());
        // `Prepare` first removes its expired keys, which raises the versions of new ones.
        for op in &ops {
            expire_if_due(&mut expected, op.key());
        }
        prop_assert!(ops.iter().all(|op| attempt(&mut expected, op).is_ok()));
        let (mut state, txn) = prepared(state, ops);
        // Only keys without a lock may expire meanwhile.
        let unlocked: Vec<Key> = state.map.keys().filter(|key| !state.open_txns.locks(key)).cloned().collect();
        state.clock = 5_000;
        remove_expired(&mut state);
        for key in &unlocked {
            state.remove(key);
            expected.remove(key);
        }
        finish(&mut state, txn, Some(Branch::Then));
        let live = |state: &State| {
            let items = state.map.clone().into_iter();
            items.filter(|(_, item)| !item.is_expired(500)).collect::<Vec<_>>()
        };
        prop_assert_eq!(live(&state), live(&expected));
    }
}

#[test]
fn the_record_of_a_push_does_not_contain_the_list() {
    let (mut state, key) = (State::default(), Key::new("list").expect("a key"));
    let push = |count| Op::write(key.clone(), push(vec![Short::from(&b"job"[..]); count]));
    attempt(&mut state, &push(10_000)).expect("pushed");
    let (state, _) = prepared(state, vec![push(1)]);
    let bytes: usize = state.open_txns.records().map(|record| codec::encode(&record).len()).sum();
    assert!((1..200).contains(&bytes), "{bytes} bytes");
}
