//! The data of the benchmarks: keys, values, entries, the state of a group, and a directory on a
//! real disk. It is the same in every run.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use keyspace::Effect;
use keyspace::effect::EffectOp;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use sagedb::coordinator::ring::Ring;
use sagedb::store::apply::apply;
use sagedb::store::state::State;
use sagedb_base::limits::VNODES_DEFAULT;
use sagedb_protocol::command::{Action, Batch, Commit, RaftCommand};
use sagedb_protocol::log::{Entry, Membership, Payload, StoredMembership};
use sagedb_types::ids::{ClusterId, GroupId, Index, LogId, NodeId};
use sagedb_types::item::{Expiry, Version};
use sagedb_types::key::Key;
use sagedb_types::ring::partitioner::Partitioner;
use sagedb_types::ring::topology::{Claim, Group, Topology};
use sagedb_types::value::{Value, ValueKind};
use tempfile::TempDir;

/// The size of a value.
const VALUE_BYTES: usize = 100;
/// The timestamp of all entries, in milliseconds.
pub(crate) const TS: u64 = 1_755_248_123_456;
/// The type of a file system in memory, from `statfs`.
const TMPFS: u64 = 0x0102_1994;

/// The key with this number, of 15 bytes.
pub(crate) fn key(number: u64) -> Key {
    Key::new(format!("user:{number:010}")).expect("a valid key")
}

/// A value with its own memory, like that of a request.
pub(crate) fn value(_number: u64) -> Value {
    Value::text("v".repeat(VALUE_BYTES))
}

/// A JSON document of about 150 bytes.
pub(crate) fn document(number: u64) -> Value {
    let age = 18 + number % 60;
    let visits = number * 7919 % 100_000;
    let text = format!(
        r#"{{"id":{number},"name":"user-{number}","email":"user-{number}@example.com","age":{age},"visits":{visits},"tags":["new","europe"],"active":{}}}"#,
        number.is_multiple_of(3)
    );
    Value::new(ValueKind::Json, text.into()).expect("valid JSON")
}

/// The entry at `index`, with one command. Its batch leaves the head of the state as it is.
pub(crate) fn entry(index: Index, action: Action) -> Entry {
    let id = LogId { term: 3, leader: NodeId(1), index };
    let commands = vec![RaftCommand { ts: TS, offset_ms: 0, action }];
    Entry { id, payload: Payload::Batch(Batch { index, commands, ..Batch::default() }) }
}

/// What a put without a write id leaves in the log.
pub(crate) fn put(key: Key, value: Value, version: Version) -> Commit {
    let op = EffectOp::Put { value, expires: Expiry::NEVER };
    Commit { effects: vec![Effect { key, op, version, event: None }], ..Commit::default() }
}

/// Entries from index `first` on, each with one put.
pub(crate) fn puts(first: Index, count: u64) -> Vec<Entry> {
    let action = |index| Action::Commit(put(key(index), value(index), 1).into());
    (first..first + count).map(|index| entry(index, action(index))).collect()
}

/// The names of groups.
pub(crate) fn names(groups: usize) -> Vec<String> {
    (1..=groups).map(|group| format!("shard-{group}")).collect()
}

/// The claim of the first of three groups.
fn claim() -> Claim {
    let names = names(3);
    let owned = Ring::new(&names, VNODES_DEFAULT).ranges_of(0);
    let group = |(id, name)| Group { id: GroupId(id), name, urls: Vec::new(), leaving: false };
    let groups = (1..).zip(names).map(group).collect();
    let topology = Topology {
        cluster: ClusterId(1),
        epoch: 1,
        partitioner: Partitioner::Sha256 { vnodes: VNODES_DEFAULT },
        home: GroupId(1),
        groups,
    };
    Claim { topology, owned, owner_since: 0 }
}

/// The state of the first of three groups, with `count` keys that were put in random order, and
/// their numbers.
pub(crate) fn state(count: usize, value: fn(u64) -> Value) -> (State, Vec<u64>) {
    let claim = claim();
    let owned = (0..).filter(|number| claim.owns(claim.topology.partitioner.token(&key(*number))));
    let mut numbers: Vec<u64> = owned.take(count).collect();
    numbers.shuffle(&mut SmallRng::seed_from_u64(1));
    let nodes = [1, 2, 3].map(NodeId);
    let urls = nodes.map(|node| (node, format!("http://10.0.0.{}:4101", node.0))).into();
    let membership = Membership { voters: vec![nodes.into()], urls };
    let mut state = State {
        membership: StoredMembership { id: None, membership }.into(),
        claim: Some(Arc::new(claim)),
        confirmed: true,
        ..State::default()
    };
    for number in &numbers {
        let action = Action::Commit(put(key(*number), value(*number), 1).into());
        let entry = entry(state.next_index(), action);
        apply(&mut state, &entry);
    }
    (state, numbers)
}

/// A temporary directory on a disk.
pub(crate) fn directory() -> TempDir {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR"));
    fs::create_dir_all(target).expect("the target directory can be written");
    let found = rustix::fs::statfs(target).expect("the target directory exists");
    let shown = target.display();
    assert!(
        u64::try_from(found.f_type) != Ok(TMPFS),
        "{shown} is in memory, where a sync costs nothing"
    );
    tempfile::Builder::new().prefix("micro-").tempdir_in(target).expect("a new directory")
}
