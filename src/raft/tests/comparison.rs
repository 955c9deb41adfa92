//! Checkpoints of a replica's state, and a replica that is quarantined.

use std::sync::Arc;
use std::time::Duration;

use sagedb_base::limits::CHECKPOINT_ENTRIES;
use sagedb_protocol::kv::KvRequest;
use sagedb_protocol::peer::Checkpoint;
use sagedb_types::clock::SystemClock;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::StateHash;
use sagedb_types::key::Key;
use sagedb_types::kv::write::KeyWrite;
use sagedb_types::value::Value;

use super::{alone, machine, open};
use crate::raft::Replica;
use crate::raft::shared::checkpoints::Difference;
use crate::raft::tasks::comparison::quarantine;
use crate::store::apply::apply;
use crate::store::state::State;

const WRITES: u64 = 2 * CHECKPOINT_ENTRIES + 100;

async fn put(replica: &Replica, number: u64) -> Result<(), Error> {
    let key = Key::new(format!("key-{number}")).expect("it is short");
    let request = KvRequest::Write(KeyWrite::put(key, Value::text("value")).into());
    replica.serve(&request, false, None, Deadline::after(Duration::from_secs(30))).await.map(|_| ())
}

#[tokio::test(flavor = "multi_thread")]
async fn checkpoints_are_exact_however_many_entries_are_applied_at_once() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = open(alone(dir.path())).await;
    replica.form().await.expect("the shard forms");
    // Each HTTP write of the same key starts a new entry.
    let writes = (0..WRITES).map(|_| put(&replica, 0));
    for written in futures::future::join_all(writes).await {
        written.expect("it is written");
    }
    let taken = replica.comparison.checkpoints.get().taken;
    let applied = replica.state.applied_index().expect("it has applied something");
    let entries =
        replica.storage.wal.entries(0..applied + 1, usize::MAX).await.expect("it is there");
    let mut state = State::default();
    let expected = entries.iter().filter_map(|entry| {
        apply(&mut state, entry);
        let due = entry.id.index % CHECKPOINT_ENTRIES == 0;
        due.then(|| Checkpoint { id: entry.id, hash: state.hash() })
    });
    assert_eq!(taken, expected.collect::<Vec<_>>());
    assert_eq!(taken.len(), 3);
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quarantined_replica_serves_nothing_and_its_directory_says_why() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = open(alone(dir.path())).await;
    replica.form().await.expect("the shard forms");
    put(&replica, 1).await.expect("it is written");
    let mine = replica.comparison.checkpoints.get().taken[0];
    let found = Difference { mine, theirs: Checkpoint { hash: StateHash(1), ..mine } };
    quarantine(replica.group.me.node, &found, &replica.comparison, &replica.storage).await;
    let reason = replica.wait_for_quarantine().await;
    assert!(reason.contains(&mine.hash.to_string()), "{reason}");
    let refused = put(&replica, 2).await.expect_err("it serves nothing");
    assert!(matches!(&refused, Error::Unavailable { reason } if reason.contains("quarantined")));
    assert!(!replica.ready().ready);
    replica.shutdown().await;
    // The directory is free although the replica still exists.
    let refused = Replica::open(alone(dir.path()), machine(Arc::new(SystemClock)));
    let refused = refused.await.err().expect("it is not served from");
    assert!(refused.is_corruption() && refused.to_string().contains(&reason), "{refused}");
}
