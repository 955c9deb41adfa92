//! The async runtime that openraft uses, in production and in simulations alike.
//!
//! It is Tokio, with two changes. Election timeouts are drawn from a generator that [`host::seed`]
//! seeds, and the channels are cheaper: [`FifoWatch`] and [`FilteredMpsc`].

use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;

use futures::pin_mut;
use openraft::impls::TokioRuntime;
use openraft::rt::Select4;
use openraft::{AsyncRuntime, OptionalSend};
use rand::SeedableRng;
use rand::rngs::StdRng;
use sagedb_base::runtime;
use sagedb_types::host;

use crate::raft::adapter::mpsc::FilteredMpsc;
use crate::raft::adapter::watch::FifoWatch;

/// Tokio with a seeded random generator and other channels.
#[derive(Debug)]
pub(crate) struct RaftRuntime(TokioRuntime);

type Tokio = TokioRuntime;

impl AsyncRuntime for RaftRuntime {
    type JoinError = <Tokio as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <Tokio as AsyncRuntime>::Sleep;
    type Instant = <Tokio as AsyncRuntime>::Instant;
    type TimeoutError = <Tokio as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <Tokio as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = StdRng;
    type Mpsc = FilteredMpsc;
    type Watch = FifoWatch;
    type Oneshot = <Tokio as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <Tokio as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        runtime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        Tokio::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        Tokio::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        Tokio::timeout_at(deadline, future)
    }

    /// The default nests three futures, and copies each message out of all of them.
    async fn select4<A, B, C, D>(
        first: A,
        second: B,
        third: C,
        fourth: D,
    ) -> Select4<A::Output, B::Output, C::Output, D::Output>
    where
        A: Future + OptionalSend,
        B: Future + OptionalSend,
        C: Future + OptionalSend,
        D: Future + OptionalSend,
    {
        pin_mut!(first, second, third, fourth);
        poll_fn(|cx| {
            if let Poll::Ready(output) = first.as_mut().poll(cx) {
                return Poll::Ready(Select4::First(output));
            }
            if let Poll::Ready(output) = second.as_mut().poll(cx) {
                return Poll::Ready(Select4::Second(output));
            }
            if let Poll::Ready(output) = third.as_mut().poll(cx) {
                return Poll::Ready(Select4::Third(output));
            }
            fourth.as_mut().poll(cx).map(Select4::Fourth)
        })
        .await
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        Tokio::is_panic(join_error)
    }

    fn thread_rng() -> StdRng {
        StdRng::seed_from_u64(host::seed())
    }

    fn new(threads: usize) -> Self {
        Self(Tokio::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }

    async fn spawn_blocking<F, T>(work: F) -> Result<T, io::Error>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        crate::store::threads::on_thread(work).await
    }
}

#[cfg(test)]
mod tests {
    use openraft::rt::testing::Suite;

    use super::*;

    #[test]
    fn the_runtime_passes_the_test_suite_of_openraft() {
        Suite::<RaftRuntime>::test_all();
    }
}
