//! Reads of keys that a cross-shard transaction may write.

use std::sync::Arc;
use std::time::Duration;

use sagedb_protocol::command::Action;
use sagedb_protocol::cross_shard::{
    Decision, Phase, StepReply, TxnId, TxnMessage, TxnOperation, TxnStep, Work,
};
use sagedb_protocol::kv::{Get, GetAll, KvReply, KvRequest, Written};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::{GroupId, SessionId};
use sagedb_types::item::Item;
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::txn::{Op, Txn};
use sagedb_types::kv::write::{Lifetime, Write};
use sagedb_types::kv::write_id::SessionWriteId;
use sagedb_types::value::Value;

use super::{alone, open};
use crate::raft::Replica;

/// The value that a request finds within a moment.
async fn find(replica: &Replica, request: &KvRequest) -> Result<Option<Item>, Error> {
    match replica.serve(request, false, None, Deadline::after(Duration::from_millis(200))).await? {
        KvReply::Read(read) => Ok(read.item),
        KvReply::ReadAll(read) => Ok(read.items.into_iter().next().expect("an item")),
        KvReply::Written(_) | KvReply::Queried(_) => panic!("a write"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_wait_for_a_transaction_that_may_have_been_acknowledged() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = open(alone(dir.path())).await;
    replica.form().await.expect("the shard forms");
    let key = Key::new("k").expect("a key");
    let write = Write::Put { value: Value::text("v"), lifetime: Lifetime::Forever };
    let ops = vec![Op::Write { key: key.clone(), write }];
    let write = SessionWriteId { session: SessionId(1), slot: 0, seq: 1 };
    let txn = TxnId { decides: GroupId(1), write };
    let step = TxnOperation {
        txn,
        subtxn: None,
        lock: [key.clone()].into(),
        waits: true,
        work: Work::Txn(Txn::Batch { ops: ops.into() }),
        instant: 0,
        ts: None,
        key: None,
        timeout_ms: 60_000,
    };
    let deadline = Deadline::after(Duration::from_secs(10));
    let reply = replica.step(&Arc::new(step), deadline).await.expect("a reply");
    let StepReply::Executed(executed) = reply else { panic!("{reply:?}") };
    let message = TxnMessage { txn, subtxn: executed.subtxn, phase: Phase::Prepare };
    let prepare = KvRequest::CrossShard(Arc::new(message));
    let prepared = replica.serve(&prepare, false, None, deadline).await.expect("prepared");
    let KvReply::Written(Written { at, .. }) = prepared else { panic!("a read") };

    let get = |consistency, at_least| {
        KvRequest::Get(Get { key: key.clone(), consistency, at_least, from: 0 })
    };
    let stale = get(Consistency::Stale, Vec::new());
    assert_eq!(find(&replica, &stale).await, Ok(None));
    let waiting = [
        get(Consistency::Linearizable, Vec::new()),
        // The client has seen the transaction.
        get(Consistency::Stale, vec![at]),
        KvRequest::GetAll(GetAll { keys: vec![key.clone()] }),
    ];
    for request in &waiting {
        let found = find(&replica, request).await;
        assert!(matches!(found, Err(Error::Unavailable { .. })), "{request:?}: {found:?}");
    }
    let finish = TxnStep::Finish { txn, decision: Decision::Commit };
    replica.propose(Action::EndTxn(finish), deadline).await.expect("finished");
    for request in &waiting {
        let found = find(&replica, request).await.expect("an answer").expect("a value");
        assert_eq!(found.value, Value::text("v"), "{request:?}");
    }
    replica.shutdown().await;
}
