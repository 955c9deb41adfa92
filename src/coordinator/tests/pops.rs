//! Pops whose elements the leader must keep for redelivery.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;
use sagedb_base::limits::VALUE_BYTES_MAX;
use sagedb_protocol::command::ClientWrite;
use sagedb_protocol::redis::{Invocation, RedisClient, Unit};
use sagedb_protocol::versions::QUEUES_LEVEL;
use sagedb_types::ring::topology::Claim;

use super::*;
use crate::backend::{Origin, RedisKv};
use crate::coordinator::ring::Ring;

/// Sends `RPOP` until it is executed.
async fn pop(coordinator: &Coordinator<Net>, list: &Key) {
    let client = RedisClient { user: None, value_bytes_max: VALUE_BYTES_MAX, is_importing: false };
    let origin = Origin {
        client: &Arc::new(client),
        published: &Mutex::default(),
        group: None,
        is_routed: false,
        consistency: Consistency::Linearizable,
        deadline: timeout(60_000),
    };
    let args = ["rpop".into(), Bytes::copy_from_slice(list.as_bytes())];
    let unit = Unit::Call(Invocation::new(0, args.into_iter().collect()));
    let results = coordinator.execute(origin, &[unit]).await;
    assert!(matches!(results[..], [Some(Ok(_))]), "{results:?}");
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
    net.lock().iter_mut().for_each(|group| group.state.level = QUEUES_LEVEL);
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
