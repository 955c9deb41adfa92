//! Lets linearizable reads share the rounds in which a quorum confirms the leader.
//!
//! A round that starts after a read has arrived confirms that read. It costs one message to each
//! voter, however many reads wait. Long rounds overlap, so that distant voters delay a read by
//! little more than one round trip. The result of a round is the index that the state must have
//! applied. Each read waits for that on its own.

use std::mem;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use sagedb_base::limits::REQUESTS_IN_FLIGHT_MAX;
use sagedb_rpc::within;
use sagedb_types::deadline::Deadline;
use sagedb_types::error::Error;
use sagedb_types::ids::Index;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

/// The least time between the starts of two rounds that overlap.
const GAP_MIN: Duration = Duration::from_micros(250);
/// The most rounds in flight. They start at even intervals.
const ROUNDS_MAX: u32 = 16;

/// A read that waits for a round.
#[derive(Debug)]
pub(crate) struct ReadWaiter {
    deadline: Deadline,
    confirmed: oneshot::Sender<Result<Index, Error>>,
}

/// The queue of reads.
pub(crate) fn queue() -> (mpsc::Sender<ReadWaiter>, mpsc::Receiver<ReadWaiter>) {
    mpsc::channel(REQUESTS_IN_FLIGHT_MAX)
}

/// Runs rounds while reads wait. No round takes longer than `timeout`.
pub(crate) async fn run<F>(
    mut queue: mpsc::Receiver<ReadWaiter>,
    timeout: Duration,
    round: impl Fn(Deadline) -> F,
) where
    F: Future<Output = Result<Index, Error>>,
{
    let mut waiting: Vec<ReadWaiter> = Vec::new();
    let mut rounds = FuturesUnordered::new();
    let mut next_start = Instant::now();
    let mut gap = GAP_MIN;
    let is_below_limit = |rounds| rounds < ROUNDS_MAX as usize;
    loop {
        let capacity = REQUESTS_IN_FLIGHT_MAX - waiting.len();
        let may_overlap = !waiting.is_empty() && is_below_limit(rounds.len());
        tokio::select! {
            biased;
            Some(took) = rounds.next() => gap = GAP_MIN.max(took / ROUNDS_MAX),
            count = queue.recv_many(&mut waiting, capacity), if capacity > 0 => {
                if count == 0 {
                    return;
                }
            }
            () = sleep_until(next_start), if may_overlap => {}
        }

        let now = Instant::now();
        if !rounds.is_empty() && (now < next_start || !is_below_limit(rounds.len())) {
            continue;
        }

        // The round may take until the latest deadline of the reads that still wait.
        waiting.retain(|waiter| !waiter.confirmed.is_closed());
        if let Some(last) = waiting.iter().map(|waiter| waiter.deadline).max() {
            rounds.push(answer(mem::take(&mut waiting), round(last.at_most(timeout))));
            next_start = now + gap;
        }
    }
}

/// Gives reads the result of their round. Returns how long that has taken.
async fn answer(
    reads: Vec<ReadWaiter>,
    round: impl Future<Output = Result<Index, Error>>,
) -> Duration {
    let began = Instant::now();
    let confirmed = round.await;
    for waiter in reads {
        // The receiver is gone if the deadline of the read has passed.
        drop(waiter.confirmed.send(confirmed.clone()));
    }
    began.elapsed()
}

/// Waits for the next round and returns its result.
pub(super) async fn next_round(
    queue: &mpsc::Sender<ReadWaiter>,
    deadline: Deadline,
) -> Result<Index, Error> {
    let stopped = || Error::unavailable("the replica is stopping");
    let result = async {
        let (confirmed, result) = oneshot::channel();
        queue.send(ReadWaiter { deadline, confirmed }).await.map_err(|_| stopped())?;
        result.await.map_err(|_| stopped())?
    };
    within(deadline, pin!(result)).await.map_err(|_| late())?
}

pub(super) fn late() -> Error {
    Error::unavailable("no quorum confirmed the leader in time")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::future::join_all;
    use tokio::sync::Mutex;
    use tokio::task::yield_now;
    use tokio::time::sleep;

    use super::*;

    fn soon() -> Deadline {
        Deadline::after(Duration::from_secs(10))
    }

    /// Rounds that report their start and end on a signal. Their results are 1, 2, ….
    fn manual_rounds() -> (mpsc::Sender<ReadWaiter>, mpsc::Sender<()>, mpsc::Receiver<()>) {
        let (reads, queue) = queue();
        let (end, ends) = mpsc::channel(8);
        let (started, starts) = mpsc::channel(8);
        let state = Arc::new(Mutex::new((ends, 0)));
        let round = move |_| {
            let state = Arc::clone(&state);
            let started = started.clone();
            async move {
                started.send(()).await.expect("the test runs");
                let mut state = state.lock().await;
                state.0.recv().await.expect("the test runs");
                state.1 += 1;
                Ok(state.1)
            }
        };
        tokio::spawn(run(queue, Duration::from_secs(10), round));
        (reads, end, starts)
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_does_not_wait_for_the_end_of_a_long_round() {
        const ROUND_TRIP: Duration = Duration::from_millis(80);
        let (reads, waiters) = queue();
        let round = async |_| {
            sleep(ROUND_TRIP).await;
            Ok(1)
        };
        tokio::spawn(run(waiters, Duration::from_secs(10), round));

        let read_after = async |delay_us| {
            sleep(Duration::from_micros(delay_us)).await;
            let began = Instant::now();
            assert_eq!(next_round(&reads, soon()).await, Ok(1));
            began.elapsed()
        };
        read_after(0).await;
        for took in join_all((0..200).map(|at| read_after(at * 700))).await {
            assert!((ROUND_TRIP..=ROUND_TRIP * 9 / 8).contains(&took), "{took:?}");
        }
    }

    #[tokio::test]
    async fn a_read_that_comes_during_a_round_is_served_by_the_next_one() {
        let (reads, end, mut starts) = manual_rounds();
        let read = || {
            let reads = reads.clone();
            tokio::spawn(async move { next_round(&reads, soon()).await })
        };
        let first: Vec<_> = (0..3).map(|_| read()).collect();
        starts.recv().await.expect("a first round");
        let second: Vec<_> = (0..3).map(|_| read()).collect();
        yield_now().await;
        end.send(()).await.expect("a round");
        for read in first {
            assert_eq!(read.await.expect("no panic"), Ok(1));
        }
        starts.recv().await.expect("a second round");
        assert!(second.iter().all(|read| !read.is_finished()));
        end.send(()).await.expect("a round");
        for read in second {
            assert_eq!(read.await.expect("no panic"), Ok(2));
        }
    }

    #[tokio::test]
    async fn there_is_no_round_without_a_waiting_read_and_no_wait_without_rounds() {
        let (reads, waiters) = queue();
        let (confirmed, gone) = oneshot::channel();
        drop(gone);
        reads.send(ReadWaiter { deadline: soon(), confirmed }).await.expect("queued");
        let never = |_| async { panic!("a round without reads") };
        let ended = tokio::spawn(run(waiters, Duration::from_secs(10), never));
        yield_now().await;
        drop(reads);
        ended.await.expect("it ends with the queue");

        let (reads, waiters) = queue();
        drop(waiters);
        let stopping = Error::unavailable("the replica is stopping");
        assert_eq!(next_round(&reads, soon()).await, Err(stopping));
    }
}
