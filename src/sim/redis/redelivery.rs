//! Queues in `redeliver-keys`. Workers pop their elements, and some leave without waiting for the
//! reply.
//!
//! Each element must reach a worker, or be in its queue in the end. Only a fault between a worker
//! and its node excuses a loss, because the node may take an unread reply for delivered.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::sim::random::{below, one_of, percent};
use crate::sim::redis::client::{ClientContext, SimClient};
use crate::sim::redis::request::{Method, SimOutcome, numbers};

const QUEUES: [&str; 2] = ["kept-a", "kept-b"];
/// The pause between two requests, and the timeouts of pops and of impatient workers, in ms.
const PAUSE_MS: Range<usize> = 0..120;
const BLOCK_MS: Range<usize> = 10..600;
const IMPATIENT_MS: Range<usize> = 1..40;
/// A node has noticed after this time that a worker has left, unless their link has a fault.
const NOTICED_AFTER: Duration = Duration::from_millis(20);
/// Without faults, elements must be back after this time.
const RETURN_MAX: Duration = Duration::from_secs(25);

/// The workload and its history.
#[derive(Default)]
pub(super) struct Redelivery(Mutex<History>);

#[derive(Default)]
struct History {
    /// The elements whose pushes were acknowledged.
    pushed: BTreeSet<u64>,
    received: BTreeSet<u64>,
    /// The pops that may have lost an element.
    excused: usize,
}

impl Redelivery {
    /// Runs a producer and two workers until `is_ending`.
    pub(super) async fn run(&self, shared: &ClientContext, is_ending: &AtomicBool) {
        let mut admin = SimClient::new(shared);
        while !is_ending.load(Ordering::SeqCst) {
            let set = admin.request(Method::Alone, vec!["CONFIG SET redeliver-keys kept-*".into()]);
            if let SimOutcome::Done(_) = admin.send_one(set).await {
                break;
            }
            sleep(millis(&PAUSE_MS)).await;
        }

        let act = async |is_producer| {
            let mut client = SimClient::new(shared);
            while !is_ending.load(Ordering::SeqCst) {
                sleep(millis(&PAUSE_MS)).await;
                if is_producer { self.push(&mut client).await } else { self.pop(&mut client).await }
            }
        };
        tokio::join!(biased; act(true), act(false), act(false));
    }

    async fn push(&self, client: &mut SimClient<'_>) {
        let element = client.shared.next_id();
        let push =
            client.request(Method::Alone, vec![format!("LPUSH {} {element}", QUEUES[below(2)])]);
        if let SimOutcome::Done(_) = client.send_one(push).await {
            self.0.lock().pushed.insert(element.into());
        }
    }

    async fn pop(&self, client: &mut SimClient<'_>) {
        let shared = client.shared;
        let queue = QUEUES[below(2)];
        let seconds = millis(&BLOCK_MS).as_secs_f64();
        let command = match below(3) {
            0 => format!("RPOP {queue}"),
            1 => format!("BRPOP {queue} {seconds}"),
            _ => format!("BRPOP {} {seconds}", QUEUES.join(" ")),
        };

        let timeout = client.timeout;
        let is_impatient = client.is_connected() && percent(15);
        let before: Vec<_> =
            shared.coordinators.clone().map(|node| shared.net.client_faults(node)).collect();
        let pop = client.request(Method::Alone, vec![command]);
        let outcome = if is_impatient {
            client.timeout = millis(&IMPATIENT_MS);
            client.send_connected(&[pop]).await.remove(0)
        } else {
            client.send_one(pop).await
        };
        client.timeout = timeout;

        match outcome {
            SimOutcome::Done(replies) => self.0.lock().received.extend(numbers(&replies[0])),
            SimOutcome::Failed => {}
            SimOutcome::Unknown => {
                sleep(NOTICED_AFTER).await;
                let before = before[client.node - shared.coordinators.start];
                let had_fault = before.is_none() || before != shared.net.client_faults(client.node);
                self.0.lock().excused += usize::from(had_fault);
            }
        }
    }

    /// Waits until all elements that no worker has got are back.
    pub(super) async fn check_returns(&self, client: &mut SimClient<'_>) {
        let until = Instant::now() + RETURN_MAX;
        let reads = QUEUES.map(|queue| format!("LRANGE {queue} 0 -1"));
        loop {
            let queued = client.insist(Method::Multi, &reads).await;
            let queued: BTreeSet<u64> = queued.iter().flat_map(numbers).collect();
            let (lost, excused) = {
                let History { pushed, received, excused } = &*self.0.lock();
                let lost = pushed.difference(received).filter(|element| !queued.contains(element));
                (lost.copied().collect::<Vec<_>>(), *excused)
            };

            if lost.len() <= excused {
                return;
            }
            if Instant::now() > until {
                return client.shared.report(format!("queue-broken: {lost:?} are not redelivered"));
            }
            sleep(Duration::from_millis(500)).await;
        }
    }
}

/// Checks that a flush leaves nothing in its database, also no pops that return later.
pub(super) async fn check_flush(shared: &ClientContext) {
    // Each pipeline has a connection of its own, which closes without confirming its pops.
    let send = async |commands: Vec<&str>| {
        let mut client = SimClient::patient(shared);
        let mut requests = vec![client.request(Method::Alone, vec!["SELECT 1".into()])];
        for command in commands {
            requests.push(client.request(Method::Alone, vec![command.into()]));
        }
        client.send(&requests).await.pop()
    };

    let mut commands = vec!["RPUSH kept-c 1 2 3 4 5 6 7"];
    commands.extend(["LPOP kept-c"; 6]);
    commands.push("FLUSHDB");
    let Some(SimOutcome::Done(_)) = send(commands).await else { return };

    sleep(Duration::from_millis(300)).await;
    if let Some(SimOutcome::Done(left)) = send(vec!["LLEN kept-c"]).await
        && numbers(&left[0]) != [0]
    {
        shared.report(format!("queue-broken: {left:?} elements have survived a flush"));
    }
}

fn millis(range: &Range<usize>) -> Duration {
    Duration::from_millis(one_of(range) as u64)
}
