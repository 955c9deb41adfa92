//! A `join_all` that needs little machine code.
//!
//! That of the crate `futures` compiles a `FuturesOrdered` for each type of future. This one
//! allocates more, so it is for administration and background work, not for requests on keys.

use std::pin::Pin;
use std::task::{Context, Poll};

use crate::runtime::WakeFilter;

/// Runs futures concurrently, and returns their outputs in the order of the futures.
pub fn join_all<I>(futures: I) -> JoinAll<I::Item>
where
    I: IntoIterator,
    I::Item: Future,
{
    let mut slots = Vec::new();
    for future in futures {
        slots.push(Slot::Running(Box::pin(future), WakeFilter::default()));
    }
    JoinAll { slots }
}

/// The future of [`join_all`].
#[must_use = "futures do nothing unless they are polled"]
pub struct JoinAll<F: Future> {
    slots: Vec<Slot<F>>,
}

enum Slot<F: Future> {
    Running(Pin<Box<F>>, WakeFilter),
    Done(F::Output),
}

// The futures are boxed, and the outputs are never pinned.
impl<F: Future> Unpin for JoinAll<F> {}

impl<F: Future> Future for JoinAll<F> {
    type Output = Vec<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let slots = &mut self.get_mut().slots;
        for slot in &mut *slots {
            let Slot::Running(future, filter) = slot else { continue };
            if let Poll::Ready(output) = filter.poll(cx, |cx| future.as_mut().poll(cx)) {
                *slot = Slot::Done(output);
            }
        }
        if slots.iter().any(|slot| matches!(slot, Slot::Running(..))) {
            return Poll::Pending;
        }

        let mut outputs = Vec::with_capacity(slots.len());
        for slot in std::mem::take(slots) {
            if let Slot::Done(output) = slot {
                outputs.push(output);
            }
        }
        Poll::Ready(outputs)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::join_all;

    #[tokio::test(start_paused = true)]
    async fn futures_run_concurrently_and_outputs_keep_their_order() {
        // More futures wake at once than Tokio's budget for one poll allows.
        let delays: Vec<u64> = [3, 1, 2].repeat(200);
        let began = Instant::now();
        let sleeps = delays.iter().map(|&seconds| async move {
            sleep(Duration::from_secs(seconds)).await;
            seconds
        });

        assert_eq!(join_all(sleeps).await, delays);
        assert_eq!(began.elapsed().as_secs(), 3);
    }
}
