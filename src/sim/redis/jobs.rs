//! A job queue as applications run it: a producer pushes bursts, and a pool of workers is blocked
//! most of the time.
//!
//! No job may arrive twice. A job may be lost only to a pop without a reply, and never in a run
//! with only planned events.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::sim::random::{below, one_of};
use crate::sim::redis::client::{ClientContext, SimClient};
use crate::sim::redis::request::{Method, SimOutcome, numbers};

const WORKERS: usize = 8;
/// The pause between two bursts, in milliseconds.
const PAUSE_MS: Range<usize> = 10..300;
/// The timeouts of pops go from 2 ms up to this power of two, so that some are near the round trip
/// at any distance.
const TIMEOUT_DOUBLINGS: usize = 10;

/// The workload and its history.
#[derive(Default)]
pub(super) struct Jobs(Mutex<JobHistory>);

#[derive(Default)]
struct JobHistory {
    /// The jobs whose pushes were acknowledged.
    pushed: BTreeSet<u64>,
    received: BTreeSet<u64>,
    unknown_pops: usize,
}

impl Jobs {
    /// Runs the producer and the workers until `is_ending`.
    pub(super) async fn run(&self, shared: &ClientContext, is_ending: &AtomicBool) {
        let clients = (0..=WORKERS).map(|number| async move {
            let mut client = SimClient::new(shared);
            while !is_ending.load(Ordering::SeqCst) {
                if number == 0 { self.push(&mut client).await } else { self.pop(&mut client).await }
            }
        });
        join_all(clients).await;
    }

    async fn push(&self, client: &mut SimClient<'_>) {
        let jobs: Vec<_> = (0..=below(WORKERS)).map(|_| client.shared.next_id()).collect();
        let args: Vec<_> = jobs.iter().map(u32::to_string).collect();
        let push = client.request(Method::Alone, vec![format!("LPUSH work {}", args.join(" "))]);
        if let SimOutcome::Done(_) = client.send_one(push).await {
            self.0.lock().pushed.extend(jobs.into_iter().map(u64::from));
        }
        pause().await;
    }

    async fn pop(&self, client: &mut SimClient<'_>) {
        let timeout = Duration::from_millis(2 << below(TIMEOUT_DOUBLINGS));
        let pop =
            client.request(Method::Alone, vec![format!("BRPOP work {}", timeout.as_secs_f64())]);
        match client.send_one(pop).await {
            SimOutcome::Done(replies) => self.receive(client.shared, numbers(&replies[0])),
            SimOutcome::Failed => pause().await,
            SimOutcome::Unknown => {
                self.0.lock().unknown_pops += 1;
                pause().await;
            }
        }
    }

    fn receive(&self, shared: &ClientContext, jobs: Vec<u64>) {
        for job in jobs {
            if !self.0.lock().received.insert(job) {
                shared.report(format!("queue-broken: job {job} exists twice"));
            }
        }
    }

    /// Checks that the jobs which no worker has got are still in the queue.
    pub(super) async fn read_all(&self, client: &mut SimClient<'_>) {
        let left = client.insist(Method::Alone, &["LRANGE work 0 -1".into()]).await;
        self.receive(client.shared, numbers(&left[0]));

        let JobHistory { pushed, received, unknown_pops } = &*self.0.lock();
        let lost = pushed - received;
        let excused = if client.shared.config.is_planned { 0 } else { *unknown_pops };
        if lost.len() > excused {
            client.shared.report(format!("queue-broken: the jobs {lost:?} are lost"));
        }
    }
}

async fn pause() {
    sleep(Duration::from_millis(one_of(&PAUSE_MS) as u64)).await;
}
