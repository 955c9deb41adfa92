//! The states that the tests write to snapshots.

use std::sync::Arc;

use keyspace::collections::{Element, Mutation, Score, SortedSetMutation};
use keyspace::effect::EffectOp;
use keyspace::redis::reply::Reply;
use proptest::collection::vec;
use proptest::prelude::*;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::command::{Action, BatchId, Commit};
use sagedb_protocol::cross_shard::{Decided, Prepared, TxnId};
use sagedb_protocol::log::{Entry, Membership, Payload};
use sagedb_protocol::moves::KeyedWriteId;
use sagedb_protocol::output::{Applied, Output};
use sagedb_types::error::Decline;
use sagedb_types::ids::{ClusterId, GroupId, LogId, NodeId, SessionId};
use sagedb_types::item::Expiry;
use sagedb_types::key::Key;
use sagedb_types::kv::write_id::{IdempotencyKey, SessionWriteId};
use sagedb_types::ring::hash::Token;
use sagedb_types::value::{Value, ValueKind};

use crate::store::apply::apply;
use crate::store::state::State;
use crate::store::testing::{apply_action, claim, commit, next_effect, write};

/// A small state with something in every field.
pub(super) fn small() -> State {
    let mut state = State { head: BatchId(0x5eed), ..State::default() };
    let membership =
        Membership { voters: vec![[1, 2, 3].map(NodeId).into()], ..Membership::default() };
    let id = LogId { term: 1, leader: NodeId(1), index: 0 };
    apply(&mut state, &Entry { id, payload: Payload::Membership(membership) });
    for (key, text) in [("a", Some("one")), ("b", Some("three")), ("a", None)] {
        write(&mut state, key, text);
    }
    let passing = EffectOp::Put { value: Value::text("passing"), expires: Some(2000).into() };
    let effects = vec![next_effect(&state, "c", passing), next_effect(&state, "z", score(b"ann"))];
    let txn = TxnId { decides: GroupId(8), write: session_write(4) };
    let prepared = Prepared {
        effects: vec![next_effect(&state, "b", EffectOp::Delete)],
        read: [Key::new("r").unwrap()].into(),
        ts: 990,
        timeout_at: 3000,
    };
    for action in [
        Action::RaiseLevel(1),
        Action::CreateGroup { group: GroupId(7), name: "users".into() },
        Action::Claim(Box::new(claim(5, 2, "all"))),
        Action::Confirm { cluster: ClusterId(5) },
        Action::OpenSession { session: SessionId(9) },
        commit(effects),
        remembered(
            session_write(3),
            3,
            Ok(Output::Replies(Arc::new(vec![Reply::Integer(1), Reply::Nil]))),
        ),
        remembered(session_write(5), 5, Err(Decline::VersionMismatch { version: Some(2) })),
        Action::Prepare(txn, Arc::new(prepared)),
    ] {
        apply_action(&mut state, 1000, action);
    }
    state
}

fn session_write(slot: u32) -> SessionWriteId {
    SessionWriteId { session: SessionId(9), slot, seq: 1 }
}

fn score(member: &[u8]) -> EffectOp {
    let scored = (Element::from(member), Score::new(1.5).unwrap());
    EffectOp::Mutate(Mutation::from(SortedSetMutation::Insert(vec![scored])))
}

/// A decision that the group remembers under a write id, and under an idempotency key.
fn remembered(write: SessionWriteId, index: u64, result: Result<Output, Decline>) -> Action {
    let applied = Applied { index, ts: 7, result };
    let key = IdempotencyKey::new(&format!("key-{index}")).unwrap();
    let named = KeyedWriteId { key, write: Some(1), tokens: [Token(2)].into(), batch: None };
    Action::Commit(Arc::new(Commit {
        session: Some((write, applied.clone())),
        keyed: Some(Box::new((named, applied))),
        decided: Some(Decided { groups: vec![GroupId(8)], timeout_at: 3000 }),
        ..Commit::default()
    }))
}

fn op() -> impl Strategy<Value = EffectOp> {
    let kind = prop::sample::select(vec![ValueKind::Text, ValueKind::Json, ValueKind::Bytes]);
    let data = || vec(any::<u8>(), 0..40);
    let expires = || prop::option::of(0..4000_u64).prop_map(Expiry::from);
    prop_oneof![
        5 => (kind, data(), expires()).prop_map(|(kind, data, expires)| {
            EffectOp::Put { value: Value { kind, data: data.into() }, expires }
        }),
        3 => data().prop_map(|member| score(&member)),
        2 => Just(EffectOp::Delete),
        1 => expires().prop_map(EffectOp::SetExpiry),
    ]
}

/// States after random writes, to an empty state or to [`small`].
pub(in crate::store::snapshot) fn states() -> impl Strategy<Value = State> {
    let writes = vec(("[d-k]|\\{t\\}[a-c]", op(), 0..2000_u64, 0..40_u32), 0..100);
    (any::<bool>(), any::<u64>(), writes).prop_map(|(is_founded, head, writes)| {
        let mut state = if is_founded { small() } else { State::default() };
        state.head = BatchId(head);
        for (seq, (key, op, ts, slot)) in (10..).zip(writes) {
            let action = match slot {
                0 => Action::Expire,
                38 => Action::CopyCatalog(ClusterMetadata { version: ts, text: "[]".into() }),
                39 => Action::CopySettings(ClusterMetadata { version: ts, text: "{}".into() }),
                1..6 if is_founded => {
                    remembered(SessionWriteId { seq, ..session_write(slot) }, seq, Ok(Output::Done))
                }
                _ => commit(vec![next_effect(&state, &key, op)]),
            };
            apply_action(&mut state, ts, action);
        }
        state
    })
}
