//! What becomes of a replica's state when a leader sends it a snapshot.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use openraft::storage::Snapshot;
use sagedb_base::metadata::ClusterMetadata;
use sagedb_protocol::kv::Get;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{LogId, NodeId, Vote};
use sagedb_types::item::{Expiry, Item};
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::value::Value;
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::{alone, open};
use crate::raft::Replica;
use crate::raft::adapter::convert;
use crate::raft::adapter::state_machine::SnapshotData;
use crate::store::snapshot::{ReceivedSnapshot, SnapshotError, write_state};
use crate::store::state::State;

const TIMEOUT: Duration = Duration::from_secs(30);
const LEADER: Vote = Vote { term: 99, node: NodeId(1), committed: true };
const NEWER: LogId = LogId { term: LEADER.term, leader: LEADER.node, index: 1000 };

fn key() -> Key {
    Key::new("k").expect("a key")
}

/// A replica with one key, users and settings.
async fn replica() -> (TempDir, Replica) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = open(alone(dir.path())).await;
    replica.form().await.expect("the shard forms");
    replica.state.change(|state| {
        let item = Item { value: Value::text("v"), ts: 0, version: 1, expires: Expiry::NEVER };
        state.map.insert(&key(), item);
        state.users = ClusterMetadata { version: 7, text: "user default off".into() };
        state.settings.version = 8;
    });
    (dir, replica)
}

/// The file of a snapshot without the key.
fn file(replica: &Replica, applied: Option<LogId>) -> Vec<u8> {
    let State { membership, group, level, .. } = replica.state.frozen();
    let mut bytes = Vec::new();
    let state = State { applied, membership, group, level, ..State::default() };
    write_state(&state, &mut bytes).expect("a buffer");
    bytes
}

fn receive(replica: &Replica, file: &[u8]) -> Result<ReceivedSnapshot, SnapshotError> {
    let mut incoming = replica.storage.snapshots.receive(file.len() as u64)?;
    incoming.write(file)?;
    incoming.finish()
}

/// Passes a snapshot to Raft. Returns whether Raft still runs.
async fn install(replica: &Replica, received: ReceivedSnapshot) -> bool {
    let membership = Arc::clone(&received.header.membership);
    let meta = convert::snapshot_meta(received.header.last.as_ref(), &membership).expect("valid");
    let snapshot = Snapshot { meta, snapshot: SnapshotData::Received(Box::new(received)) };
    replica.group.raft.install_full_snapshot(convert::raft_vote(&LEADER), snapshot).await.is_ok()
}

async fn has_key(replica: &Replica) -> Result<bool, Error> {
    let get = Get { key: key(), consistency: Consistency::Stale, at_least: Vec::new(), from: 0 };
    Ok(replica.read(&get, Deadline::after(TIMEOUT)).await?.item.is_some())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_ignored_or_corrupt_snapshot_leaves_the_state_alone() {
    let (_dir, replica) = replica().await;
    let mut corrupt = file(&replica, Some(NEWER));
    *corrupt.last_mut().expect("a checksum") ^= 1;
    assert!(matches!(receive(&replica, &corrupt), Err(SnapshotError::Corrupt { .. })));

    let known = file(&replica, replica.state.read(|state| state.applied));
    assert!(install(&replica, receive(&replica, &known).expect("it is intact")).await);
    assert_eq!(has_key(&replica).await, Ok(true));
    assert_eq!(replica.storage.snapshots.newest(), None);
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_loading_replica_refuses_stale_reads_and_keeps_its_users_and_settings() {
    let (_dir, replica) = replica().await;
    let received = receive(&replica, &file(&replica, Some(NEWER))).expect("it is intact");

    // The load waits for this reader.
    let old = replica.state.frozen();
    let meanwhile = async {
        while has_key(&replica).await == Ok(true) {
            sleep(Duration::from_millis(1)).await;
        }
        assert!(matches!(has_key(&replica).await, Err(Error::Unavailable { .. })));
        assert_eq!(replica.users(), old.users);
        assert_eq!(replica.settings().metadata, old.settings);
        assert_eq!(replica.status().hash, old.hash());
        assert!(!replica.ready().ready);
        let written = replica.storage.snapshots.write(&replica.state.frozen());
        assert_eq!(written.expect("a snapshot").last, Some(NEWER));
        drop(old);
    };

    assert!(tokio::join!(install(&replica, received), meanwhile).0);
    assert_eq!(has_key(&replica).await, Ok(false));
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_that_fails_to_load_ends_the_replica() {
    let (_dir, replica) = replica().await;
    let received = receive(&replica, &file(&replica, Some(NEWER))).expect("it is intact");
    for entry in fs::read_dir(replica.storage.snapshots.dir()).expect("a directory") {
        fs::write(entry.expect("a file").path(), "corrupt").expect("it is writable");
    }

    assert!(!install(&replica, received).await);
    let reason = timeout(TIMEOUT, replica.wait_for_failure()).await.expect("the replica fails");
    assert!(reason.contains("corrupt snapshot"), "{reason}");
    assert!(has_key(&replica).await.is_err());
    replica.shutdown().await;
}
