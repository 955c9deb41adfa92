//! Transactions and moves that are open when a shard is lost.

use redis::Commands;
use rustix::process::Signal;
use sagedb_protocol::command::{Action, Outcome};
use sagedb_protocol::moves::{MoveStep, Ranges};
use sagedb_protocol::peer::{Request, Response};
use sagedb_rpc::{Caller, Dialer, RpcTarget};
use sagedb_types::deadline::Deadline;
use sagedb_types::ids::{GroupId, Index};

use super::{KEYS, cluster, items, lose, replace};
use crate::common::group::Group;
use crate::common::until::{TIMEOUT, until};
use crate::common::world::{World, redis};
use crate::redis::connections::Raw;
use crate::sharding::{group_of, key_in};

/// Makes a shard hand all its ranges over, as it does just before the end of a move.
pub(super) async fn hand_over(source: &Group, target: GroupId, started: Index) {
    let peer = RpcTarget { url: source.url(0).into(), node: None, group: None };
    let caller = Caller::new(Dialer::new(None), peer);
    let call = async |request| caller.call(&request, Deadline::after(TIMEOUT)).await;
    let Ok(Response::Identity(identity)) = call(Request::Identify).await else {
        panic!("no reply")
    };
    let ranges = Ranges(identity.claim.expect("a claim").owned.clone());
    let action = Action::Move(MoveStep::HandOver { target, started, ranges });
    let reply =
        call(Request::Propose { action, deadline: Deadline::after(TIMEOUT).to_wire() }).await;
    assert!(matches!(reply, Ok(Response::Proposed(Ok((_, Outcome::Done))))), "{reply:?}");
}

/// Loses the deciding shard of a transaction whose decision only its leader has logged, and
/// replaces it from the directory of its leader or of a follower. Returns what the command has
/// said, and whether each key has the transaction's value.
async fn lose_decision(has_decision: bool) -> (String, [bool; 2]) {
    let mut world = World::new();
    let ([mut red, mut green], coordinator) = cluster(&mut world, [3, 3]).await;
    let url = &coordinator.url;
    let keys = [key_in(&world, url, "red").await, key_in(&world, url, "green").await];

    // The shard with the lower id decides.
    let id = async |group: &Group| group.status(0).await.expect("a status").group;
    let (name, lost) =
        if id(&red).await < id(&green).await { ("red", &mut red) } else { ("green", &mut green) };
    let leader = lost.leader().await;
    let logged = lost.until_settled().await[leader].last_index;
    let followers = lost.others(leader);
    for follower in &followers {
        lost.signal(*follower, Signal::STOP);
    }

    let _client = Raw::sending(url, format!("MSET {} new {} new\r\n", keys[0], keys[1]));
    until("the leader has logged the decision", async || {
        let status = lost.status(leader).await?;
        if status.last_index > logged { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
    // Its disk may lag behind its log.
    let dump = format!("sage dump wal {}/wal/*.seg", lost.data(leader).display());
    until("the decision is on its disk", async || {
        let entries = world.shell("", &dump).await.stdout;
        if entries.contains("new") { Ok(()) } else { Err(entries) }
    })
    .await;
    lose(lost);

    let source = lost.data(if has_decision { leader } else { followers[0] }).with_extension("old");
    let said = replace(&world, url, &format!("{name} --data {} --yes", source.display())).await;
    assert_eq!(said.code, Some(0), "{said:?}");
    let values: [String; 2] = redis(url).mget(&keys).expect("the keys are unlocked");
    (said.stderr, values.map(|value| value == "new"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_open_transaction_commits_if_the_source_has_its_decision() {
    let (said, are_new) = lose_decision(true).await;
    assert!(are_new == [true; 2] && !said.contains("aborted"), "{are_new:?}: {said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn an_open_transaction_without_a_decision_aborts_and_is_listed() {
    let (said, are_new) = lose_decision(false).await;
    assert_eq!(are_new, [false; 2]);
    assert!(said.contains("aborted an open transaction of the keys k"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn keys_that_were_handed_over_to_the_lost_shard_survive_without_a_backup() {
    let mut world = World::new();
    let ([red, mut green], coordinator) = cluster(&mut world, [1, 1]).await;
    let url = &coordinator.url;
    let mut before = items(&world, url).await;
    for key in (0..KEYS).map(|number| format!("k{number}")) {
        if group_of(&world, url, &key).await == "green" {
            before.remove(&key);
        }
    }
    let target = green.status(0).await.expect("a status").group.expect("a shard");
    lose(&mut green);

    hand_over(&red, target, 1000).await;

    replace(&world, url, "green --without-keys --yes").await.exited(0);
    until("red has its share again", async || {
        let ring = world.http.json(&format!("{url}/ring")).await;
        if ring["done"] == true { Ok(()) } else { Err(ring.to_string()) }
    })
    .await;

    // The lost shard may have served them meanwhile, so they have new versions.
    let after = items(&world, url).await;
    assert!(after.keys().eq(before.keys()), "{after:?}");
    for (key, (value, version)) in after {
        assert!(value == before[&key].0 && version > 1_000_000_000, "{key}: {value}, {version}");
    }
}
