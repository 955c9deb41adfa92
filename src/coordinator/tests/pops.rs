//! Pops whose elements the leader must keep for redelivery.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use keyspace::limits::KEY_BYTES_MAX;
use keyspace::redis::reply::Reply;
use parking_lot::Mutex;
use sagedb_base::limits::VALUE_BYTES_MAX;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::redis::{Invocation, RedisClient, Unit, UnitResult};
use sagedb_types::ring::topology::Claim;

use super::*;
use crate::backend::Origin;
use crate::coordinator::ring::Ring;

async fn execute(coordinator: &Coordinator, commands: &[&[&[u8]]]) -> Vec<Option<UnitResult>> {
    let client = RedisClient { user: None, value_bytes_max: VALUE_BYTES_MAX, is_importing: false };
    let origin = Origin {
        client: &Arc::new(client),
        published: &Mutex::default(),
        receipt: None,
        idempotency_key: None,
        group: None,
        is_routed: false,
        order: None,
        consistency: Consistency::Linearizable,
        deadline: timeout(60_000),
    };
    let unit = |args: &&[&[u8]]| {
        Unit::Call(Invocation::new(0, args.iter().copied().map(Bytes::copy_from_slice).collect()))
    };
    coordinator.router.execute(origin, &commands.iter().map(unit).collect::<Vec<_>>()).await
}

/// Sends `RPOP` until it is executed.
async fn pop(coordinator: &Coordinator, list: &Key) -> Reply {
    match &execute(coordinator, &[&[b"rpop", list.as_bytes()]]).await[..] {
        [Some(Ok(reply))] => reply.clone(),
        other => panic!("{other:?}"),
    }
}

/// Moves the ring to its next epoch, in which the first group owns all keys.
fn remove_the_second(net: &Net) {
    let mut groups = net.lock();
    let mut topology = groups[0].state.claim.as_ref().expect("claimed").topology.clone();
    topology.epoch += 1;
    topology.groups.retain(|group| group.id == groups[0].id);
    let ranges = [Ring::of(&topology).ranges_of(0), Vec::new()];
    for (group, owned) in groups.iter_mut().zip(ranges) {
        let claim = Claim { topology: topology.clone(), owned, owner_since: 9 };
        group.state.claim = Some(Arc::new(claim));
    }
}

#[tokio::test(start_paused = true)]
async fn a_pop_is_kept_although_its_group_leaves_the_ring_meanwhile() {
    let (_time, net) = groups(2, 1);
    let coordinator = started(&net).await;
    until("it is confirmed", || net.lock().iter().all(|group| group.state.confirmed)).await;
    let list = key_of(&coordinator, "shard-2");
    pop(&coordinator, &list).await;
    net.behave(1, Behavior::Down);
    // The first goes alone, and the others share a request.
    let pops = join_all((0..3).map(|_| pop(&coordinator, &list)));
    let leave = async {
        remove_the_second(&net);
        let has_moved = || coordinator.route(&list).expect("a ring").shard == "shard-1";
        until("the coordinator has the new ring", has_moved).await;
        net.behave(1, Behavior::Normal);
    };
    tokio::join!(pops, leave);
    let written = net.lock()[0].written.clone();
    assert_eq!(written.len(), 3);
    for write in written {
        let ClientWrite::Redis(pipeline) = write else { panic!("{write:?}") };
        assert!(matches!(pipeline.units[..], [Unit::Pop(_)]), "{pipeline:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_pop_across_groups_with_an_invalid_key_starts_no_transaction() {
    let (_time, net, coordinator) = cluster(2, 1).await;
    let [first, second] = ["shard-1", "shard-2"].map(|shard| key_of(&coordinator, shard));
    let long = vec![b'k'; KEY_BYTES_MAX + 1];
    let pop = [b"lmpop", &b"3"[..], first.as_bytes(), second.as_bytes(), &long, b"left"];
    let results = execute(&coordinator, &[&pop]).await;
    assert!(matches!(results[..], [Some(Ok(Reply::Error(_)))]), "{results:?}");
    assert_eq!(net.asked(), 0);
}
