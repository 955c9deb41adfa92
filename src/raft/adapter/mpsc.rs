//! The queue that openraft uses: Tokio's, but an empty one is not polled again until it has woken
//! its task. openraft's tasks poll all their queues at each wake-up, several times for each entry.

use std::future::poll_fn;
use std::ops::RangeInclusive;

use openraft::OptionalSend;
use openraft::rt::{Mpsc, MpscReceiver, MpscSender, MpscWeakSender, SendError, TryRecvError};
use sagedb_base::runtime::WakeFilter;
use tokio::sync::{Semaphore, mpsc};

/// Tokio's `mpsc`, with a [`WakeFilter`] in front of the receiver.
pub(crate) struct FilteredMpsc;

pub(crate) struct FilteredReceiver<T> {
    queue: mpsc::Receiver<T>,
    filter: WakeFilter,
}

impl Mpsc for FilteredMpsc {
    type Sender<T: OptionalSend> = mpsc::Sender<T>;
    type Receiver<T: OptionalSend> = FilteredReceiver<T>;
    type WeakSender<T: OptionalSend> = mpsc::WeakSender<T>;

    fn channel<T: OptionalSend>(buffer: usize) -> (mpsc::Sender<T>, FilteredReceiver<T>) {
        let (sender, queue) = mpsc::channel(buffer);
        (sender, FilteredReceiver { queue, filter: WakeFilter::default() })
    }

    fn buffer_size_range() -> RangeInclusive<usize> {
        1..=Semaphore::MAX_PERMITS
    }
}

impl<T: OptionalSend> MpscReceiver<T> for FilteredReceiver<T> {
    fn recv(&mut self) -> impl Future<Output = Option<T>> + OptionalSend {
        poll_fn(move |cx| self.filter.poll(cx, |cx| self.queue.poll_recv(cx)))
    }

    fn try_recv(&mut self) -> Result<T, TryRecvError> {
        self.queue.try_recv().map_err(|error| match error {
            mpsc::error::TryRecvError::Empty => TryRecvError::Empty,
            mpsc::error::TryRecvError::Disconnected => TryRecvError::Disconnected,
        })
    }
}

impl<T: OptionalSend> MpscSender<FilteredMpsc, T> for mpsc::Sender<T> {
    async fn send(&self, message: T) -> Result<(), SendError<T>> {
        // There is nearly always capacity, and this way to take it is shorter.
        let permit = match self.try_reserve() {
            Ok(permit) => Ok(permit),
            Err(_) => Box::pin(self.reserve()).await,
        };
        let Ok(permit) = permit else { return Err(SendError(message)) };
        permit.send(message);
        Ok(())
    }

    fn downgrade(&self) -> mpsc::WeakSender<T> {
        Self::downgrade(self)
    }
}

impl<T: OptionalSend> MpscWeakSender<FilteredMpsc, T> for mpsc::WeakSender<T> {
    fn upgrade(&self) -> Option<mpsc::Sender<T>> {
        Self::upgrade(self)
    }
}
