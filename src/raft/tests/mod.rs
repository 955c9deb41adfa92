//! Tests of a whole replica that is alone in its group.

mod comparison;
mod expiry;
mod service;
mod snapshots;
mod txns;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use sagedb_rpc::Dialer;
use sagedb_types::clock::{Clock, SystemClock};

use crate::raft::{Replica, ReplicaEnv, ReplicaOptions};

/// This machine with another clock.
fn machine(clock: Arc<dyn Clock>) -> ReplicaEnv {
    ReplicaEnv::real(clock, Dialer::new(None))
}

/// The options of a replica that is alone in its group.
fn alone(data: &Path) -> ReplicaOptions {
    ReplicaOptions {
        data: data.into(),
        url: "http://a".into(),
        default_name: "a".into(),
        snapshot_log_bytes: Some(1 << 20),
        keep_log_entries: 10,
        min_free_disk: 0,
        scrub_interval: Duration::ZERO,
        ..ReplicaOptions::default()
    }
}

async fn open(options: ReplicaOptions) -> Replica {
    Replica::open(options, machine(Arc::new(SystemClock))).await.expect("the replica opens")
}
