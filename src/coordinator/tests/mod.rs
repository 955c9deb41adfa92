//! A coordinator over groups without a network.

pub(super) mod fake;
mod pops;
mod serving;
mod starting;

use std::rc::Rc;
use std::time::{Duration, Instant};

use sagedb_protocol::kv::{Get, Read, Written};
use sagedb_types::deadline::Deadline;
use sagedb_types::error::{Error, WriteOutcome};
use sagedb_types::host::{self, Entered, Host};
use sagedb_types::ids::{GroupId, NodeId};
use sagedb_types::key::Key;
use sagedb_types::kv::consistency::Consistency;
use sagedb_types::kv::write::KeyWrite;
use sagedb_types::ring::topology::{Group, Member, Topology};
use sagedb_types::value::Value;
use tokio_util::sync::CancellationToken;

use self::fake::{Behavior, Net};
use crate::backend::{CoordinatorApi, Kv};
use crate::coordinator::{Coordinator, CoordinatorOptions};

/// A clock that advances as soon as nothing else can happen, so that no test is late because its
/// machine is busy.
struct VirtualTime;

impl Host for VirtualTime {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn random(&self) -> u64 {
        getrandom::u64().expect("the operating system has randomness")
    }
}

/// Groups without a coordinator. This thread uses virtual time until the first value is dropped.
fn groups(groups: u64, replicas: u64) -> (Entered, Net) {
    (host::enter(Rc::new(VirtualTime)), Net::new(groups, replicas))
}

/// As [`groups`], with a coordinator that is ready.
async fn cluster(count: u64, replicas: u64) -> (Entered, Net, Coordinator) {
    let (time, net) = groups(count, replicas);
    let coordinator = started(&net).await;
    (time, net, coordinator)
}

fn start(net: &Net, shards: Vec<String>) -> Coordinator {
    let options = CoordinatorOptions {
        shards,
        partitioner: None,
        zone: None,
        joining: Vec::new(),
        into: None,
        only_joins: false,
        max_memory: None,
    };
    Coordinator::over(net.connections(), options, CancellationToken::new())
}

/// A coordinator for all groups that is ready.
async fn started(net: &Net) -> Coordinator {
    let coordinator = start(net, net.urls());
    coordinator.until_ready().await;
    coordinator
}

async fn until(what: &str, condition: impl Fn() -> bool) {
    for _ in 0..2000 {
        if condition() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    panic!("timed out waiting until {what}");
}

fn key(number: u32) -> Key {
    Key::new(format!("user:{number}")).expect("key")
}

/// A key that belongs to the group with this name.
fn key_of(coordinator: &Coordinator, shard: &str) -> Key {
    let belongs = |key: &Key| coordinator.route(key).expect("a ring").shard == shard;
    (0..10_000).map(key).find(belongs).expect("every shard has some")
}

fn timeout(ms: u64) -> Deadline {
    Deadline::after(Duration::from_millis(ms))
}

async fn put(coordinator: &Coordinator, key: &Key, ms: u64) -> Result<Written, Error> {
    let write = KeyWrite::put(key.clone(), Value::text("v"));
    coordinator.write(&write.into(), timeout(ms)).await
}

async fn get(
    coordinator: &Coordinator,
    key: &Key,
    consistency: Consistency,
) -> Result<Read, Error> {
    coordinator.get(&Get::new(key.clone(), consistency), timeout(3000)).await
}
