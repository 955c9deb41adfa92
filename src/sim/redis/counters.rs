//! Clients increment counters in a large hash, while another drains it with `HGETALL` and `DEL` in
//! one pipeline. No increment may be deleted without having been read.
//!
//! That holds only within the limits that `docs/redis.md` lists. So no transaction locks the hash,
//! no index covers it, and runs with tiny limits on replies or on time leave this workload out.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use sagedb_base::knobs;
use tokio::time::sleep;

use crate::sim::config::Limit;
use crate::sim::process::backpressure::UNINDEXED_PREFIX;
use crate::sim::random::below;
use crate::sim::redis::client::{ClientContext, SimClient};
use crate::sim::redis::request::{Method, SimOutcome, numbers};

const FIELDS: usize = 150;
const CLIENTS: usize = 3;
const INCREMENTS: usize = 3;
const PAUSE: Duration = Duration::from_millis(700);

/// Runs rounds until `is_ending`.
pub(super) async fn run(shared: &ClientContext, is_ending: &AtomicBool) {
    let config = shared.config;
    let has_tiny_replies = config.knobs.value(knobs::SESSION_ANSWER_BYTES_MAX.name).is_some();
    if has_tiny_replies || config.has(Limit::Steps) || config.has(Limit::Eviction) {
        return;
    }

    let mut drainer = SimClient::new(shared);
    let mut clients = [(); CLIENTS].map(|()| SimClient::new(shared));
    while !is_ending.load(Ordering::SeqCst) {
        sleep(PAUSE).await;
        round(&mut drainer, &mut clients).await;
    }
}

/// Each round has a hash of its own, because a `DEL` with an unknown outcome may execute later.
async fn round(drainer: &mut SimClient<'_>, clients: &mut [SimClient<'_>]) {
    let key = format!("{UNINDEXED_PREFIX}counters:{}", drainer.shared.next_id());
    let mut create = format!("HSET {key}");
    for field in 0..FIELDS {
        write!(create, " f{field} 0").ok();
    }
    let created = drainer.send_one(drainer.request(Method::Alone, vec![create])).await;
    if !matches!(created, SimOutcome::Done(_)) {
        return;
    }

    let counting = join_all(clients.iter_mut().map(|client| count(client, &key)));
    let (counts, first) = tokio::join!(biased; counting, drain(drainer, &key));
    let acknowledged: u64 = counts.iter().sum();
    if let (Some(first), Some(rest)) = (first, drain(drainer, &key).await)
        && first + rest < acknowledged
    {
        let read = first + rest;
        drainer.shared.report(format!("increment-lost: {key} has shown {read} of {acknowledged}"));
    }
}

/// Returns the number of acknowledged increments.
async fn count(client: &mut SimClient<'_>, key: &str) -> u64 {
    let mut acknowledged = 0;
    for _ in 0..INCREMENTS {
        let command = format!("HINCRBY {key} f{} 1", below(FIELDS));
        let outcome = client.send_one(client.request(Method::Alone, vec![command])).await;
        acknowledged += u64::from(matches!(outcome, SimOutcome::Done(_)));
    }
    acknowledged
}

/// Returns the sum of the counters, if both commands succeed.
async fn drain(client: &mut SimClient<'_>, key: &str) -> Option<u64> {
    let commands = [format!("HGETALL {key}"), format!("DEL {key}")];
    let requests = commands.map(|command| client.request(Method::Alone, vec![command]));
    match &client.send(&requests).await[..] {
        [SimOutcome::Done(read), SimOutcome::Done(_)] => Some(numbers(&read[0]).iter().sum()),
        _ => None,
    }
}
