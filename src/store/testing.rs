//! Entries and states for tests, made of effects without an executor.

use std::sync::Arc;

use keyspace::Effect;
use keyspace::effect::EffectOp;
use sagedb_protocol::command::{Action, Batch, Commit, Outcome, RaftCommand};
use sagedb_protocol::log::{Entry, Payload};
use sagedb_types::clock::TimestampMs;
use sagedb_types::ids::{ClusterId, GroupId, LogId, NodeId};
use sagedb_types::item::{Expiry, Version};
use sagedb_types::key::Key;
use sagedb_types::ring::hash::{HashRange, Token};
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::{Claim, Topology};
use sagedb_types::value::Value;

use crate::store::apply::apply_command;
use crate::store::state::State;

/// An entry with one command. Its batch applies to any state whose head is still the default.
pub(crate) fn entry(id: LogId, ts: TimestampMs, action: Action) -> Entry {
    let commands = vec![RaftCommand { ts, offset_ms: 0, action }];
    Entry { id, payload: Payload::Batch(Batch { index: id.index, commands, ..Batch::default() }) }
}

/// Applies an action as the next entry. The head stays, so equal states have equal hashes.
pub(crate) fn apply_action(state: &mut State, ts: TimestampMs, action: Action) -> Outcome {
    state.applied = Some(LogId { term: 1, leader: NodeId(1), index: state.next_index() });
    apply_command(state, &RaftCommand { ts, offset_ms: 0, action })
}

/// A write without an id.
pub(crate) fn commit(effects: Vec<Effect>) -> Action {
    Action::Commit(Arc::new(Commit { effects, ..Commit::default() }))
}

/// Puts a value that never expires.
pub(crate) fn put(key: Key, value: Value, version: Version) -> Effect {
    Effect { key, op: EffectOp::Put { value, expires: Expiry::NEVER }, version, event: None }
}

/// The effect that gives a key its next version in this state.
pub(crate) fn next_effect(state: &State, key: &str, op: EffectOp) -> Effect {
    let key = Key::new(key).expect("a key");
    let version = state.map.get(&key).map_or(state.version_floor, |item| item.version) + 1;
    Effect { key, op, version, event: None }
}

/// Puts a text, or deletes the key, as the next entry.
pub(crate) fn write(state: &mut State, key: &str, text: Option<&str>) {
    let put = |text| EffectOp::Put { value: Value::text(text), expires: Expiry::NEVER };
    let effect = next_effect(state, key, text.map_or(EffectOp::Delete, put));
    apply_action(state, 1, commit(vec![effect]));
}

/// A claim whose topology names no groups. `range` is all, none, low or high: the whole ring,
/// nothing, the tokens up to 2^63, or those above.
pub(crate) fn claim(cluster: u64, epoch: u64, range: &str) -> Claim {
    const MIDDLE: Token = Token(1 << 63);
    let owned = match range {
        "all" => vec![HashRange { after: MIDDLE, upto: MIDDLE }],
        "none" => vec![],
        "low" => vec![HashRange { after: Token(u64::MAX), upto: MIDDLE }],
        "high" => vec![HashRange { after: MIDDLE, upto: Token(u64::MAX) }],
        other => panic!("no range is called {other}"),
    };
    let cluster = ClusterId(cluster);
    let topology = Topology {
        cluster,
        epoch,
        partitioner: Partitioner::Sha256 { vnodes: 1 },
        home: GroupId(1),
        groups: vec![],
    };
    Claim { topology, owned, owner_since: 0 }
}
