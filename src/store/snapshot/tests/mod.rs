//! Tests of snapshots: the helpers. `bytes` has the tests of corrupt files, `files` those of the
//! directory.

mod bytes;
mod files;
mod salvaged;
mod states;

use proptest::prelude::*;

use self::states::small;
pub(super) use self::states::states;
use sagedb_protocol::log::{Entry, Payload};
use sagedb_types::ids::NodeId;
use sagedb_types::item::{Expiry, Item};
use sagedb_types::key::Key;
use sagedb_types::value::Value;

use super::*;
use crate::store::apply::apply;

fn log_id(term: Term, index: Index) -> LogId {
    LogId { term, leader: NodeId(9), index }
}

fn item(value: Vec<u8>) -> Item {
    let value = Value::bytes(value);
    Item { value, ts: 1_755_248_123_456, version: 3, expires: Expiry::NEVER }
}

fn put(state: &mut State, key: &str, value: Vec<u8>) {
    assert!(state.map.insert(&Key::new(key).unwrap(), item(value)).is_none());
}

/// A state as of entry `index`, with this many keys of `value_bytes` bytes each.
fn state_at(index: Index, keys: usize, value_bytes: usize) -> State {
    let mut state = State::default();
    for index in 0..=index {
        apply(&mut state, &Entry { id: log_id(1, index), payload: Payload::Blank });
    }
    // Random bytes, which LZ4 can't compress.
    let mut noise = 1_u64;
    for key in 0..keys {
        let value = std::iter::repeat_with(|| {
            noise = noise.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            noise.to_be_bytes()[0]
        });
        put(&mut state, &format!("key{key:06}"), value.take(value_bytes).collect());
    }
    state
}

pub(crate) fn encoded(state: &State) -> Vec<u8> {
    let mut out = Vec::new();
    write_state(state, &mut out).unwrap();
    out
}

pub(crate) fn decoded(file: &[u8]) -> Result<State, ReadError> {
    read_state(file, file.len() as u64)
}
