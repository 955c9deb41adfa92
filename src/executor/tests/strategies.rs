//! Random writes of single keys.

use keyspace::collections::{Collection, Element, Mutation, SetMutation};
use proptest::collection::vec;
use proptest::prelude::*;
use sagedb_types::key::Key;
use sagedb_types::kv::write::{Condition, Lifetime, Merge, Restored, Write};
use sagedb_types::value::{Value, ValueKind};

pub(super) fn key() -> impl Strategy<Value = Key> {
    // Few keys, so that they collide; some share a hash tag.
    "[a-f]|\\{t\\}[a-c]".prop_map(|text| Key::new(text).unwrap())
}

pub(super) fn value() -> impl Strategy<Value = Value> {
    (0..4_usize, vec(any::<u8>(), 0..40)).prop_map(|(kind, data)| {
        let kinds = [ValueKind::Text, ValueKind::Json, ValueKind::Bytes];
        if let Some(kind) = kinds.get(kind) {
            return Value { kind: *kind, data: data.into() };
        }
        let members = data.chunks(3).chain([&b"one"[..]]).map(Element::from).collect();
        let mutation = Mutation::from(SetMutation::Add(members));
        let mut set = Collection::new(mutation.kind());
        set.apply(&mutation);
        Value::collection(set)
    })
}

pub(super) fn condition() -> impl Strategy<Value = Condition> {
    prop_oneof![
        Just(Condition::Absent),
        Just(Condition::Present),
        vec(0..20_u64, 1..6).prop_map(Condition::Version),
    ]
}

/// Times to live that often end within a history.
pub(super) fn ttl_ms() -> impl Strategy<Value = u64> {
    prop_oneof![1..20_u64, Just(u64::MAX)]
}

pub(super) fn lifetime() -> impl Strategy<Value = Lifetime> {
    prop::option::of(ttl_ms()).prop_map(Lifetime::from)
}

pub(super) fn write() -> impl Strategy<Value = Write> {
    prop_oneof![
        5 => (value(), lifetime()).prop_map(|(value, lifetime)| Write::Put { value, lifetime }),
        2 => Just(Write::Delete),
        1 => lifetime().prop_map(|lifetime| Write::Touch { lifetime }),
        2 => prop_oneof![-3..4_i64, Just(i64::MAX)].prop_map(|by| Write::Add { by, ttl_ms: None }),
        2 => restore(),
    ]
}

pub(super) fn restore() -> impl Strategy<Value = Write> {
    let merge = prop::sample::select(vec![Merge::Cluster, Merge::File, Merge::Newest]);
    let times = (prop::option::of(0..100_u64), prop::option::of(0..200_u64));
    (value(), times, prop::option::of(ttl_ms()), prop::option::of(0..20_u64), merge).prop_map(
        |(value, (ts, expires), ttl_ms, version, merge)| {
            let restored = Box::new(Restored { value, ts, version, expires, ttl_ms, page: None });
            Write::Restore { restored, merge }
        },
    )
}
