//! Calls from peers, and changes of the membership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::impls::BasicNode;
use sagedb_protocol::peer::{Request, Response, VoteRequest};
use sagedb_rpc::Service;
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::{LogId, NodeId, Vote};

use super::{alone, open};

/// The size of the future of each call, in bytes.
const CALL_BYTES: usize = 3168;

#[tokio::test(flavor = "multi_thread")]
async fn the_future_of_a_call_is_small() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = open(alone(dir.path())).await;
    let call = Service::call(&replica, None, Request::Identify);
    assert!(size_of_val(&call) <= CALL_BYTES, "{} bytes", size_of_val(&call));
    drop(call);
    replica.shutdown().await;
}

/// Its data may be an old copy, whose original votes elsewhere.
#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_replica_votes_only_after_it_has_asked_its_group() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = open(alone(dir.path())).await;
    replica.form().await.expect("the shard forms");
    replica.shutdown().await;
    drop(replica);

    let replica = open(alone(dir.path())).await;
    let node = NodeId(1);
    let request = VoteRequest {
        vote: Vote { term: 99, node, committed: false },
        last: Some(LogId { term: 98, leader: node, index: 1000 }),
        leadership_transfer: false,
    };
    let ask = async |request| Service::call(&replica, Some(node), request).await;
    for request in [Request::PreVote(request.clone()), Request::Vote(request.clone())] {
        let answer = ask(request).await;
        assert!(matches!(answer, Response::NotReady(_)), "{answer:?}");
    }
    replica.form().await.expect("it is the only member");
    let answer = ask(Request::Vote(request)).await;
    assert!(matches!(answer, Response::Vote(_)), "{answer:?}");
    replica.shutdown().await;
}

/// It has applied its whole log and saved its own vote, but may have lost acknowledged entries.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_or_restarted_leader_needs_a_round() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = open(alone(dir.path())).await;
    replica.form().await.expect("the shard forms");
    replica.confirm_read(Deadline::after(Duration::from_secs(30))).await.expect("it leads");
    assert!(replica.index_without_round(None).is_some());
    replica.shutdown().await;
    assert_eq!(replica.index_without_round(None), None);
    drop(replica);

    let replica = open(alone(dir.path())).await;
    replica.group.formation.lock().has_asked = true;
    assert_eq!(replica.index_without_round(None), None);
    replica.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_completes_the_joint_change_of_its_predecessor() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let replica = open(alone(dir.path())).await;
    replica.form().await.expect("the shard forms");
    // The configuration that a leader leaves if it fails halfway.
    let me = replica.group.me.clone();
    let nodes = BTreeMap::from([(me.node, BasicNode::new(me.url))]);
    let voters = BTreeSet::from([me.node]);
    let joint = openraft::Membership::new(vec![voters.clone(), voters], nodes).expect("valid");
    let appended = replica.group.raft.append_membership(joint, EntryPayload::Blank, []).await;
    appended.expect("openraft accepts it");
    let completed = async {
        let mut metrics = replica.group.changes.clone();
        while metrics.borrow_and_update().membership_config.get_joint_config().len() > 1 {
            metrics.changed().await.expect("raft runs");
        }
    };
    tokio::time::timeout(Duration::from_secs(10), completed).await.expect("it is completed");
    replica.shutdown().await;
}
